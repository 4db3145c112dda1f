"""Which layer groups are stored in segments and which in snapshots, and how a worker divides them."""

from collections.abc import Mapping, Sequence
from math import inf

import torch
from vllm.config import VllmConfig
from vllm.v1.kv_cache_interface import KVCacheConfig

from ...engine.device.pages import CachePages
from ...engine.device.transfer import SEGMENT_GROUPS, CacheId
from ...engine.interface import UnsupportedError
from ...engine.segments import SEGMENT_BYTES_MAX, Window
from ..internals.caches import (
    check_kind,
    computed_tokens_min,
    has_state,
    hash_tokens,
    is_draft_window,
    match_tokens,
    page_tokens,
    stops_at_pages_after_partial_hits,
    window_of,
)
from ..internals.configuration import dropped_blocks
from .geometry import CacheShape, LayerGroups

WINDOW_TOKENS_MAX = 8_192
"""Longer windows are stored in segments, because a snapshot in each conversation turn would be larger than the turn itself."""


def layer_groups_of(config: VllmConfig, cache: KVCacheConfig) -> LayerGroups:
    """Decides for each vLLM layer group whether it is stored in segments or in snapshots.

    Raises:
        UnsupportedError: The model has no attention.
        InterfaceError: A cache type is unknown.
    """
    tokens: dict[int, int] = {}
    states: list[int] = []
    attention: dict[int, Window | None] = {}
    for group in cache.prefix_cacheable_group_ids:
        check_kind(cache, group)
        tokens[group] = page_tokens(config, cache, group)
        if has_state(cache, group):
            states.append(group)
        else:
            attention[group] = window_of(cache, group)
    if not attention:
        raise UnsupportedError("the model has no layers with attention", "start the engine without Hearth's connector")

    # A group without a window attends to all tokens.
    longest_tokens = max(window.tokens if window else inf for window in attention.values())
    in_segments: list[int] = []
    windows: dict[int, Window] = {}
    for group, window in attention.items():
        # The groups with the longest reach form the segments, even if they have a window. A long window stays in segments
        # too, because each conversation turn would store all of it again in a snapshot (docs/internals/snapshots.md).
        if window and window.tokens < longest_tokens and window.tokens <= WINDOW_TOKENS_MAX:
            windows[group] = window
        else:
            in_segments.append(group)
    draft_windows = [group for group in windows if is_draft_window(cache, group)]
    return LayerGroups(in_segments, windows, states, tokens, draft_windows)


def shape_of(config: VllmConfig, cache: KVCacheConfig) -> CacheShape:
    """Returns what the scheduler part needs to know about vLLM's cache. Raises the same errors as `layer_groups_of`."""
    groups = layer_groups_of(config, cache)
    tokens_per_match = match_tokens(cache) or groups.block_tokens
    stops_at_pages = tokens_per_match == groups.block_tokens or stops_at_pages_after_partial_hits()
    return CacheShape(
        groups,
        # Without a length in the description of the cache, vLLM computes one hash for each block.
        hash_tokens=hash_tokens(config, cache) or groups.block_tokens,
        match_tokens=tokens_per_match,
        dropped_tokens=dropped_blocks(config) * tokens_per_match,
        computed_tokens_min=computed_tokens_min(cache),
        requests_states=bool(groups.states) and stops_at_pages,
    )


def divide_layers(groups: LayerGroups, tensors: Mapping[int, list[torch.Tensor]]) -> dict[CacheId, CachePages]:
    """Divides a worker's layers into the sets that are each stored as one segment or snapshot part.

    `tensors` are each group's layer caches. *Shape* of each: (pages, page content). With pipeline parallelism, a worker may
    have no layers in some groups.
    """
    caches = {}
    pages_per_block = [groups.pages_per_block(group) for group in groups.in_segments]
    pieces = _divide([tensors[group] for group in groups.in_segments], pages_per_block)
    for number, piece in enumerate(pieces):
        caches[CacheId(SEGMENT_GROUPS, number)] = CachePages(piece, pages_per_block)

    for group in [*groups.states, *groups.windows]:
        pieces = _divide([tensors[group]], [groups.snapshot_pages_max(group)])
        for number, piece in enumerate(pieces):
            # The page count differs between snapshots, so each page is one block in this cache.
            caches[CacheId(group, number)] = CachePages(piece, pages_per_block=[1])
    return caches


def _divide(groups: Sequence[list[torch.Tensor]], page_counts: list[int]) -> list[list[list[torch.Tensor]]]:
    """Divides the groups' layers into pieces. Returns the layers by piece, and then by group.

    A piece is stored as one part, with `page_counts[i]` pages from each of its layers in group `i`. That part has at most
    `SEGMENT_BYTES_MAX`, unless a single layer is larger.
    """
    pieces: list[list[list[torch.Tensor]]] = []
    # With no free bytes, the first layer starts the first piece.
    free_bytes = 0
    for index, layers in enumerate(groups):
        for layer in layers:
            page_bytes = layer[0].nbytes
            layer_bytes = page_bytes * page_counts[index]
            if layer_bytes > free_bytes:
                pieces.append([[] for _ in groups])
                free_bytes = SEGMENT_BYTES_MAX
            pieces[-1][index].append(layer)
            free_bytes -= layer_bytes
    return pieces
