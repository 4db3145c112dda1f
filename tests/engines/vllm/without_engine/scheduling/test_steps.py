"""Tests of the time for which the connector may delay a step of the engine."""

from unittest.mock import MagicMock

import pytest
from test_scheduler import BLOCK_TOKENS, BLOCKS, asked, make_scheduler, step, store
from vllm import SamplingParams
from vllm.v1.request import Request

from hearth.vllm.connector.scheduler import Scheduler
from hearth.vllm.connector.scheduling.machines import steps as limits
from hearth.vllm.connector.scheduling.machines.load_cost import STEP_TOKENS_MIN
from hearth.vllm.connector.scheduling.machines.steps import (
    IDLE_SECONDS,
    OVERLAP_SHARE,
    WAIT_SECONDS_MAX,
    WAIT_SHARE,
    EngineSteps,
    Step,
)
from hearth_testkit import Node

__all__ = ["asked"]


def after_steps(*durations: float) -> EngineSteps:
    """Returns the steps of an engine that has run steps of these durations, from the time 0."""
    steps, now = EngineSteps(), 0.0
    for seconds in durations:
        steps.add(Step(now, tokens=1, pairs=1))
        now += seconds
        steps.finish(now)
    return steps


def make_busy(scheduler: Scheduler) -> None:
    """Runs a step of another request."""
    step(scheduler, Request("running", [1], SamplingParams(), None), 0, 1)
    finish(scheduler, 1)


def finish(scheduler: Scheduler, tokens: int) -> None:
    """Ends a step of this many tokens."""
    scheduler.finish_step(MagicMock(total_num_scheduled_tokens=tokens, num_scheduled_tokens={}), {})


@pytest.mark.parametrize(
    ("durations", "seconds"),
    [((), IDLE_SECONDS), ((2, 0.01, 2), WAIT_SHARE * 0.01), ((2, 2), WAIT_SECONDS_MAX)],
)
def test_the_wait_is_a_part_of_the_shortest_recent_step(durations, seconds):
    assert after_steps(*durations).wait_seconds(10) == pytest.approx(seconds)


def test_all_requests_of_a_step_share_its_wait():
    steps = after_steps(2)
    waits = [steps.wait_seconds(10 + share * WAIT_SECONDS_MAX) for share in (0, 0.75, 2)]
    assert waits == pytest.approx([WAIT_SECONDS_MAX, WAIT_SECONDS_MAX / 4, 0])
    steps.add(Step(11, tokens=1, pairs=1))
    assert steps.wait_seconds(12) == pytest.approx(WAIT_SECONDS_MAX)


def test_a_step_that_was_planned_early_begins_with_the_output_before_it():
    steps, first, second = EngineSteps(), Step(0, 1, 1), Step(1, 2, 2)
    steps.add(first)
    steps.add(second)
    assert [steps.finish(now) for now in (3, 5, 6)] == [(first, 3), (second, 2), None]


def test_the_output_of_an_empty_step_does_not_end_the_next_one(cluster: list[Node], asked):
    """With asynchronous scheduling or several stages, a prefill would seem to take no time, and no load would be faster."""
    scheduler = make_scheduler(cluster[0], 10_000)
    step(scheduler, asked, 0, 0)
    step(scheduler, asked, 0, STEP_TOKENS_MIN)
    finish(scheduler, 0)
    assert scheduler._cost.compute.seconds(0, 1) is None
    finish(scheduler, STEP_TOKENS_MIN)
    assert scheduler._cost.compute.seconds(0, 1) > 0
    scheduler.close()


def test_a_new_request_of_a_busy_engine_misses_no_step(cluster: list[Node], asked, monkeypatch):
    # The steps of this test take microseconds, and the node may need seconds.
    monkeypatch.setattr(limits, "WAIT_SHARE", 1e9)
    monkeypatch.setattr(limits, "WAIT_SECONDS_MAX", 10)
    store(cluster[0], asked)
    scheduler = make_scheduler(cluster[0], 10_000)
    make_busy(scheduler)
    assert scheduler.loadable_tokens(asked, 0) == BLOCKS * BLOCK_TOKENS
    scheduler.close()


def test_a_wait_may_overlap_the_start_of_a_running_step():
    for planned_after, seconds in (0, OVERLAP_SHARE * 0.01), (0.005, WAIT_SHARE * 0.01):
        steps = after_steps(0.01)
        steps.add(Step(10, tokens=1, pairs=1))
        assert steps.wait_seconds(10 + planned_after) == pytest.approx(seconds)


def test_a_slow_lookup_delays_only_one_step(cluster: list[Node], asked, monkeypatch):
    job = MagicMock(**{"done.return_value": False})
    monkeypatch.setattr("hearth.engine.jobs.lookup.submit_lookups", lambda *_: job)
    scheduler, waited = make_scheduler(cluster[0], 10_000), []
    for _ in range(3):
        make_busy(scheduler)
        job.wait.reset_mock()
        assert scheduler.loadable_tokens(asked, 0) is None
        waited.append(job.wait.called)
    assert waited == [True, False, False]
    scheduler.close()
