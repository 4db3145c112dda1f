"""Zero-copy mapping from pages in SGLang's host memory to Hearth blocks."""

import ctypes
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from hashlib import sha256
from typing import Any

import torch
from sglang.srt.mem_cache.pool_host import HostKVCache
from sglang.srt.mem_cache.pool_host.base import shared_host_layout_domains

from ...client import BLOCK_BYTES_MAX, PARTS_MAX, AdapterClient
from ...engine.interface import UnsupportedError
from ..layout import Shard
from ..releases import page_positions

SEPARATE_PARTS_MAX = 2
"""K and V are one block each, and are sent without a copy. A page with more parts, such as one per layer, is a single block if it
fits into one. The client must then gather the parts."""
PAGE_HASH = re.compile("[0-9a-f]{64}")


class PagePool:
    """Maps the pages in one SGLang host pool to Hearth blocks, and holds the clients that store them.

    A *pool* holds one kind of cached data, such as keys and values, sliding windows, or states. A page is stored as a
    segment, whose parts are its blocks on all ranks with distinct data. Nodes therefore evict these blocks together.
    """

    def __init__(
        self,
        client: AdapterClient,
        host_pool: HostKVCache,
        part_bytes: tuple[int, ...],
        shard: Shard,
        head_groups: range | None = None,
    ) -> None:
        """Creates the mapping for a pool.

        Args:
            client: The client with the page layout.
            host_pool: The pool.
            part_bytes: The part sizes for each page, or for each head group in a page.
            shard: This rank's position among those with distinct pages.
            head_groups: This rank's head groups, numbered across all ranks, if each is stored separately.

        Raises:
            UnsupportedError: A page is too large.
        """
        self.layout = client.layout
        self.page_tokens = client.layout.block_tokens
        self.shard_count = shard.count
        self._host_pool = host_pool
        self._head_group_count = len(head_groups) if head_groups else 1
        self._parts_per_page = len(part_bytes) * self._head_group_count
        self.page_bytes = sum(part_bytes) * self._head_group_count

        self._is_gathered = len(part_bytes) > SEPARATE_PARTS_MAX and self.page_bytes <= BLOCK_BYTES_MAX
        separate_blocks = sum(len(_block_sizes(size)) for size in part_bytes) * self._head_group_count
        self.blocks = 1 if self._is_gathered else separate_blocks
        """Number of blocks per page."""
        self.parts = self.shard_count * self.blocks
        """Number of blocks per page on all ranks."""
        if self.parts > PARTS_MAX:
            cause = f"a page of SGLang needs {self.parts} blocks on all ranks, and the limit is {PARTS_MAX}"
            raise UnsupportedError(cause, "reduce --page-size, or set --hicache-mem-layout page_first")
        first_part = shard.position * self.blocks
        self.clients = [client.with_parts(self.parts, first_part + block) for block in range(self.blocks)]
        """The client for each block of a page."""

    def memory(self, host_indices: torch.Tensor) -> list[Any]:
        """Returns one buffer per block in the given pages, page by page. The buffers are SGLang's own memory, and not copies.

        `host_indices` are the pages' token positions in the pool.
        """
        # Some pools only number the pages, and have no memory of their own.
        if not self.blocks:
            return []
        # References to the pool's tensors keep the memory allocated while a job uses it, even if SGLang destroys the
        # pool.
        owner = vars(self._host_pool).copy()
        # Each head group is stored separately, so SGLang must split a page's pieces by head group.
        if self._head_group_count > 1:
            addresses, sizes = self._host_pool.get_split_heads_page_buffer_meta(host_indices, self._head_group_count)
        else:
            addresses, sizes = self._host_pool.get_page_buffer_meta(host_indices)
        buffers = []
        for address, size in zip(addresses, sizes, strict=True):
            block_address = address
            for block_bytes in _block_sizes(size):
                buffers.append(_buffer_at(block_address, block_bytes, owner))
                block_address += block_bytes
        if not self._is_gathered:
            return buffers

        # Each page is one block, which the client gathers from a list of buffers.
        page_starts = range(0, len(buffers), self._parts_per_page)
        return [buffers[start : start + self._parts_per_page] for start in page_starts]


def part_bytes_of(host_pool: HostKVCache) -> tuple[int, ...]:
    """Returns the sizes of a page's contiguous pieces in a pool, such as K and V; empty if the pool owns no memory."""
    # SGLang identifies a page by its token positions, and returns its pieces' addresses and sizes.
    first_page = torch.arange(page_positions(host_pool))
    meta = host_pool.get_page_buffer_meta(first_page)
    if not meta:
        return ()
    sizes = meta[1]
    return tuple(sizes)


@contextmanager
def without_layout_lease(host_pools: Iterable[HostKVCache]) -> Iterator[None]:
    """Lets SGLang move its pools' pages within the context. Their positions stay valid, but their buffers do not.

    This is for the backup thread. With `--enable-unified-memory` it holds a lease during a save, for which the scheduler waits
    before it compacts the pools (INV-HARMLESS).
    """
    domains = shared_host_layout_domains(host_pools)
    for domain in domains:
        domain.release_layout()
    try:
        yield
    finally:
        for domain in domains:
            domain.acquire_layout()


def key_of(name: str) -> bytes:
    """Returns Hearth's key for an SGLang page name. The name is usually a hexadecimal SHA-256. Any other name is hashed."""
    if PAGE_HASH.fullmatch(name):
        return bytes.fromhex(name)
    return sha256(name.encode()).digest()


def _block_sizes(part_bytes: int) -> list[int]:
    """Returns the block sizes for one contiguous page piece. A large model's state exceeds one block."""
    return [min(BLOCK_BYTES_MAX, part_bytes - start) for start in range(0, part_bytes, BLOCK_BYTES_MAX)]


def _buffer_at(address: int, size_bytes: int, owner: object) -> ctypes.Array[ctypes.c_ubyte]:
    """Returns a buffer for existing memory, without a copy. The buffer keeps `owner` alive."""
    buffer = (ctypes.c_ubyte * size_bytes).from_address(address)
    vars(buffer)["owner"] = owner
    return buffer
