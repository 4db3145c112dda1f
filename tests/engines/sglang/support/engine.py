"""SGLang's hierarchical cache with its radix tree, its controller and their threads, but without a model.

The tests write pages directly to host memory, because SGLang copies only from GPUs.
"""

import json
import random
import time
from array import array
from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from itertools import chain, count
from typing import Any

import torch
from models import PAGE_TOKENS, WINDOW_TOKENS, cache_of
from parameters import ParameterOwner
from sglang.srt.mem_cache.base_prefix_cache import CacheRequestHandle, MatchPrefixParams
from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolName, PoolTransfer
from sglang.srt.mem_cache.pool_host import base, common
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache
from sglang.srt.mem_cache.utils import get_storage_hash_str
from sglang.srt.runtime_context import get_context, get_parallel
from sglang.srt.server_args import ServerArgs, set_global_server_args_for_scheduler
from sglang_passes import logits, run_forward_pass

TIMEOUT_S = 30
PROMPT_TOKENS = 8 * PAGE_TOKENS
LAST_PAGES = {PoolName.SWA: WINDOW_TOKENS // PAGE_TOKENS, PoolName.MAMBA: 1}
"""Number of pages at the end of a prompt that are in pools with a window."""

Pages = dict[tuple[str, str], bytes]
"""The bytes of pages, by pool name and SGLang's hash."""

# Pinned memory needs CUDA.
common.ALLOC_MEMORY_FUNCS["cpu"] = lambda dims, **options: common.alloc_with_host_register(
    dims, **options | {"pin_memory": False}
)
# SGLang refuses any pool on a host with less than 10 GiB of free memory.
base.HICACHE_HOST_MEMORY_RESERVE_BYTES = 0
_requests = count()


class Engine:
    """One rank of an engine with a model of that `kind`."""

    def __init__(
        self,
        addr: list[str],
        kind: str = "mha",
        memory_layout: str = "page_first",
        rank: tuple[int, int] = (0, 1),
        dtype: torch.dtype = torch.bfloat16,
        *,
        has_metrics: bool = False,
        served: Mapping[str, Any] | None = None,
        is_eagle: bool = False,
        has_model_runner: bool = True,
        heads: int = 2,
        model: str | None = None,
        **extra: Any,
    ) -> None:
        backend_config = {
            "backend_name": "hearth",
            "module_path": "hearth.sglang",
            "class_name": "HearthHiCache",
            "interface_v1": 1,
            "hicache_storage_pass_prefix_keys": True,
            "prefetch_threshold": 1,
            "addr": addr,
            **extra,
        }
        arguments = ServerArgs(
            model_path="dummy",
            page_size=PAGE_TOKENS,
            hicache_mem_layout=memory_layout,
            hicache_storage_backend="dynamic",
            hicache_storage_backend_extra_config=json.dumps(backend_config),
            hicache_storage_prefetch_policy="wait_complete",
            **(served or {}),
        )
        # SGLang reads this from the model's configuration, which does not exist here.
        arguments._mamba_cache_chunk_size = 4 * PAGE_TOKENS
        set_global_server_args_for_scheduler(arguments)
        # With any other path in its arguments, SGLang needs a real model.
        get_context().override("test", model_path=model or "dummy")
        parameters = cache_of(kind, dtype, heads, enable_metrics=has_metrics, is_eagle=is_eagle)
        self.owner = ParameterOwner()
        with of_rank(*rank):
            self.cache = UnifiedRadixCache(params=parameters)
            self.owner.create(lambda: self.cache.init_hicache(arguments, parameters))
        self.controller = self.cache.cache_controller
        self.pools = {entry.name: entry.host_pool for entry in self.controller.mem_pool_host.entries}
        for pool in self.pools.values():
            pool.pin_memory = False
        # This is the first step of the scheduler.
        self.cache.check_hicache_events()
        if has_model_runner:
            run_forward_pass(logits(1.0))

    def save(self, prompt: list[int]) -> tuple[Pages, int]:
        """Stores the pages of a prompt. Returns them, and the number of tokens that SGLang considers stored."""
        self.owner.step()
        hashes = hashes_of(prompt)
        indices, pages = self._allocate_pages(hashes, PoolName.KV)
        other_transfers = []
        for name in self.pools.keys() & LAST_PAGES.keys():
            keys = hashes[-LAST_PAGES[name] :]
            last_indices, last_pages = self._allocate_pages(keys, name)
            other_transfers.append(PoolTransfer(name, last_indices, keys=keys, hit_policy=PoolHitPolicy.TRAILING_PAGES))
            pages |= last_pages
        if PoolName.INDEXER in self.pools:
            # This pool has the same places as that of keys and values.
            other_transfers.append(PoolTransfer(PoolName.INDEXER, indices, keys=hashes))
            pages |= self._fill_pages(hashes, PoolName.INDEXER, indices)
        self.controller.write_storage(indices, array("q", prompt), hashes, extra_pools=other_transfers or None)
        saved = self.controller.ack_backup_queue.get(timeout=TIMEOUT_S).completed_tokens
        self.pools[PoolName.KV].free(indices)
        return pages, saved

    def load(self, prompt: list[int], request_id: str | None = None, **options: Any) -> tuple[Pages, int]:
        """Loads a prompt as for a new request. Returns the pages of the tree's last node and the tokens found."""
        self.owner.step()
        request = CacheRequestHandle(request_id or str(next(_requests)), 0)
        key = array("q", prompt)
        self.cache.prefetch_from_storage(request, self.cache.root_node_handle(), key, **options)
        end = time.monotonic() + TIMEOUT_S
        while not self.cache.check_prefetch_progress(request):
            assert time.monotonic() < end, "the prefetch did not end in time"
            self.cache.check_hicache_events()
            time.sleep(0.001)
        match = self.cache.match_prefix(MatchPrefixParams(key=RadixKey(key)))
        if not match.host_hit_length:
            return {}, 0
        node = self.cache.tree_core.build_storage_backup_spec(match.last_host_node, pass_prefix_keys=False)
        pages = self._pages(node.hash_value, PoolName.KV, node.host_value)
        for transfer in chain.from_iterable(node.comp_xfers.values()):
            pages |= self._pages(transfer.keys, transfer.name, transfer.host_indices)
        if PoolName.INDEXER in self.pools:
            pages |= self._pages(node.hash_value, PoolName.INDEXER, node.host_value)
        return pages, match.host_hit_length

    def set_timeouts(self, **timeouts_ms: int) -> None:
        """Changes timeouts of the backend, so that a test can store its pages before short timeouts apply."""
        backend = self.controller.storage_backend
        backend._settings = replace(backend._settings, **timeouts_ms)

    def close(self) -> None:
        self.cache.shutdown()

    def _allocate_pages(self, hashes: list[str], name: str) -> tuple[torch.Tensor, Pages]:
        indices = self.pools[name].alloc(len(hashes) * self.pools[name].page_size)
        return indices, self._fill_pages(hashes, name, indices)

    def _fill_pages(self, hashes: list[str], name: str, indices: torch.Tensor) -> Pages:
        """Fills pages in host memory with random bytes, in place of those that a GPU computes."""
        pool = self.pools[name]
        for first in indices[:: pool.page_size].tolist():
            page = pool.get_data_page(first)
            content = torch.randint(0, 255, (page.nbytes,), dtype=torch.uint8)
            pool.set_from_flat_data_page(first, content.view(page.dtype))
        return self._pages(hashes, name, indices)

    def _pages(self, hashes: list[str], name: str, indices: torch.Tensor) -> Pages:
        pool = self.pools[name]
        pages = [pool.get_data_page(first) for first in indices[:: pool.page_size].tolist()]
        return {
            (str(name), key): page.contiguous().view(torch.uint8).numpy().tobytes()
            for key, page in zip(hashes, pages, strict=True)
        }


def prompt(tokens: int = PROMPT_TOKENS) -> list[int]:
    """Returns a new random prompt."""
    return random.choices(range(100_000), k=tokens)


def hashes_of(prompt: list[int]) -> list[str]:
    """Returns SGLang's hashes of the pages of a prompt."""
    return get_storage_hash_str(RadixKey(array("q", prompt)), None, page_size=PAGE_TOKENS)


def of_rank(rank: int, count: int) -> AbstractContextManager[Any]:
    """Configures SGLang as one of `count` tensor-parallel ranks."""
    sizes = dict.fromkeys(("tp_size", "attn_tp_size", "moe_tp_size"), count)
    return get_parallel().override(tp_rank=rank, attn_tp_rank=rank, attn_dp_rank=0, pp_rank=0, pp_size=1, **sizes)
