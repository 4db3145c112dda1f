"""How vLLM describes its cache: the layer groups, their types and their lengths."""

from math import ceil

from vllm.config import VllmConfig
from vllm.utils import hashing
from vllm.v1 import kv_cache_interface
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.single_type_kv_cache_manager import MambaManager
from vllm.v1.kv_cache_interface import KVCacheConfig, KVCacheSpec, MLAAttentionSpec

from ...engine.interface import InterfaceError
from ...engine.segments import Window

HAS_GROUP_MANAGERS = hasattr(kv_cache_interface, "KVCacheGroup")
"""Whether a layer group's manager specifies which tokens the layers attend to. Earlier releases specify it in the
`KVCacheSpec`.
"""
SLIDING_KINDS = {"SlidingWindowSpec", "SlidingWindowMLASpec", "SlidingWindowManager", "DFlashSlidingWindowManager"}
CHUNKED_KINDS = {"ChunkedLocalAttentionSpec", "ChunkedLocalAttentionManager"}
STATE_KINDS = {"MambaSpec", "MambaManager"}
FULL_SPECS = {"FullAttentionSpec", "MLAAttentionSpec", "HiddenStateCacheSpec", "RSWASpec", "SinkFullAttentionSpec"}
FULL_MANAGERS = {"FullAttentionManager", "RSWAManager", "SinkFullAttentionManager"}
KNOWN_KINDS = SLIDING_KINDS | CHUNKED_KINDS | STATE_KINDS | FULL_SPECS | FULL_MANAGERS
"""The cache types whose page usage is known: their spec classes and, since 0.35, their manager classes."""


def page_tokens(config: VllmConfig, cache: KVCacheConfig, group: int) -> int:
    """Returns how many prompt tokens one page number covers in a layer group.

    A *group* consists of layers with the same cache type, which share their page numbers. With decode context parallelism,
    these tokens are divided among the ranks, which each have a page with that number.
    """
    layers = cache.kv_cache_groups[group]
    description = layers if HAS_GROUP_MANAGERS else layers.kv_cache_spec
    rank_count = config.parallel_config.decode_context_parallel_size
    if rank_count > 1 and description.dcp_sharded:
        return description.block_size * rank_count
    return description.block_size


def hash_tokens(config: VllmConfig, cache: KVCacheConfig) -> int | None:
    """Returns how many tokens each entry in a request's `block_hashes` advances by, which may be less than a page.

    Since 0.32, the cache configuration has this number.
    """
    if hasattr(cache, "hash_block_size"):
        return cache.hash_block_size
    _, tokens_per_hash = kv_cache_utils.resolve_kv_cache_block_sizes(cache, config)
    return tokens_per_hash


def match_tokens(cache: KVCacheConfig) -> int | None:
    """Returns the length at whose multiples the engine can continue a prompt; `None` if that is a whole block.

    With `--prefix-match-unit`, a model with states continues within a page. The cache configuration gained this length in the
    same release as the hash length.
    """
    return cache.cache_hit_alignment_tokens if hasattr(cache, "hash_block_size") else None


def request_pages_max(config: VllmConfig, cache: KVCacheConfig, group: int) -> int:
    """Returns the maximum page count that one request needs in a layer group while it is computed."""
    layers = cache.kv_cache_groups[group]
    if HAS_GROUP_MANAGERS:
        return layers.max_allocated_blocks_per_request(config)
    return ceil(layers.kv_cache_spec.max_memory_usage_bytes(config) / layers.kv_cache_spec.page_size_bytes)


def has_state(cache: KVCacheConfig, group: int) -> bool:
    """Returns whether a group's layers have a state, such as Mamba's, instead of a per-token cache."""
    # A pipeline stage may have no layer of the group, but still knows its kind.
    return bool(_kinds_of(cache, group) & STATE_KINDS)


def has_all_pages(cache: KVCacheConfig) -> bool:
    """Returns whether the model has a single layer group whose layers all attend to all tokens.

    A request then keeps the pages for all its tokens, so the engine can continue it after any token.
    """
    if len(cache.kv_cache_groups) != 1:
        return False
    if HAS_GROUP_MANAGERS:
        return cache.kv_cache_groups[0].manager_cls.__name__ == "FullAttentionManager"
    return _is_full_attention(cache.kv_cache_groups[0].kv_cache_spec)


def begins_with_full_attention(cache: KVCacheConfig) -> bool:
    """Returns whether the model has a single layer group, whose first layer attends to all tokens.

    Use this instead of `has_all_pages` where the scheduler and the workers must agree. Before 0.35, the scheduler knows only
    the first layer in a group with different layers.
    """
    if HAS_GROUP_MANAGERS:
        return has_all_pages(cache)
    return len(cache.kv_cache_groups) == 1 and _is_full_attention(layer_specs(cache, 0)[0])


