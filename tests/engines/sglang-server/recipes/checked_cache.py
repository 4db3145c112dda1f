"""The substitute for a model's forward pass. It fills the pages that a step computes, and checks those that the step reads.

The bytes of a page depend on its tensor and on all tokens up to its end, as they do with a real model.
"""

import zlib
from array import array
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from sglang.srt.mem_cache import device_pool_info as infos
from sglang.srt.mem_cache.hicache_storage import PoolName
from sglang.srt.mem_cache.memory_pool import HybridLinearKVPool

NOISE = np.frombuffer(np.random.default_rng(0).bytes(16 << 20), dtype=np.uint8)
"""The bytes of each page are a slice of this."""


class CheckedCache:
    """All tensors of a scheduler's model and draft model that a later request reads."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self._page_tokens = scheduler.page_size
        runners = [scheduler.tp_worker.model_runner]
        if scheduler.draft_worker:
            runners += scheduler.draft_worker.draft_worker.draft_runners
        pools = [runner.token_to_kv_pool for runner in runners]
        if isinstance(pools[0], HybridLinearKVPool):
            pools = [pools[0].mamba_pool, *(pool.full_kv_pool for pool in pools)]

        # The tensors have one row for each page, and are listed under the pool that numbers their pages.
        self._tensors: dict[str, list[np.ndarray]] = defaultdict(list)
        for pool in pools:
            for info in pool.get_device_pool_infos():
                for tensor in _paged_tensors(info.buffer_info):
                    self._tensors[info.indices_from_pool].append(tensor.view(torch.uint8).view(len(tensor), -1).numpy())

    def compute(self, batch: Any) -> None:
        """Runs a step that computes a part of one prompt."""
        (request,) = batch.reqs
        tokens = array("q", request.origin_input_ids)
        start, end = request.prefix_len, request.extend_end
        slots = self._scheduler.req_to_token_pool.req_to_token[request.kv.req_pool_idx, :end].long()
        self._compute_pages(PoolName.KV, slots, tokens, first_read=0, start=start)

        if self._scheduler.is_hybrid_swa:
            window_slots = self._scheduler.token_to_kv_pool_allocator.translate_loc_from_full_to_swa(slots)
            first_read = max(0, start - self._scheduler.sliding_window_size)
            self._compute_pages(PoolName.SWA, window_slots, tokens, first_read, start)

        if self._scheduler.is_hybrid_ssm:
            own_state = int(request.kv.mamba_pool_idx)
            if start:
                # The first step of a request reads a state of the radix tree.
                state = own_state if batch.mamba_cow_src_indices is None else int(batch.mamba_cow_src_indices)
                self._check(PoolName.MAMBA, state, tokens[:start])
            self._fill(PoolName.MAMBA, own_state, tokens[:end])
            if batch.mamba_track_mask.any():
                self._fill(PoolName.MAMBA, int(batch.mamba_track_indices), tokens[: request.kv.mamba_last_track_seqlen])

    def erase(self) -> None:
        """Overwrites all pages, so that a page of an earlier request cannot hide a missing load."""
        for tensors in self._tensors.values():
            for tensor in tensors:
                tensor.fill(0)

    def _compute_pages(self, pool: str, slots: torch.Tensor, tokens: array, first_read: int, start: int) -> None:
        """Checks the pages of the tokens from `first_read` to `start`, and fills the complete pages after them."""
        for index in range(first_read // self._page_tokens, len(slots) // self._page_tokens):
            page_end = (index + 1) * self._page_tokens
            page = int(slots[page_end - 1]) // self._page_tokens
            if page_end <= start:
                self._check(pool, page, tokens[:page_end])
            else:
                self._fill(pool, page, tokens[:page_end])

    def _fill(self, pool: str, page: int, tokens: array) -> None:
        for row, content in self._rows(pool, page, tokens):
            row[:] = content

    def _check(self, pool: str, page: int, tokens: array) -> None:
        for index, (row, content) in enumerate(self._rows(pool, page, tokens)):
            assert np.array_equal(row, content), f"tensor {index} of {pool} is wrong before token {len(tokens)}"

    def _rows(self, pool: str, page: int, tokens: array) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yields the memory of a page in each tensor, with the bytes that it must have after `tokens`."""
        assert self._tensors[pool]
        checksum = zlib.crc32(tokens)
        for tensor in self._tensors[pool]:
            row = tensor[page]
            checksum = zlib.crc32(pool.encode(), checksum)
            offset = checksum % (len(NOISE) - len(row))
            yield row, NOISE[offset : offset + len(row)]


def _paged_tensors(info: Any) -> list[torch.Tensor]:
    """Returns the tensors in SGLang's description of a pool, as views whose first dimension is the page."""
    match info:
        case infos.MHABufferInfo():
            return [tensor.unflatten(0, (-1, info.page_size)) for tensor in (*info.buffers.k, *info.buffers.v)]
        case infos.MLABufferInfo():
            return [tensor.unflatten(0, (-1, info.page_size)) for tensor in info.buffers]
        case infos.MambaStateBufferInfo():
            return [layer for tensor in (info.temporal, *info.conv) for layer in tensor]
        case infos.DSV4CheckpointBufferInfo():
            return [state.pages for state in info.states]
        case _:
            return list(info.buffers)
