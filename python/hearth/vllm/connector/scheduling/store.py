"""How one engine's blocks are addressed in the cluster: their format, and the keys and clients for their current origin."""

from ....client import AdapterClient
from ....engine.identity.origin import BlockOrigin
from ...layout import WorkerRegistration
from ..geometry import CacheShape
from ..segment_format import SegmentFormat
from .machines.snapshots import SnapshotPositions, count_due_tokens, count_interval_tokens
from .transfer_builder import TransferBuilder


class EngineStore:
    """An engine's block format, keys and clients, derived from all workers' layouts, which are sorted by rank.

    Raises:
        UnsupportedError: The workers have too many parts.
    """

    def __init__(self, client: AdapterClient, shape: CacheShape, workers: list[WorkerRegistration], origin: BlockOrigin) -> None:
        self._client = client
        self.shape = shape
        self.format = SegmentFormat.of_workers(workers, shape.hash_tokens, shape.match_tokens)
        self.geometry = self.format.geometry
        self.traits = workers[0].traits | {"tokens of a segment": str(self.geometry.segment_tokens)}
        self.largest_block_bytes = max(worker.block_bytes for worker in workers)

        # Ranks with equal data count once.
        block_bytes = round(sum(worker.block_bytes / worker.replicas for worker in workers))
        window_bytes = round(sum(worker.window_bytes / worker.replicas for worker in workers))
        state_bytes = round(sum(worker.state_bytes / worker.replicas for worker in workers))
        self.token_bytes = round(block_bytes / shape.groups.block_tokens)
        interval_tokens = count_interval_tokens(window_bytes, block_bytes, self.geometry)
        due_tokens = count_due_tokens(state_bytes + window_bytes, block_bytes, self.geometry) if shape.groups.states else 0
        self.places = SnapshotPositions(self.geometry, shape.groups, shape.dropped_tokens, interval_tokens, due_tokens)

        self.snapshots: AdapterClient
        """Exists only if the format has snapshots."""
        self.use_origin(origin)

    def use_origin(self, origin: BlockOrigin) -> list[AdapterClient]:
        """Switches later lookups and transfers to `origin`'s blocks. Returns the clients for segments and snapshots."""
        self.transfers = TransferBuilder(self.geometry, self.shape.groups, origin)
        self.series = self.format.key_series(origin)
        self.segments = self.format.client_for(self._client, origin, is_checkpoint=False)
        # Segments and snapshots share their layout, so this client finds the first part of both.
        self.first_parts = self.format.client_for(self._client, origin, is_checkpoint=False, part=0)
        if not self.format.snapshot_parts:
            return [self.segments]
        self.snapshots = self.format.client_for(self._client, origin, is_checkpoint=True)
        return [self.segments, self.snapshots]
