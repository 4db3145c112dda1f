"""Parameters of SGLang's cache for several kinds of models, without weights and with unused device caches."""

from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from sglang.srt.configs.mamba_utils import Mamba2CacheParams, Mamba2StateShape
from sglang.srt.mem_cache.allocator import PagedTokenToKVPoolAllocator, TokenToKVPoolAllocator
from sglang.srt.mem_cache.allocator.swa import SWATokenToKVPoolAllocator
from sglang.srt.mem_cache.cache_init_params import CacheInitParams
from sglang.srt.mem_cache.memory_pool import (
    DSATokenToKVPool,
    HybridLinearKVPool,
    HybridReqToTokenPool,
    MHATokenToKVPool,
    MLATokenToKVPool,
    ReqToTokenPool,
)
from sglang.srt.mem_cache.swa_memory_pool import SWAKVPool
from sglang.srt.mem_cache.unified_cache.components.base import ComponentType
from sglang_releases import IS_OLDEST

PAGE_TOKENS = 64
"""The only size that sparse attention supports."""
TOKENS = 1_024
WINDOW_TOKENS = 2 * PAGE_TOKENS
REQUESTS = 4
SMALL = {"head_num": 2, "head_dim": 64}
LARGE = {"head_num": 8, "head_dim": 128}


def write_checkpoint(folder: Path, value: int = 0) -> str:
    """Writes a checkpoint, and returns its path. Checkpoints with different values differ in one byte."""
    folder.mkdir(exist_ok=True)
    tensor = torch.zeros(1 << 20, dtype=torch.uint8)
    tensor[333_333] = value
    save_file({"weight": tensor}, folder / "model.safetensors")
    return str(folder)


def cache_of(kind: str, dtype: torch.dtype, heads: int = 2, *, is_paged: bool = False, **options: Any) -> CacheInitParams:
    """Returns the cache parameters for a kind of model: `mha`, `large` (with pages of 8 MiB), `mla`, `swa`,
    `mamba`, or `indexer` (sparse attention). With `is_paged`, the allocator returns whole pages, as that of a server does.
    """
    size = {"size": TOKENS, "dtype": dtype, "device": "cpu"}
    pages = size | {"page_size": PAGE_TOKENS}
    requests = ReqToTokenPool(REQUESTS, TOKENS, device="cpu", enable_memory_saver=False)
    other_components: tuple[ComponentType, ...] = ()
    if kind == "swa":
        layers = {"swa_attention_layer_ids": [0, 2], "full_attention_layer_ids": [1, 3]}
        pool = SWAKVPool(size_swa=TOKENS, **pages, **SMALL, **layers)
        allocator = SWATokenToKVPoolAllocator(size_swa=TOKENS, kvcache=pool, need_sort=False, **pages)
        other_components = (ComponentType.SWA,)
        options["sliding_window_size"] = WINDOW_TOKENS
    else:
        pages["enable_memory_saver"] = False
        if kind == "mamba":
            requests = _requests_with_states()
            states = {"full_attention_layer_ids": [1, 3], "mamba_pool": requests.mamba_pool}
            pool = HybridLinearKVPool(**pages, **SMALL, **states)
            other_components = (ComponentType.MAMBA,)
            options["enable_mamba_extra_buffer"] = True
        elif kind == "mla":
            pool = MLATokenToKVPool(kv_lora_rank=64, qk_rope_head_dim=16, layer_num=4, **pages)
        elif kind == "indexer":
            sizes = {"kv_lora_rank": 512, "qk_rope_head_dim": 64, "kv_cache_dim": 576, "index_head_dim": 128}
            pool = DSATokenToKVPool(layer_num=4, **sizes, **pages)
        elif kind == "large":
            pool = MHATokenToKVPool(layer_num=32, **LARGE, **pages)
        else:
            pool = MHATokenToKVPool(layer_num=4, **SMALL | {"head_num": heads}, **pages)
        if is_paged:
            allocator = PagedTokenToKVPoolAllocator(kvcache=pool, need_sort=False, page_size=PAGE_TOKENS, **size)
        else:
            allocator = TokenToKVPoolAllocator(kvcache=pool, need_sort=False, **size)
    return CacheInitParams(
        req_to_token_pool=requests,
        token_to_kv_pool_allocator=allocator,
        page_size=PAGE_TOKENS,
        disable=False,
        **_tree_of(requests, allocator, other_components),
        **options,
    )


def _tree_of(requests: ReqToTokenPool, allocator: Any, other_components: tuple[ComponentType, ...]) -> dict[str, Any]:
    """Returns the parameter with the components of the radix tree, which SGLang derives from the pools."""
    if IS_OLDEST:
        return {"tree_components": (ComponentType.FULL, *other_components)}
    from sglang.srt.mem_cache.static_kv_storage import StaticPoolShape, kv_storage_of

    has_window = ComponentType.SWA in other_components
    has_state = ComponentType.MAMBA in other_components
    if has_state:
        allocator.state = requests.state
    shape = StaticPoolShape(
        has_window=has_window,
        has_state=has_state,
        token_capacity=TOKENS,
        window=WINDOW_TOKENS if has_window else None,
        checkpoint_interval=4 * PAGE_TOKENS if has_state else None,
    )
    return {"tree_slots": tuple(kv_storage_of(requests, allocator, shape=shape).tree_slots())}


def _requests_with_states() -> HybridReqToTokenPool:
    shape = Mamba2StateShape.create(
        tp_world_size=1,
        intermediate_size=256,
        n_groups=1,
        num_heads=2,
        head_dim=16,
        state_size=16,
        conv_kernel=4,
    )
    return HybridReqToTokenPool(
        size=REQUESTS,
        mamba_size=5 * REQUESTS,
        mamba_spec_state_size=REQUESTS,
        **{"max_context_len" if IS_OLDEST else "row_width": TOKENS},
        device="cpu",
        enable_memory_saver=False,
        cache_params=Mamba2CacheParams(shape=shape, layers=[0, 2]),
        mamba_layer_ids=[0, 2],
        enable_mamba_extra_buffer=True,
        speculative_num_draft_tokens=3,
    )