def _is_full_attention(spec: KVCacheSpec) -> bool:
    """Returns whether a layer's vLLM cache spec is exactly the full or latent attention spec, and not a subclass."""
    return type(spec) in (kv_cache_interface.FullAttentionSpec, MLAAttentionSpec)


def layer_specs(cache: KVCacheConfig, group: int) -> list[KVCacheSpec]:
    """Returns vLLM's cache specs for a layer group. A group may combine layers with different specs."""
    layers = cache.kv_cache_groups[group]
    if HAS_GROUP_MANAGERS:
        return list(layers.kv_cache_specs.values())
    if isinstance(layers.kv_cache_spec, kv_cache_interface.UniformTypeKVCacheSpecs):
        return list(layers.kv_cache_spec.kv_cache_specs.values())
    return [layers.kv_cache_spec]


def check_kind(cache: KVCacheConfig, group: int) -> None:
    """Checks that the connector knows a group's cache type. With an unknown type, the engine might overwrite saved pages, or
    need more than these pages to continue a prompt.

    Raises:
        InterfaceError: The cache type is unknown.
    """
    unknown_kinds = _kinds_of(cache, group) - KNOWN_KINDS
    if unknown_kinds:
        raise InterfaceError(f"the kind of cache {', '.join(sorted(unknown_kinds))} is unknown")


def window_of(cache: KVCacheConfig, group: int) -> Window | None:
    """Returns the window of a group whose layers all have sliding or chunked attention; `None` for any other group.

    vLLM releases the pages behind such a window while the request runs.
    """
    kinds = _kinds_of(cache, group)
    is_sliding = kinds.issubset(SLIDING_KINDS)
    is_chunked = kinds.issubset(CHUNKED_KINDS)
    if not is_sliding and not is_chunked:
        return None

    if HAS_GROUP_MANAGERS:
        parameters = cache.kv_cache_groups[group].manager_config.params
    else:
        parameters = layer_specs(cache, group)[0]
    if is_chunked:
        return Window(parameters.attention_chunk_size, is_chunk=True)
    # The window includes the token that is computed. Some draft models compute earlier tokens again.
    return Window(parameters.sliding_window - 1 + parameters.extra_retained_tokens)


def is_draft_window(cache: KVCacheConfig, group: int) -> bool:
    """Returns whether a group holds a draft model's window, which that model reads only after the last prompt token."""
    return "DFlashSlidingWindowManager" in _kinds_of(cache, group)


def _kinds_of(cache: KVCacheConfig, group: int) -> set[str]:
    """Returns the names of the classes that determine how a layer group uses its pages."""
    if HAS_GROUP_MANAGERS:
        return {cache.kv_cache_groups[group].manager_cls.__name__}
    return {type(spec).__name__ for spec in layer_specs(cache, group)}


def stops_at_pages_after_partial_hits() -> bool:
    """Returns whether `keep_snapshot` is safe for a request that continues within a state's page.

    vLLM 0.32 would end that request's step within a later page, and could mistake its state for the end-of-page state.
    """
    return hasattr(MambaManager, "prepare_prefill_checkpoint")


def computed_tokens_min(cache: KVCacheConfig) -> int:
    """Returns how many trailing prompt tokens must not be loaded, because the engine has to compute them.

    That is usually 1, because the next token is predicted while the last one is computed. It is 2 if layers with a state have
    to give reproducible results (`VLLM_BATCH_INVARIANT`), because a single token would run on the decode kernels, which round
    differently. vLLM applies that limit to hits in its prefix cache, but not to connectors.
    """
    if not HAS_GROUP_MANAGERS:
        return 1
    for group in cache.prefix_cacheable_group_ids:
        if not has_state(cache, group):
            continue
        parameters = cache.kv_cache_groups[group].manager_config.params
        # Releases without this parameter have no reproducible states.
        if getattr(parameters, "prefill_chunk_alignment", 1) > 1:
            return 2
    return 1


def stores_states(config: VllmConfig) -> bool:
    """Returns whether the engine keeps layer states, such as Mamba's, at block boundaries. Since 0.35, all engines do."""
    if HAS_GROUP_MANAGERS and not hasattr(config.cache_config, "mamba_cache_mode"):
        return True
    return config.cache_config.mamba_cache_mode == "align"


def root_hash() -> bytes:
    """Returns the value that vLLM uses as the parent hash of a prompt's first block, with the hash function `sha256_cbor`."""
    seed = kv_cache_utils.resolve_none_hash_seed(hashing.sha256_cbor)
    return hashing.sha256_cbor(seed)


def event_block_tokens(config: VllmConfig) -> int:
    """Returns the token count per KV event block. It is 0 until vLLM has constructed its scheduler."""
    return config.cache_config.effective_attention_block_size or 0
