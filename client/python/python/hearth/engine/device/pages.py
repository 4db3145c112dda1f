"""Indexed copies between the pages of a worker's cache and consecutive blocks in a buffer on the same device, and the
description of the same bytes for the GPU transport.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from math import gcd

import numpy as np
import torch

from ... import Gpu, GpuBlock, GpuCache

ELEMENT_TYPES = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""The types as which bytes are copied, by their size. Wider ones are faster."""


@dataclass(frozen=True)
class PageRun:
    """Contiguous bytes of one layer's page. *Units*: bytes."""

    column: int
    """Position of the page's number among those of a block."""
    offset: int
    """Start in the allocation for page 0."""
    stride: int
    """Distance between two pages."""
    size: int


class CacheAllocation:
    """The memory of some layers as an array of equal units, and the units that belong to a block."""

    def __init__(self, memory: torch.Tensor, runs: list[PageRun], unit_bytes: int, first_byte: int) -> None:
        """`memory` has all bytes of the allocation. `first_byte` is the start of its layers in a block."""
        element_type = ELEMENT_TYPES[gcd(unit_bytes, max(ELEMENT_TYPES))]
        self.units = memory[: len(memory) - len(memory) % unit_bytes].view(element_type).view(len(memory) // unit_bytes, -1)
        self.bytes_in_block = slice(first_byte, first_byte + sum(run.size for run in runs))
        counts = [run.size // unit_bytes for run in runs]
        self.columns = np.repeat([run.column for run in runs], counts)
        offsets = np.concatenate([np.arange(run.offset, run.offset + run.size, unit_bytes) for run in runs])
        strides = np.repeat([run.stride for run in runs], counts)
        arrays = self.columns, offsets // unit_bytes, strides // unit_bytes
        self._columns, self._offsets, self._strides = (torch.from_numpy(array).to(memory.device) for array in arrays)

    def index(self, pages: torch.Tensor) -> torch.Tensor:
        """Returns the positions of all units of some blocks. *Shape* of `pages`: blocks, and the page numbers of one."""
        numbers = pages if pages.shape[1] == 1 else pages.index_select(1, self._columns)
        return torch.addcmul(self._offsets, numbers, self._strides).view(-1)

    def as_units(self, rows: torch.Tensor) -> torch.Tensor:
        """Returns contiguous bytes in the shape of `units`."""
        return rows.view(self.units.dtype).view(-1, self.units.shape[1])


class CachePages:
    """The layers of a worker that are stored together. A block has each of their pages in the order of its memory.

    One indexed copy serves all layers, groups and requests in an allocation. An engine has one allocation for all layers, or
    one for each. All operations are queued in the current stream.
    """

    def __init__(self, groups: list[list[torch.Tensor]], pages_per_block: list[int]) -> None:
        """`groups` are the caches of the layers. *Shape* of each: pages, and the content of a page."""
        self._pages_per_block = pages_per_block
        # The runs in each allocation, each with the position of its layer in its group. A shared cache is stored once.
        allocations: dict[int, tuple[torch.UntypedStorage, dict[PageRun, int]]] = {}
        for group, caches in enumerate(groups):
            first = sum(pages_per_block[:group])
            for column in range(first, first + pages_per_block[group]):
                for layer, cache in enumerate(caches):
                    storage, self.device = cache.untyped_storage(), cache.device
                    _, layers_by_run = allocations.setdefault(storage.data_ptr(), (storage, {}))
                    for run in _runs(cache, column):
                        layers_by_run.setdefault(run, layer)
        self.order = [(run.column, layer, run.size) for _, runs in allocations.values() for run, layer in runs.items()]
        """The page, the layer and the size of each run of bytes in a block. The order depends on which layers the engine has
        allocated together, so a layout must include it (INV-SAME)."""
        unit_bytes = gcd(*(gcd(run.offset, run.stride, run.size) for _, runs in allocations.values() for run in runs))
        self._runs = [(storage, list(runs)) for storage, runs in allocations.values()]
        self._on_gpu: GpuCache | None = None
        self._allocations: list[CacheAllocation] = []
        self.block_bytes = 0
        for storage, runs in allocations.values():
            memory = torch.empty(0, dtype=torch.uint8, device=self.device).set_(storage)
            self._allocations.append(CacheAllocation(memory, list(runs), unit_bytes, self.block_bytes))
            self.block_bytes = self._allocations[-1].bytes_in_block.stop

    def use_gpu(self, gpu: Gpu | None) -> None:
        """Describes the cache to the GPU transport; `None` releases that.

        Raises:
            hearth.Error: The cache is not in the memory of that GPU.
        """
        allocations = [(storage.data_ptr(), storage.nbytes(), storage) for storage, _ in self._runs]
        runs = [(at, run.column, run.offset, run.stride, run.size) for at, (_, own) in enumerate(self._runs) for run in own]
        self._on_gpu = gpu and GpuCache(gpu, allocations, runs, columns=sum(self._pages_per_block), null_page=0)

    def gpu_blocks(self, pages: Sequence[Sequence[int]], count: int) -> list[GpuBlock]:
        """Returns the buffers of `count` keys for the GPU transport, among which the pages are divided evenly."""
        assert self._on_gpu is not None, "use_gpu is called first"
        return self._on_gpu.blocks(self._by_block(pages).ravel().tolist(), count)

    def current_stream(self) -> int:
        """Returns the `cudaStream_t` in which PyTorch queues work for the cache's GPU now."""
        return torch.cuda.current_stream(self.device).cuda_stream

    def last_block(self, page_count: int) -> list[list[int]]:
        """Returns the page numbers of each group for a block in the last pages of the cache."""
        numbers = iter(range(page_count - 1, 0, -1))
        return [list(islice(numbers, count)) for count in self._pages_per_block]

    def gather(self, pages: Sequence[Sequence[int]], buffer: torch.Tensor) -> None:
        """Copies blocks to a buffer of their size. `pages` are the page numbers of each group, block by block."""
        numbers = torch.from_numpy(self._by_block(pages))
        if self.device.type != "cpu":
            # A copy from memory that is not pinned may make the engine's thread wait for its stream.
            numbers = numbers.pin_memory().to(self.device, non_blocking=True)
        if len(self._allocations) == 1:
            (allocation,) = self._allocations
            torch.index_select(allocation.units, 0, allocation.index(numbers), out=allocation.as_units(buffer))
            return
        rows = buffer.view(-1, self.block_bytes)
        for allocation in self._allocations:
            units = allocation.units.index_select(0, allocation.index(numbers))
            rows[:, allocation.bytes_in_block] = units.view(torch.uint8).view(len(rows), -1)

    def scatter(self, buffer: torch.Tensor, pages: Sequence[Sequence[int]]) -> None:
        """Copies the blocks in a buffer to their pages. It never writes page 0, which all requests share."""
        by_block = self._by_block(pages)
        # The numbers are not pinned: while a step is queued, PyTorch would allocate new pinned memory for every batch.
        numbers, rows = torch.from_numpy(by_block).to(self.device, non_blocking=True), buffer.view(-1, self.block_bytes)
        for allocation in self._allocations:
            index, units = allocation.index(numbers), allocation.as_units(rows[:, allocation.bytes_in_block].contiguous())
            if not by_block.all():
                # Selected on the host, because a mask on the device would make this thread wait for it.
                wanted = torch.from_numpy(np.flatnonzero(by_block[:, allocation.columns])).to(self.device, non_blocking=True)
                index, units = index.index_select(0, wanted), units.index_select(0, wanted)
            allocation.units.index_copy_(0, index, units)

    def _by_block(self, pages: Sequence[Sequence[int]]) -> np.ndarray:
        """*Shape* of the result: blocks, and the page numbers of all groups for one."""
        groups = zip(pages, self._pages_per_block, strict=True)
        arrays = [np.array(numbers, np.int64).reshape(-1, count) for numbers, count in groups]
        return arrays[0] if len(arrays) == 1 else np.hstack(arrays)


def wait_for_device(device: torch.device) -> None:
    """Waits for the work in the current stream of a device."""
    if device.type != "cpu":
        torch.accelerator.current_stream(device).synchronize()


def memory_order(cache: torch.Tensor) -> list[int]:
    """Returns the dimensions within a page that have several elements, from the innermost in memory to the outermost."""
    return sorted((dimension for dimension in range(1, cache.dim()) if cache.shape[dimension] > 1), key=cache.stride)


def _runs(cache: torch.Tensor, column: int) -> list[PageRun]:
    """Returns the contiguous pieces of a layer's page, in the order of their memory."""
    size, offsets = 1, [cache.storage_offset()]
    for dimension in memory_order(cache):
        count, stride = cache.shape[dimension], cache.stride(dimension)
        if stride == size and len(offsets) == 1:
            size *= count
        else:
            offsets = [index * stride + offset for index in range(count) for offset in offsets]
    scale = cache.element_size()
    return [PageRun(column, offset * scale, cache.stride(0) * scale, size * scale) for offset in offsets]
