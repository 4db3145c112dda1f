"""How an engine's worker caches are divided into Hearth blocks (docs/internals/adapters.md). Pure.

A *segment* holds the layers that attend to all tokens, for a run of consecutive engine blocks, under the last block's hash.
It has one part for each distinct shard, or several if one would be too large.

A prompt rarely ends at a segment boundary. So a *snapshot* holds everything else that a request needs to continue at one
position: each shard's blocks since the last segment's start (the last block may be partly filled), each shard's windows, and
each worker's states. Segments and snapshots share their layout and part count, although either may use only the first parts.
So one claim can wait for a prompt's segments and then for its snapshot.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from ...client import PARTS_MAX, AdapterClient
from ...engine.device.transfer import SEGMENT_GROUPS, CacheId, SegmentTransfer, WorkerPart
from ...engine.identity.origin import BlockOrigin, with_origin
from ...engine.interface import UnsupportedError
from ...engine.reports.layouts import KeySeries
from ...engine.weights import digest_of
from ...layout import Layout
from ..layout import WorkerRank, WorkerRegistration
from .geometry import BlockGeometry

SNAPSHOT_PREFIX = b"c"
"""Distinguishes a snapshot key from the segment key at the same position."""

RanksByPart = dict[tuple[WorkerRank, CacheId], list[WorkerRank]]
"""The ranks that hold each distinct part's data, keyed by the first such rank and the cache."""


@dataclass(frozen=True)
class SegmentFormat:
    """One engine's block format, independent of its weights. The scheduler derives it from all workers' registrations."""

    layout: Layout
    geometry: BlockGeometry
    segment_parts: int
    """Number of the parts that a segment uses."""
    window_and_state_parts: int
    """Number of snapshot parts that hold a window or a state. The parts with the last segment's blocks follow them."""
    parts: dict[tuple[WorkerRank, CacheId], WorkerPart]
    """The part for each worker cache."""

    @classmethod
    def of_workers(cls, workers: Sequence[WorkerRegistration], hash_tokens: int, match_tokens: int) -> "SegmentFormat":
        """Derives the format from all workers' registrations, which are sorted by rank, and from two `BlockGeometry` lengths.

        Each worker cache becomes a part. Workers with identical data share that part, and write it round-robin.

        Raises:
            UnsupportedError: There are too many parts.
        """
        in_segments: RanksByPart = {}
        in_snapshots: RanksByPart = {}
        for worker in workers:
            first_replica = _first_replica(worker)
            for cache in worker.segment_caches:
                in_segments.setdefault((first_replica, cache), []).append(worker.rank)
            for cache in worker.window_caches:
                in_snapshots.setdefault((first_replica, cache), []).append(worker.rank)
            # `replicas` concerns only layers with attention, so each worker stores its own states.
            for cache in worker.state_caches:
                in_snapshots[worker.rank, cache] = [worker.rank]
        if len(in_segments) + len(in_snapshots) > PARTS_MAX:
            raise UnsupportedError(f"the workers have more than {PARTS_MAX} shards, windows and states", "use fewer ranks")
        parts = _number_parts(in_segments) | _number_parts(in_snapshots)

        # Pipeline stages may differ in their layer count, and a segment must not be too long for any of them. A stage without
        # layers in segments sets no limit.
        segment_blocks = min(worker.segment_blocks for worker in workers if worker.block_bytes)
        # All parts share one layout, which therefore has to identify the layouts of all workers.
        # Workers with equal data have equal layouts, and their number does not matter.
        workers_digest = digest_of(sorted({worker.layout.id.hex() for worker in workers}))
        first_layout = workers[0].layout
        layout = replace(first_layout, block_tokens=segment_blocks * first_layout.block_tokens, page_order=workers_digest)
        geometry = BlockGeometry(hash_tokens, match_tokens, first_layout.block_tokens, layout.block_tokens)
        return cls(layout, geometry, segment_parts=len(in_segments), window_and_state_parts=len(in_snapshots), parts=parts)

    @property
    def snapshot_parts(self) -> int:
        """Number of parts that a snapshot uses; 0 if segments hold everything."""
        if self.geometry.has_tails:
            return self.window_and_state_parts + self.segment_parts
        return self.window_and_state_parts

    @property
    def part_count(self) -> int:
        """Largest number of parts under one key, whether it names a segment or a snapshot."""
        return max(self.snapshot_parts, self.segment_parts)

    def client_for(
        self, client: AdapterClient, origin: BlockOrigin, *, is_checkpoint: bool, part: int | None = None
    ) -> AdapterClient:
        """Returns a client for one origin's segments or snapshots. It shares `client`'s connections.

        Its calls apply only to the part with the index `part`, or by default to all parts that a segment or a snapshot uses.
        """
        client = client.with_layout(with_origin(self.layout, origin))
        if part is not None:
            return client.with_parts(self.part_count, part)
        used_parts = self.snapshot_parts if is_checkpoint else self.segment_parts
        return client.with_parts(self.part_count, range(used_parts))

    def client_for_transfer(self, client: AdapterClient, transfer: SegmentTransfer, part: WorkerPart) -> AdapterClient:
        """Returns the client with which a worker loads or saves its `part` of a transfer, under the request's trace."""
        index = part.index
        if transfer.is_checkpoint and transfer.cache.group == SEGMENT_GROUPS:
            # In a snapshot, the parts with the last blocks follow those with windows and states.
            index += self.window_and_state_parts
        client = self.client_for(client, transfer.origin, is_checkpoint=transfer.is_checkpoint, part=index)
        if transfer.kind != "segment":
            client = client.with_snapshots(is_transient=transfer.kind == "transient snapshot")
        return client.with_trace(transfer.traceparent)

    def key_series(self, origin: BlockOrigin) -> list[KeySeries]:
        """Describes the prompt positions at which one origin has keys, so that the router can compute the keys.

        There is one series for segments, and one for snapshots if the model has any.
        """
        layout_id = with_origin(self.layout, origin).id.hex()
        segments = KeySeries(layout_id, self.layout.block_tokens, parts=self.part_count, stored_parts=self.segment_parts)
        if not self.snapshot_parts:
            return [segments]
        snapshots = replace(
            segments,
            tokens=self.geometry.match_tokens,
            stored_parts=self.snapshot_parts,
            is_checkpoint=True,
            is_optional=not self.window_and_state_parts,
            key_prefix=SNAPSHOT_PREFIX.hex(),
        )
        return [segments, snapshots]


def _first_replica(worker: WorkerRegistration) -> WorkerRank:
    """Returns the lowest rank whose attention layers have the same data as those of `worker`.

    It names the part that they share.
    """
    *other_ranks, tensor_rank = worker.rank
    first_tensor_rank = tensor_rank - tensor_rank % worker.replicas
    return (*other_ranks, first_tensor_rank)


def _number_parts(ranks_by_part: RanksByPart) -> dict[tuple[WorkerRank, CacheId], WorkerPart]:
    """Numbers the distinct parts, and assigns each part's ranks their round-robin write slots. Returns the part for each rank
    and cache.
    """
    parts = {}
    for index, ((_, cache), ranks) in enumerate(ranks_by_part.items()):
        for turn, rank in enumerate(ranks):
            parts[rank, cache] = WorkerPart(index, writers=len(ranks), turn=turn)
    return parts
