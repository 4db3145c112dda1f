"""The hints of requests and the identities of pages in KV events, which SGLang passes to its backend since 1.0."""

from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Any

from sglang.srt.mem_cache.hicache_storage import HiCacheStorageExtraInfo

from .. import BlockNames
from ..engine.hints import Hints
from .host_pool import PagePool, key_of

EVENT_HASH_BYTES = 8


def hints_of(extra_info: HiCacheStorageExtraInfo | None) -> Hints:
    """Returns the hints that accompany a lookup or a load.

    `kv.demote` is omitted. SGLang does not report the end of a request, and the request's own load would cancel an
    earlier demotion.
    """
    envelope = _field(extra_info, "kv_hints")
    actions = [each for each in envelope.actions if "demote" not in each.action_type.lower()] if envelope else []
    return Hints(SimpleNamespace(actions=actions))


def name_pages(pool: PagePool, model: str, hashes: Sequence[str], extra_info: HiCacheStorageExtraInfo | None) -> None:
    """Sends nodes the tokens of consecutive stored pages. A node publishes a page while it has the page's first block."""
    events: Mapping[str, Any] = _field(extra_info, "kv_event_metadata") or {}
    if not events or not pool.blocks or not pool.clients[0].needs_block_names:
        return
    keys, tokens = [], []
    for page in hashes:
        event, key = events.get(page), key_of(page)
        # With a salt, an adapter or an image, SGLang's events have other hashes than its storage. With EAGLE, they have
        # pairs of tokens.
        is_plain = event and not (event.cache_salt or event.lora_name) and isinstance(event.token_ids[0], int)
        if event is None or not is_plain or not key.endswith(_hash_bytes(event.block_hashes[0])):
            break
        keys.append(key)
        tokens += event.token_ids
    if keys:
        parent = events[hashes[0]].parent_block_hash
        parent_key = None if parent is None else _hash_bytes(parent)
        pool.clients[0].name_blocks(BlockNames(model, keys, tokens, parent_key))


def _hash_bytes(event_hash: int) -> bytes:
    return event_hash.to_bytes(EVENT_HASH_BYTES, signed=True)


def _field(extra_info: HiCacheStorageExtraInfo | None, name: str) -> Any:
    return (extra_info.extra_info or {}).get(name) if extra_info else None
