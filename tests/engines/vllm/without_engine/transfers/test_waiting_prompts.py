"""The stored blocks of requests that wait in vLLM's queue, with vLLM's scheduler and a real node."""

import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from configuration import attention
from test_segments import OTHER_MODELS, Engine, engine, prompt

import hearth
from hearth.engine.jobs import lookup
from hearth.vllm.connector.scheduling.loads.waiting_prompts import PAUSE_SECONDS_MAX
from hearth.vllm.connector.scheduling.machines.load_states import WaitingForPages
from hearth_testkit import Node, running_cluster, until

__all__ = ["engine"]

MIB = 1 << 20


@pytest.fixture(name="cluster")
def small_cluster(tmp_path: Path) -> Iterator[list[Node]]:
    with running_cluster(1, Path(os.environ["HEARTHD"]), tmp_path, host_capacity="128MiB", nvme_capacity="0") as nodes:
        yield nodes


def flood(node: Node, mebibytes: int) -> None:
    with hearth.Client(node.addr, layout=hearth.Layout("flood", block_tokens=16), deadline_ms=10_000) as client:
        for _ in range(mebibytes):
            assert client.put_from([os.urandom(32)], [bytes(MIB)]).prefix == 1


def refresh(ours: Engine) -> None:
    """Runs the refreshes of the waiting requests as after a long wait, without a step that would start these requests."""
    scheduler = ours.scheduler.connector._scheduler
    waiting = scheduler._waiting_prompts
    now = time.monotonic() + PAUSE_SECONDS_MAX
    for each in waiting._prompts.values():
        each.due_at = now

    def has_ended() -> bool:
        waiting._checked_at = 0
        waiting.attend(scheduler._sharing.store, now)
        return all(each.refresh is None for each in waiting._prompts.values())

    until(has_ended)


@pytest.mark.parametrize("model", ["two KV heads", "sliding window"])
def test_a_waiting_prompt_is_evicted_after_newer_idle_ones(engine: Callable[..., Engine], cluster: list[Node], model: str):
    writer, ours = engine(model), engine(model)
    waiting, idle = prompt(900), prompt(900)
    for tokens in (waiting, idle):
        writer.serve(tokens)
    # The load ends with a snapshot after the last whole segment.
    stored_tokens = ours.serve(idle)
    assert stored_tokens > 768
    flood(cluster[0], 50)

    ours.add(waiting)
    refresh(ours)
    client, keys = writer.stored_segments(idle)
    until(lambda: flood(cluster[0], 4) or not any(client.exists(keys, is_use=False)))
    assert [engine(model).serve(tokens) for tokens in (waiting, idle)] == [stored_tokens, 0]


def test_a_snapshot_that_is_stored_during_the_wait_is_kept(engine: Callable[..., Engine], cluster: list[Node]):
    writer, ours, waiting, idle = engine("sliding window"), engine("sliding window"), prompt(900), prompt(900)
    ours.serve(prompt(10))
    ours.add(waiting)
    refresh(ours)
    for tokens in (waiting, idle):
        writer.serve(tokens)
    flood(cluster[0], 50)

    refresh(ours)
    client, keys = writer.stored_segments(idle)
    until(lambda: flood(cluster[0], 4) or not any(client.exists(keys, is_use=False)))
    assert engine("sliding window").serve(waiting) > 768


def test_a_prompt_is_kept_while_it_waits_for_pages(engine: Callable[..., Engine], monkeypatch: pytest.MonkeyPatch):
    tokens = prompt(900)
    engine().serve(tokens)
    ours = engine(load_timeout_ms=600_000)
    scheduler = ours.scheduler.connector._scheduler
    monkeypatch.setattr(scheduler._admission, "has_capacity", lambda _: False)
    name = ours.add(tokens).request_id
    until(lambda: ours.step() or isinstance(scheduler._requests[name].load.state, WaitingForPages))
    until(lambda: ours.step() or scheduler._waiting_prompts._prompts[name].snapshot_end > 768)


def test_a_waiting_prompt_that_exceeds_the_store_leaves_space_for_others(engine, cluster: list[Node], monkeypatch):
    """A token has 96 KiB, so the long prompt has one and a half times the capacity."""
    monkeypatch.setitem(OTHER_MODELS, "wide", ({name: attention(heads=8, head_size=512) for name in "abcdef"}, 1))
    writer, ours = (engine("wide", ranks=1, pages=140) for _ in range(2))
    long, short = prompt(2_000), prompt(300)
    writer.serve(long)
    ours.serve(prompt(10))
    waiting = ours.add(long)
    refresh(ours)

    writer.serve(short)
    assert writer.core.reset_prefix_cache() and writer.serve(short) >= 256
    # The stand-in for the model verifies all pages.
    until(lambda: ours.step() or waiting.is_finished())
    ours.finish_saves()
    client, keys = writer.stored_segments(long)
    flood(cluster[0], 256)
    assert not any(client.exists(keys, is_use=False))


def test_a_request_that_does_not_wait_makes_no_further_lookup(engine: Callable[..., Engine], monkeypatch: pytest.MonkeyPatch):
    ours = engine("two KV heads")
    ours.serve(prompt(10))
    refreshes = []
    submit = lookup.submit_lookups
    monkeypatch.setattr(
        lookup,
        "submit_lookups",
        lambda chains, deadline_ms: refreshes.append(chains[0].is_refresh) or submit(chains, deadline_ms),
    )
    ours.serve(prompt(900))
    refresh(ours)
    assert refreshes and not any(refreshes)
