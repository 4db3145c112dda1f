"""How much of a prompt a lookup has found, and where a load could therefore end. Pure. Positions count tokens."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import groupby, takewhile
from typing import NamedTuple, Self

from .....engine.jobs.tiers import TIERS_FASTEST_FIRST
from ...geometry import round_down
from .snapshots import SnapshotPositions

SNAPSHOTS_MAX = 8
"""Number of trailing snapshots in a prompt for which all parts are looked up."""


class TokenRun(NamedTuple):
    """Consecutive tokens with the same lookup result. They start where the previous run ends."""

    end: int
    outcome: str
    """The tier that has them, or the reason why they were not found."""


@dataclass(frozen=True)
class StoredPrompt:
    """The lookup result for the tokens from `first` to `last`. A status is a tier, or the reason why nothing was found."""

    first: int
    last: int
    places: SnapshotPositions
    segment_statuses: Sequence[str]
    """One for each segment, starting with the one that has token `first`."""
    snapshot_ends: Sequence[int] = ()
    """The positions of the snapshots that were looked up, in ascending order."""
    snapshot_statuses: Sequence[str] = ()
    has_further_parts: bool = False
    """Whether snapshots have several parts and the lookup has covered only the first."""

    def runs(self) -> list[TokenRun]:
        """Returns the results for the segments, combined into runs of consecutive tokens with the same status."""
        runs = []
        end = self._segments_start()
        for status, segments in groupby(self.segment_statuses):
            end += len(list(segments)) * self._segment_tokens
            runs.append(TokenRun(end, status))
        return runs

    def stored_runs(self) -> list[TokenRun]:
        """Returns the runs before the first missing segment. Their statuses are tiers."""
        return list(takewhile(lambda run: run.outcome in TIERS_FASTEST_FIRST, self.runs()))

    def stored_end(self) -> int:
        """Returns the position at which the first missing segment starts, or else the end of the last segment."""
        runs = self.stored_runs()
        return runs[-1].end if runs else self._segments_start()

    def has_failed(self) -> bool:
        """Returns whether the store may have more of the prompt than the lookup has found, because a call has failed."""
        statuses = set(self.segment_statuses) | set(self.snapshot_statuses)
        return not statuses.issubset([*TIERS_FASTEST_FIRST, "not_stored"])

    def ends(self) -> list[int]:
        """Returns the positions at which a load could end, in ascending order."""
        segments_end = self.end_without_snapshot()
        ends = []
        if segments_end > self.first:
            ends = [*range(self._segments_start() + self._segment_tokens, segments_end, self._segment_tokens), segments_end]

        if self.places.geometry.has_tails:
            # A snapshot includes its own segment's blocks, so it may lie within the first missing segment. One at the end of
            # that segment is not used, so that the request computes and stores the segment.
            usable_end = self.stored_end() + self._segment_tokens - 1
        else:
            usable_end = self.stored_end() - self.places.dropped_tokens
        results = zip(self.snapshot_ends, self.snapshot_statuses, strict=True)
        return ends + [end for end, status in results if status in TIERS_FASTEST_FIRST and segments_end < end <= usable_end]

    def unchecked_ends(self) -> Sequence[int]:
        """Returns the positions at which a second round has to look up all snapshot parts, after the first round."""
        if self.places.groups.needs_snapshots:
            return self.ends()[-SNAPSHOTS_MAX:] if self.has_further_parts else ()
        if self.stored_end() > self.first:
            return self.places.geometry.matches_in_segment(self.stored_end(), self.last)
        return ()

    def without_snapshots(self) -> Self:
        """Returns the result for the segments alone."""
        return replace(self, snapshot_ends=(), snapshot_statuses=())

    def end_without_snapshot(self) -> int:
        """Returns how far the request can load from segments alone."""
        if self.places.groups.needs_snapshots:
            return self.first
        return min(self.stored_end() - self.places.dropped_tokens, self.last)

    def tiers(self, end: int) -> list[TokenRun]:
        """Returns from which tiers a load up to `end` would come, as runs of tokens.

        Tokens after the stored segments come from a snapshot, and are assumed to be in host memory.
        """
        runs = []
        covered_end = self.first
        for run in [*self.stored_runs(), TokenRun(end, "host")]:
            if covered_end >= end:
                break
            covered_end = min(run.end, end)
            runs.append(TokenRun(covered_end, run.outcome))
        return runs

    def missing_segments(self) -> list[range]:
        """Returns the segment runs that are known to be missing from the store, as segment positions in the prompt.

        A segment whose lookup has failed is not included.
        """
        missing = []
        start = self.first
        for run in self.runs():
            # After a failed lookup, the segments may well be stored, so they are not saved again.
            if run.outcome == "not_stored":
                missing.append(range(start // self._segment_tokens, run.end // self._segment_tokens))
            start = run.end
        return missing

    def missing_snapshots(self) -> list[int]:
        """Returns the `snapshot_ends` at which a snapshot is known to be missing from the store."""
        results = zip(self.snapshot_ends, self.snapshot_statuses, strict=True)
        return [end for end, status in results if status == "not_stored"]

    @property
    def _segment_tokens(self) -> int:
        return self.places.geometry.segment_tokens

    def _segments_start(self) -> int:
        """Returns the start of the segment that has token `first`."""
        return round_down(self.first, self._segment_tokens)
