"""How the caches of an engine's workers are divided into blocks of Hearth (ADR 40). Pure.

A *segment* has the layers with attention for some consecutive blocks of the engine, under the hash of the last one. It has
one part for each distinct shard.

A model with a state, such as Mamba's, can continue only where the state was stored, which is rarely the end of a segment.
So a *checkpoint* has everything else that such a request needs: a part for each state of each worker, and for each shard
the blocks since the start of the last segment. Segments and checkpoints share their layout and their number of parts, of which
they may use only the first ones. So one claim can wait for the segments of a prompt and then for its checkpoint.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from ... import Client
from ...client import PARTS_MAX
from ...engine.reports.layouts import KeySeries
from ...engine.weights import digest_of
from ...errors import ConfigError
from ...layout import Layout
from ..layout import WorkerRank, WorkerRegistration, with_weights

ATTENTION = 0
"""The number of a worker's cache with all layers with attention. Each group of layers with a state has a later one."""
CHECKPOINT_PREFIX = b"c"
"""Distinguishes the key of a checkpoint from that of a segment with the same end."""


@dataclass(frozen=True)
class WorkerPart:
    """The part that has one cache of a worker."""

    index: int
    """Position among the shards, or among the states."""
    writers: int = 1
    """Number of workers with these data. They take turns to write, and all read the same part."""
    turn: int = 0
    """The worker writes the segments whose position has this remainder."""


@dataclass(frozen=True)
class SegmentFormat:
    """The format of one engine, without its weights. The scheduler derives it from the registrations of all workers."""

    layout: Layout
    segment_blocks: int
    """Number of the engine's blocks in a segment."""
    shard_count: int
    state_count: int
    parts: dict[tuple[WorkerRank, int], WorkerPart]
    """The part of each cache, by the rank of its worker and its number."""

    @classmethod
    def of_workers(cls, workers: Sequence[WorkerRegistration]) -> "SegmentFormat":
        """Returns the format of these workers, which are sorted by rank.

        Raises:
            ConfigError: There are too many parts.
        """
        shards: dict[WorkerRank, list[WorkerRank]] = {}
        for worker in workers:
            if worker.block_bytes:
                *stage, tensor_rank = worker.rank
                shards.setdefault((*stage, tensor_rank // worker.replicas), []).append(worker.rank)
        states = [(worker.rank, cache) for worker in workers for cache in worker.state_caches]
        if len(shards) + len(states) > PARTS_MAX:
            raise ConfigError(f"the workers have more than {PARTS_MAX} shards and states; use fewer ranks")
        parts = {state: WorkerPart(index) for index, state in enumerate(states)}
        for index, ranks in enumerate(shards.values()):
            parts |= {(rank, ATTENTION): WorkerPart(index, len(ranks), turn) for turn, rank in enumerate(ranks)}
        # Pipeline stages may differ in their number of layers.
        blocks = min(worker.segment_blocks for worker in workers if worker.block_bytes)
        digest = digest_of([(worker.layout.id.hex(), worker.replicas) for worker in workers])
        layout = replace(workers[0].layout, block_tokens=blocks * workers[0].layout.block_tokens, page_order=digest)
        return cls(layout, blocks, len(shards), len(states), parts)

    @property
    def has_tails(self) -> bool:
        """Whether a checkpoint has the blocks since the start of the last segment."""
        return self.segment_blocks > 1

    @property
    def checkpoint_parts(self) -> int:
        """Number of the parts that a checkpoint uses."""
        return self.state_count + self.shard_count * self.has_tails

    @property
    def part_count(self) -> int:
        """Number of the parts in every key."""
        return max(self.checkpoint_parts, self.shard_count)

    def client_for(self, client: Client, weights: str, *, is_checkpoint: bool, part: int | None = None) -> Client:
        """Returns a client for one part of the segments or checkpoints of these weights; by default for all parts."""
        used = range(self.checkpoint_parts if is_checkpoint else self.shard_count)
        client = client.with_layout(with_weights(self.layout, weights))
        return client.with_parts(self.part_count, used if part is None else part)

    def key_series(self, weights: str) -> list[KeySeries]:
        """Describes the keys of the segments of these weights, and those of the checkpoints if the model has states."""
        layout_id = with_weights(self.layout, weights).id.hex()
        segments = KeySeries(layout_id, self.layout.block_tokens, self.part_count, self.shard_count)
        if not self.state_count:
            return [segments]
        checkpoints = replace(
            segments,
            tokens=segments.tokens // self.segment_blocks,
            stored_parts=self.checkpoint_parts,
            is_checkpoint=True,
            key_prefix=CHECKPOINT_PREFIX.hex(),
        )
        return [segments, checkpoints]
