"""Messages between the scheduler part and the worker parts of the connector."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorMetadata, KVConnectorWorkerMetadata

from ... import Client
from ...engine.hints import Retention, Urgency
from ..kv_events import StoredPart
from ..layout import SEGMENT_GROUPS, CacheId, WorkerRegistration
from .segment_format import SegmentFormat, WorkerPart

SEGMENT_CACHE = CacheId(SEGMENT_GROUPS)


@dataclass(frozen=True)
class SegmentTransfer:
    """Consecutive segments of a request, or a piece of one of its checkpoints, to transfer between a cache and Hearth."""

    request: str
    keys: list[bytes]
    pages: list[Sequence[int]]
    """The page numbers of each group of layers, with the same number of pages per block. Page 0 stands for one that is
    not needed."""
    key_blocks: int = 1
    """Number of the engine's blocks under each key, or of the pages of a window."""
    depth: int = 0
    """Position of the first segment in its prompt."""
    retention: Retention = field(default_factory=Retention)
    cache: CacheId = SEGMENT_CACHE
    """The scheduler names only the group. A worker repeats the transfer for each of its pieces."""
    is_checkpoint: bool = False
    weights: str = ""
    """Name of the weights with which the blocks are computed."""
    is_awaited: bool = False
    """Whether other engines wait for the first segment. It is stored last, so that they find all others."""
    traceparent: str | None = None
    """The trace of the request."""

    @property
    def counted_blocks(self) -> int:
        """Number of blocks as which each key counts in metrics. A window or a state counts as one, in its first piece."""
        if self.cache.piece:
            return 0
        return self.key_blocks if self.cache.group == SEGMENT_GROUPS else 1

    def has_all_pages(self) -> bool:
        """Returns whether the engine has not released any of the pages."""
        return all(map(all, self.pages))

    def cut(self, first: int, end: int) -> "SegmentTransfer":
        """Returns the segments from `first` to `end`, counted from the first one of this transfer."""
        if first == 0 and end >= len(self.keys):
            return self
        per_key = [len(numbers) // len(self.keys) for numbers in self.pages]
        pages = [numbers[first * per : end * per] for numbers, per in zip(self.pages, per_key, strict=True)]
        return replace(self, keys=self.keys[first:end], pages=pages, depth=self.depth + first)

    def client_for(self, client: Client, segment_format: SegmentFormat, part: WorkerPart) -> Client:
        """Returns the client with which a worker transfers its part."""
        index = part.index
        if self.is_checkpoint and self.cache.group == SEGMENT_GROUPS:
            index += segment_format.window_and_state_parts
        client = segment_format.client_for(client, self.weights, is_checkpoint=self.is_checkpoint, part=index)
        return client.with_trace(self.traceparent)


@dataclass(frozen=True)
class PlannedLoad:
    """Everything that one request loads: its segments, and then its checkpoint if it needs one."""

    request: str
    transfers: list[SegmentTransfer]
    compute_seconds: float | None = None
    """Time to compute the blocks instead, if it is known."""
    urgency: Urgency = "normal"
    """Its priority among the loads of a worker, and in the queues of nodes."""

    @property
    def key_count(self) -> int:
        """Number of the keys of all transfers."""
        return sum(len(transfer.keys) for transfer in self.transfers)

    def count_blocks(self, keys: int) -> tuple[int, int]:
        """Returns the number of the engine's blocks under the first `keys` keys of all transfers, and under the others."""
        before = after = 0
        for transfer in self.transfers:
            count = min(keys, len(transfer.keys))
            before += count * transfer.counted_blocks
            after += (len(transfer.keys) - count) * transfer.counted_blocks
            keys -= count
        return before, after


@dataclass
class TransferPlan(KVConnectorMetadata):
    """The transfers that start in one step of the engine."""

    loads: list[PlannedLoad]
    saves: list[SegmentTransfer]
    segment_format: SegmentFormat | None = None
    """The format of the engine, in the first step in which it is known."""
    needs_registrations: bool = False
    """Whether the workers are to report their layouts. vLLM's handshake cannot carry them, because only one connector of
    an engine can use it, and NIXL does."""
    is_empty: bool = False
    """Whether the step computes no tokens."""
    failed_loads: set[str] = field(default_factory=set)
    """The requests that wait for a load which the scheduler could not plan."""


@dataclass(frozen=True)
class LoadMeasurement:
    """The duration of a load in one worker."""

    request: str
    blocks: int
    seconds: float
    """The time without its waits behind other loads."""


@dataclass
class WorkerReport(KVConnectorWorkerMetadata):
    """The message of the workers after a step. A worker without a report has all of its staging memory free."""

    skipped: dict[tuple[str, int], int]
    """The start of each run of segments that did not fit into the staging memory, by its request and its end."""
    free_blocks: int
    """Number of the engine's blocks that can be saved with the free staging memory."""
    loads: list[LoadMeasurement] = field(default_factory=list)
    """The loads that have ended."""
    stored: list[StoredPart] = field(default_factory=list)
    """The parts of segments that were stored, if the engine publishes events."""
    registrations: list[WorkerRegistration] = field(default_factory=list)
    """The layouts of the workers, if the plan has requested them."""
    is_empty_step: bool = False
    """Whether the step had no tokens. Its output may arrive after the next step is planned, and must not count for that one."""

    def aggregate(self, other: KVConnectorWorkerMetadata) -> "WorkerReport":
        assert isinstance(other, WorkerReport)
        for run, first in other.skipped.items():
            self.skipped[run] = min(first, self.skipped.get(run, first))
        self.free_blocks = min(self.free_blocks, other.free_blocks)
        self.loads += other.loads
        self.stored += other.stored
        self.registrations += other.registrations
        return self
