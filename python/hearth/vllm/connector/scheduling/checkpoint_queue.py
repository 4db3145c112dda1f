"""The positions at which a request saves the windows of a model (ADR 52). Pure.

A later prompt can continue only at a checkpoint. So they are placed where prompts continue: at the end of the prompt, where
it has left a stored one, and at the ends of the ranges that its caller has marked. Checkpoints at a fixed interval limit the
loss of a prompt that branches anywhere else. Positions count the engine's blocks.
"""

from collections.abc import Iterable
from math import ceil

INTERVAL_BYTES_FACTOR = 4
"""The segments between two periodic checkpoints have this many times the bytes of one checkpoint."""
BRANCH_TOKENS_MIN = 1_024
"""The distance from the previous checkpoint from which a prompt always gets a checkpoint where it leaves the stored segments.
A closer position gets one only if that doubles the loaded tokens. Most close positions are the end of the previous answer,
where no other prompt continues."""


def count_interval_blocks(window_bytes: int, block_bytes: int, segment_blocks: int) -> int:
    """Returns the distance between periodic checkpoints in blocks, which is a whole number of segments.

    The distance makes the segments between two checkpoints `INTERVAL_BYTES_FACTOR` times as large as one checkpoint.
    `window_bytes` is the size of all windows in a checkpoint, and `block_bytes` that of one block in a segment.
    """
    segment_bytes = segment_blocks * block_bytes
    checkpoint_bytes = window_bytes
    if segment_blocks > 1:
        # A checkpoint repeats its last segment, unless that has only one block.
        checkpoint_bytes += segment_bytes
    interval_segments = ceil(INTERVAL_BYTES_FACTOR * checkpoint_bytes / segment_bytes)
    return interval_segments * segment_blocks


def is_branch(checkpoint_end: int, stored_end: int, block_tokens: int) -> bool:
    """Returns whether a request should save an additional checkpoint at the block `stored_end`.

    Hearth has the segments of the prompt up to `stored_end`, but its last checkpoint is at `checkpoint_end`, so the blocks in
    between cannot be loaded. The new checkpoint is worth its size if it doubles the loadable blocks, or adds at least
    `BRANCH_TOKENS_MIN` tokens.
    """
    gained_blocks = stored_end - checkpoint_end
    if gained_blocks <= 0:
        return False
    doubles_the_load = gained_blocks >= checkpoint_end
    return doubles_the_load or gained_blocks * block_tokens >= BRANCH_TOKENS_MIN


class CheckpointQueue:
    """The checkpoints that a request has not saved yet."""

    def __init__(self, start: int, interval: int, positions: Iterable[int]) -> None:
        """Creates the queue of a request that computes the blocks from `start` on. The queue has all multiples of `interval`
        and all `positions` that are greater than `start`.
        """
        self._interval = interval
        self._next_periodic = (start // interval + 1) * interval
        self._positions = {position for position in positions if position > start}

    @property
    def next_position(self) -> int:
        """The first position that has not been taken."""
        return min(self._positions | {self._next_periodic})

    def add(self, position: int) -> None:
        """Adds a checkpoint after `position` blocks, which may be among the blocks that the request has found in the cache."""
        self._positions.add(position)

    def take(self, end: int) -> list[int]:
        """Removes the positions up to and including `end`, and returns them in descending order.

        The latest checkpoint covers the most tokens. It comes first, because saves are skipped once the staging memory is
        full.
        """
        due = {position for position in self._positions if position <= end}
        self._positions -= due
        while self._next_periodic <= end:
            due.add(self._next_periodic)
            self._next_periodic += self._interval
        return sorted(due, reverse=True)
