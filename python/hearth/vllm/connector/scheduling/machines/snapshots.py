"""The positions at which a request saves snapshots (docs/internals/snapshots.md). Pure. Positions count tokens.

Every model has an end-of-prompt snapshot, where the next turn continues (INV-REUSE). A model with windows or states can
continue nowhere else, so it also has one where a prompt diverges from a stored prompt, and at the end of each range that the
caller has marked. Periodic window snapshots limit the loss for a prompt that branches anywhere else.
"""

from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass
from math import ceil, inf, lcm
from typing import TYPE_CHECKING, NamedTuple

from .....engine.device.transfer import BlockKind
from .....engine.hints import Hints
from ...geometry import BlockGeometry, LayerGroups, round_down

if TYPE_CHECKING:
    from vllm.v1.request import Request

INTERVAL_BYTES_FACTOR = 4
"""The segments between two periodic snapshots have this many times the bytes of one snapshot."""
BRANCH_TOKENS_MIN = 1_024
"""A prompt that diverges from the stored segments at least this far from the previous snapshot always gets a snapshot there.
A closer position gets one only if that doubles the loaded tokens. Most close positions are the end of the previous
response, where no other prompt continues.
"""
LOST_TOKENS_MAX = 64
"""Maximum prompt tokens that the same engine would reuse in the next turn, but that another engine cannot load."""
GENERATION_PROMPT_TOKENS = 8
"""The next turn may omit this many of a prompt's last tokens, because chat templates remove the start of the reasoning."""
SUPERSEDED_POSITIONS_MAX = 512
"""Maximum positions at which a finished request looks for earlier turns' snapshots."""


class SupersededEnds(NamedTuple):
    """The positions at which earlier turns may have left snapshots, in ascending order."""

    earlier: list[int]
    since_due: list[int]
    """The first snapshot among these is the last one that was written immediately. It is needed after a node's crash."""


@dataclass(frozen=True)
class SnapshotPositions:
    """Chooses one engine's snapshot positions."""

    geometry: BlockGeometry
    groups: LayerGroups
    dropped_tokens: int
    """The trailing prefix tokens that the engine recomputes because of speculative decoding."""
    interval_tokens: int
    """Distance between the periodic snapshots of windows."""
    due_tokens: int = 0
    """The token count whose segments are as large as one snapshot with states; 0 for a model without states.

    The first end-of-prompt snapshot after each multiple of this number is written to a drive immediately.
    """

    def prompt_end(self, request: "Request") -> int:
        """Returns the position from which both a repetition of a request's prompt and its next turn can continue."""
        # The last token is always computed. vLLM keeps windows and states only directly before it.
        omitted_tokens = 1 if self.groups.needs_snapshots else GENERATION_PROMPT_TOKENS
        return self.geometry.last_match(request, request.num_tokens - max(omitted_tokens, self.dropped_tokens))

    def is_useful(self, position: int) -> bool:
        """Returns whether a load needs a snapshot to end at `position`."""
        if self.groups.needs_snapshots:
            return position > 0
        return position % self.geometry.segment_tokens != 0

    def choose(self, request: "Request", start: int, hints: Hints, branches: Iterable[int]) -> "SnapshotQueue":
        """Returns the snapshots for a request that computes its tokens from `start` on.

        `branches` are the positions at which its prompt diverges from other prompts. For a model with states, the queue has
        the positions at which vLLM is to keep a state. It omits the end of the prompt, whose state vLLM always keeps.
        """
        ends = self._prompt_ends(request)
        if not self.groups.needs_snapshots:
            return SnapshotQueue(start, filter(self.is_useful, ends))

        if not self.groups.states:
            return SnapshotQueue(start, [*branches, *self._marked_ends(hints), *ends], self.interval_tokens)

        # Each state shortens a step, and displaces other pages from the engine's cache. So there are no periodic ones, and a
        # mark for the whole prompt adds none.
        marked_ends = self._marked_ends(hints, before=request.num_tokens - GENERATION_PROMPT_TOKENS)
        ends_in_answer = [end for end in ends if end > request.num_tokens]
        return SnapshotQueue(start, [*branches, *marked_ends, *ends_in_answer])

    def kind_of(self, start: int, end: int, hints: Hints) -> BlockKind:
        """Returns when nodes write the snapshot at `end` for a request that has continued at `start`."""
        if not self._unshared([end], hints):
            return "segment"
        return "due snapshot" if start < self._last_due_multiple(end) else "transient snapshot"

    def superseded_ends(self, start: int, end: int, hints: Hints) -> SupersededEnds:
        """Returns where earlier turns may have left snapshots that the conversation no longer needs, once a request that has
        continued at `start` has saved its own at `end`. Positions at which other conversations may continue are left out.
        """
        # A model with windows or states needs the end of the previous turn for a prompt whose last message is edited.
        last = start - 1 if self.groups.needs_snapshots else start
        positions = self._unshared(self.geometry.matches(0, last)[-SUPERSEDED_POSITIONS_MAX:], hints)
        multiple = self._last_due_multiple(end)
        if multiple == 0 or multiple < last - SUPERSEDED_POSITIONS_MAX * self.geometry.match_tokens:
            return SupersededEnds(positions, [])
        first_after = bisect_left(positions, multiple)
        return SupersededEnds(positions[:first_after], positions[first_after:])

    def _unshared(self, positions: Iterable[int], hints: Hints) -> list[int]:
        """Returns the positions at which only the conversation of a request with these hints can continue."""
        branch_tokens = self._whole_page_tokens if self.groups.states else self.geometry.segment_tokens
        marked_ends = self._marked_ends(hints) if self.groups.needs_snapshots else []
        return [position for position in positions if position % branch_tokens != 0 and position not in marked_ends]

    def _last_due_multiple(self, position: int) -> int:
        return round_down(position, self.due_tokens) if self.due_tokens else 0

    def _prompt_ends(self, request: "Request") -> list[int]:
        """Returns `prompt_end`, and the later positions without which long blocks would lose more than `LOST_TOKENS_MAX`."""
        tokens = request.num_tokens - self.dropped_tokens
        later_ends = [round_down(tokens, self.geometry.match_tokens)]
        if not self.groups.windows:
            # vLLM also reuses the prompt's last block if the response completes it, but keeps no windows there.
            later_ends.append(ceil(tokens / self.geometry.block_tokens) * self.geometry.block_tokens)

        ends = [self.prompt_end(request)]
        for end in later_ends:
            if min(end, tokens) - ends[-1] > LOST_TOKENS_MAX:
                ends.append(end)
        return ends

    def _marked_ends(self, hints: Hints, before: float = inf) -> list[int]:
        """Returns the ends of the ranges that are retained or pinned, and that end before a token."""
        marks = [hint.token_end for hint in hints if hint.action in ("retain", "pin")]
        return [round_down(end, self._whole_page_tokens) for end in marks if end is not None and end < before]

    @property
    def _whole_page_tokens(self) -> int:
        """The distance between possible snapshots within a prompt. There, vLLM keeps a state only at the end of its page."""
        return lcm(self.geometry.match_tokens, *(self.groups.page_tokens[group] for group in self.groups.states))


