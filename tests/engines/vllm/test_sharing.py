"""Engines that differ in one setting either share no block or give the answer that they compute themselves (INV-SAME)."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from conftest import Engine
from models import write_checkpoint
from test_engine import count_tokens, prompt

from hearth_testkit import until

PROMPT = prompt(21, 1_050)
MODEL = {"model": "small-llama"}
HYBRID = {"model": "qwen3-next", "dtype": "bfloat16", "block_size": None, "enable_prefix_caching": True}
NGRAM = {"method": "ngram", "num_speculative_tokens": 2, "prompt_lookup_min": 1, "prompt_lookup_max": 3}
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 2048, "rope_theta": 10_000.0}

SHARING: dict[str, dict[str, Any]] = {
    "port": {"variables": {"VLLM_PORT": "19500", "VLLM_HOST_IP": "127.0.0.1"}},
    "logging": {"variables": {"VLLM_LOGGING_LEVEL": "DEBUG"}, "enable_logging_iteration_details": True},
    "max_num_seqs": {"max_num_seqs": 2},
    "max_num_batched_tokens": {"max_num_batched_tokens": 256},
    "long_prefill_token_threshold": {"long_prefill_token_threshold": 128},
    "VLLM_CPU_KVCACHE_SPACE": {"variables": {"VLLM_CPU_KVCACHE_SPACE": "2"}},
    "num_gpu_blocks_override": {"num_gpu_blocks_override": 200},
    "seed": {"seed": 5},
    "served_model_name": {"served_model_name": "renamed"},
    "scheduling_policy": {"scheduling_policy": "priority"},
    "enable_chunked_prefill": {"enable_chunked_prefill": False, "max_num_batched_tokens": 4096},
    "max_logprobs": {"max_logprobs": 3},
    "distributed_executor_backend": {"distributed_executor_backend": "mp"},
    "speculative_config": {"speculative_config": NGRAM},
}
"""Differences with which engines must share."""
OTHERS: dict[str, dict[str, Any]] = {
    "dtype": {"dtype": "bfloat16"},
    "block_size": {"block_size": 64},
    "max_model_len": {"max_model_len": 2048},
    "rope_theta": {"hf_overrides": {"rope_parameters": {"rope_type": "default", "rope_theta": 500.0}}},
    "YaRN": {"hf_overrides": {"rope_parameters": YARN}},
    "rms_norm_eps": {"hf_overrides": {"rms_norm_eps": 0.1}},
    "sliding_window": {"hf_overrides": {"architectures": ["MistralForCausalLM"], "sliding_window": 128}},
    "prefix_caching_hash_algo": {"prefix_caching_hash_algo": "sha256"},
    "PYTHONHASHSEED": {"variables": {"PYTHONHASHSEED": "8"}},
    "tensor_parallel_size": {"tensor_parallel_size": 2},
    "pipeline_parallel_size": {"pipeline_parallel_size": 2},
    "enable_lora": {"enable_lora": True, "max_lora_rank": 8},
    "enable_prompt_embeds": {"enable_prompt_embeds": True},
    "disable_hybrid_kv_cache_manager": {"disable_hybrid_kv_cache_manager": True},
    "VLLM_FLOAT32_MATMUL_PRECISION": {"variables": {"VLLM_FLOAT32_MATMUL_PRECISION": "medium"}},
    "VLLM_CPU_ATTN_SPLIT_KV": {"variables": {"VLLM_CPU_ATTN_SPLIT_KV": "0"}},
    "custom_ops": {"compilation_config": {"custom_ops": ["none"]}},
    "additional_config": {"additional_config": {"of a plugin": 1}},
}


def stored_answer(ours: Engine) -> list[int]:
    """Serves the prompt on a new engine, which stores its blocks and ends."""
    ours.wait()
    tokens = ours.serve(PROMPT)["tokens"]
    ours.end()
    return tokens


@pytest.fixture(scope="module")
def stored(engine: Callable[..., Engine]) -> None:
    """Stores the prompt with the default settings."""
    assert len(set(stored_answer(engine(**MODEL)))) > 1, "the weights make the answer depend on the prompt"


@pytest.mark.parametrize("name", SHARING | OTHERS)
def test_an_engine_with_another_setting_loads_nothing_or_answers_the_same(engine: Callable[..., Engine], stored, name: str):
    """Each engine also stores its blocks, so it meets those of all engines before it."""
    ours = engine(**MODEL | (SHARING | OTHERS)[name])
    ours.wait()
    answer = ours.serve(PROMPT)
    ours.ask_batch([PROMPT], salt=os.urandom(8).hex())
    computed = ours.answer()
    assert count_tokens(computed, "loaded") == count_tokens(answer, "loaded")
    assert [answer["tokens"]] == computed["tokens"]
    assert answer["cached"] > 0.9 * len(PROMPT) or name not in SHARING
    ours.end()


@pytest.mark.parametrize(
    ("first", "second", "difference"),
    [
        ({"model": "phi-3", "max_model_len": 2048}, {"max_model_len": 4096}, "model_config.max_model_len: '4096' here"),
        (HYBRID, {"variables": {"VLLM_SSM_CONV_STATE_LAYOUT": "DS"}}, "VLLM_SSM_CONV_STATE_LAYOUT: 'DS' here"),
    ],
    ids=["LongRoPE", "layout of states"],
)
def test_settings_that_change_the_meaning_of_equal_shapes_separate_and_are_logged(
    engine: Callable[..., Engine], first: dict[str, Any], second: dict[str, Any], difference: str
):
    stored_answer(engine(**first))
    ours = engine(**first | second)
    ours.wait()
    answer = ours.serve(PROMPT)
    assert answer["tokens"] == stored_answer(engine(with_hearth=False, **first | second))
    assert answer["cached"] == 0
    until(lambda: difference in ours.log.read_text())
    ours.end()


def test_checkpoints_that_differ_in_five_rows_share_nothing(engine: Callable[..., Engine], tmp_path: Path):
    tokens = range(1_001, 1_006)
    asked = [token if place % 2 else tokens[place % 5] for place, token in enumerate(PROMPT)]
    answers = []
    for name, changed, with_hearth in [("a", range(0), True), ("b", tokens, True), ("b", tokens, False)]:
        ours = engine(with_hearth=with_hearth, model_folder=write_checkpoint(tmp_path / name, 1, changed))
        ours.wait()
        answers.append(ours.serve(asked)["tokens"])
        ours.end()
    assert answers[0] != answers[1] == answers[2]
