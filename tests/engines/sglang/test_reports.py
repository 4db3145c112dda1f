"""The cluster shows why an engine with HiCache does not share pages, and why it computes tokens (INV-VISIBLE)."""

from collections.abc import Callable
from functools import partial

import pytest
import torch
from engine import PROMPT_TOKENS, Engine, of_rank, prompt
from models import PAGE_TOKENS
from renaming import renamed
from scheduler import finish_request
from sglang_passes import logits, run_forward_pass

from hearth.engine.reports.causes import LOST_SAVES_MIN, SAVES_FAIL
from hearth.sglang.nan_check import NO_NAN_CHECK
from hearth_testkit import Node, until


@pytest.fixture
def named_engine(engine, node) -> Callable[..., Engine]:
    return partial(engine, addr=[node.addr], served={"served_model_name": "m"}, lookup_timeout_ms=10_000, load_timeout_ms=10_000)


def expect_tokens(node: Node, **expected: int) -> None:
    """Waits until the model has exactly these counts of tokens."""
    until(lambda: {name: count for name, count in node.models().get("m", {}).get("tokens", {}).items() if count} == expected)


def test_a_request_is_counted_once_when_it_ends(named_engine, node):
    named_engine()
    finish_request("once", prompt(100), cached_tokens=64, cached_tokens_storage=48)
    expect_tokens(node, engine=16, hearth=48, computed=36, not_stored=36)


def test_computed_tokens_are_counted_by_their_cause(named_engine, node):
    ours = named_engine("mamba", prefetch_threshold=4 * PAGE_TOKENS)
    long, short = prompt(), prompt(PAGE_TOKENS)
    ours.save(long)
    ours.save(short)
    branch = long[: 3 * PAGE_TOKENS] + prompt()
    for request_id, tokens in {"without a state": branch, "below the threshold": short + prompt()}.items():
        assert ours.load(tokens, request_id) == ({}, 0)
        finish_request(request_id, tokens)
    # This request has found 128 earlier tokens in the engine's own cache, and has not waited for its load.
    ours.load(long, "late")
    finish_request("late", prompt(128) + long, cached_tokens=128, storage_prefetch_last_match_len=128)
    finish_request("with probabilities", prompt(100), return_logprob=True, logprob_start_len=0)

    causes = {"unusable": 3 * PAGE_TOKENS, "cheaper_to_compute": PAGE_TOKENS, "late_or_failed": PROMPT_TOKENS}
    causes |= {"not_stored": 2 * PROMPT_TOKENS, "not_allowed": 100}
    expect_tokens(node, engine=128, computed=sum(causes.values()), **causes)


def test_a_failed_lookup_does_not_count_as_not_stored(named_engine, node):
    ours, tokens = named_engine(lookup_timeout_ms=100), prompt()
    node.pause()
    ours.load(tokens, "stalled")
    node.resume()
    finish_request("stalled", tokens)
    expect_tokens(node, computed=PROMPT_TOKENS, late_or_failed=PROMPT_TOKENS)


@pytest.mark.parametrize(
    ("options", "code", "text"),
    [
        ({"interface_v1": 0}, "engine_off", 'set "interface_v1": 1'),
        ({"served": {"load_format": "dummy"}}, "engine_alone", 'set "revision"'),
        ({"served": {"hicache_write_policy": "write_back"}}, "engine_limited", "write_back"),
        ({"hicache_storage_pass_prefix_keys": False}, "engine_limited", "hicache_storage_pass_prefix_keys"),
    ],
)
def test_a_setting_that_limits_sharing_is_a_finding(named_engine, node, options, code, text):
    named_engine(**options)
    until(lambda: text in node.findings().get(code, ""))


def test_saves_that_do_not_arrive_are_a_finding_until_one_does(named_engine, node):
    ours = named_engine(save_timeout_ms=100)
    node.pause()
    # The report names the rank, which a real process has all the time.
    with of_rank(0, 1):
        for _ in range(LOST_SAVES_MIN):
            ours.save(prompt())
    node.resume()
    until(lambda: SAVES_FAIL.cause in node.findings().get("engine_limited", ""))
    ours.set_timeouts(save_timeout_ms=10_000)
    # Waits for the recovery: the circuit breaker admits calls in steps.
    until(lambda: ours.save(prompt())[1] == PROMPT_TOKENS)
    until(lambda: SAVES_FAIL.cause not in node.findings().get("engine_limited", ""))


def test_nan_is_a_finding_and_ends_all_saves_until_a_flush(named_engine, node):
    ours, before, after, flushed = named_engine(), prompt(), prompt(), prompt()
    ours.save(before)
    run_forward_pass(logits(torch.nan))
    run_forward_pass(logits(1.0))
    with of_rank(0, 1):
        ours.save(after)
    until(lambda: "has computed NaN" in node.findings().get("engine_limited", ""))
    ours.cache.reset()
    ours.save(flushed)
    until(lambda: "has computed NaN" not in node.findings().get("engine_limited", ""))
    other = named_engine()
    assert [other.load(tokens)[1] for tokens in (before, after, flushed)] == [PROMPT_TOKENS, 0, PROMPT_TOKENS]


def test_an_engine_whose_passes_are_not_checked_stores_nothing_and_is_a_finding(named_engine, node):
    ours, tokens = named_engine(has_model_runner=False), prompt()
    with of_rank(0, 1):
        ours.save(tokens)
    assert ours.load(tokens)[1] == 0
    until(lambda: NO_NAN_CHECK.cause in node.findings().get("engine_limited", ""))


def test_a_release_without_a_hook_is_a_finding(named_engine, node):
    with renamed("sglang", "batch_exists_v2"):
        named_engine()
    until(lambda: "batch_exists_v2" in node.findings().get("engine_off", ""))
