"""Engines with all kinds of caches, drafts, and two workers."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from conftest import Engine
from test_engine import BLOCK_TOKENS, SEGMENT_TOKENS, answer_without_store, count_tokens, prompt, stalled, stored_tokens

from hearth_testkit import Node, until

PROMPT_TOKENS = 2_000
CPU_BLOCK_TOKENS = 128
"""The default length of a block in vLLM for CPUs."""
NO_CHECKPOINTS = {"max_num_batched_tokens": 128}
"""vLLM's Mamba 2 for CPUs has no checkpoints within a step, so no step may exceed a block."""
KINDS: dict[str, dict[str, Any]] = {
    "attention to all tokens": {"block_size": 32},
    "sliding windows": {"model": "gemma-3"},
    "windows with sinks": {"model": "gpt-oss", "dtype": "bfloat16"},
    "gated delta network": {"model": "qwen3-next", "dtype": "bfloat16"},
    "Mamba 2 between layers with attention": {"model": "nemotron-h", **NO_CHECKPOINTS},
    "Mamba 2 beside attention": {"model": "falcon-h1", **NO_CHECKPOINTS},
    "n-gram drafts": {
        "speculative_config": {"method": "ngram", "num_speculative_tokens": 3, "prompt_lookup_min": 1, "prompt_lookup_max": 4}
    },
    "EAGLE": {"block_size": 32, "speculative_config": {"method": "eagle", "model": "eagle", "num_speculative_tokens": 2}},
    "multi-token prediction": {
        "model": "glm-4-moe",
        "block_size": 32,
        "speculative_config": {"method": "mtp", "num_speculative_tokens": 1},
    },
}
WINDOWS = {"sliding_window": 4 * BLOCK_TOKENS, "layer_types": ["sliding_attention", "full_attention"] * 4}
PATIENT = {"settings": {"lookup_timeout_ms": 10_000, "load_timeout_ms": 10_000}, "variables": {"SLACK_SECONDS": "10"}}
"""By default, an engine computes a prompt if its nodes stall for a tenth of a second, as they do on a busy machine."""


@pytest.mark.parametrize("options", KINDS.values(), ids=KINDS)
def test_a_restarted_engine_loads_its_prompt(engine: Callable[..., Engine], cluster: list[Node], options: dict[str, Any]):
    options = {"block_size": None, "enable_prefix_caching": True} | options
    asked = prompt(11, PROMPT_TOKENS)
    plain = engine(with_hearth=False, **options)
    plain.wait()
    expected = plain.serve(asked)["tokens"]
    assert len({*expected}) > 1, "the weights make the answer depend on the prompt"
    reused_tokens = plain.serve(asked)["cached"]
    assert reused_tokens > PROMPT_TOKENS - SEGMENT_TOKENS
    plain.end()
    first = engine(**options)
    first.wait()
    assert first.serve(asked)["tokens"] == expected
    first.end()
    # The staging memory has space for only a few segments.
    restarted = engine(settings={"staging_bytes": 64 << 20}, **options)
    restarted.wait()
    answer = restarted.serve(asked)
    assert answer["tokens"] == expected
    assert answer["cached"] == reused_tokens, "INV-REUSE"
    restarted.clear_cache()
    try:
        answer = answer_without_store(restarted, asked, lambda: [node.pause() for node in cluster])
    finally:
        for node in cluster:
            node.resume()
    assert answer["tokens"] == expected
    restarted.end()


@pytest.mark.parametrize("unit", [None, 128])
def test_a_loaded_state_gives_the_answer_of_a_hit_in_the_own_cache(engine: Callable[..., Engine], unit: int | None):
    """Without a unit, five sessions have one system prompt. With one, a conversation continues within pages."""
    options = KINDS["gated delta network"] | {"block_size": None, "enable_prefix_caching": True, "prefix_match_unit": unit}
    if unit:
        prompts = [prompt(30, 1_500)[:length] for length in (700, 900, 1_200, 1_500)]
    else:
        prompts = [prompt(31, 1_100) + prompt(32 + session, 600) for session in range(5)]
    plain = engine(with_hearth=False, **options)
    ours = engine(**options)
    plain.wait()
    ours.wait()
    for index, asked in enumerate(prompts):
        expected = plain.serve(asked)
        ours.clear_cache()
        answer = ours.serve(asked)
        assert (answer["cached"], answer["tokens"]) == (expected["cached"], expected["tokens"])
        assert answer["cached"] > 0 or index < 2
    plain.end()
    ours.end()


