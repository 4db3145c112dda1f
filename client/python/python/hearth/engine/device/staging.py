"""Staging memory in the host, and copies between it and a worker's cache: with PyTorch, or by the GPU transport."""

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, groupby, islice
from typing import Any

import torch

from ... import Error, Gpu, Snapshot
from .pages import CachePages

log = logging.getLogger("hearth")

UNIT_BYTES = 64 << 10
"""Staging memory is reserved in multiples of this size."""


@dataclass
class StagedBlocks:
    """Some blocks of a cache, and their staging memory."""

    cache: CachePages
    pages: Sequence[Sequence[int]]
    """The page numbers of each group of layers."""
    rows: torch.Tensor
    snapshots: list[Snapshot] | None = None
    """The copies of the first rows, if the GPU transport has made them."""

    @property
    def is_complete(self) -> bool:
        """Whether a copy of every row was started."""
        return self.snapshots is None or len(self.snapshots) == len(self.rows)

    def buffers(self, keys: slice) -> Any:
        """Returns the buffers for the put of some rows. The last ones are missing if they could not be copied."""
        return self.rows[keys].numpy() if self.snapshots is None else self.snapshots[keys]


class StagingBuffer:
    """Host memory for blocks in flight. It is allocated at the start of the engine: a device can copy asynchronously only
    to pinned memory, and pinning takes longer than a step of the engine.

    For the device `meta` it has no memory, and only limits the use of the GPU transport's staging memory.
    """

    def __init__(self, size_bytes: int, device: torch.device) -> None:
        self._is_taken = bytearray(count_units(size_bytes))
        self.size_bytes = self.free_bytes = len(self._is_taken) * UNIT_BYTES
        place, is_pinned = "meta" if device.type == "meta" else "cpu", device.type not in ("cpu", "meta")
        self._memory = torch.empty(self.size_bytes, dtype=torch.uint8, device=place, pin_memory=is_pinned)

    def take(self, count: int, item_bytes: int) -> torch.Tensor | None:
        """Reserves adjacent memory for `count` items, or for fewer if there is not enough space; `None` without any space.

        *Shape*: items, and the bytes of one.
        """
        count = min(count, self.free_bytes // item_bytes)
        while count:
            units = count_units(count * item_bytes)
            if (first := self._is_taken.find(bytes(units))) >= 0:
                self._is_taken[first : first + units] = b"\1" * units
                self.free_bytes -= units * UNIT_BYTES
                return self._memory.as_strided((count, item_bytes), (item_bytes, 1), first * UNIT_BYTES)
            count //= 2
        return None

    def release(self, rows: torch.Tensor) -> None:
        """Releases memory that `take` has returned."""
        first, units = rows.storage_offset() // UNIT_BYTES, count_units(rows.numel())
        self._is_taken[first : first + units] = bytes(units)
        self.free_bytes += units * UNIT_BYTES

    def release_all(self) -> None:
        """Releases all memory."""
        self._is_taken, self.free_bytes = bytearray(len(self._is_taken)), self.size_bytes


class CopyStream:
    """Copies in one direction between staging memory and a device. On a CPU they are complete at once, and have no events.

    The bus transfers only contiguous memory asynchronously, so the device assembles and splits blocks in a buffer.
    """

    def __init__(self, device: torch.device, batch_bytes: int) -> None:
        """Allocates a buffer on the device for one copy of up to `batch_bytes`."""
        self.device, self.batch_bytes = device, batch_bytes
        self._stream = None if device.type == "cpu" else torch.Stream(device)
        self._buffer = torch.empty(batch_bytes if self._stream else 0, dtype=torch.uint8, device=device)
        self._last_copy_to_host: torch.Event | None = None

    def select_device(self) -> None:
        """Makes the device that of the calling thread, which would otherwise open a context on the first device."""
        if self._stream:
            torch.accelerator.set_device_index(self.device.index)

    def record_engine_event(self) -> torch.Event | None:
        """Returns an event after the work that the engine has queued so far. Call it on the engine's thread."""
        return torch.accelerator.current_stream().record_event() if self._stream else None

    def to_host(self, batch: list[StagedBlocks]) -> torch.Event | None:
        """Copies one batch to staging memory, and returns the event of its end. Call it on the engine's thread. Each element
        of the batch counts with whole units of staging memory.

        The device gathers the pages in the engine's stream, so the next step may overwrite them. The much slower copy to the
        host runs beside that step.
        """
        if self._stream is None:
            for blocks in batch:
                blocks.cache.gather(blocks.pages, blocks.rows)
            return None
        engine_stream, end = torch.accelerator.current_stream(), 0
        sources: list[torch.Tensor] = []
        if self._last_copy_to_host is not None:
            engine_stream.wait_event(self._last_copy_to_host)
        for cache, alike in groupby(batch, lambda blocks: blocks.cache):
            members, first = list(alike), count_units(end) * UNIT_BYTES
            sizes = [blocks.rows.numel() for blocks in members]
            end = first + sum(sizes)
            gathered = self._buffer[first:end]
            cache.gather([list(chain(*group)) for group in zip(*(blocks.pages for blocks in members), strict=True)], gathered)
            sources += gathered.split(sizes) if len(sizes) > 1 else [gathered]
        self._stream.wait_stream(engine_stream)
        with self._stream:
            for blocks, source in zip(batch, sources, strict=True):
                blocks.rows.view(-1).copy_(source, non_blocking=True)
        self._last_copy_to_host = self._stream.record_event()
        return self._last_copy_to_host

    def load_buffers(self, cache: CachePages, pages: Sequence[Sequence[int]], rows: torch.Tensor) -> Any:
        """Returns the buffers for the get of one batch, after which `to_device` is called."""
        return rows.numpy()

    def to_device(self, cache: CachePages, pages: Sequence[Sequence[int]], rows: torch.Tensor) -> torch.Event | None:
        """Copies one batch from staging memory to pages that the engine does not use, and returns the event of its end."""
        if self._stream is None:
            cache.scatter(rows, pages)
            return None
        with self._stream:
            cache.scatter(self._buffer[: rows.numel()].copy_(rows.view(-1), non_blocking=True), pages)
        return self._stream.record_event()

    def synchronize(self) -> None:
        """Waits for all copies."""
        if self._stream:
            self._stream.synchronize()


class DirectStream(CopyStream):
    """The GPU transport in place of PyTorch's copies. A get ends with its blocks in their pages, and a put waits for its
    snapshots, so there are no events.
    """

    def __init__(self, device: torch.device, batch_bytes: int, gpu: Gpu) -> None:
        super().__init__(device, 0)
        self.batch_bytes, self._gpu, self._has_failed = batch_bytes, gpu, False

    def to_host(self, batch: list[StagedBlocks]) -> None:
        try:
            blocks = [block for each in batch for block in each.cache.gpu_blocks(each.pages, len(each.rows))]
            snapshots = iter(self._gpu.snapshot(blocks, batch[0].cache.current_stream()))
        except Error as error:
            if not self._has_failed:
                log.warning("blocks are not saved to Hearth: %s", error)
            snapshots, self._has_failed = iter([]), True
        for each in batch:
            each.snapshots = list(islice(snapshots, len(each.rows)))

    def load_buffers(self, cache: CachePages, pages: Sequence[Sequence[int]], rows: torch.Tensor) -> Any:
        return cache.gpu_blocks(pages, len(rows))

    def to_device(self, cache: CachePages, pages: Sequence[Sequence[int]], rows: torch.Tensor) -> None:
        return None


def count_units(size_bytes: int) -> int:
    """Returns the number of units of staging memory that some bytes take."""
    return -(-size_bytes // UNIT_BYTES)
