"""What the scheduler part of the connector knows about one request."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby, takewhile
from typing import TYPE_CHECKING, NamedTuple

from ....engine.hints import Hints
from ....engine.tiers import TIERS_FASTEST_FIRST
from ...lookup import ChainLookup, RetryingLookup
from ..plan import LoadMeasurement
from .checkpoint_queue import CheckpointQueue
from .save_queue import SaveQueue
from .shared_prefill import PrefillTurn

if TYPE_CHECKING:
    from vllm.v1.request import Request


class BlockRun(NamedTuple):
    """Consecutive blocks with the same result of a lookup. They start at the end of the previous run."""

    end: int
    outcome: str
    """The tier that has them, or the reason why they were not found."""


@dataclass
class RequestLookup:
    """The lookup of a request's blocks from `first` to `last`, and its results."""

    first: int
    last: int
    segment_blocks: int
    segments: ChainLookup
    """The lookup of the segments, starting with the one that has block `first`."""
    checkpoints: ChainLookup | None = None
    """For a model with checkpoints: at first, the lookup of one part of the checkpoint after each block. Then that of all parts
    at `checkpoint_ends`."""
    checkpoint_ends: list[int] | None = None
    began: float = 0
    planned_steps: int | None = None
    """Number of steps that the engine had planned when the lookup began; `None` once the lookup's duration is recorded."""
    chosen_end: int | None = None
    """The end of the blocks to load, once it is known."""

    def calls(self) -> list[RetryingLookup]:
        """Returns the client's calls for the segments and for the checkpoints, so that the caller can wait for or cancel them."""
        if self.checkpoints is None:
            return self.segments.calls
        return self.segments.calls + self.checkpoints.calls

    def is_finished(self) -> bool:
        """Returns whether all calls have results, which the methods that evaluate the lookup require.

        This also retries a call that the client has refused because it was overloaded.
        """
        return all(call.results() is not None for call in self.calls())

    def runs(self) -> list[BlockRun]:
        """Returns the results for the segments, combined into runs of consecutive blocks with the same status."""
        runs = []
        end = self._segments_start()
        for status, segments in groupby(self.segments.statuses()):
            end += len(list(segments)) * self.segment_blocks
            runs.append(BlockRun(end, status))
        return runs

    def stored_runs(self) -> list[BlockRun]:
        """Returns the runs before the first missing segment. Their statuses are tiers."""
        return list(takewhile(lambda run: run.outcome in TIERS_FASTEST_FIRST, self.runs()))

    def stored_end(self) -> int:
        """Returns the position of the block at which the first missing segment begins, or else the end of the last segment."""
        runs = self.stored_runs()
        return runs[-1].end if runs else self._segments_start()

    def ends(self, dropped_blocks: int) -> Sequence[int]:
        """Returns the positions at which a load could end, in ascending order and counted in blocks.

        A model with windows or states can continue only at a stored checkpoint. Any other model can continue after each stored
        segment. `dropped_blocks` at the end of the stored segments cannot be used, because of speculative decoding.
        """
        stored_end = self.stored_end()
        if self.checkpoints is None:
            # The request can continue after each segment, and after the last block that it can use.
            usable_end = min(stored_end - dropped_blocks, self.last)
            if usable_end <= self.first:
                return []
            first_segment_end = self._segments_start() + self.segment_blocks
            return [*range(first_segment_end, usable_end, self.segment_blocks), usable_end]

        if self.segment_blocks > 1:
            # A checkpoint has the blocks of its own segment, so it may lie within the first missing segment. One at the end
            # of that segment is not used, so that the request computes and stores the segment.
            usable_end = stored_end + self.segment_blocks - 1
        else:
            usable_end = stored_end - dropped_blocks
        # The first round of the lookup has a result for every block, and the second round only for its candidates.
        positions = range(self.first + 1, self.last + 1) if self.checkpoint_ends is None else self.checkpoint_ends
        results = zip(positions, self.checkpoints.statuses(), strict=True)
        return [end for end, status in results if status in TIERS_FASTEST_FIRST and end <= usable_end]

    def tiers(self, end: int) -> list[BlockRun]:
        """Returns from which tiers a load up to block `end` would come, as runs of blocks.

        Blocks after the stored segments come from a checkpoint, and are assumed to be in host memory.
        """
        runs = []
        covered_end = self.first
        for run in [*self.stored_runs(), BlockRun(end, "host")]:
            if covered_end >= end:
                break
            covered_end = min(run.end, end)
            runs.append(BlockRun(covered_end, run.outcome))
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
                missing.append(range(start // self.segment_blocks, run.end // self.segment_blocks))
            start = run.end
        return missing

    def missing_checkpoints(self) -> list[int]:
        """Returns those of `checkpoint_ends` at which the store is known to lack a checkpoint."""
        if self.checkpoints is None or self.checkpoint_ends is None:
            return []
        results = zip(self.checkpoint_ends, self.checkpoints.statuses(), strict=True)
        return [end for end, status in results if status == "not_stored"]

    def _segments_start(self) -> int:
        """Returns the start of the segment that has block `first`."""
        return self.first - self.first % self.segment_blocks


@dataclass
class RequestLoad:
    """A load that has not ended in all workers."""

    pages: Sequence[int]
    """The pages of its first group of layers."""
    tier: str
    """The slowest tier that has one of its blocks."""
    compute_block_seconds: float | None
    """The time to compute one of its blocks instead, if it is known."""
    measured: list[LoadMeasurement] = field(default_factory=list)
    """The results of the workers in which it has ended."""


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
    lookup: RequestLookup | None = None
    cached_lookup: RequestLookup | None = None
    """The lookup of the blocks in the engine's own cache, until those that the store lacks are in `save_queue`."""
    cached_tokens: int = 0
    """Tokens in the engine's own cache at the last lookup."""
    deferred_at: float | None = None
    """When its load was first deferred for lack of pages."""
    loaded_end_token: int = 0
    """End of the tokens that were loaded."""
    load: RequestLoad | None = None
    is_counted: bool = False
    """Whether the tokens of its prompt are counted. A request that is preempted starts again, and counts only once."""
    has_failed: bool = False
    """Whether a load failed. The request is then computed, even if the store has its blocks."""
    turn: PrefillTurn | None = None
    """Its claim to compute the missing blocks, or its wait for the engine that has claimed them."""
    awaited_checkpoint: int = 0
    """The position of the checkpoint whose key is the last one of `turn`; 0 if the turn has no checkpoint."""
    saved_checkpoint: list[bytes] = field(default_factory=list)
    """The key of the last checkpoint that it has saved, if any."""
    save_queue: SaveQueue | None = None
    """The segments to save, once the request runs."""
    checkpoint_queue: CheckpointQueue | None = None
    """For a model with windows and no states: the checkpoints to save, once the request runs."""
    branch: int = 0
    """The position at which its prompt leaves the stored segments, if it is to save a checkpoint there; otherwise 0."""
    awaited_load: SharedLoad | None = None
    """The load of another request for which it has waited last."""
