"""Pauses and resets while loads from a frozen node are in flight (INV-HARMLESS). The stand-in for a model verifies all pages."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import pytest
from test_segments import Engine, own_node, prompt
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.request import Request, RequestStatus

from hearth import Client, Job
from hearth.engine.device import load_deadline
from hearth_testkit import Node, until

__all__ = ["own_node"]


@dataclass
class StalledLoad:
    """An engine with two ranks, and a request whose gets would outlast the test."""

    engine: Engine
    request: Request
    gets: list[Job]

    def has_ended(self) -> bool:
        return all(job.done() for job in self.gets)

    def finish_request(self) -> None:
        until(lambda: self.engine.step() or self.request.is_finished())
        assert self.engine.used_pages == 0


@pytest.fixture
def stalled(request: pytest.FixtureRequest, own_node: Node, monkeypatch: pytest.MonkeyPatch) -> Iterator[StalledLoad]:
    model = getattr(request, "param", "two KV heads")
    monkeypatch.setattr(load_deadline, "SLACK_SECONDS_MIN", 600)
    with closing(Engine(own_node, model, monkeypatch, ranks=2, load_timeout_ms=600_000)) as engine:
        engine.core.step_fn = lambda: (engine.step(), False)
        tokens = prompt(513)
        engine.serve(tokens)
        assert engine.core.reset_prefix_cache()
        gets = []
        submit_get = Client.submit_get
        plan_load = engine.scheduler.connector.update_state_after_alloc

        def record_get(*arguments: Any, **options: Any) -> Job:
            job = submit_get(*arguments, **options)
            gets.append(job)
            return job

        def freeze_and_plan_load(*arguments: Any) -> None:
            own_node.pause()
            plan_load(*arguments)

        monkeypatch.setattr(Client, "submit_get", record_get)
        loading = engine.add(tokens)
        with monkeypatch.context() as patch:
            patch.setattr(engine.scheduler.connector, "update_state_after_alloc", freeze_and_plan_load)
            until(lambda: engine.step() or len(gets) >= 2)
        engine.computed_tokens = 0
        yield StalledLoad(engine, loading, gets)
        own_node.resume()


@pytest.mark.parametrize("stalled", ["two KV heads", "states"], indirect=True)
def test_a_reset_ends_a_load_and_its_request_starts_again(stalled: StalledLoad, own_node: Node):
    with pytest.raises(RuntimeError, match="waiting for remote KV"):
        stalled.engine.scheduler.reset_prefix_cache(reset_running_requests=True)

    assert stalled.engine.core.reset_prefix_cache(reset_running_requests=True)
    assert stalled.has_ended() and stalled.engine.computed_tokens == 0
    own_node.resume()
    stalled.finish_request()


def test_a_pause_is_complete_only_after_it_has_ended_the_loads(stalled: StalledLoad):
    scheduler = stalled.engine.scheduler
    scheduler.set_pause_state(PauseState.PAUSED_ALL)
    assert scheduler.has_requests()
    until(lambda: stalled.engine.step() or not scheduler.has_requests())
    assert stalled.has_ended()
    scheduler.set_pause_state(PauseState.UNPAUSED)
    stalled.finish_request()


def test_an_update_ends_the_loads_of_the_former_weights(stalled: StalledLoad):
    stalled.engine.core.model.load_weights([])
    stalled.finish_request()
    assert stalled.engine.computed_tokens == 513


def test_a_refused_reset_leaves_a_load_running_until_its_request_is_aborted(stalled: StalledLoad):
    assert not stalled.engine.core.reset_prefix_cache()
    assert not stalled.has_ended()
    stalled.engine.scheduler.finish_requests(None, RequestStatus.FINISHED_ABORTED)
    assert stalled.engine.core.reset_prefix_cache()
    assert stalled.has_ended()


def test_the_engine_gets_the_outputs_and_the_error_of_the_steps_within_a_reset(stalled: StalledLoad):
    core = stalled.engine.core
    outputs = [{0: "second"}, {0: "first"}]
    core.step_fn = lambda: (outputs.pop(), False)
    with pytest.raises(RuntimeError):
        core.reset_prefix_cache(reset_running_requests=True)
    outputs.append({0: "later"})
    assert [core.step_fn()[0], core.step_fn()[0]] == [{0: "first"}, {0: "second"}]
    with pytest.raises(IndexError):
        core.step_fn()


def test_an_engine_that_ends_during_a_load_ends_its_gets(stalled: StalledLoad, own_node: Node):
    stalled.engine.close()
    assert stalled.has_ended()
    own_node.resume()
    until(lambda: own_node.models()[stalled.engine.model]["engines"] == 0)
