"""The stored blocks of requests that wait in vLLM's queue, with vLLM's scheduler and a real node."""

import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from test_segments import Engine, engine, prompt

import hearth
from hearth.engine.jobs import lookup
from hearth.vllm.connector.scheduling.loads.waiting_prompts import PAUSE_SECONDS_MAX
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
    # The load ends with a checkpoint after the last whole segment.
    stored_tokens = ours.serve(idle)
    assert stored_tokens > 768
    flood(cluster[0], 50)

    ours.add(waiting)
    refresh(ours)
    client, keys = writer.stored_segments(idle)
    until(lambda: flood(cluster[0], 4) or not any(client.exists(keys, is_use=False)))
    assert [engine(model).serve(tokens) for tokens in (waiting, idle)] == [stored_tokens, 0]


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
