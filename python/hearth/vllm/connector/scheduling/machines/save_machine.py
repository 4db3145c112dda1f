"""The state machine that decides which of a request's saves are due. Pure. Positions count tokens.

    Waiting -> Saving <-> Preempted

Any state may become `Stale`. The request leaves that state only when vLLM queues it again, and the prefix cache is no longer
stale.
"""

from dataclasses import dataclass
from typing import NamedTuple

from .....client import KEYS_MAX
from .save_queue import SaveQueue
from .snapshots import SnapshotQueue


@dataclass(frozen=True)
class Waiting:
    """The request has saved nothing yet."""

    is_early: bool = False
    """Whether the engine could not use the store when vLLM last asked about it, so that its cached blocks were not checked."""


@dataclass(frozen=True)
class Saving:
    """The request runs, and saves each segment and snapshot in the step that computes it."""

    segments: SaveQueue
    snapshots: SnapshotQueue
    segment_tokens: int


@dataclass(frozen=True)
class Preempted:
    """The request is waiting again. It will not save its segments again, but will choose its snapshots from its new start."""

    segments: SaveQueue


@dataclass(frozen=True)
class Stale:
    """The request's pages may depend on earlier weights, on NaN or on another connector. It neither loads nor saves."""


SaveState = Waiting | Saving | Preempted | Stale


class DueSaves(NamedTuple):
    """One step's saves."""

    segment_runs: list[tuple[int, int]]
    """Each run's start and end, as segment positions in the prompt."""
    snapshot_ends: list[int]
    """In descending order."""


class SaveMachine:
    """One request's saves."""

    def __init__(self) -> None:
        self.state: SaveState = Waiting()
        self.last_snapshot = 0
        """The position of the last snapshot that the request has saved; 0 if there is none."""
        self.cached_branch: int | None = None
        """For a model with states: the position at which the prompt diverges from vLLM's prefix cache, or 0."""

    @property
    def is_stale(self) -> bool:
        """Whether the state is `Stale`."""
        return isinstance(self.state, Stale)

    @property
    def skipped(self) -> dict[int, int]:
        """The segment runs that wait for staging memory, as a map from each run's end to its start."""
        return self.state.segments.skipped if isinstance(self.state, Saving | Preempted) else {}

    def record_waiting(self, *, is_stale: bool, is_early: bool) -> None:
        """Records that the request has no pages. `is_stale` is whether it may get stale ones from vLLM's prefix cache."""
        if is_stale:
            self.state = Stale()
        elif isinstance(self.state, Waiting | Stale):
            self.state = Waiting(is_early)
        else:
            self.interrupt()

    def interrupt(self) -> None:
        """Records that the request will start again, possibly at another position."""
        if isinstance(self.state, Saving):
            self.state = Preempted(self.state.segments)

    def start(self, first: int, snapshots: SnapshotQueue, segment_tokens: int) -> None:
        """Records that the request computes its tokens from `first` on, and will save `snapshots`."""
        assert isinstance(self.state, Waiting | Preempted), "a stale request saves nothing, and a running one has started"
        segments = self.state.segments if isinstance(self.state, Preempted) else SaveQueue(end=first // segment_tokens)
        self.state = Saving(segments, snapshots, segment_tokens)

    def take_due(self, end: int, retried_segments_max: int) -> DueSaves:
        """Takes the saves for a step after which `end` tokens are computed and have keys.

        They include up to `retried_segments_max` segments that the workers have skipped earlier.
        """
        state = self._saving
        # Both limits keep each run within one call of the client.
        computed_segments = min(end // state.segment_tokens, state.segments.end + KEYS_MAX)
        runs = state.segments.take(computed_segments, min(retried_segments_max, KEYS_MAX))
        return DueSaves(runs, state.snapshots.take(end))

    @property
    def next_snapshot(self) -> float:
        """The next snapshot position; infinite if there is none."""
        return self._saving.snapshots.next_position

    @property
    def next_due(self) -> float:
        """The position at which the request completes its next segment or reaches its next snapshot."""
        state = self._saving
        return min((state.segments.end + 1) * state.segment_tokens, self.next_snapshot)

    def put_back(self, first_segment: int, end_segment: int) -> bool:
        """Queues segments that a worker has skipped or the store has lost. Returns whether the request will save them."""
        if not isinstance(self.state, Saving | Preempted):
            return False
        self.state.segments.put_back(first_segment, end_segment)
        return True

    def make_stale(self) -> None:
        """Drops all queued and later saves."""
        self.state = Stale()

    def restart(self) -> None:
        """Forgets the saves so far, because the request's keys have changed."""
        self.state = Waiting()

    @property
    def _saving(self) -> Saving:
        assert isinstance(self.state, Saving), "only a running request has saves"
        return self.state
