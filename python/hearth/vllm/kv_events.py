"""KV events about the blocks that an engine has stored in Hearth. The engine publishes them with the medium `STORAGE`."""

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from vllm.distributed.kv_events import MEDIUM_STORAGE, BlockStored, KVCacheEvent
from vllm.v1.kv_offload.base import Locality, Medium, OffloadingEvent, OffloadKey

from ..engine.device.transfer import StoredPart
from .internals import event_extra_keys, event_hash

if TYPE_CHECKING:
    from vllm.v1.request import Request

PENDING_SEGMENTS_MAX = 1 << 13
"""Limit of segments with an unknown storage status. The oldest are dropped, and no event is published for them."""
PUBLISHED_CHUNKS_MAX = 1 << 20
"""Limit of the published chunks that are remembered. No event is published for the removal of an older chunk."""


@dataclass(frozen=True)
class BlockGeometry:
    """The lengths of an engine's hashes, blocks and segments. Events name blocks, and Hearth stores segments."""

    hash_tokens: int
    block_tokens: int
    segment_blocks: int = 1

    @property
    def segment_tokens(self) -> int:
        return self.segment_blocks * self.block_tokens

    def hashes(self, request: "Request", first: int, end: int, blocks: int = 1) -> list[bytes]:
        """Returns one hash for each run of `blocks` blocks in a request's prompt, for the runs from `first` to before `end`.

        With the default, a run is one block. With `segment_blocks`, it is a segment. A hash covers all tokens up to its end, so
        the last of vLLM's hashes within a run identifies the run. Runs that vLLM has not hashed yet are left out.
        """
        hashes_per_run = blocks * self.block_tokens // self.hash_tokens
        last_of_first_run = (first + 1) * hashes_per_run - 1
        return request.block_hashes[last_of_first_run : end * hashes_per_run : hashes_per_run]

    def parent(self, request: "Request", first: int) -> bytes | None:
        """Returns the hash of the block before block `first`; `None` at the start of the prompt."""
        if first == 0:
            return None
        return self.hashes(request, first - 1, first)[0]


@dataclass
class PendingSegment:
    """A segment that is not published yet."""

    event: BlockStored
    parent: bytes | None
    """The key of the segment before it in the prompt."""
    missing: set[int] = field(default_factory=set)
    """The parts that are not stored."""
    children: set[bytes] = field(default_factory=set)
    """The keys of the stored segments that wait for this one."""


