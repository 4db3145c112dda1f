"""The pools on SGLang's device that the linker serves, and the ranks that have equal data in them (INV-SAME).

A pool is served only if its exact class is known, because a subclass may keep further data that a prefix needs.
"""

from dataclasses import dataclass
from typing import Any, NoReturn, Self

import torch
from sglang.srt.mem_cache.allocator import PagedTokenToKVPoolAllocator, TokenToKVPoolAllocator
from sglang.srt.mem_cache.memory_pool import DSATokenToKVPool, MHATokenToKVPool, MLATokenToKVPool
from sglang.srt.mem_cache.unified_cache.component_type import ComponentType
from sglang.srt.runtime_context import get_model, get_parallel, get_spec, process_model_config

from ...engine.device.pages import CachePages, memory_order
from ...engine.device.transfer import WorkerPart
from ...engine.interface import UnsupportedError
from ...engine.segments import count_equal_ranks

UNIFORM_ARCHITECTURES = frozenset(
    """Glm4MoeForCausalLM LlamaForCausalLM MiniMaxM2ForCausalLM MixtralForCausalLM Qwen2ForCausalLM Qwen2MoeForCausalLM
    Qwen3ForCausalLM Qwen3MoeForCausalLM""".split()
)
"""The models whose layers all have the same number of KV heads, which SGLang's `QKVParallelLinear` divides among the ranks."""


