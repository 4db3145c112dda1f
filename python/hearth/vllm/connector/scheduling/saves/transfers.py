"""Builds the transfers for due saves, and leaves out those whose pages vLLM has released. Positions count tokens."""

import logging
import time
from collections.abc import Callable
from dataclasses import replace
from itertools import groupby

from .....engine.device.transfer import SegmentTransfer
from .....engine.identity.identity import EngineIdentity
from ..gpu_cache import GpuCacheView
from ..request_state import TrackedRequest
from ..store import EngineStore

log = logging.getLogger("hearth")

RECENT_SAVE_SECONDS = 1
"""Time for which other requests do not repeat a save that one request has started. It applies to snapshots, and to blocks
from the engine's prefix cache.
"""
RECENT_SAVES_MAX = 1_024
"""Limit of the saves that are remembered for `RECENT_SAVE_SECONDS`."""


class RecentSaves:
    """The saves that have just started, by their first key, so that other requests do not repeat them."""

    def __init__(self) -> None:
        self._began: dict[bytes, float] = {}

    def begin(self, key: bytes) -> bool:
        """Records the start of a save. Returns false, and records nothing, if such a save has recently started."""
        now = time.monotonic()
        if key in self._began and now < self._began[key] + RECENT_SAVE_SECONDS:
            return False
        # Dropping all entries is the simplest bound. A forgotten entry only causes a repeated save.
        if len(self._began) >= RECENT_SAVES_MAX:
            self.clear()
        self._began[key] = now
        return True

    def clear(self) -> None:
        """Forgets all saves."""
        self._began.clear()


class SaveTransfers:
    """Builds one engine's save transfers."""

    def __init__(
        self, store: EngineStore, gpu_cache: GpuCacheView, identity: EngineIdentity, count_skipped: Callable[[int], None]
    ) -> None:
        """`count_skipped` gets the number of segments that will never be saved."""
        self.recent = RecentSaves()
        self._store = store
        self._own_cache = gpu_cache
        self._identity = identity
        self._count_skipped = count_skipped
        self._has_reported_released_pages = False

    def of_segments(self, tracked: TrackedRequest, runs: list[tuple[int, int]]) -> list[SegmentTransfer]:
        """Returns the transfers that save runs of a request's segments."""
        transfers = []
        for first_segment, end_segment in runs:
            pages = self._own_cache.pages_of(tracked.request)
            run = self._store.transfers.segments(tracked, pages, range(first_segment, end_segment))
            for transfer in self._without_released_pages(run):
                transfers += self._split_by_retention(tracked, transfer)
        return transfers

    def begin_lost_segments(self, tracked: TrackedRequest, first_segment: int) -> bool:
        """Returns whether a request should save the segments from `first_segment` on that it has found in vLLM's prefix
        cache.
        """
        # vLLM releases pages from the start of a prompt, so the later segments have their pages if the first one has.
        pages = self._own_cache.pages_of(tracked.request)
        segment = self._store.transfers.segments(tracked, pages, range(first_segment, first_segment + 1))
        # Requests with a common prefix all find the same segments missing, until the first save has arrived.
        return segment.has_all_pages() and self.recent.begin(segment.keys[0])

    def of_snapshots(self, tracked: TrackedRequest, ends: list[int]) -> list[SegmentTransfer]:
        """Returns the transfers that save a request's snapshots after each token count in `ends`, which is in descending
        order.

        States come from vLLM's prefix cache. A snapshot that another request has just started saving is left out.
        """
        if ends and self._store.shape.groups.states and self._own_cache.may_be_stale(tracked.request):
            return []
        transfers = []
        for end in ends:
            snapshot = self.of_snapshot(tracked, self._own_cache.states_at(tracked.request, end), end)
            if snapshot and self.recent.begin(snapshot[0].keys[0]):
                transfers += snapshot
        return transfers

    def of_snapshot(self, tracked: TrackedRequest, states: dict[int, int], end: int) -> list[SegmentTransfer]:
        """Returns the transfers that save a request's snapshot after `end` tokens; none if vLLM has released one of its
        pages.

        `states` has the page with the state at that position, for each recurrent layer group.
        """
        pages = self._own_cache.pages_of(tracked.request)
        snapshot = self._store.transfers.saved_snapshot(tracked, pages, states, end)
        has_whole_pages = end % self._store.geometry.block_tokens == 0
        if self._store.shape.groups.windows and has_whole_pages and not all(transfer.has_all_pages() for transfer in snapshot):
            # If the hash was late, a short window has moved on. vLLM's cache may still have its pages.
            if self._own_cache.may_be_stale(tracked.request):
                return []
            snapshot = self._store.transfers.saved_snapshot(
                tracked, self._own_cache.cached_pages_of(tracked.request), states, end
            )
        if not all(transfer.has_all_pages() for transfer in snapshot):
            self._report_released_pages()
            return []
        # The key is remembered so that the snapshot can be demoted after a change of the weights.
        self._identity.used_blocks.add(snapshot[0].keys)
        tracked.save.last_snapshot = max(tracked.save.last_snapshot, end)
        kind = self._store.places.kind_of(tracked.first_token, end, tracked.hints)
        return [replace(transfer, kind=kind) for transfer in snapshot]

    def _without_released_pages(self, run: SegmentTransfer) -> list[SegmentTransfer]:
        """Splits a transfer into the runs of segments whose pages the request still has. The other segments count as skipped.

        If the layers in segments have a sliding window, vLLM releases the pages behind it while the request runs.
        """
        if run.has_all_pages():
            return [run]
        self._report_released_pages()

        has_pages_by_segment = [run.cut(index, index + 1).has_all_pages() for index in range(len(run.keys))]
        complete_runs = []
        first = 0
        for has_pages, alike in groupby(has_pages_by_segment):
            segment_count = len(list(alike))
            if has_pages:
                complete_runs.append(run.cut(first, first + segment_count))
            else:
                self._count_skipped(segment_count)
            first += segment_count
        return complete_runs

    def _split_by_retention(self, tracked: TrackedRequest, run: SegmentTransfer) -> list[SegmentTransfer]:
        """Splits the save of consecutive segments into one transfer for each retention that the request's hints give them.

        Also records the segments for demotion after a weight change.
        """
        first = run.depth
        transfers = []
        segment_tokens = self._store.geometry.segment_tokens
        for start, stop, retention in tracked.hints.retentions(first, first + len(run.keys), segment_tokens):
            transfer = run.cut(start - first, stop - first)
            transfers.append(replace(transfer, retention=retention))

        self._identity.used_blocks.add(run.keys)
        return transfers

    def _report_released_pages(self) -> None:
        """Logs once that a save was dropped, because vLLM had already released its pages."""
        if not self._has_reported_released_pages:
            self._has_reported_released_pages = True
            log.info("vLLM has released pages before they were saved to Hearth, so later prompts compute these tokens")
