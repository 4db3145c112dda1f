"""Keys and page numbers for a request's segments and snapshots. The scheduler decides which to transfer."""

from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from math import ceil

from ....engine.device.transfer import CacheId, SegmentTransfer
from ....engine.identity.origin import BlockOrigin
from ...internals.pages import PageNumbers
from ..geometry import BlockGeometry, LayerGroups
from ..segment_format import SNAPSHOT_PREFIX
from .request_state import TrackedRequest

PagesByGroup = Sequence[PageNumbers] | Mapping[int, PageNumbers]


class TransferBuilder:
    """Builds one engine's transfers. `pages` are a request's page numbers in each layer group."""

    def __init__(self, geometry: BlockGeometry, groups: LayerGroups, origin: BlockOrigin) -> None:
        self._geometry = geometry
        self._groups = groups
        self._origin = origin

    def segment_keys(self, tracked: TrackedRequest, first_segment: int, end_segment: int) -> list[bytes]:
        """Returns a request's segment keys from `first_segment` to `end_segment`, as far as vLLM has hashed them.

        A key is the hash of the segment's last block, prefixed with the request's LoRA adapter id if it has one.
        """
        hashes = self._geometry.segment_hashes(tracked.request, first_segment, end_segment)
        if not tracked.adapter:
            return hashes
        return [tracked.adapter + segment_hash for segment_hash in hashes]

    def snapshot_keys(self, tracked: TrackedRequest, ends: Iterable[int]) -> list[bytes]:
        """Returns the snapshot keys at these token counts, which vLLM must have hashed."""
        prefix = SNAPSHOT_PREFIX + tracked.adapter
        hashes = tracked.request.block_hashes
        hash_tokens = self._geometry.hash_tokens
        return [prefix + hashes[end // hash_tokens - 1] for end in ends]

    def segments(
        self, tracked: TrackedRequest, pages: PagesByGroup, segments: range, wanted: range | None = None
    ) -> SegmentTransfer:
        """Returns the transfer that loads or saves a request's segments at the positions `segments`.

        With `wanted`, the pages outside that token range get the number 0, which a load does not write.
        """
        segment_tokens = self._geometry.segment_tokens
        tokens = range(segments.start * segment_tokens, segments.stop * segment_tokens)
        return SegmentTransfer(
            tracked.request.request_id,
            self.segment_keys(tracked, segments.start, segments.stop),
            [self._select(pages, group, self._positions(group, tokens), wanted or tokens) for group in self._groups.in_segments],
            key_blocks=self._geometry.segment_blocks,
            depth=segments.start,
            origin=self._origin,
            traceparent=tracked.traceparent,
        )

    def load(self, tracked: TrackedRequest, pages: PagesByGroup, wanted: range, *, has_snapshot: bool) -> list[SegmentTransfer]:
        """Returns the transfers that load the tokens `wanted`: their segments, and the snapshot at their end if there is one.

        Only these tokens' pages are written. Other requests may be reading the earlier ones.
        """
        segments = range(wanted.start // self._geometry.segment_tokens, ceil(wanted.stop / self._geometry.segment_tokens))
        snapshot = []
        if has_snapshot:
            states = {}
            for group in self._groups.states:
                # The engine continues from the state in the page of the last token.
                (states[group],) = self._select(pages, group, self._positions(group, wanted[-1:]), wanted)
            snapshot = self._snapshot(tracked, states, wanted.stop, partial(self._select, pages, wanted=wanted))
            if self._geometry.has_tails:
                segments = segments[:-1]
        if not segments:
            return snapshot
        return [_without_unneeded_start(self.segments(tracked, pages, segments, wanted)), *snapshot]

    def saved_snapshot(
        self, tracked: TrackedRequest, pages: PagesByGroup, states: dict[int, int], end: int
    ) -> list[SegmentTransfer]:
        """Returns the transfers that save a snapshot after `end` tokens. `states` holds each state group's page."""
        return self._snapshot(tracked, states, end, partial(self._select_to_save, pages, end=end))

    def _snapshot(
        self, tracked: TrackedRequest, states: dict[int, int], end: int, select: Callable[[int, range], Sequence[int]]
    ) -> list[SegmentTransfer]:
        """Returns the transfers for the snapshot after `end` tokens: one for each state, for each window, and for the tail.

        `select` returns a group's page numbers at the given positions in the request's page list.
        """
        geometry = self._geometry
        # A snapshot has the depth and the retention of its last tokens.
        last_segment = (end - 1) // geometry.segment_tokens
        end_match = end // geometry.match_tokens
        _, _, retention = next(tracked.hints.retentions(end_match - 1, end_match, geometry.match_tokens))
        new_transfer = partial(
            SegmentTransfer,
            request=tracked.request.request_id,
            keys=self.snapshot_keys(tracked, [end]),
            depth=last_segment,
            retention=retention,
            is_checkpoint=True,
            origin=self._origin,
            traceparent=tracked.traceparent,
        )

        transfers = []
        for group, page in states.items():
            transfers.append(new_transfer(pages=[[page]], cache=CacheId(group)))
        for group in self._groups.windows:
            window = self._groups.window_pages(group, end)
            transfers.append(new_transfer(pages=[select(group, window)], key_blocks=len(window), cache=CacheId(group)))
        if geometry.has_tails:
            # The tail has whole blocks, because only the attention backend knows where a token is within a page.
            tail = range(last_segment * geometry.segment_tokens, ceil(end / geometry.block_tokens) * geometry.block_tokens)
            numbers = [select(group, self._positions(group, tail)) for group in self._groups.in_segments]
            transfers.append(new_transfer(pages=numbers, key_blocks=len(tail) // geometry.block_tokens))
        return transfers

    def _positions(self, group: int, tokens: range) -> range:
        """Returns the positions of the pages that hold `tokens`, in a request's page list for one group."""
        page_tokens = self._groups.page_tokens[group]
        return range(tokens.start // page_tokens, ceil(tokens.stop / page_tokens))

    def _select(self, pages: PagesByGroup, group: int, positions: range, wanted: range) -> Sequence[int]:
        """Returns a group's page numbers at `positions`. A page with none of the tokens `wanted` gets the number 0."""
        wanted_positions = self._positions(group, wanted)
        first = max(positions.start, wanted_positions.start)
        end = min(positions.stop, wanted_positions.stop)
        before = [0] * (first - positions.start)
        after = [0] * (positions.stop - end)
        # Unlike a list, an array reaches the workers without an object for each number.
        return array("i", before + pages[group][first:end] + after)

    def _select_to_save(self, pages: PagesByGroup, group: int, positions: range, end: int) -> Sequence[int]:
        """Returns a group's page numbers at `positions` for the snapshot after `end` tokens.

        The part size follows from `end`, so another of the request's pages substitutes for any page that vLLM has not
        allocated.
        """
        numbers = pages[group][positions.start : self._positions(group, range(end)).stop]
        if group in self._groups.draft_windows:
            # The missing pages are behind the window for this prompt and all longer ones. A shorter prompt gets worse drafts,
            # which the model rejects.
            allocated_page = next(filter(None, pages[group][positions.start :]), 0)
            numbers = [number or allocated_page for number in numbers]
        # No load writes the pages after `end`.
        return array("i", numbers + numbers[-1:] * (len(positions) - len(numbers)))


def _without_unneeded_start(load: SegmentTransfer) -> SegmentTransfer:
    """Returns a load without the leading segments for which the request has no pages.

    vLLM allocates no pages for tokens that are behind the sliding windows of all layers, so these need not be loaded.
    """
    first = 0
    # The last segment always stays.
    while first < len(load.keys) - 1:
        segment = load.cut(first, first + 1)
        has_a_page = any(any(numbers) for numbers in segment.pages)
        if has_a_page:
            break
        first += 1
    return load.cut(first, len(load.keys))
