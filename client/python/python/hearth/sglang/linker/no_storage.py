"""The substitute for `HearthLinker` in a release of SGLang with which it does not work."""

from typing import Any

from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinker


class NoLinker(UnifiedCacheLinker):
    """Finds nothing and accepts no save, on all ranks alike."""

    load_mode = "prefetch"
    layer_done_counter = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.pools: dict[str, object] = {}

    def lookup(self, *args: Any, **kwargs: Any) -> list[int]:
        return []

    def start_layer_wise_loading(self, *args: Any, **kwargs: Any) -> int:
        return -1

    def num_completed_offloads(self, *args: Any, **kwargs: Any) -> int:
        return 0


# The other abstract methods, also those of later releases, do nothing and return `None`.
NoLinker.__abstractmethods__ = frozenset()
