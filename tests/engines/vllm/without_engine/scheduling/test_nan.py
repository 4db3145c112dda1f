"""The blocks of a request with NaN are not saved, nor any that are computed from them (docs/internals/correctness.md)."""

import os
from types import SimpleNamespace

import pytest
from test_segments import Engine, engine, prompt
from test_tier import asked, chunks, memory
from vllm.v1.kv_offload.base import LookupResult
from vllm.v1.request import Request, RequestStatus

from hearth.vllm import layout
from hearth.vllm.requests.nan_reports import NO_NAN_CHECK
from hearth_testkit import until

__all__ = ["engine", "memory"]

STEP_TOKENS = 512


@pytest.fixture
def ours(engine, monkeypatch) -> Engine:
    """An engine whose requests start in their first step."""
    ours = engine(ranks=1, step_tokens=STEP_TOKENS)
    ours.serve(prompt(20))
    monkeypatch.setattr(ours.scheduler.connector._scheduler, "_decide_load", lambda *_: 0)
    return ours


def finish_step(ours: Engine, step: tuple, with_nan: Request | None = None) -> None:
    scheduled, output = step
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


def test_an_engine_without_counts_loads_but_saves_nothing(engine, cluster):
    stored, tokens = prompt(600), prompt(2 * STEP_TOKENS + 1)
    engine(ranks=1).serve(stored)
    ours = engine(ranks=1, step_tokens=STEP_TOKENS)
    ours.serve(prompt(20))
    execute_step = ours.execute_step

    def execute_without_counts() -> tuple:
        scheduled, output = execute_step()
        output.num_nans_in_logits = None
        return scheduled, output

    ours.execute_step = execute_without_counts
    ours.serve(tokens)
    assert count_stored_tokens(ours, tokens) == 0
    assert ours.serve(stored) == 592
    until(lambda: NO_NAN_CHECK.cause in str(cluster[0].findings()))


def test_blocks_that_were_stored_unchecked_are_misses(engine, monkeypatch):
    tokens, engine_traits = prompt(600), layout.engine_traits

    def earlier_traits(*arguments: object) -> dict[str, str]:
        traits = engine_traits(*arguments)
        del traits["checked for NaN"]
        return traits

    with monkeypatch.context() as patch:
        patch.setattr(layout, "engine_traits", earlier_traits)
        earlier = engine(ranks=1)
    earlier.serve(tokens)
    assert engine(ranks=1).answer(tokens) == 0
    assert count_stored_tokens(earlier, tokens) == 512


def test_a_caller_that_stops_after_the_last_token_loses_no_save(ours: Engine):
    """The class `LLM` does that if the engine is in its process."""
    tokens = prompt(300)
    ours.core.check_for_draft_tokens = False
    ours.core.step_fn = lambda: (ours.step(), False)
    ours.answer(tokens)
    ours.core.post_step(model_executed=True)
    ours.wait_for_puts()
    assert count_stored_tokens(ours, tokens) == 256


@pytest.mark.parametrize(("count", "found"), [(0, LookupResult.HIT), (1, LookupResult.MISS), (None, LookupResult.MISS)])
def test_the_tier_stores_the_chunks_of_a_running_request_only_after_a_count_of_zero(
    memory, monkeypatch, count: int | None, found: LookupResult
):
    ours, other, hashes = memory(), memory(), [os.urandom(32)]
    context, stored = asked([1], hashes), chunks(1, hashes)
    ours.add(context)
    step = SimpleNamespace(num_scheduled_tokens={context.req_id: 1})
    counts = None if count is None else {context.req_id: count}
    ours.scheduler.update_from_output(step, SimpleNamespace(num_nans_in_logits=counts))
    # `store` would begin the request again.
    monkeypatch.setattr(ours, "add", lambda _: None)
    ours.store(context, stored)
    later = asked([1], hashes)
    other.add(later)
    assert other.lookup(later, list(stored)) == [found]
