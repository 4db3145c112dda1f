"""The pages that requests hold, and those in vLLM's prefix cache. Positions count tokens."""

from typing import TYPE_CHECKING

from ....engine.identity.identity import EngineIdentity
from ...internals.pages import CachedPageNumbers, LazyPageNumbers, cached_pages, is_cached_page
from ..geometry import CacheShape, round_down
from .transfer_builder import PagesByGroup

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.request import Request


class GpuCacheView:
    """A read-only view of vLLM's page allocator."""

    def __init__(self, shape: CacheShape, identity: EngineIdentity) -> None:
        self.manager: KVCacheManager
        """vLLM's owner of all pages, which vLLM passes before the first step."""
        self._shape = shape
        self._groups = shape.groups
        self._identity = identity

    def hit_end(self, request: "Request", first: int, last: int) -> int:
        """Returns where a request would continue without a load. vLLM reports that as `first`, rounded down to a block."""
        match_tokens = self._shape.match_tokens
        groups = list(self._groups.page_tokens)
        last_in_block = round_down(min(last, first + self._groups.block_tokens - 1), match_tokens)
        for end in range(last_in_block, first, -match_tokens):
            if all(cached_pages(self.manager, groups, self._hash_before(request, end)).values()):
                return end
        return first

    def pages_of(self, request: "Request") -> PagesByGroup:
        """Returns a request's pages, by layer group."""
        if request.is_finished():
            # Other requests may have taken its pages, so only those that vLLM still has in its cache are safe (INV-SAME).
            return self.cached_pages_of(request)
        return [LazyPageNumbers(group_blocks) for group_blocks in self.manager.get_blocks(request.request_id).blocks]

    def cached_pages_of(self, request: "Request") -> PagesByGroup:
        """Returns the cached pages for a request's tokens, by layer group."""
        return {
            group: CachedPageNumbers(self.manager, group, request.block_hashes, page_tokens // self._shape.hash_tokens)
            for group, page_tokens in self._groups.page_tokens.items()
        }

    def states_at(self, request: "Request", end: int) -> dict[int, int]:
        """Returns each state group's cached page after `end` tokens. If one is missing, all page numbers are 0."""
        return cached_pages(self.manager, self._groups.states, self._hash_before(request, end))

    def has_state(self, request: "Request", end: int, group: int, page: int) -> bool:
        """Returns whether a page still holds a request's state after `end` tokens."""
        return is_cached_page(self.manager, group, page, self._hash_before(request, end))

    def may_be_stale(self, request: "Request") -> bool:
        """Returns whether pages that are found by a request's hashes may be stale, even if the request has not used those."""
        return self._identity.cache.stale.may_supply(request.block_hashes[:1], is_cached=True, has_media=False)

    def _hash_before(self, request: "Request", end: int) -> bytes:
        return request.block_hashes[end // self._shape.hash_tokens - 1]
