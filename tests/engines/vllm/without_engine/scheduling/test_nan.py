"""The blocks of a request with NaN are not saved, nor any that are computed from them (ADR 59)."""

import os
from types import SimpleNamespace

import pytest
from test_segments import Engine, engine, prompt
from test_tier import REQUESTS, asked, chunks, memory
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.kv_offload.base import LookupResult
from vllm.v1.request import Request, RequestStatus

__all__ = ["engine", "memory"]

STEP_TOKENS = 512


@pytest.fixture
def ours(engine, monkeypatch) -> Engine:
    """An engine that counts NaN, and whose requests start in their first step."""
    monkeypatch.setenv("VLLM_COMPUTE_NANS_IN_LOGITS", "1")
    ours = engine(ranks=1, step_tokens=STEP_TOKENS)
    ours.serve(prompt(20))
    monkeypatch.setattr(ours.scheduler.connector._scheduler, "_decide_load", lambda *_: 0)
    return ours


def finish_step(ours: Engine, step: tuple, with_nan: Request | None = None) -> None:
    scheduled, output = step
    output.num_nans_in_logits = dict.fromkeys(output.req_ids, 0)
    if with_nan:
        assert with_nan.request_id in output.req_ids
        output.num_nans_in_logits[with_nan.request_id] = 1
    ours.scheduler.update_from_output(scheduled, output)


def run_until_idle(ours: Engine) -> None:
    """Runs only the steps that vLLM would run."""
    for _ in range(10):
        if ours.scheduler.has_requests():
            ours.step()
    assert not ours.scheduler.has_requests()
    ours.wait_for_puts()


@pytest.mark.parametrize(("has_nan", "loaded"), [(True, STEP_TOKENS), (False, 3 * STEP_TOKENS)])
def test_a_step_with_nan_and_those_queued_behind_it_save_nothing(ours: Engine, loaded: int, *, has_nan: bool):
    tokens = prompt(3 * STEP_TOKENS + 1)
    request = ours.add(tokens)
    first, second, third = [ours.execute_step() for _ in range(3)]
    finish_step(ours, first)
    finish_step(ours, second, with_nan=request if has_nan else None)
    finish_step(ours, third)
    run_until_idle(ours)
    # A request that finds blocks in the engine's own cache saves those that the store lacks.
    ours.serve(tokens, new_tokens=20)
    assert count_stored_tokens(ours, tokens) == loaded


def count_stored_tokens(ours: Engine, tokens: list[int]) -> int:
    """Also counts the segments after a missing one, which a healthy engine would make loadable."""
    client, keys = ours.stored_segments(tokens)
    return 256 * sum(client.exists(keys))


def test_only_the_requests_with_the_same_prefix_are_affected(ours: Engine):
    wrong, other = prompt(100), prompt(300)
    follower = wrong + prompt(300)
    request = ours.add(wrong)
    ours.add(other)
    first = ours.execute_step()
    ours.add(follower)
    second = ours.execute_step()
    finish_step(ours, first, with_nan=request)
    finish_step(ours, second)
    run_until_idle(ours)
    assert (count_stored_tokens(ours, follower), count_stored_tokens(ours, other)) == (0, 256)

    assert ours.core.reset_prefix_cache()
    ours.serve(follower)
    assert count_stored_tokens(ours, follower) == 256


def test_nan_counts_after_its_request_was_aborted(ours: Engine):
    tokens = prompt(900)
    request = ours.add(tokens)
    step = ours.execute_step()
    ours.scheduler.finish_requests(request.request_id, RequestStatus.FINISHED_ABORTED)
    finish_step(ours, step, with_nan=request)
    assert ours.serve(tokens) == STEP_TOKENS
    assert count_stored_tokens(ours, tokens) == 0


def test_a_step_without_output_saves_nothing_and_releases_its_memory(ours: Engine):
    tokens = prompt(900)
    request = ours.add(tokens)
    ours.execute_step()
    ours.scheduler.finish_requests(request.request_id, RequestStatus.FINISHED_ABORTED)
    run_until_idle(ours)
    assert count_stored_tokens(ours, tokens) == 0


class SchedulerWithTier(Scheduler):
    """A scheduler that only creates a tier."""

    def __init__(self, memory) -> None:
        self.requests = REQUESTS
        self.tier = memory()

    def update_from_output(self, scheduler_output, model_runner_output) -> None:
        pass


@pytest.mark.parametrize(("count", "found"), [(0, LookupResult.HIT), (1, LookupResult.MISS)])
def test_the_tier_refuses_the_chunks_of_a_running_request_with_nan(memory, monkeypatch, count: int, found: LookupResult):
    other, hashes = memory(), [os.urandom(32)]
    monkeypatch.setenv("VLLM_COMPUTE_NANS_IN_LOGITS", "1")
    ours, context, stored = SchedulerWithTier(memory), asked([1], hashes), chunks(1, hashes)
    ours.tier.add(context)
    ours.update_from_output(None, SimpleNamespace(num_nans_in_logits={context.req_id: count}))
    # `store` would begin the request again.
    monkeypatch.setattr(ours.tier, "add", lambda _: None)
    ours.tier.store(context, stored)
    later = asked([1], hashes)
    other.add(later)
    assert other.lookup(later, list(stored)) == [found]
