"""The keys and the page numbers of a request's segments and checkpoints. The scheduler decides which to transfer."""

from array import array
from collections.abc import Sequence
from functools import partial

from ....engine.device.transfer import CacheId, SegmentTransfer
from ...internals import PageNumbers
from ...weight_changes import EngineWeights
from ..caches import LayerGroups
from ..segment_format import CHECKPOINT_PREFIX
from .geometry import BlockGeometry
from .request_state import TrackedRequest


class TransferBuilder:
    """Builds the transfers of one engine. `pages` are a request's page numbers in each group of layers."""

    def __init__(self, geometry: BlockGeometry, groups: LayerGroups, weights: EngineWeights) -> None:
        self._geometry = geometry
        self._segment_blocks = geometry.segment_blocks
        self._groups = groups
        self._weights = weights

    def segment_keys(self, tracked: TrackedRequest, first_segment: int, end_segment: int) -> list[bytes]:
        """Returns the keys of a request's segments from `first_segment` to `end_segment`, as far as vLLM has hashed them.

        A key is the hash of the segment's last block, preceded by the id of the request's LoRA adapter if it has one.
        """
        hashes = self._geometry.hashes(tracked.request, first_segment, end_segment, self._segment_blocks)
        if not tracked.adapter:
            return hashes
        return [tracked.adapter + segment_hash for segment_hash in hashes]

    def checkpoint_keys(self, tracked: TrackedRequest, first: int, end: int) -> list[bytes]:
        """Returns the keys of the checkpoints after each of the blocks from `first` to `end`."""
        prefix = CHECKPOINT_PREFIX + tracked.adapter
        return [prefix + block_hash for block_hash in self._geometry.hashes(tracked.request, first, end)]

    def segments(
        self, tracked: TrackedRequest, pages: Sequence[PageNumbers], segments: range, wanted: range | None = None
    ) -> SegmentTransfer:
        """Returns the transfer that loads or saves a request's segments at the positions `segments`.

        `pages` are the request's page numbers by group of layers. With `wanted`, all blocks outside that range get page 0, which
        a load does not write.
        """
        blocks = range(segments.start * self._segment_blocks, segments.stop * self._segment_blocks)
        return SegmentTransfer(
            tracked.request.request_id,
            self.segment_keys(tracked, segments.start, segments.stop),
            self._page_numbers(pages, blocks, wanted or blocks),
            key_blocks=self._segment_blocks,
            depth=segments.start,
            weights=self._weights.name,
            traceparent=tracked.traceparent,
        )

    def checkpoint(
        self, tracked: TrackedRequest, pages: Sequence[PageNumbers], states: dict[int, int], wanted: range
    ) -> list[SegmentTransfer]:
        """Returns the transfers that load or save a request's checkpoint at the end of the blocks `wanted`.

        There is one transfer for each group with a state, one for each group with a window, and one for the blocks of the last
        segment if segments have several blocks. `states` has the page of each group with a state. Blocks before `wanted` get page
        0, which a load does not write.
        """
        end = wanted.stop
        # A checkpoint has the depth and the retention of its last block.
        last_segment = (end - 1) // self._segment_blocks
        _, _, retention = next(tracked.hints.retentions(end - 1, end, self._geometry.block_tokens))
        new_transfer = partial(
            SegmentTransfer,
            request=tracked.request.request_id,
            keys=self.checkpoint_keys(tracked, end - 1, end),
            depth=last_segment,
            retention=retention,
            is_checkpoint=True,
            weights=self._weights.name,
            traceparent=tracked.traceparent,
        )

        transfers = []
        for group, page in states.items():
            transfers.append(new_transfer(pages=[[page]], cache=CacheId(group)))
        for group in self._groups.windows:
            window = self._groups.window_pages(group, end)
            first_wanted_page = wanted.start * self._groups.pages_per_block(group)
            numbers = _select(pages[group], window, first_wanted_page, window.stop)
            transfers.append(new_transfer(pages=[numbers], key_blocks=len(window), cache=CacheId(group)))
        if self._segment_blocks > 1:
            # The last segment may be incomplete, so the checkpoint has its blocks too.
            tail = range(last_segment * self._segment_blocks, end)
            transfers.append(new_transfer(pages=self._page_numbers(pages, tail, wanted), key_blocks=len(tail)))
        return transfers

    def _page_numbers(self, pages: Sequence[PageNumbers], blocks: range, wanted: range) -> list[Sequence[int]]:
        """Returns the page numbers of `blocks` for each group of layers that is stored in segments.

        Blocks that are not `wanted` get page 0, which a load does not write.
        """
        numbers = []
        for group in self._groups.in_segments:
            per_block = self._groups.pages_per_block(group)
            positions = range(blocks.start * per_block, blocks.stop * per_block)
            numbers.append(_select(pages[group], positions, wanted.start * per_block, wanted.stop * per_block))
        return numbers


def _select(pages: PageNumbers, positions: range, first_wanted: int, end_wanted: int) -> Sequence[int]:
    """Returns the page numbers at `positions` in a request's list `pages`.

    Positions before `first_wanted` and from `end_wanted` on get page 0, which a load does not write.
    """
    first = max(positions.start, first_wanted)
    end = min(positions.stop, end_wanted)
    before = [0] * (first - positions.start)
    after = [0] * (positions.stop - end)
    # Unlike a list, an array reaches the workers without an object for each number.
    return array("i", before + pages[first:end] + after)
