"""Tensor parallel ranks whose caches have the same data, so that one of them can store a block for all (INV-SAME)."""

import re
from collections.abc import Iterable, Iterator, Mapping
from math import gcd
from typing import Any

from vllm.config import VllmConfig
from vllm.v1.kv_cache_interface import AttentionSpec, KVCacheConfig

from ...engine.segments import count_equal_ranks
from ..internals.caches import layer_specs
from ..internals.configuration import has_draft_model

SPECS_WITH_HEADS = "AttentionSpec", "FullAttentionSpec", "SlidingWindowSpec", "ChunkedLocalAttentionSpec"
"""The cache types that are known to hold the model's KV heads."""
KV_HEADS_KEY = re.compile(r"(kv|key_value)_heads?|head_kv|attention_groups|query_group")
"""Model configuration keys that hold a KV head count. Some models have several layer types."""
OTHER_CACHES_KEY = re.compile(r"linear_|vision|audio")
"""The keys about layers whose caches are not those of attention to the prompt."""
GROUP_SIZE_KEY = "n_heads_in_group"
"""A key with which each layer has its own number of KV heads."""


def count_replicas(config: VllmConfig, cache: KVCacheConfig, groups: Iterable[int]) -> int:
    """Returns how many consecutive tensor parallel ranks have identical caches in all layers of `groups`; 1 if that is not
    certain.

    Only one of these ranks has to store each block. Latent attention (MLA) has the same cache on all ranks. With fewer KV
    heads than ranks, each rank has one head, and consecutive ranks have the same one (*Source*: vLLM's `QKVParallelLinear`).
    """
    parallel = config.parallel_config
    if parallel.decode_context_parallel_size > 1:
        # Such ranks divide the tokens among them.
        return 1

    rank_count = parallel.tensor_parallel_size
    head_counts = _kv_head_counts(config) if rank_count > 1 else []
    replicas = rank_count
    for group in groups:
        for spec in layer_specs(cache, group):
            # For some layers, vLLM states into how many distinct shards their cache can be divided.
            if isinstance(spec, AttentionSpec) and spec.max_tp_shards:
                shard_counts = [spec.max_tp_shards]
            elif type(spec).__name__ in SPECS_WITH_HEADS and spec.num_kv_heads == 1:
                # The description has only the heads of this rank, so the model's configuration has to give their total.
                shard_counts = head_counts
            else:
                # A rank with several heads shares none of them, and nothing is known about other cache types.
                return 1
            # A part has several layers, so ranks count as equal only if they are equal in all layers.
            replicas = gcd(replicas, count_equal_ranks(rank_count, shard_counts))
    return replicas


def _kv_head_counts(config: VllmConfig) -> list[int]:
    """Returns every total KV head count that a layer in the model or its draft model may have.

    The counts come from the model configurations. An unknown count is replaced by the rank count, with which no two ranks are
    considered identical.
    """
    unknown_count = config.parallel_config.tensor_parallel_size
    models = [config.model_config]
    if has_draft_model(config):
        models.append(config.speculative_config.draft_model_config)

    counts = []
    for model in models:
        # The head order across ranks is known only for vLLM's native model implementations.
        if model.using_transformers_backend():
            counts.append(unknown_count)
        else:
            counts.append(model.get_total_num_kv_heads() or unknown_count)
        # vLLM states one number for a model, but some models have layers with other numbers.
        for key, value in _numbers(model.hf_text_config.to_dict(), key=""):
            # This key gives a layer its own number of KV heads, without stating that number.
            if key.endswith(GROUP_SIZE_KEY):
                counts.append(unknown_count)
            elif KV_HEADS_KEY.search(key) and not OTHER_CACHES_KEY.search(key):
                counts.append(value)
    return counts


def _numbers(value: Any, key: str) -> Iterator[tuple[str, int]]:
    """Yields each positive integer in a nested configuration, with its key path, such as `.text_config.num_heads`.

    `key` is the path of `value` itself.
    """
    if isinstance(value, Mapping):
        for name, each in value.items():
            yield from _numbers(each, f"{key}.{name}")
    elif isinstance(value, list | tuple):
        for each in value:
            yield from _numbers(each, key)
    # `isinstance` would also accept `True`.
    elif type(value) is int and value > 0:
        yield key, value
