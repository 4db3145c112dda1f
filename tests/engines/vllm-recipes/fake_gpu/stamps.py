"""Stamps in place of the values of a KV cache, by which every byte that a request reads can be verified (INV-SAME).

A page of attention has a *slot* for each token, or for each few tokens if the layer compresses them. A page of a recurrent layer
has one slot. A stamp fills a slot, and depends on the layer, the head and all tokens up to the slot's last one. The addresses
come from vLLM's plan of the cache, and not from the tensors that the connector receives.
"""

import zlib
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from vllm.v1.kv_cache_interface import MambaSpec, create_kv_cache_views
from vllm.v1.worker.gpu.model_runner import GPUModelRunner
from vllm.v1.worker.utils import layer_kernel_block_size, layer_spec_for_tensor

from .host_memory import on_host


def hash_prefixes(tokens: Sequence[int]) -> np.ndarray:
    """Returns for each position a hash of the tokens up to and including that position."""
    factors = np.random.default_rng(0).integers(1, 1 << 32, len(tokens), np.uint32)
    return np.cumsum(np.array(tokens, np.uint32) * factors, dtype=np.uint32)


@dataclass(frozen=True)
class StampedLayer:
    """The cache of one layer on the first rank. `pages` and `hashes` in its methods are those of one request."""

    name: str
    group: int
    words: np.ndarray
    """*Shape*: pages, the kernel's pages in one, slots, heads, and the words of 32 bits in a head's slot."""
    page_tokens: int
    slot_tokens: int
    has_state: bool
    window_tokens: int
    """Number of earlier tokens that a token reads; 0 for all."""
    context_ranks: int
    """Number of the ranks that take turns to hold `interleaved_slots` slots."""
    interleaved_slots: int
    is_draft: bool
    lookahead_tokens: int
    """Number of later tokens on which a slot depends, as in the draft model of EAGLE."""

    def write(self, pages: list[int], hashes: np.ndarray, first: int, end: int) -> None:
        """Stamps the slots that the computation of the tokens from `first` to `end` writes."""
        slots, last_tokens = self._locate(pages, first, end)
        self.words[slots] = self._stamps(hashes, last_tokens)

    def write_state(self, page: int, hashes: np.ndarray, end: int) -> None:
        """Stamps a page outside the request's table with the state after `end` tokens."""
        self.words[page] = self._stamps(hashes, np.array([end - 1]))

    def read(self, pages: list[int], hashes: np.ndarray, end: int) -> tuple[int, bool]:
        """Returns the size of the pages that a request reads after `end` tokens, and whether their slots are right."""
        first = max(0, end - self.window_tokens) if self.window_tokens else 0
        slots, last_tokens = self._locate(pages, first, end)
        is_right = (self.words[slots] == self._stamps(hashes, last_tokens)).all()
        return len(np.unique(slots[0])) * self.words[0].nbytes, bool(is_right)

    def _locate(self, pages: list[int], first: int, end: int) -> tuple[tuple[np.ndarray, ...], np.ndarray]:
        """Returns the index in `words` of the slots that some tokens complete, and the position of each slot's last token."""
        if self.has_state:
            last_tokens = np.array([end - 1])
            own_slots = last_tokens // self.page_tokens
        else:
            slots = np.arange(first // self.slot_tokens, end // self.slot_tokens)
            turn, place = np.divmod(slots, self.context_ranks * self.interleaved_slots)
            is_own = place < self.interleaved_slots
            last_tokens = (slots[is_own] + 1) * self.slot_tokens - 1
            own_slots = (turn * self.interleaved_slots + place)[is_own]
        page_indices, *within_pages = np.unravel_index(own_slots, (len(pages), *self.words.shape[1:3]))
        return (np.array(pages)[page_indices], *within_pages), last_tokens

    def _stamps(self, hashes: np.ndarray, last_tokens: np.ndarray) -> np.ndarray:
        """*Shape*: slots, heads, 1."""
        heads = np.arange(self.words.shape[3], dtype=np.uint32) + np.uint32(zlib.crc32(self.name.encode()))
        return hashes[last_tokens + self.lookahead_tokens, None, None] + heads[:, None]


def stamped_layers(runner: GPUModelRunner) -> list[StampedLayer]:
    """Returns the layers whose caches outlive a request. vLLM must have given the cache its final size."""
    cache = runner.kv_cache_config
    memory = on_host(runner.extensible_kv_cache.buffer.full_view())
    layout = runner.cache_config.get_resolved_kv_cache_layout()
    draft_layers = runner.speculator.draft_attn_layer_names if runner.speculator else ()
    layers = []
    for tensor in cache.kv_cache_tensors:
        group_index, spec = layer_spec_for_tensor(cache, tensor)
        group = cache.kv_cache_groups[group_index]
        if not group.prefix_cacheable:
            continue
        kernel_page_tokens = layer_kernel_block_size(group_index, runner.kernel_block_sizes)
        views = create_kv_cache_views(memory, spec, cache.num_blocks, layout, tensor, kernel_page_tokens)
        for name, view in zip(tensor.layers, views, strict=True):
            words = view.view(torch.uint32).transpose(1, 2).unflatten(0, (cache.num_blocks, -1))
            layer = StampedLayer(
                name,
                group_index,
                words.numpy(),
                page_tokens=group.block_size,
                slot_tokens=spec.tokens_per_state,
                has_state=isinstance(spec, MambaSpec),
                window_tokens=group.sliding_window_reach,
                context_ranks=runner.dcp_size if group.dcp_sharded else 1,
                interleaved_slots=runner.parallel_config.cp_kv_cache_interleave_size,
                is_draft=name in draft_layers,
                lookahead_tokens=runner.vllm_config.num_hash_lookahead_tokens if name in draft_layers else 0,
            )
            layers.append(layer)
    return layers
