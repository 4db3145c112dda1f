"""What the scheduler part of the connector knows about one request. Positions count tokens."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby, takewhile
from typing import TYPE_CHECKING, NamedTuple

from ....engine.device.transfer import SegmentTransfer
from ....engine.hints import Hints
from ....engine.jobs.lookup import ChainLookup, LookupRound, RetryingLookup
from ....engine.jobs.tiers import TIERS_FASTEST_FIRST
from ....engine.reports.causes import CauseEnds
from ..geometry import round_down
from ..plan import LoadMeasurement
from .checkpoints import CheckpointPlaces, CheckpointQueue
from .save_queue import SaveQueue
from .shared_prefill import PrefillTurn

if TYPE_CHECKING:
    from vllm.v1.request import Request


class TokenRun(NamedTuple):
    """Consecutive tokens with the same result of a lookup. They start at the end of the previous run."""

    end: int
    outcome: str
    """The tier that has them, or the reason why they were not found."""


@dataclass
class RequestLookup:
    """The lookup of a request's tokens from `first` to `last`, and its results."""

    first: int
    last: int
    places: CheckpointPlaces
    segments: ChainLookup
    """The lookup of the segments, starting with the one that has token `first`."""
    checkpoints: ChainLookup | None = None
    checkpoint_ends: Sequence[int] = ()
    """The positions whose keys `checkpoints` has, in ascending order."""
    is_first_round: bool = True
    began: float = 0
    planned_steps: int | None = None
    """Number of steps that the engine had planned when the lookup began; `None` once the lookup's duration is recorded."""
    chosen_end: int | None = None
    """The end of the tokens to load, once it is known."""

    def rounds(self) -> list[LookupRound]:
        """Returns the one or two rounds that look up the segments and the checkpoints."""
        if self.checkpoints is None or self.checkpoints.round is self.segments.round:
            return [self.segments.round]
        return [self.segments.round, self.checkpoints.round]

    def calls(self) -> list[RetryingLookup]:
        """Starts the rounds unless that has happened, and returns their calls, so that the caller can wait for them."""
        return [call for lookup_round in self.rounds() for call in lookup_round.start()]

    def is_finished(self) -> bool:
        """Returns whether all calls have results, which the methods that evaluate the lookup require.

        This also retries a call that the client has refused because it was overloaded.
        """
        return all(call.results() is not None for call in self.calls())

    def runs(self) -> list[TokenRun]:
        """Returns the results for the segments, combined into runs of consecutive tokens with the same status."""
        runs = []
        end = self._segments_start()
        for status, segments in groupby(self.segments.statuses()):
            end += len(list(segments)) * self._segment_tokens
            runs.append(TokenRun(end, status))
        return runs

    def stored_runs(self) -> list[TokenRun]:
        """Returns the runs before the first missing segment. Their statuses are tiers."""
        return list(takewhile(lambda run: run.outcome in TIERS_FASTEST_FIRST, self.runs()))

    def stored_end(self) -> int:
        """Returns the position at which the first missing segment begins, or else the end of the last segment."""
        runs = self.stored_runs()
        return runs[-1].end if runs else self._segments_start()

    def has_failed(self) -> bool:
        """Returns whether the store may have more of the prompt than the lookup has found, because a call has failed."""
        statuses = set(self.segments.statuses()) | set(self._checkpoint_statuses())
        return not statuses.issubset([*TIERS_FASTEST_FIRST, "not_stored"])

    def positions_in_segment(self, token: int) -> range:
        """Returns the possible ends of the load that lie within the segment of `token`, and after that token."""
        segment_end = round_down(token, self._segment_tokens) + self._segment_tokens
        return self.places.geometry.matches(token, min(segment_end - 1, self.last))

    def ends(self) -> list[int]:
        """Returns the positions at which a load could end, in ascending order."""
        segments_end = self.end_without_checkpoint()
        ends = []
        if segments_end > self.first:
            ends = [*range(self._segments_start() + self._segment_tokens, segments_end, self._segment_tokens), segments_end]

        if self.places.geometry.has_tails:
            # A checkpoint has the blocks of its own segment, so it may lie within the first missing segment. One at the end
            # of that segment is not used, so that the request computes and stores the segment.
            usable_end = self.stored_end() + self._segment_tokens - 1
        else:
            usable_end = self.stored_end() - self.places.dropped_tokens
        results = zip(self.checkpoint_ends, self._checkpoint_statuses(), strict=True)
        return ends + [end for end, status in results if status in TIERS_FASTEST_FIRST and segments_end < end <= usable_end]

    def end_without_checkpoint(self) -> int:
        """Returns how far the request can load from segments alone."""
        if self.places.groups.needs_checkpoints:
            return self.first
        return min(self.stored_end() - self.places.dropped_tokens, self.last)

    def tiers(self, end: int) -> list[TokenRun]:
        """Returns from which tiers a load up to `end` would come, as runs of tokens.

        Tokens after the stored segments come from a checkpoint, and are assumed to be in host memory.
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
        """Returns the runs of segments that the store is known to lack, as positions of segments in the prompt.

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

    def missing_checkpoints(self) -> list[int]:
        """Returns those of `checkpoint_ends` at which the store is known to lack a checkpoint."""
        results = zip(self.checkpoint_ends, self._checkpoint_statuses(), strict=True)
        return [end for end, status in results if status == "not_stored"]

    @property
    def _segment_tokens(self) -> int:
        return self.places.geometry.segment_tokens

    def _checkpoint_statuses(self) -> list[str]:
        return self.checkpoints.statuses() if self.checkpoints else []

    def _segments_start(self) -> int:
        """Returns the start of the segment that has token `first`."""
        return round_down(self.first, self._segment_tokens)


