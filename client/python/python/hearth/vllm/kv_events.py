"""KV events about the blocks that an engine has stored in Hearth.

The engine publishes events itself, or nodes publish them, which receive the names of the blocks from here.
"""

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from typing import TYPE_CHECKING

import msgspec
from vllm.distributed.kv_events import MEDIUM_STORAGE, BlockStored, KVCacheEvent
from vllm.v1.core.kv_cache_utils import generate_block_hash_extra_keys, maybe_convert_block_hash
from vllm.v1.kv_offload.base import Locality, Medium, OffloadingEvent, OffloadKey

from .. import BlockNames, Client
from ..client import key_batches
from .releases import event_extra_keys

if TYPE_CHECKING:
    from vllm.v1.request import Request

PENDING_BLOCKS_MAX = 1 << 16
"""Limit of blocks with an unknown storage status. The oldest are dropped, and no event is published for them."""

BlockPart = tuple[bytes, bytes]
"""The part of a block that one worker stores: the id of the worker's layout, and the block's key."""
PUBLISHED_CHUNKS_MAX = 1 << 20
"""Limit of chunks whose removal is published. For older ones, routers learn of the removal later."""


@dataclass
class PendingBlock:
    """A block that is not published yet."""

    event: BlockStored
    parent: bytes | None
    missing: set[bytes] = field(default_factory=set)
    """The layout ids of the workers that have not stored their part."""
    children: set[bytes] = field(default_factory=set)
    """The keys of the stored blocks that wait for this one."""


class StoredBlockEvents:
    """Publishes each block once all workers have stored their parts of it, and never before its parent.

    Puts finish in any order, and a router drops a block whose parent it does not know.
    """

    def __init__(self, block_tokens: int, locality: str | None) -> None:
        self.workers: frozenset[bytes] = frozenset()
        """The layout ids of all workers."""
        self._block_tokens = block_tokens
        self._locality = locality
        self._pending: OrderedDict[bytes, PendingBlock] = OrderedDict()
        self._events: list[KVCacheEvent] = []

    def expect_blocks(self, request: "Request", first: int, keys: list[bytes], parent: bytes | None) -> None:
        """Registers blocks of a request, starting with block `first`, that are about to be stored."""
        lora = request.lora_request
        for index, key in enumerate(keys, first):
            start, end = index * self._block_tokens, (index + 1) * self._block_tokens
            extra_keys, _ = generate_block_hash_extra_keys(request, start, end, 0)
            event = BlockStored(
                block_hashes=[maybe_convert_block_hash(key)],
                parent_block_hash=None if parent is None else maybe_convert_block_hash(parent),
                token_ids=list(request.all_token_ids[start:end]),
                block_size=self._block_tokens,
                lora_id=lora.adapter_id if lora else None,
                medium=MEDIUM_STORAGE,
                lora_name=lora.name if lora else None,
                extra_keys=event_extra_keys([extra_keys]),
                locality=self._locality,
            )
            self._pending.setdefault(key, PendingBlock(event, parent)).missing = set(self.workers)
            parent = key
        while len(self._pending) > PENDING_BLOCKS_MAX:
            self._pending.popitem(last=False)

    def record_stored(self, parts: list[BlockPart]) -> None:
        """Records stored parts. A worker may store its part twice, if another one had to skip the block."""
        for worker, key in parts:
            if block := self._pending.get(key):
                block.missing.discard(worker)
                self._publish(key)

    def _publish(self, first: bytes) -> None:
        """Publishes a block if it is ready, and then the blocks that have waited for it."""
        keys = [first]
        while keys:
            key = keys.pop()
            block = self._pending.get(key)
            if block is None or block.missing:
                continue
            if block.parent is not None and block.parent in self._pending:
                self._pending[block.parent].children.add(key)
            else:
                del self._pending[key]
                self._events.append(block.event)
                keys += block.children

    def clear(self) -> None:
        """Clears the state after the engine has published that all blocks are removed."""
        self._pending.clear()
        self._events.clear()

    def take(self) -> list[KVCacheEvent]:
        """Returns the events since the last call."""
        events, self._events = self._events, []
        return events


class PublishedChunks:
    """The chunks that this engine has published as stored."""

    def __init__(self, medium: Medium, locality: Locality | None) -> None:
        self._medium = medium
        self._locality = locality
        self._keys: OrderedDict[OffloadKey, None] = OrderedDict()
        self._events: list[OffloadingEvent] = []

    def record_stored(self, keys: Iterable[OffloadKey]) -> None:
        """Records stored chunks."""
        unpublished = [key for key in dict.fromkeys(keys) if key not in self._keys]
        self._keys.update(dict.fromkeys(unpublished))
        while len(self._keys) > PUBLISHED_CHUNKS_MAX:
            self._keys.popitem(last=False)
        self._add_event(unpublished, is_removed=False)

    def record_removed(self, keys: Iterable[OffloadKey]) -> None:
        """Records chunks that are no longer stored."""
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
        events, self._events = self._events, []
        return events

    def _add_event(self, keys: list[OffloadKey], *, is_removed: bool) -> None:
        if keys:
            self._events.append(OffloadingEvent(keys, self._medium, is_removed, self._locality))


class BlockNamer:
    """Sends block names to nodes while the blocks are being stored, because a node publishes a block as soon as it has
    all parts of it.

    The calls do not wait, and cost almost nothing while no node needs the names.
    """

    def __init__(self, client: Client, model: str, block_tokens: int) -> None:
        self.layouts: list[bytes] = []
        """The layout ids of all workers."""
        self._client = client
        self._model = model
        self._block_tokens = block_tokens

    def name_blocks(self, request: "Request", first: int, keys: list[bytes], parent: bytes | None) -> None:
        """Sends the names of a request's blocks, starting with block `first`."""
        if not keys or not self._client.needs_block_names:
            return
        for part in key_batches(len(keys)):
            self._name_part(request, first + part.start, keys[part], keys[part.start - 1] if part.start else parent)

    def _name_part(self, request: "Request", first: int, keys: list[bytes], parent: bytes | None) -> None:
        starts = [index * self._block_tokens for index in range(first, first + len(keys) + 1)]
        extra_keys = [generate_block_hash_extra_keys(request, start, end, 0)[0] for start, end in pairwise(starts)]
        published = event_extra_keys(extra_keys)
        lora = request.lora_request
        self._client.name_blocks(
            BlockNames(
                self._model,
                self.layouts,
                keys,
                list(request.all_token_ids[starts[0] : starts[-1]]),
                parent,
                lora.name if lora else None,
                [msgspec.msgpack.encode(block) if block else b"" for block in published or ()],
            )
        )
