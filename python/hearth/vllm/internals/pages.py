"""The pages of requests, and those in vLLM's own cache."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from vllm.v1.core import kv_cache_utils

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheManager


def is_cached_page(manager: "KVCacheManager", group: int, page: int, prefix_hash: bytes) -> bool:
    """Returns whether vLLM's own cache has a page of a group under this hash. vLLM removes the hash when it reuses the page."""
    key = kv_cache_utils.make_block_hash_with_group_id(prefix_hash, group)
    return bool(manager.block_pool.cached_block_hash_to_block.contain(key, page))


def cached_pages(manager: "KVCacheManager", groups: list[int], prefix_hash: bytes) -> dict[int, int]:
    """Returns the page of each group that vLLM's own cache has under a hash. All have the number 0 if one is missing."""
    blocks = manager.block_pool.get_cached_block(prefix_hash, groups)
    if blocks is None:
        return dict.fromkeys(groups, 0)
    return {group: block.block_id for group, block in zip(groups, blocks, strict=True)}


class PageNumbers(Protocol):
    """The pages of a request in one group of layers."""

    def __getitem__(self, positions: slice, /) -> list[int]: ...


@dataclass(frozen=True)
class CachedPageNumbers:
    """The whole pages that vLLM's own cache has under the hashes of a prompt. A missing page has the number 0."""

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
