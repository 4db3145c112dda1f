"""Host staging memory, and copies between it and a worker's cache, using PyTorch or the GPU transport."""

import ctypes
import logging
import mmap
import os
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, groupby
from typing import Any

import torch

from ... import Error, Gpu, Snapshot
from .pages import CachePages

log = logging.getLogger("hearth")

UNIT_BYTES = 64 << 10
"""Staging memory is reserved in multiples of this size."""
MADV_WIPEONFORK = 18
"""The madvise(2) advice that gives a forked child zeroed pages. The `mmap` module does not define it."""


@dataclass
class StagedBlocks:
    """A set of cache blocks and their staging memory."""

    cache: CachePages
    pages: Sequence[Sequence[int]]
    """The page numbers for each layer group."""
    rows: torch.Tensor
    """The staging memory, with one row for each key."""
    snapshots: list[Snapshot] | None = None
    """The copies of the first rows, if the GPU transport has made them."""

    @property
    def is_complete(self) -> bool:
        """Whether a copy of every row was started."""
        return self.snapshots is None or len(self.snapshots) == len(self.rows)

    def buffers(self, keys: slice) -> Any:
        """Returns the buffers from which a put sends the rows `keys`.

        There are fewer buffers than rows if the GPU transport could not copy the last rows.
        """
        if self.snapshots is None:
            return self.rows[keys].numpy()
        return self.snapshots[keys]


