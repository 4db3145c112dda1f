"""The hints of requests, which SGLang passes to its backend since 1.0."""

from types import SimpleNamespace

from sglang.srt.mem_cache.hicache_storage import HiCacheStorageExtraInfo

from ..engine.hints import Hints


def hints_of(extra_info: HiCacheStorageExtraInfo | None) -> Hints:
    """Returns the hints that accompany a lookup or a load.

    `kv.demote` is omitted. SGLang does not report the end of a request, and the request's own load would cancel an
    earlier demotion.
    """
    fields = extra_info.extra_info if extra_info else None
    envelope = fields.get("kv_hints") if fields else None
    actions = [each for each in envelope.actions if "demote" not in each.action_type.lower()] if envelope else []
    return Hints(SimpleNamespace(actions=actions))
