"""Descriptions of the transfers between a worker's caches and Hearth, which an adapter passes to the loader and the saver."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple

from ..hints import Retention, Urgency
from ..identity.origin import BlockOrigin

SEGMENT_GROUPS = -1
"""Stands for all groups of layers that are stored in segments."""
SETTLE_SECONDS = 0.05
"""Time allowed for all engine workers to store their parts of a block."""
SHARED_LENGTH_FACTOR = 4
"""A request waits for the load of another one only if that is at most this many times as long as its own."""


class CacheId(NamedTuple):
    """Identifies the layers on a worker that are stored as one part."""

    group: int = SEGMENT_GROUPS
    """The engine's number of a group with a window or a state, or `SEGMENT_GROUPS`."""
    piece: int = 0
    """Layers that are too large for one part are divided into pieces."""


SEGMENT_CACHE = CacheId(SEGMENT_GROUPS)


@dataclass(frozen=True)
class WorkerPart:
    """The segment or snapshot part that stores one worker cache."""

    index: int
    """Position among a segment's parts, or among a snapshot's windows and states."""
    writers: int = 1
    """Number of workers that hold this data. They write round-robin, and all read the same part."""
    turn: int = 0
    """The worker writes each segment for which `position in the prompt % writers == turn`."""

    def own_positions(self, depth: int, count: int) -> range:
        """Returns the indices of the segments that this worker writes, among `count` consecutive prompt segments.

        `depth` is the first segment's position in the prompt. Workers with identical data write round-robin by that position.
        """
        first_position = (self.turn - depth) % self.writers
        return range(first_position, count, self.writers)


BlockKind = Literal["segment", "due snapshot", "transient snapshot"]
"""Decides when a node writes a block to its drives: in the order of its depth, before the segments, or only if it lasts."""


@dataclass(frozen=True)
class SegmentTransfer:
    """A request's consecutive segments, or one snapshot piece, to transfer between a cache and Hearth."""

    request: str
    keys: list[bytes]
    pages: list[Sequence[int]]
    """The page numbers for each layer group, with the same page count per block. Page 0 marks a page that is not needed."""
    key_blocks: int = 1
    """Engine blocks per key, or pages per window."""
    depth: int = 0
    """Position of the first segment in its prompt."""
    retention: Retention = field(default_factory=Retention)
    cache: CacheId = SEGMENT_CACHE
    """The scheduler names only the group. A worker repeats the transfer for each of its pieces."""
    is_checkpoint: bool = False
    kind: BlockKind = "segment"
    """A snapshot that other conversations may share is written like a segment."""
    origin: BlockOrigin = field(default_factory=BlockOrigin)
    """The origin of the blocks, for workers in other processes than the engine's identity."""
    is_awaited: bool = False
    """Whether other engines wait for the first segment. It is stored last, so that they find all others."""
    traceparent: str | None = None
    """The trace of the request."""
    is_shared: bool = False
    """For the load of a worker: whether other workers on its host load the same blocks."""

    @property
    def counted_blocks(self) -> int:
        """Number of blocks that each key in this transfer adds to the metrics.

        A segment counts as the engine's blocks in it, and a window or a state as one block. If the layers are divided into
        pieces, only the first piece's transfer counts, so that no block is counted twice.
        """
        if self.cache.piece > 0:
            return 0
        return self.key_blocks if self.cache.group == SEGMENT_GROUPS else 1

    def has_all_pages(self) -> bool:
        """Returns whether the engine still has all pages of this transfer, so that they can be saved."""
        # A released page has the number 0.
        return all(all(numbers) for numbers in self.pages)

    def cut(self, first: int, end: int) -> "SegmentTransfer":
        """Returns a transfer with only the keys `keys[first:end]` and their pages."""
        if first == 0 and end >= len(self.keys):
            return self
        pages = []
        for numbers in self.pages:
            pages_per_key = len(numbers) // len(self.keys)
            pages.append(numbers[first * pages_per_key : end * pages_per_key])
        return replace(self, keys=self.keys[first:end], pages=pages, depth=self.depth + first)


@dataclass(frozen=True)
class PlannedLoad:
    """Everything that one request loads: its segments, and then its snapshot if it needs one."""

    request: str
    transfers: list[SegmentTransfer]
    compute_seconds: float | None = None
    """Time to compute the blocks instead, if it is known."""
    urgency: Urgency = "normal"
    """The load's priority on the worker and in node queues."""

    @property
    def key_count(self) -> int:
        """Total key count across all transfers."""
        return sum(len(transfer.keys) for transfer in self.transfers)

    def count_blocks(self, keys: int) -> tuple[int, int]:
        """Returns the loaded and missing block counts for the metrics, if only the first `keys` keys have arrived."""
        leading_blocks = 0
        other_blocks = 0
        remaining_keys = keys
        for transfer in self.transfers:
            leading_keys = min(remaining_keys, len(transfer.keys))
            leading_blocks += leading_keys * transfer.counted_blocks
            other_blocks += (len(transfer.keys) - leading_keys) * transfer.counted_blocks
            remaining_keys -= leading_keys
        return leading_blocks, other_blocks