class StagingBuffer:
    """Host memory for blocks in flight. It is allocated at engine startup: a device can copy asynchronously only to pinned
    memory, and pinning takes longer than an engine step.

    With PyTorch's `meta` device, whose tensors have no data, the buffer allocates nothing. It then only counts and limits the
    use of the staging memory that the GPU transport owns.
    """

    def __init__(self, size_bytes: int, device: torch.device) -> None:
        # One byte for each unit, which is 0 while the unit is free.
        self._is_taken = bytearray(count_units(size_bytes))
        self.size_bytes = len(self._is_taken) * UNIT_BYTES
        self.free_bytes = self.size_bytes
        self._memory = _allocate(self.size_bytes, device)

    def take(self, count: int, item_bytes: int) -> torch.Tensor | None:
        """Reserves contiguous memory for `count` items, or for fewer if there is not enough space. The caller releases it.

        Returns a tensor with one row of `item_bytes` for each reserved item; `None` if not even one item fits.
        """
        count = min(count, self.free_bytes // item_bytes)
        while count:
            unit_count = count_units(count * item_bytes)
            first_unit = self._is_taken.find(b"\0" * unit_count)
            if first_unit >= 0:
                self._is_taken[first_unit : first_unit + unit_count] = b"\1" * unit_count
                self.free_bytes -= unit_count * UNIT_BYTES
                return self._memory.as_strided((count, item_bytes), (item_bytes, 1), storage_offset=first_unit * UNIT_BYTES)
            # The free memory is not adjacent. Fewer items may fit into one of its gaps.
            count //= 2
        return None

    def release(self, rows: torch.Tensor) -> None:
        """Releases memory that `take` has returned."""
        first_unit = rows.storage_offset() // UNIT_BYTES
        unit_count = count_units(rows.numel())
        self._is_taken[first_unit : first_unit + unit_count] = b"\0" * unit_count
        self.free_bytes += unit_count * UNIT_BYTES

    def release_all(self) -> None:
        """Releases all memory."""
        self._is_taken = bytearray(len(self._is_taken))
        self.free_bytes = self.size_bytes


class CopyStream:
    """Copies in one direction between staging memory and a device. On a CPU they complete immediately, and have no events.

    The bus transfers only contiguous memory asynchronously, so the device assembles and splits blocks in a buffer.
    """

    writes_pages = False
    """Whether a get writes directly to the pages, and needs neither staging memory nor a copy."""

    def __init__(self, device: torch.device, batch_bytes: int) -> None:
        """Allocates a buffer on the device for one copy of up to `batch_bytes`."""
        self.device = device
        self.batch_bytes = batch_bytes
        self._stream = None if device.type == "cpu" else torch.Stream(device)
        self._buffer = torch.empty(batch_bytes if self._stream else 0, dtype=torch.uint8, device=device)
        self._last_copy_to_host: torch.Event | None = None

    def select_device(self) -> None:
        """Sets the calling thread's current device. Without this call, the thread would open a context on the first device."""
        if self._stream:
            torch.accelerator.set_device_index(self.device.index)

    def record_engine_event(self) -> torch.Event | None:
        """Returns an event that completes when the work that the engine has queued so far is done; `None` on a CPU.

        Call it on the engine's thread.
        """
        return torch.accelerator.current_stream().record_event() if self._stream else None

    def to_host(self, batch: list[StagedBlocks]) -> torch.Event | None:
        """Starts copying a batch's pages to staging memory. Returns the copy's completion event; `None` on a CPU.

        Call it on the engine's thread. The batch must fit into `batch_bytes` when each element's size is rounded up to
        `UNIT_BYTES`.

        The device gathers the pages in the engine's stream, so the next step may overwrite them. The much slower copy to the
        host overlaps with that step.
        """
        if self._stream is None:
            for blocks in batch:
                blocks.cache.gather(blocks.pages, blocks.rows)
            return None

        engine_stream = torch.accelerator.current_stream()
        if self._last_copy_to_host is not None:
            # The previous copy may still read the buffer on the device.
            engine_stream.wait_event(self._last_copy_to_host)
        sources = self._gather(batch)

        self._stream.wait_stream(engine_stream)
        with self._stream:
            for blocks, source in zip(batch, sources, strict=True):
                blocks.rows.view(-1).copy_(source, non_blocking=True)
        self._last_copy_to_host = self._stream.record_event()
        return self._last_copy_to_host

    def load_buffers(self, cache: CachePages, pages: Sequence[Sequence[int]], rows: torch.Tensor) -> Any:
        """Returns the buffers into which a get writes one batch. The caller passes the batch to `to_device` after the get."""
        return rows.numpy()

    def to_device(self, cache: CachePages, pages: Sequence[Sequence[int]], rows: torch.Tensor) -> torch.Event | None:
        """Starts copying the staging memory `rows` to pages. Returns the copy's completion event; `None` on a CPU.

        The copy does not wait for the engine's stream, so the engine must not be using these pages.
        """
        if self._stream is None:
            cache.scatter(rows, pages)
            return None
        with self._stream:
            on_device = self._buffer[: rows.numel()]
            on_device.copy_(rows.view(-1), non_blocking=True)
            cache.scatter(on_device, pages)
        return self._stream.record_event()

    def synchronize(self) -> None:
        """Waits for all copies."""
        if self._stream:
            self._stream.synchronize()

    def _gather(self, batch: list[StagedBlocks]) -> list[torch.Tensor]:
        """Queues the copies of a batch's pages into the contiguous buffer on the device.

        Returns the slice of that buffer for each batch element. Adjacent elements from the same cache share one copy.
        """
        sources: list[torch.Tensor] = []
        end_byte = 0
        for cache, of_cache in groupby(batch, lambda blocks: blocks.cache):
            members = list(of_cache)
            sizes = [blocks.rows.numel() for blocks in members]
            # An aligned start lets the cache copy its bytes as wider elements.
            first_byte = count_units(end_byte) * UNIT_BYTES
            end_byte = first_byte + sum(sizes)
            gathered = self._buffer[first_byte:end_byte]

            cache.gather(_joined_pages(members), gathered)
            if len(members) > 1:
                sources.extend(gathered.split(sizes))
            else:
                sources.append(gathered)
        return sources


class DirectStream(CopyStream):
    """A `CopyStream` that leaves all copies to the GPU transport instead of PyTorch.

    A get writes directly to the pages. A put sends *snapshots*, which are the transport's own copies of pages, and waits for them
    itself. So the methods return no events.
    """

    writes_pages = True

    def __init__(self, device: torch.device, batch_bytes: int, gpu: Gpu) -> None:
        # The GPU transport has a ring in place of the buffer on the device.
        super().__init__(device, batch_bytes=0)
        self.batch_bytes = batch_bytes
        self._gpu = gpu
        self._has_failed = False

    def to_host(self, batch: list[StagedBlocks]) -> None:
        """Starts a snapshot of each block in the engine's stream, and puts the snapshots into the elements of `batch`.

        If the GPU transport refuses, the elements get no snapshots, and their blocks are not saved.
        """
        try:
            gpu_blocks = []
            for blocks in batch:
                gpu_blocks += blocks.cache.gpu_blocks(blocks.pages, len(blocks.rows))
            snapshots = self._gpu.snapshot(gpu_blocks, batch[0].cache.current_stream())
        except Error as error:
            # Only the first failure is logged, because every step may repeat it.
            if not self._has_failed:
                log.warning("blocks are not saved to Hearth: %s", error)
            self._has_failed = True
            snapshots = []

        # The transport stops at the first block for which it has no memory, so the last elements may get fewer snapshots than
        # rows.
        first_row = 0
        for blocks in batch:
            end_row = first_row + len(blocks.rows)
            blocks.snapshots = snapshots[first_row:end_row]
            first_row = end_row

    def load_buffers(self, cache: CachePages, pages: Sequence[Sequence[int]], rows: torch.Tensor) -> Any:
        """Returns the pages themselves as the buffers of a get, one buffer for each row."""
        return cache.gpu_blocks(pages, len(rows))

    def to_device(self, cache: CachePages, pages: Sequence[Sequence[int]], rows: torch.Tensor) -> None:
        # There is nothing to copy, because the get has already written the pages.
        return None


def count_units(size_bytes: int) -> int:
    """Returns the number of staging memory units that `size_bytes` occupies."""
    return (size_bytes + UNIT_BYTES - 1) // UNIT_BYTES


def _allocate(size_bytes: int, device: torch.device) -> torch.Tensor:
    """Allocates host memory for the blocks of a device. Its contents are in no core file and no child process."""
    if device.type == "meta" or size_bytes == 0:
        return torch.empty(size_bytes, dtype=torch.uint8, device="meta")
    if device.type == "cpu":
        # In the heap, the advice would outlive the tensor. A child keeps the addresses, because it may unmap them.
        memory = torch.frombuffer(mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE), dtype=torch.uint8)
        _advise(memory, MADV_WIPEONFORK)
    else:
        # The kernel cannot wipe a driver's memory. PyTorch keeps pinned memory for reuse, so no child unmaps it.
        memory = torch.empty(size_bytes, dtype=torch.uint8, device="cpu", pin_memory=True)
        _advise(memory, mmap.MADV_DONTFORK)
    _advise(memory, mmap.MADV_DONTDUMP)
    return memory


def _advise(memory: torch.Tensor, advice: int) -> None:
    """Calls madvise(2) for the whole pages in a byte tensor. A failure is logged."""
    head_bytes = -memory.data_ptr() % mmap.PAGESIZE
    size_bytes = (memory.numel() - head_bytes) // mmap.PAGESIZE * mmap.PAGESIZE
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.madvise(ctypes.c_void_p(memory.data_ptr() + head_bytes), ctypes.c_size_t(size_bytes), advice) != 0:
        log.warning("core files and children of this process may contain blocks: %s", os.strerror(ctypes.get_errno()))


def _joined_pages(members: list[StagedBlocks]) -> list[list[int]]:
    """Concatenates the page numbers of all `members`, separately for each layer group, so that one copy serves them all."""
    pages_by_member = [blocks.pages for blocks in members]
    pages_by_group = zip(*pages_by_member, strict=True)
    return [list(chain.from_iterable(of_group)) for of_group in pages_by_group]
