"""Messages between the scheduler part and the worker parts of the connector."""

from dataclasses import dataclass, field, replace
from typing import Literal

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorMetadata, KVConnectorWorkerMetadata
from vllm.v1.kv_cache_interface import KVCacheConfig

from ...engine.hints import Retention
from ..kv_events import BlockPart
from ..layout import WorkerRegistration
from ..releases import cached_groups, has_state


def split_groups(cache: KVCacheConfig) -> tuple[list[int], list[int]]:
    """Returns the groups of layers with attention, and those of layers with a state."""
    groups: tuple[list[int], list[int]] = [], []
    for group in cached_groups(cache):
        groups[has_state(cache, group)].append(group)
    return groups


@dataclass(frozen=True)
class BlockTransfer:
    """Consecutive blocks of a request to transfer between the engine's cache and Hearth.

    A block in Hearth has the data of all layers with attention for the same tokens, so it is stored for all of them or
    for none. A group of layers with smaller pages has several of them in a block.

    Layers with a state, such as Mamba's, have one page for all tokens up to the end of a block. The state of each such
    group is stored apart, under the key of that block, because engines keep it for few blocks.
    """

    request: str
    keys: list[bytes]
    pages: list[list[int]]
    """The page numbers of each group, with the same number of pages per key. Page 0 stands for one that the group does
    not need."""
    depth: int = 0
    """Position of the first block in its prompt."""
    retention: Retention = field(default_factory=Retention)
    layout: int = 0
    """The layout of the worker: 0 for blocks, and one for each group of layers with a state."""
    weights: str = ""
    """Name of the weights with which the blocks are computed."""
    is_awaited: bool = False
    """Whether other engines wait for the first block. It is stored last, so that they find all others."""
    compute_seconds: float | None = None
    """Time to compute the blocks of a load instead, if it is known."""
    urgency: Literal["normal", "urgent", "background"] = "normal"
    """The order in which nodes read the blocks of a load."""
    traceparent: str | None = None
    """The trace of the request."""

    def part(self, first: int, last: int) -> "BlockTransfer":
        """Returns the blocks from `first` to `last`, counted from the first block of this transfer."""
        per_key = [len(numbers) // len(self.keys) for numbers in self.pages]
        pages = [numbers[first * per : last * per] for numbers, per in zip(self.pages, per_key, strict=True)]
        return replace(self, keys=self.keys[first:last], pages=pages, depth=self.depth + first)


@dataclass
class TransferPlan(KVConnectorMetadata):
    """The transfers that start in one step of the engine."""

    loads: list[BlockTransfer]
    saves: list[BlockTransfer]
    needs_registrations: bool = False
    """Whether the workers are to report their layouts. vLLM's handshake cannot carry them, because only one connector of
    an engine can use it, and NIXL does."""
    is_empty: bool = False
    """Whether the step computes no tokens."""


@dataclass(frozen=True)
class LoadMeasurement:
    """The duration of a load in one worker."""

    request: str
    blocks: int
    seconds: float


@dataclass
class WorkerReport(KVConnectorWorkerMetadata):
    """The message of the workers after a step. A worker without a report has all of its staging memory free."""

    skipped: dict[tuple[str, int], int]
    """The start of each run of blocks that did not fit into the staging memory, by its request and its end."""
    free_blocks: int
    """Number of blocks that fit into the free staging memory."""
    loads: list[LoadMeasurement] = field(default_factory=list)
    """The loads that have ended."""
    stored: list[BlockPart] = field(default_factory=list)
    """The parts of blocks that were stored, if the engine publishes events."""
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
