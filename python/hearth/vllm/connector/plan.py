"""Messages between the connector's scheduler part and its worker parts."""

from dataclasses import dataclass, field

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorMetadata, KVConnectorWorkerMetadata

from ...engine.device.transfer import PlannedLoad, SegmentTransfer
from ..layout import WorkerRegistration
from .segment_format import SegmentFormat


@dataclass
class TransferPlan(KVConnectorMetadata):
    """The transfers that start in one engine step."""

    loads: list[PlannedLoad]
    saves: list[SegmentTransfer]
    segment_format: SegmentFormat | None = None
    """The format of the engine, in the first step in which it is known."""
    needs_registrations: bool = False
    """Whether the workers are to report their layouts. vLLM's handshake cannot carry them, because only one connector of
    an engine can use it, and NIXL does."""
    needs_report: bool = False
    """Whether idle workers are to report their free staging memory too, because skipped segments wait for it."""
    failed_loads: set[str] = field(default_factory=set)
    """The requests that wait for a load which the scheduler could not plan."""
    cancelled_loads: set[str] = field(default_factory=set)
    """The requests whose loads must stop now, because of a control call."""
    held_step: int | None = None
    """The number of this step. Its saves wait until a later plan releases them, after the output has shown no NaN."""
    released_steps: dict[int, set[str]] = field(default_factory=dict)
    """The earlier steps whose output is known, each with the requests whose held saves are to be stored."""


@dataclass(frozen=True)
class LoadMeasurement:
    """A load's duration in one worker."""

    request: str
    blocks: int
    seconds: float
    """The time without its waits behind other loads."""


@dataclass
class WorkerReport(KVConnectorWorkerMetadata):
    """The workers' message after a step. If a worker sends no report, all its staging memory is free."""

    skipped: dict[tuple[str, int], int]
    """The runs of segments that did not fit into the staging memory, as `{(request, end_segment): first_segment}`."""
    free_blocks: int
    """Number of the engine's blocks that can be saved with the free staging memory."""
    loads: list[LoadMeasurement] = field(default_factory=list)
    """The loads that have finished."""
    registrations: list[WorkerRegistration] = field(default_factory=list)
    """The layouts of the workers, if the plan has requested them."""
    has_failed: bool = False
    """Whether the worker part has stopped after an error, so that the scheduler part must plan no further transfers."""

    def aggregate(self, other: KVConnectorWorkerMetadata) -> "WorkerReport":
        """Merges another worker's report into this one. vLLM also merges consecutive reports from one worker.

        A segment needs all workers' parts, so the earliest skipped segment and the least free staging memory count.
        """
        assert isinstance(other, WorkerReport)
        for run, first in other.skipped.items():
            self.skipped[run] = min(first, self.skipped.get(run, first))
        self.free_blocks = min(self.free_blocks, other.free_blocks)
        self.has_failed |= other.has_failed
        self.loads += other.loads
        self.registrations += other.registrations
        return self