class SnapshotQueue:
    """The snapshots that a request has not reached yet."""

    def __init__(self, start: int, positions: Iterable[int], interval: float = inf) -> None:
        """Creates the queue of a request that computes the tokens from `start` on. The queue has all `positions` and all
        multiples of `interval` that are greater than `start`.
        """
        self._interval = interval
        self._next_periodic = (start // interval + 1) * interval
        self._positions = {position for position in positions if position > start}

    @property
    def next_position(self) -> float:
        """The first position that has not been taken; infinite if there is none."""
        return min([*self._positions, self._next_periodic])

    def take(self, end: int) -> list[int]:
        """Removes the positions up to and including `end`, and returns them in descending order.

        The latest snapshot covers the most tokens. It comes first, because saves are skipped once the staging memory is
        full.
        """
        due = {position for position in self._positions if position <= end}
        self._positions -= due
        while self._next_periodic <= end:
            due.add(int(self._next_periodic))
            self._next_periodic += self._interval
        return sorted(due, reverse=True)


def count_interval_tokens(window_bytes: int, block_bytes: int, geometry: BlockGeometry) -> int:
    """Returns the distance between periodic snapshots, which is a whole number of segments.

    The distance makes the segments between two snapshots `INTERVAL_BYTES_FACTOR` times as large as one snapshot.
    `window_bytes` is the size of all windows in a snapshot, and `block_bytes` the size of one block in a segment.
    """
    segment_bytes = geometry.segment_blocks * block_bytes
    snapshot_bytes = window_bytes
    if geometry.has_tails:
        snapshot_bytes += segment_bytes
    return ceil(INTERVAL_BYTES_FACTOR * snapshot_bytes / segment_bytes) * geometry.segment_tokens


def count_due_tokens(state_bytes: int, block_bytes: int, geometry: BlockGeometry) -> int:
    """Returns the token count whose segments have as many bytes as a snapshot with its tail.

    `state_bytes` is the size of all states and windows in a snapshot, and `block_bytes` the size of one block in a segment.
    """
    tail_tokens = geometry.segment_tokens if geometry.has_tails else 0
    return ceil(state_bytes * geometry.block_tokens / block_bytes) + tail_tokens


def is_branch(snapshot_end: int, stored_end: int) -> bool:
    """Returns whether a request should save an additional snapshot at `stored_end`.

    Hearth has the prompt's segments up to `stored_end`, but its last snapshot is at `snapshot_end`, so the tokens in between
    cannot be loaded. The new snapshot is worth its size if it doubles the loadable tokens, or adds at least
    `BRANCH_TOKENS_MIN`.
    """
    gained_tokens = stored_end - snapshot_end
    return gained_tokens > 0 and gained_tokens >= min(snapshot_end, BRANCH_TOKENS_MIN)
