"""Request pages, and pages in vLLM's prefix cache."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from vllm.v1.core import kv_cache_utils

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheManager


def is_cached_page(manager: "KVCacheManager", group: int, page: int, prefix_hash: bytes) -> bool:
    """Returns whether vLLM's prefix cache holds a group's page under this hash. vLLM removes the hash when it reuses the
    page.
    """
    key = kv_cache_utils.make_block_hash_with_group_id(prefix_hash, group)
    return bool(manager.block_pool.cached_block_hash_to_block.contain(key, page))


def cached_pages(manager: "KVCacheManager", groups: list[int], prefix_hash: bytes) -> dict[int, int]:
    """Returns each group's page that vLLM's prefix cache holds under a hash. If one is missing, all page numbers are 0."""
    blocks = manager.block_pool.get_cached_block(prefix_hash, groups)
    if blocks is None:
        return dict.fromkeys(groups, 0)
    return {group: block.block_id for group, block in zip(groups, blocks, strict=True)}


class PageNumbers(Protocol):
    """A request's pages in one layer group."""

    def __getitem__(self, positions: slice, /) -> list[int]: ...


@dataclass(frozen=True)
class CachedPageNumbers:
    """The whole pages that vLLM's prefix cache holds under a prompt's hashes. A missing page has the number 0."""

    manager: "KVCacheManager"
    group: int
    hashes: Sequence[bytes]
    hashes_per_page: int

    def __getitem__(self, positions: slice, /) -> list[int]:
        page_hashes = self.hashes[self.hashes_per_page - 1 :: self.hashes_per_page][positions]
        return [cached_pages(self.manager, [self.group], page_hash)[self.group] for page_hash in page_hashes]


@dataclass(frozen=True)
class LazyPageNumbers:
    """Converts only some of vLLM's blocks to page numbers, because a long prompt has thousands."""

    blocks: Sequence[Any]

    def __getitem__(self, positions: slice, /) -> list[int]:
        return [block.block_id for block in self.blocks[positions]]