@dataclass(frozen=True)
class DevicePool:
    """One tensor parallel rank's keys and values."""

    pages: CachePages
    page_count: int
    page_tokens: int
    dtype: str
    arrangement: str
    """Describes the order of the bytes in a page, for the layout."""
    is_latent: bool
    """Whether the pages are the same with any number of ranks."""
    rank: int
    rank_count: int
    replicas: int
    """Number of consecutive ranks with equal pages."""

    @classmethod
    def of_engine(cls, params: Any, components: set[Any]) -> Self:
        """Describes this rank's KV cache on the device, from the `CacheInitParams` that SGLang passes to a linker.

        `components` are the kinds of data that SGLang caches for the model, such as full attention, windows or states.

        Raises:
            UnsupportedError: The linker cannot serve this engine.
        """
        _check_engine(params, components)
        pool = params.token_to_kv_pool_allocator.get_kvcache()
        # Page 0 is a placeholder, which SGLang does not count.
        page_count = pool.size // params.page_size + 1
        layers = _layers_of(pool, page_count, params.page_size)
        page_formats = [(tuple(layer.shape[1:]), str(layer.dtype), memory_order(layer)) for layer in layers]
        is_latent = type(pool) is not MHATokenToKVPool
        rank_count = get_parallel().attn_tp_size
        pages = CachePages([layers], [1])
        return cls(
            pages=pages,
            page_count=page_count,
            page_tokens=params.page_size,
            dtype=str(pool.dtype),
            arrangement=f"{type(pool).__name__}, {page_formats}, {pages.order}",
            is_latent=is_latent,
            rank=get_parallel().attn_tp_rank,
            rank_count=rank_count,
            replicas=rank_count if is_latent else _count_head_replicas(pool, rank_count),
        )

    @property
    def part(self) -> WorkerPart:
        """This rank's segment part. Ranks with identical pages share a part, and write it round-robin."""
        return WorkerPart(index=self.rank // self.replicas, writers=self.replicas, turn=self.rank % self.replicas)

    @property
    def part_count(self) -> int:
        """Parts per segment: one for each rank with distinct pages."""
        return self.rank_count // self.replicas


def _check_engine(params: Any, components: set[Any]) -> None:
    """Raises `UnsupportedError` if the engine has a kind of cache or a feature that the linker does not support."""
    allocator = params.token_to_kv_pool_allocator
    pool = allocator.get_kvcache()
    if components != {ComponentType.FULL}:
        _refuse("models with sliding windows or states")
    if type(pool) not in (MHATokenToKVPool, MLATokenToKVPool, DSATokenToKVPool):
        _refuse(f"a cache of the class {type(pool).__name__}")
    # Only these allocators keep the tokens of a page together, at the positions that they return.
    is_paged = type(allocator) is PagedTokenToKVPoolAllocator
    has_single_tokens = type(allocator) is TokenToKVPoolAllocator and params.page_size == 1
    if not is_paged and not has_single_tokens:
        _refuse(f"an allocator of the class {type(allocator).__name__}")
    if params.attn_cp_size > 1 or get_parallel().dcp_enabled or pool.layer_shard_enabled:
        _refuse("context parallelism")
    if get_spec().speculative_algorithm not in (None, "NGRAM"):
        _refuse("speculative decoding with a draft model")
    if pool.post_capture_active:
        _refuse("a cache that is resized after its allocation (SGLANG_ENABLE_POST_CAPTURE_KV_SIZING)")


def _layers_of(pool: Any, page_count: int, page_tokens: int) -> list[torch.Tensor]:
    """Returns all tensors of SGLang's KV pool as views with one row for each page.

    Raises `UnsupportedError` if the pool has data or an arrangement that the linker does not support.
    """
    # The first dimension of a tensor counts either tokens or pages.
    by_token: list[torch.Tensor] = []
    by_page: list[torch.Tensor] = []
    # With ordinary attention (MHA), each layer has a key tensor and a value tensor. With latent attention it has one.
    if type(pool) is MHATokenToKVPool:
        if pool.k_scale_buffer is not None or pool.native_k_scale_buffer is not None:
            _refuse("a quantized cache with separate scales")
        if pool.kv_cache_layout == "nhd":
            by_token = [*pool.k_buffer, *pool.v_buffer]
        elif pool.kv_cache_layout == "hnd":
            by_page = [*pool.k_buffer, *pool.v_buffer]
        else:
            _refuse(f"a cache with the layout {pool.kv_cache_layout}")
    else:
        if pool.kv_scale_buffer is not None:
            _refuse("a quantized cache with separate scales")
        by_token = list(pool.kv_buffer)
    # DeepSeek's sparse attention (DSA) is latent attention with a further tensor of index keys.
    if type(pool) is DSATokenToKVPool:
        if pool.index_kpool != 1:
            _refuse("sparse attention with pooled keys")
        by_page = list(pool.index_k_with_scale_buffer)

    token_count = page_count * page_tokens
    lacks_tokens = any(len(tensor) < token_count for tensor in by_token)
    lacks_pages = any(len(tensor) < page_count for tensor in by_page)
    if lacks_tokens or lacks_pages:
        _refuse("a cache in which some layers have fewer pages")
    # A tensor may have further rows, which belong to no page.
    layers = [tensor[:token_count].unflatten(0, (page_count, page_tokens)) for tensor in by_token]
    return layers + [tensor[:page_count] for tensor in by_page]


def _count_head_replicas(pool: Any, rank_count: int) -> int:
    """Returns how many consecutive tensor parallel ranks have the same KV head, and so equal pages; 1 if that is not certain.

    Heads are repeated if the model has fewer KV heads than the engine has ranks.
    """
    # A repeated head is the only head of its rank. Only for SGLang's own model code is it known which ranks have it.
    if rank_count == 1 or pool.head_num > 1 or get_model().model_impl not in ("auto", "sglang"):
        return 1
    model = process_model_config()
    if model.hf_config.architectures[0] not in UNIFORM_ARCHITECTURES:
        return 1
    return count_equal_ranks(rank_count, [model.get_total_num_kv_heads()])


def _refuse(feature: str) -> NoReturn:
    """Raises the `UnsupportedError` that the linker does not support `feature`, with the alternative."""
    fix = "use Hearth's backend for HiCache: start the engine with `hearth run`, without --linker"
    raise UnsupportedError(f"HearthLinker does not support {feature}", fix)
