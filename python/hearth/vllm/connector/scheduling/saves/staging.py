"""The scheduler's view of the workers' staging memory, through which all saves pass."""

from .....engine.device.transfer import SegmentTransfer
from .....engine.reports.causes import SkippedSaves
from .....engine.reports.reporter import EngineReporter
from ...metrics import HearthStats
from ..machines.save_machine import Preempted, SaveMachine, Saving
from ..store import EngineStore

RETRIED_BYTES_MIN = 128 << 20
"""The bytes of skipped segments that any step may save again, however short it is."""


class StagingBudget:
    """Limits how many skipped segments a step saves again, and reports those that are never saved."""

    def __init__(self, store: EngineStore, stats: HearthStats, reporter: EngineReporter) -> None:
        self.retried_segments_max = 0
        """What remains of the limit in the step that is being planned."""
        self.has_skipped_saves = False
        """Whether a request of that step has segments that wait for staging memory."""
        self._store = store
        self._stats = stats
        self._reporter = reporter
        self._skips = SkippedSaves()

    def begin_step(self, step_tokens: int, free_blocks: int) -> None:
        """Sets the limit from the free staging memory and the step size, so that the copies do not prolong the step."""
        geometry = self._store.geometry
        # With less than one segment, short steps would never retry a skipped save.
        blocks_min = max(geometry.segment_blocks, RETRIED_BYTES_MIN // self._store.largest_block_bytes)
        retried_blocks = max(blocks_min, step_tokens // geometry.block_tokens)
        self.retried_segments_max = min(free_blocks, retried_blocks) // geometry.segment_blocks
        self.has_skipped_saves = False

    def record_planned(self, segments: list[SegmentTransfer], *, has_skipped: bool) -> None:
        """Records one request's segment saves. New segments count too, because they need the same memory."""
        self.retried_segments_max = max(0, self.retried_segments_max - sum(len(transfer.keys) for transfer in segments))
        self.has_skipped_saves |= has_skipped

    def record_end(self, saves: SaveMachine) -> None:
        """Records that a request has finished. vLLM now frees its pages, so the segments that still wait are lost."""
        if isinstance(saves.state, Saving | Preempted):
            self.record_lost(sum(end - first for end, first in saves.skipped.items()))

    def record_lost(self, segments: int) -> None:
        """Records how many segments a request has lost because staging memory was full, and reports it if many requests do."""
        if segments:
            self.count_skipped(segments)
        self._skips.record_save(is_skipped=segments > 0)
        self._reporter.set_problem("staging", self._skips.problem)

    def count_skipped(self, segments: int) -> None:
        """Adds segments that will never be saved to the skipped blocks metric."""
        # The workers count each shard's blocks separately, so a segment counts once per part.
        self._stats.count(save_skipped_blocks=segments * self._store.geometry.segment_blocks * self._store.segments.parts)
