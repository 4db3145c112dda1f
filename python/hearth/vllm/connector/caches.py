"""Which groups of layers are stored in segments and which in checkpoints, and how a worker divides them (ADR 40, ADR 52)."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import ceil, inf, lcm

import torch
from vllm.config import VllmConfig
from vllm.v1.kv_cache_interface import KVCacheConfig

from ...engine.device.pages import CachePages
from ...engine.device.transfer import SEGMENT_GROUPS, CacheId
from ...engine.interface import UnsupportedError
from ...engine.segments import SEGMENT_BYTES_MAX, Window
from ..internals.caches import check_kind, has_state, is_draft_window, page_tokens, window_of

WINDOW_TOKENS_MAX = 8_192
"""Longer windows are stored in segments, because a checkpoint in each turn would have more bytes than the turn."""


@dataclass(frozen=True)
class LayerGroups:
    """The groups of layers that a request needs to continue a prompt, by vLLM's numbers. The scheduler and all workers derive
    the same groups.
    """

    in_segments: list[int]
    """The groups that attend to the most tokens, which usually is all of them."""
    windows: dict[int, Window]
    """The groups with a shorter window. They are stored in checkpoints."""
    states: list[int]
    """The groups with a state, such as Mamba's. They are stored in checkpoints."""
    page_tokens: dict[int, int]
    """The number of tokens in a page of each group."""
    draft_windows: list[int]
    """The groups among `windows` that have pages only for the last tokens of each step."""

    @classmethod
    def of_cache(cls, config: VllmConfig, cache: KVCacheConfig) -> "LayerGroups":
        """Decides for each of vLLM's groups of layers whether it is stored in segments or in checkpoints.

        Raises:
            UnsupportedError: The model has no attention.
            InterfaceError: A kind of cache is unknown.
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
            # too, because each turn of a conversation would store all of it again in a checkpoint (ADR 52).
            if window and window.tokens < longest_tokens and window.tokens <= WINDOW_TOKENS_MAX:
                windows[group] = window
            else:
                in_segments.append(group)
        draft_windows = [group for group in windows if is_draft_window(cache, group)]
        return cls(in_segments, windows, states, tokens, draft_windows)

    @property
    def block_tokens(self) -> int:
        """Length of a block: the shortest run of tokens that has whole pages in every group."""
        return lcm(*self.page_tokens.values())

    @property
    def needs_checkpoints(self) -> bool:
        """Whether a prompt can be continued only at a checkpoint."""
        return bool(self.windows or self.states)

    def pages_per_block(self, group: int) -> int:
        """Returns the number of a group's pages in one block."""
        return self.block_tokens // self.page_tokens[group]

    def window_pages(self, group: int, end: int) -> range:
        """Returns which pages of a group with a window a request needs to continue after `end` tokens.

        The result has positions in the request's list of pages, and is never empty.
        """
        end_page = ceil(end / self.page_tokens[group])
        first_token = self.windows[group].first_token(end)
        first_page = first_token // self.page_tokens[group]
        # At the start of a chunk, the window has no tokens. The last page is included anyway, because a checkpoint is found only
        # if all of its parts are stored.
        return range(min(first_page, end_page - 1), end_page)

    def checkpoint_pages_max(self, group: int) -> int:
        """Returns the greatest number of pages that a checkpoint has of a group with a window or a state."""
        if group not in self.windows:
            # A state has one page.
            return 1
        return ceil(self.windows[group].tokens / self.page_tokens[group])


def divide_layers(groups: LayerGroups, tensors: Mapping[int, list[torch.Tensor]]) -> dict[CacheId, CachePages]:
    """Divides the layers of a worker into the sets that are each stored as one part of a segment or a checkpoint.

    `tensors` are the caches of each group's layers. *Shape* of each: pages, and the content of a page. With pipeline parallelism,
    a worker may have no layers of some groups.
    """
    caches = {}
    pages_per_block = [groups.pages_per_block(group) for group in groups.in_segments]
    pieces = _divide([tensors[group] for group in groups.in_segments], pages_per_block)
    for number, piece in enumerate(pieces):
        caches[CacheId(SEGMENT_GROUPS, number)] = CachePages(piece, pages_per_block)

    for group in [*groups.states, *groups.windows]:
        pieces = _divide([tensors[group]], [groups.checkpoint_pages_max(group)])
        for number, piece in enumerate(pieces):
            # The number of pages differs between checkpoints, so each page is a block of this cache.
            caches[CacheId(group, number)] = CachePages(piece, pages_per_block=[1])
    return caches


def _divide(groups: Sequence[list[torch.Tensor]], page_counts: list[int]) -> list[list[list[torch.Tensor]]]:
    """Divides the layers of some groups into pieces. Returns the layers by piece, and then by group.

    A piece is stored as one part, with `page_counts[i]` pages of each of its layers in group `i`. That part has at most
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