@pytest.mark.skipif(not torch.cpu._is_amx_tile_supported(), reason="vLLM continues prompts of this model only on a CPU with AMX")
def test_latent_attention_answers_after_a_load_as_after_a_hit_in_the_own_cache(
    engine: Callable[..., Engine], cluster: list[Node]
):
    """The kernel that continues a prompt rounds differently from the one that computes all of it."""
    ours = engine(model="deepseek-v3", dtype="bfloat16", block_size=None, enable_prefix_caching=True)
    asked = prompt(11, PROMPT_TOKENS)
    ours.wait()
    ours.serve(asked)
    own = ours.serve(asked)
    assert (own["cached"], count_tokens(own, "loaded")) == (PROMPT_TOKENS // CPU_BLOCK_TOKENS * CPU_BLOCK_TOKENS, 0)
    until(lambda: cluster[0].stored_tokens(ours.model, asked) == own["cached"])
    ours.clear_cache()
    loaded = ours.serve(asked)
    assert (loaded["cached"], loaded["tokens"]) == (own["cached"], own["tokens"])
    ours.end()


def test_a_model_without_prefix_caching_is_served_without_the_store(engine: Callable[..., Engine]):
    """vLLM itself turns it off for latent attention on a CPU without AMX, because it cannot continue such a prompt there."""
    ours = engine(enable_prefix_caching=False)
    ours.wait()
    assert ours.serve([5] * 300)["tokens"]
    ours.end()
    assert "serves without the store: vLLM's prefix caching is off" in ours.log.read_text()


@pytest.mark.parametrize(
    ("options", "workers", "shards"),
    [
        ({"tensor_parallel_size": 2}, 2, 2),
        ({"tensor_parallel_size": 2, "hf_overrides": {"num_key_value_heads": 1}}, 2, 1),
        ({"pipeline_parallel_size": 2}, 2, 2),
    ],
    ids=["two workers", "two workers with one KV head", "two stages"],
)
def test_all_layers_and_workers_load_a_prompt(engine: Callable[..., Engine], options: dict[str, Any], workers: int, shards: int):
    ours, asked = engine(**options), prompt(9, 1_100)
    ours.wait()
    computed = ours.serve(asked)
    assert count_tokens(computed, "loaded") == 0
    until(lambda: count_tokens(ours.serve([3, 4, 5]), "saved") >= shards * stored_tokens(asked))
    ours.clear_cache()
    answer = ours.serve(asked)
    assert answer["tokens"] == computed["tokens"]
    assert count_tokens(answer, "loaded") == workers * stored_tokens(asked)
    assert count_tokens(answer, "saved") == shards * stored_tokens(asked)
    ours.end()


@pytest.mark.parametrize("options", [{}, {"hf_overrides": WINDOWS}], ids=["attention to all tokens", "sliding windows"])
def test_requests_with_one_prefix_load_it_once(engine: Callable[..., Engine], options: dict[str, Any]):
    """vLLM serves `n=8` as eight requests with the same prompt."""
    system = prompt(12, 1_050)
    batches = [8 * [system], [system + prompt(20 + index, 40) for index in range(12)]]
    plain = engine(with_hearth=False, max_num_seqs=12, **options)
    plain.wait()
    expected = [[plain.serve(asked)["tokens"] for asked in batch] for batch in batches]
    plain.end()
    first = engine(**options)
    first.wait()
    first.serve(system)
    first.end()
    ours = engine(max_num_seqs=12, **PATIENT, **options)
    ours.wait()
    answer = ours.serve(system)
    one_load = count_tokens(answer, "loaded")
    assert one_load >= stored_tokens(system)
    for number, batch in enumerate(batches, 2):
        ours.clear_cache()
        ours.ask_batch(batch)
        assert ours.answer()["tokens"] == expected[number - 2]
        assert count_tokens(ours.serve([3, 4, 5]), "loaded") == number * one_load
    ours.end()


def test_a_partial_load_of_a_window_keeps_the_answer_right(engine: Callable[..., Engine], cluster: list[Node]):
    """Blocks before the window have no pages, so the engine cannot compute only the missing blocks."""
    timeout_ms, windows = 1_000, {"sliding_window": 20 * BLOCK_TOKENS, "layer_types": ["sliding_attention"] * 8}
    # The staging memory of a worker has space for two gets of one segment each, which are half of the prompt.
    settings, options = {"load_timeout_ms": timeout_ms, "staging_bytes": 64 << 20}, {"variables": {"FREE_GETS": "2"}}
    ours = engine(settings=settings, hf_overrides=windows, max_num_batched_tokens=4 * BLOCK_TOKENS, **options)
    asked = prompt(10, 1_050)
    ours.wait()
    computed = ours.serve(asked)
    until(lambda: count_tokens(ours.serve([3, 4, 5]), "saved") >= stored_tokens(asked))
    ours.clear_cache()
    ours.hold(is_held=True)
    ours.ask(asked)
    until(lambda: ours.is_loading)
    # The first segments are loaded, and the others exceed the timeout.
    with stalled(cluster):
        ours.hold(is_held=False)
        answer = ours.answer()
    assert count_tokens(answer, "loaded") in (SEGMENT_TOKENS, 2 * SEGMENT_TOKENS) and count_tokens(answer, "load_failed") > 0
    assert answer["tokens"] == computed["tokens"]
    ours.end()