class StoredBlockEvents:
    """Publishes the blocks of each segment once all of its parts are stored, and never before its parent.

    Puts finish in any order, and a router drops a block whose parent it does not know.
    """

    def __init__(self, geometry: BlockGeometry, part_count: int, locality: str | None) -> None:
        self._geometry = geometry
        self._part_count = part_count
        self._locality = locality
        self._pending: OrderedDict[bytes, PendingSegment] = OrderedDict()
        self._events: list[KVCacheEvent] = []

    def expect_segments(self, request: "Request", first: int, keys: list[bytes], parent: bytes | None) -> None:
        """Prepares the events for segments that the workers are about to store. `record_stored` publishes them later.

        `keys` are those of consecutive segments of the request, from position `first` on. `parent` is the key of the segment
        before them.
        """
        for index, key in enumerate(keys, first):
            event = self._event_of(request, index)
            # A segment that is pending already keeps the children that wait for it.
            segment = self._pending.setdefault(key, PendingSegment(event, parent))
            # All workers store a repeated segment again, so the earlier reports of its parts are discarded.
            segment.missing = set(range(self._part_count))
            parent = key
        # The workers never report a save that has failed, so only this limit removes its segment.
        while len(self._pending) > PENDING_SEGMENTS_MAX:
            self._pending.popitem(last=False)

    def _event_of(self, request: "Request", segment_index: int) -> BlockStored:
        """Returns the event that publishes the blocks of one segment of a request."""
        geometry = self._geometry
        lora = request.lora_request
        first_block = segment_index * geometry.segment_blocks
        end_block = first_block + geometry.segment_blocks
        parent_hash = geometry.parent(request, first_block)
        return BlockStored(
            block_hashes=[event_hash(block_hash) for block_hash in geometry.hashes(request, first_block, end_block)],
            parent_block_hash=None if parent_hash is None else event_hash(parent_hash),
            token_ids=list(request.all_token_ids[first_block * geometry.block_tokens : end_block * geometry.block_tokens]),
            block_size=geometry.block_tokens,
            lora_id=lora.adapter_id if lora else None,
            medium=MEDIUM_STORAGE,
            lora_name=lora.name if lora else None,
            extra_keys=event_extra_keys(request, first_block, end_block, geometry.block_tokens),
            locality=self._locality,
        )

    def record_stored(self, parts: list[StoredPart], current_weights: str) -> None:
        """Records the parts of segments that the workers have stored, and publishes the segments that are complete now.

        Parts of other weights than `current_weights` are ignored. A part may be reported twice, because all workers repeat a
        segment that one of them had to skip.
        """
        for weights, part, key in parts:
            segment = self._pending.get(key)
            # Keys do not depend on the weights, so a late part of the former weights could complete a segment of the current
            # ones.
            if segment is not None and weights == current_weights:
                segment.missing.discard(part)
                self._publish(key)

    def _publish(self, first_key: bytes) -> None:
        """Queues the event of a segment for `take`, if all of its parts are stored and its parent is published.

        A complete segment whose parent is still pending is noted at that parent, and is published directly after it.
        """
        candidate_keys = [first_key]
        while candidate_keys:
            key = candidate_keys.pop()
            segment = self._pending.get(key)
            if segment is None or segment.missing:
                continue
            # A router drops a block whose parent it does not know.
            if segment.parent is not None and segment.parent in self._pending:
                self._pending[segment.parent].children.add(key)
            else:
                del self._pending[key]
                self._events.append(segment.event)
                candidate_keys.extend(segment.children)

    def clear(self) -> None:
        """Clears the state after the engine has published that all blocks are removed."""
        self._pending.clear()
        self._events.clear()

    def take(self) -> list[KVCacheEvent]:
        """Returns the events since the last call."""
        events = self._events
        self._events = []
        return events


class PublishedChunks:
    """The KV events of `HearthTier`, and the chunks that they have published as stored."""

    def __init__(self, medium: Medium, locality: Locality | None) -> None:
        self._medium = medium
        self._locality = locality
        self._keys: OrderedDict[OffloadKey, None] = OrderedDict()
        self._events: list[OffloadingEvent] = []

    def record_stored(self, keys: Iterable[OffloadKey]) -> None:
        """Queues an event that these chunks are stored, except for those that are published already."""
        distinct_keys = dict.fromkeys(keys)
        unpublished = [key for key in distinct_keys if key not in self._keys]
        self._keys.update(dict.fromkeys(unpublished))
        # The oldest chunks are forgotten to bound the memory. Their removal is then not published.
        while len(self._keys) > PUBLISHED_CHUNKS_MAX:
            self._keys.popitem(last=False)
        self._add_event(unpublished, is_removed=False)

    def record_removed(self, keys: Iterable[OffloadKey]) -> None:
        """Queues an event that these chunks are removed, except for those that were not published as stored."""
        published = [key for key in keys if key in self._keys]
        for key in published:
            del self._keys[key]
        self._add_event(published, is_removed=True)

    def clear(self) -> None:
        """Clears the state after the engine has published that all blocks are removed."""
        self._keys.clear()
        self._events.clear()

    def take(self) -> list[OffloadingEvent]:
        """Returns the events since the last call."""
        events = self._events
        self._events = []
        return events

    def _add_event(self, keys: list[OffloadKey], *, is_removed: bool) -> None:
        if keys:
            self._events.append(OffloadingEvent(keys, self._medium, is_removed, self._locality))
