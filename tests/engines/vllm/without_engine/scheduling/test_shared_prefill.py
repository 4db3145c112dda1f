"""Tests of prompts that several engines receive at the same time, without engines."""

import os
import time
from collections.abc import Callable, Iterator

import pytest
from test_scheduler import BLOCKS, PROMPT, STEP_TOKENS, asked, client_of, loadable, make_scheduler, step, store
from vllm import SamplingParams
from vllm.v1.request import Request

from hearth.vllm.connector.scheduler import Scheduler
from hearth.vllm.connector.scheduling import shared_prefill
from hearth.vllm.connector.scheduling.machines import load_cost
from hearth_testkit import Node, until

__all__ = ["asked"]

TOKEN_SECONDS = 0.02
TIMEOUT_MS = 30_000


@pytest.fixture
def engine(cluster: list[Node], monkeypatch) -> Iterator[Callable[..., Scheduler]]:
    """Returns a function that creates the scheduler of an engine that uses the given node."""
    schedulers: list[Scheduler] = []
    # After two slow lookups, a request would compute its prompt instead of waiting for the next one.
    monkeypatch.setattr(load_cost, "LOOKUP_SECONDS_MIN", TIMEOUT_MS / 1_000)

    def make(node: int = 0, timeout_ms: int = TIMEOUT_MS) -> Scheduler:
        scheduler = make_scheduler(cluster[node], timeout_ms)
        scheduler._cost.compute.record(1_000, 1, 1_000 * TOKEN_SECONDS)
        schedulers.append(scheduler)
        return scheduler

    yield make
    for scheduler in schedulers:
        scheduler.close()


@pytest.fixture
def long_claims(monkeypatch) -> None:
    """Keeps a claim from expiring while a busy machine stores the claimant's blocks."""
    monkeypatch.setattr(shared_prefill, "CLAIM_SECONDS_MIN", 30)


def store_and_announce(cluster: list[Node], request: Request) -> None:
    """Stores the blocks of a request on the first node, and waits until all nodes find the last worker's parts.

    A waiting engine looks for late parts only briefly, and a busy machine can take longer to announce them.
    """
    store(cluster[0], request)
    for node in cluster:
        with client_of(node, part=1) as client:
            until(lambda: client.lookup(request.block_hashes).prefix == BLOCKS)


@pytest.mark.usefixtures("long_claims")
def test_one_of_four_engines_computes_and_the_others_load(cluster, engine, asked: Request):
    first, *others = [engine(node) for node in (0, 1, 2, 0)]
    assert loadable(first, asked) == 0
    for other in others:
        assert other.loadable_tokens(asked, 0) is None
    began = time.monotonic()
    while time.monotonic() < began + STEP_TOKENS * TOKEN_SECONDS:
        assert [other.loadable_tokens(asked, 0) for other in others] == [None, None, None]
    step(first, asked, 0, len(PROMPT))
    store_and_announce(cluster, asked)
    for other in others:
        assert loadable(other, asked) == BLOCKS


def test_a_request_waits_for_the_late_parts_of_another_worker(cluster, engine, asked: Request, monkeypatch):
    monkeypatch.setattr(shared_prefill, "CLAIM_SHARE", 30)
    monkeypatch.setattr(shared_prefill, "SETTLE_SECONDS", 30)
    with client_of(cluster[0], part=0) as client:
        assert client.put_from(asked.block_hashes, [bytes(4_096)] * BLOCKS).prefix == BLOCKS
    scheduler = engine(0)

    def has_seen_first_parts() -> bool:
        assert scheduler.loadable_tokens(asked, 0) is None
        turn = scheduler._requests[asked.request_id].calls.prefill_claim
        return turn is not None and turn.stored == BLOCKS

    until(has_seen_first_parts)
    store(cluster[0], asked)
    assert loadable(scheduler, asked) == BLOCKS


def test_a_request_takes_over_from_a_failed_engine(engine, asked: Request):
    assert loadable(engine(0), asked) == 0
    timeout_ms = 2_000
    other = engine(1, timeout_ms)
    began = time.monotonic()
    assert loadable(other, asked) == 0
    assert time.monotonic() - began < 3 * timeout_ms / 1_000 + len(PROMPT) * TOKEN_SECONDS


@pytest.mark.usefixtures("long_claims")
def test_a_waiting_request_continues_where_its_prompt_differs(cluster, engine, asked: Request):
    keys = [*asked.block_hashes[: BLOCKS // 2], *(os.urandom(32) for _ in range(BLOCKS // 2))]
    similar = Request("similar", PROMPT, SamplingParams(), None, block_hasher=lambda _: keys)
    first, other = engine(0), engine(1)
    assert loadable(first, asked) == 0
    assert other.loadable_tokens(similar, 0) is None
    store_and_announce(cluster, asked)
    assert loadable(other, similar) == BLOCKS // 2


def test_a_short_prompt_is_computed_at_once(engine, asked: Request):
    fast = engine(0)
    fast._cost.compute.record(1_000_000, 1, 1)
    assert loadable(fast, asked) == 0
    tracked = fast._requests[asked.request_id]
    assert tracked.calls.prefill_claim and not tracked.calls.prefill_claim.is_claimant


def test_an_engine_that_has_just_started_claims_a_long_prompt(cluster):
    keys = [os.urandom(32) for _ in range(500)]
    request = Request("request", [7] * 2_001, SamplingParams(), None, block_hasher=lambda _: keys)
    first = make_scheduler(cluster[0], TIMEOUT_MS)
    assert loadable(first, request) == 0
    assert first._requests[request.request_id].calls.prefill_claim.is_claimant
    first.close()