@dataclass
class RequestLoad:
    """A load that has not ended in all workers."""

    transfers: list[SegmentTransfer]
    tokens: int
    tier: str
    """The slowest tier that has one of its blocks."""
    compute_token_seconds: float | None
    """The time to compute one of its tokens instead, if it is known."""
    measured: list[LoadMeasurement] = field(default_factory=list)
    """The results of the workers in which it has ended."""

    def writes_any(self, pages: set[int]) -> bool:
        """Returns whether the load has one of `pages`, for a model with one group of layers."""
        return any(not pages.isdisjoint(transfer.pages[0]) for transfer in self.transfers)


@dataclass(frozen=True)
class SharedLoad:
    """A load for which other requests may wait."""

    owner: "TrackedRequest"
    first: int
    end: int


@dataclass
class TrackedRequest:
    """The state of one request."""

    request: "Request"
    hints: Hints
    adapter: bytes
    """Id of its LoRA adapter."""
    traceparent: str
    is_stale: bool = False
    """Whether its pages may depend on earlier weights. It then neither loads nor saves blocks."""
    is_early: bool = False
    """Whether it has started before the engine could use the store, so that its first blocks were neither checked nor saved."""
    lookup: RequestLookup | None = None
    cached_lookup: RequestLookup | None = None
    """The lookup of the blocks in the engine's own cache, until those that the store lacks are in `save_queue`."""
    cached_tokens: int = 0
    """Tokens in the engine's own cache at the last lookup."""
    own_hit_end: int = 0
    """End of the hit in the engine's own cache when the load was chosen. Unlike `cached_tokens`, it may lie within a block."""
    deferred_at: float | None = None
    """When its load was first deferred for lack of pages."""
    loaded_end_token: int = 0
    """End of the tokens that were loaded."""
    load: RequestLoad | None = None
    causes: CauseEnds = ()
    """Why it computes tokens that may be stored."""
    first_token: int = 0
    """The token at which its first step has begun."""
    is_counted: bool = False
    """Whether the tokens of its prompt are counted. A request that is preempted starts again, and counts only once."""
    has_failed: bool = False
    """Whether a load failed. The request is then computed, even if the store has its blocks."""
    turn: PrefillTurn | None = None
    """Its claim to compute the missing blocks, or its wait for the engine that has claimed them."""
    awaited_checkpoint: int = 0
    """The position of the checkpoint whose key is the last one of `turn`; 0 if the turn has no checkpoint."""
    saved_checkpoint: int = 0
    """The position of the last checkpoint that it has saved; 0 if there is none."""
    save_queue: SaveQueue | None = None
    """The segments to save, once the request runs."""
    checkpoint_queue: CheckpointQueue | None = None
    """The checkpoints to save or to request from vLLM, once the request runs."""
    missing_checkpoints: list[int] = field(default_factory=list)
    """The positions of the checkpoints that the engine's own cache has and the store lacks, until they are saved."""
    branch: int = 0
    """The position at which its prompt leaves the stored segments, if it is to save a checkpoint there; otherwise 0."""
    cached_branch: int | None = None
    """For a model with states: the position at which its prompt leaves the engine's own cache, or 0."""
    awaited_load: SharedLoad | None = None
    """The load of another request for which it has waited last."""
