"""Indexed copies between a worker's cache pages and consecutive blocks in a buffer on the same device. The module also
describes the same bytes to the GPU transport.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import gcd
from typing import NamedTuple

import numpy as np
import torch

from ... import Gpu, GpuBlock, GpuCache

ELEMENT_TYPES = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""The types as which bytes are copied, by their size. Wider ones are faster."""
GATHER_BYTES_MAX = 64 << 20
"""Maximum temporary device memory for `CachePages.gather`, unless a single block needs more."""
INDEX_BYTES_PER_UNIT = 16
"""Device memory that `CacheAllocation.index` takes for each unit: its page and its index."""


@dataclass(frozen=True)
class PageRun:
    """Contiguous bytes of one layer's page. *Units*: bytes."""

    column: int
    """Index into a block's page numbers."""
    offset: int
    """Start in the allocation for page 0."""
    stride: int
    """Distance between two pages."""
    size: int


class AllocationRuns(NamedTuple):
    """One engine allocation, and a block's runs in it."""

    storage: torch.UntypedStorage
    layers_by_run: dict[PageRun, int]
    """The runs in block order, each with its layer's position in the layer group."""


class CacheAllocation:
    """One allocation in the engine's cache, viewed as an array of equal-sized *units*.

    Every page run consists of whole units, so one indexed copy can move pages for many layers.
    """

    def __init__(self, memory: torch.Tensor, runs: list[PageRun], unit_bytes: int, first_byte: int) -> None:
        """Prepares the tables from which `index` computes the positions of a block's units.

        `memory` covers the whole allocation, and `runs` are a block's pieces in it. `first_byte` is the offset at which these
        pieces start in a stored block.
        """
        # The widest type of which a unit has a whole number.
        element_type = ELEMENT_TYPES[gcd(unit_bytes, max(ELEMENT_TYPES))]
        unit_count = len(memory) // unit_bytes
        self.units = memory[: unit_count * unit_bytes].view(element_type).view(unit_count, -1)
        """*Shape*: units, and the elements of one."""
        self.bytes_in_block = slice(first_byte, first_byte + sum(run.size for run in runs))

        # These arrays have one element per unit in a block, holding the values for that unit's run.
        units_per_run = [run.size // unit_bytes for run in runs]
        self.columns = np.repeat([run.column for run in runs], units_per_run)
        offsets = np.concatenate([np.arange(run.offset, run.offset + run.size, unit_bytes) for run in runs])
        strides = np.repeat([run.stride for run in runs], units_per_run)

        # The tables count units instead of bytes.
        self._host_tables = (self.columns, offsets // unit_bytes, strides // unit_bytes)
        self._device_tables: list[torch.Tensor] = []

    def upload_tables(self) -> list[torch.Tensor]:
        """Returns the columns, the offsets and the strides of a block's units on the device. Only the first call copies them."""
        if not self._device_tables:
            self._device_tables = [torch.from_numpy(table).to(self.units.device) for table in self._host_tables]
        return self._device_tables

    def index(self, pages: torch.Tensor) -> torch.Tensor:
        """Returns the indices into `units` that cover the given blocks, in storage order.

        *Shape* of `pages`: (blocks, page numbers per block).
        """
        columns, offsets, strides = self.upload_tables()
        # PyTorch broadcasts a single column to all units.
        page_of_unit = pages if pages.shape[1] == 1 else pages.index_select(1, columns)
        # One kernel computes `offset + page * stride`.
        return torch.addcmul(offsets, page_of_unit, strides).view(-1)

    def as_units(self, rows: torch.Tensor) -> torch.Tensor:
        """Returns a view of the contiguous bytes `rows` with the element type and the row length of `units`, for an indexed
        copy.
        """
        return rows.view(self.units.dtype).view(-1, self.units.shape[1])


class CachePages:
    """A worker's layer caches that are stored together, and the copies between their pages and blocks.

    A block holds one or more pages from each layer, in memory order. An engine has one allocation for all layers, or one for
    each. One indexed copy serves all layers, groups and requests in an allocation. All operations are queued in the current
    stream.
    """

    def __init__(self, groups: list[list[torch.Tensor]], pages_per_block: list[int]) -> None:
        """Locates a block's bytes in the engine's memory.

        `groups` holds each layer's cache, grouped by layers that share page numbers. *Shape* of each cache: (pages, page
        content). `pages_per_block` holds each group's page count per block.
        """
        self._pages_per_block = pages_per_block
        self._on_gpu: GpuCache | None = None
        self._runs = _runs_by_allocation(groups, pages_per_block)
        layers = [cache for caches in groups for cache in caches]
        self.device = layers[-1].device

        self.order: list[tuple[int, int, int]] = []
        """The page, the layer and the size of each run of bytes in a block. The order depends on which layers the engine has
        allocated together, so a layout must include it (INV-SAME)."""
        # The largest unit size to which every run's start and end are aligned, in all pages.
        unit_bytes = 0
        for allocation in self._runs:
            for run, layer in allocation.layers_by_run.items():
                self.order.append((run.column, layer, run.size))
                unit_bytes = gcd(unit_bytes, run.offset, run.stride, run.size)

        self._allocations: list[CacheAllocation] = []
        self.block_bytes = 0
        for storage, layers_by_run in self._runs:
            # This is a view of the whole allocation, not a copy.
            memory = torch.empty(0, dtype=torch.uint8, device=self.device).set_(storage)
            self._allocations.append(CacheAllocation(memory, list(layers_by_run), unit_bytes, first_byte=self.block_bytes))
            self.block_bytes = self._allocations[-1].bytes_in_block.stop

        # `gather` needs the indices of one allocation at a time, and also a copy of its units if there are several allocations.
        copied_bytes = unit_bytes if len(self._allocations) > 1 else 0
        unit_count = max(len(each.columns) for each in self._allocations)
        self._gathered_blocks_max = max(1, GATHER_BYTES_MAX // (unit_count * (INDEX_BYTES_PER_UNIT + copied_bytes)))

    def upload_tables(self) -> None:
        """Copies the index tables to the device, so that the first transfer does not wait for that.

        The constructor takes no device memory, because it runs before the worker has released its reservation.
        """
        for allocation in self._allocations:
            allocation.upload_tables()

    def use_gpu(self, gpu: Gpu | None) -> None:
        """Registers the cache's memory with the GPU transport, which `gpu_blocks` requires. `None` removes the registration.

        Raises:
            hearth.Error: The cache is not in the memory of that GPU.
        """
        if gpu is None:
            self._on_gpu = None
            return
        allocations = []
        runs = []
        for index, (storage, layers_by_run) in enumerate(self._runs):
            allocations.append((storage.data_ptr(), storage.nbytes(), storage))
            for run in layers_by_run:
                runs.append((index, run.column, run.offset, run.stride, run.size))
        self._on_gpu = GpuCache(gpu, allocations, runs, columns=sum(self._pages_per_block), null_page=0)

    def gpu_blocks(self, pages: Sequence[Sequence[int]], count: int) -> list[GpuBlock]:
        """Returns `count` buffers with which the GPU transport reads or writes pages directly, one buffer for each key.

        `pages` are the page numbers for each layer group. They are divided evenly among the buffers.
        """
        assert self._on_gpu is not None, "use_gpu is called first"
        page_numbers = self._by_block(pages).ravel().tolist()
        return self._on_gpu.blocks(page_numbers, count)

    def current_stream(self) -> int:
        """Returns the `cudaStream_t` in which PyTorch queues work for the cache's GPU now."""
        return torch.cuda.current_stream(self.device).cuda_stream

    def last_block(self, page_count: int) -> list[list[int]]:
        """Returns one block's page numbers for the self-test, by layer group.

        The block uses the last pages in a cache with `page_count` pages.
        """
        # The last pages have the greatest offsets, at which an overflow would show. Page 0 is left out, because it is never
        # written.
        descending_pages = range(page_count - 1, 0, -1)
        pages = []
        first = 0
        for count in self._pages_per_block:
            pages.append(list(descending_pages[first : first + count]))
            first += count
        return pages

    def gather(self, pages: Sequence[Sequence[int]], buffer: torch.Tensor) -> None:
        """Queues the copy of blocks from their pages to `buffer`, which is on the same device and has exactly their size.

        `pages` are the page numbers for each layer group, block by block.
        """
        numbers = torch.from_numpy(self._by_block(pages))
        if self.device.type != "cpu":
            # A copy from memory that is not pinned may make the engine's thread wait for its stream.
            numbers = numbers.pin_memory().to(self.device, non_blocking=True)

        if len(numbers) <= self._gathered_blocks_max:
            self._gather_blocks(numbers, buffer)
            return
        rows = buffer.view(-1, self.block_bytes)
        for first in range(0, len(rows), self._gathered_blocks_max):
            blocks = slice(first, first + self._gathered_blocks_max)
            self._gather_blocks(numbers[blocks], rows[blocks])

    def _gather_blocks(self, numbers: torch.Tensor, buffer: torch.Tensor) -> None:
        if len(self._allocations) == 1:
            # The units are in the order of the buffer, so they need no second copy.
            (allocation,) = self._allocations
            torch.index_select(allocation.units, 0, allocation.index(numbers), out=allocation.as_units(buffer))
            return

        rows = buffer.view(-1, self.block_bytes)
        for allocation in self._allocations:
            units = allocation.units.index_select(0, allocation.index(numbers))
            rows[:, allocation.bytes_in_block] = units.view(torch.uint8).view(len(rows), -1)
            # The next copy can then reuse this memory.
            del units

    def scatter(self, buffer: torch.Tensor, pages: Sequence[Sequence[int]]) -> None:
        """Queues the copy of the blocks in `buffer` to their pages. This is the reverse of `gather`.

        Page 0 is never written: it is a placeholder that all requests share, and marks bytes that are not wanted.
        """
        by_block = self._by_block(pages)
        has_null_page = not by_block.all()
        # The numbers are not pinned: while a step is queued, PyTorch would allocate new pinned memory for every batch.
        numbers = torch.from_numpy(by_block).to(self.device, non_blocking=True)
        rows = buffer.view(-1, self.block_bytes)
        for allocation in self._allocations:
            index = allocation.index(numbers)
            units = allocation.as_units(rows[:, allocation.bytes_in_block].contiguous())
            if has_null_page:
                # The units outside page 0 are found on the host. With a mask on the device, this thread would wait for it.
                wanted_on_host = np.flatnonzero(by_block[:, allocation.columns])
                wanted = torch.from_numpy(wanted_on_host).to(self.device, non_blocking=True)
                index = index.index_select(0, wanted)
                units = units.index_select(0, wanted)
            allocation.units.index_copy_(0, index, units)

    def _by_block(self, pages: Sequence[Sequence[int]]) -> np.ndarray:
        """Rearranges the per-group page numbers into a table with one row for each block.

        A row has the block's pages in the first layer group, then those in the second, and so on. `PageRun.column` indexes
        it.
        """
        groups = zip(pages, self._pages_per_block, strict=True)
        arrays = [np.array(numbers, np.int64).reshape(-1, count) for numbers, count in groups]
        return arrays[0] if len(arrays) == 1 else np.hstack(arrays)


def wait_for_device(device: torch.device) -> None:
    """Waits for the work in a device's current stream."""
    if device.type != "cpu":
        torch.accelerator.current_stream(device).synchronize()


def memory_order(cache: torch.Tensor) -> list[int]:
    """Returns the dimensions within a page that have several elements, from the innermost in memory to the outermost."""
    # The stride of a dimension with one element is arbitrary.
    dimensions = [dimension for dimension in range(1, cache.dim()) if cache.shape[dimension] > 1]
    return sorted(dimensions, key=cache.stride)


def _runs_by_allocation(groups: list[list[torch.Tensor]], pages_per_block: list[int]) -> list[AllocationRuns]:
    """Returns the runs (contiguous pieces) of one block in all layers, grouped by the allocation that contains them.

    The arguments match the `CachePages` constructor.
    """
    by_address: dict[int, AllocationRuns] = {}
    for group, caches in enumerate(groups):
        first_column = sum(pages_per_block[:group])
        for column in range(first_column, first_column + pages_per_block[group]):
            for layer, cache in enumerate(caches):
                storage = cache.untyped_storage()
                allocation = by_address.setdefault(storage.data_ptr(), AllocationRuns(storage, {}))
                for run in _runs(cache, column):
                    # A cache that several layers share is stored once.
                    allocation.layers_by_run.setdefault(run, layer)
    return list(by_address.values())


def _runs(cache: torch.Tensor, column: int) -> list[PageRun]:
    """Returns the contiguous pieces of one page in a layer's `cache`, in memory order.

    A page has several pieces if its bytes are not adjacent, for example if all keys in the cache precede all values. `column`
    is the page's position in its block.
    """
    # These count elements, as PyTorch does.
    run_length = 1
    run_offsets = [cache.storage_offset()]
    for dimension in memory_order(cache):
        count = cache.shape[dimension]
        stride = cache.stride(dimension)
        # After the first gap, an outer dimension only repeats the runs, and cannot lengthen them.
        is_contiguous = stride == run_length and len(run_offsets) == 1
        if is_contiguous:
            run_length *= count
        else:
            # All runs so far repeat for each index of this dimension.
            run_offsets = [index * stride + offset for index in range(count) for offset in run_offsets]

    element_bytes = cache.element_size()
    stride_bytes = cache.stride(0) * element_bytes
    return [PageRun(column, offset * element_bytes, stride_bytes, run_length * element_bytes) for offset in run_offsets]
