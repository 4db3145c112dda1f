"""The command `sglang`, with substitutes for the parts of HiCache that need a GPU. Usage: cpu_shim.py serve MODEL FLAG...

The shim replaces the package of SGLang's kernels, streams and events, pinned memory, and the two copies between the model's
cache and host memory. The HTTP server, the scheduler, the model, the radix tree, the cache controller with its threads, and
Hearth's backend are unchanged. The copies end before they return, so the tests cannot find a missing wait for a GPU.
"""

import os
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from importlib.machinery import ModuleSpec
from importlib.metadata import version
from types import ModuleType
from typing import Any, NoReturn, Self

import numpy as np
import torch
from torch import Tensor


class MissingKernels(ModuleType):
    """The package `sgl_kernel`. SGLang can import every kernel from it, but a call fails."""

    def __init__(self) -> None:
        super().__init__("sgl_kernel")
        self.__spec__ = ModuleSpec("sgl_kernel", None)
        self.__path__ = []

    def __getattr__(self, name: str) -> Callable[..., NoReturn]:
        if name.startswith("__"):
            raise AttributeError(name)

        def fail(*_: Any, **__: Any) -> NoReturn:
            raise NotImplementedError(f"sgl_kernel.{name} is not installed")

        return fail


class CompletedEvent:
    """An event of a device whose work is always complete."""

    def __init__(self, *_: Any, **__: Any) -> None:
        pass

    def record(self, stream: Any = None) -> None:
        pass

    def wait(self, stream: Any = None) -> None:
        pass

    def synchronize(self) -> None:
        pass

    def query(self) -> bool:
        return True

    def elapsed_time(self, end: Self) -> float:
        """Returns one millisecond, because SGLang divides by this time."""
        return 1.0


class IdleStream:
    """A stream of a device whose work is always complete."""

    def __init__(self, *_: Any, **__: Any) -> None:
        pass

    def wait_stream(self, stream: Self) -> None:
        pass

    def wait_event(self, event: CompletedEvent) -> None:
        pass

    def synchronize(self) -> None:
        pass

    def record_event(self, event: CompletedEvent | None = None) -> CompletedEvent:
        return event or CompletedEvent()


def install() -> None:
    """Installs the substitutes. Must precede all other imports of SGLang."""
    os.environ["SGLANG_USE_CPU_ENGINE"] = "1"
    kernels = MissingKernels()
    for module in ("sgl_kernel", "sgl_kernel.kvcacheio", "sgl_kernel.mamba", "sgl_kernel.speculative"):
        sys.modules[module] = kernels
    torch.cpu.Event = CompletedEvent
    torch.cpu.Stream = IdleStream
    torch.cpu.current_stream = IdleStream

    from sglang.srt.mem_cache import memory_pool_host
    from sglang.srt.mem_cache.pool_host import base, common, dsa, mamba, mha, mla

    common.ALLOC_MEMORY_FUNCS["cpu"] = allocate_unpinned
    # SGLang would refuse to start with less than 10 GiB of free memory.
    base.HICACHE_HOST_MEMORY_RESERVE_BYTES = 0
    for pools in (dsa, mamba, memory_pool_host, mha, mla):
        pools.transfer_kv_per_layer_direct_pf_lf = copy_layer_to_device
        pools.transfer_kv_all_layer_direct_lf_pf = copy_layers_to_host
    if version("sglang").startswith("0.5."):
        allocate_without_triton()


def allocate_without_triton() -> None:
    """Replaces the two kernels that assign slots. Unlike later releases, SGLang 0.5 launches them on a CPU too."""
    from sglang.srt.mem_cache.allocator import paged

    def extend(prefix_lens: Tensor, seq_lens: Tensor, last: Tensor, free: Tensor, slots: Tensor, _: int, page_size: int) -> None:
        paged.alloc_extend_naive(prefix_lens, seq_lens, last, free, slots, page_size, "cpu")

    # A kernel is indexed by its grid.
    paged.alloc_extend_kernel = defaultdict(lambda: extend)
    paged.alloc_decode_kernel = defaultdict(lambda: lambda seq_lens, *others: extend(seq_lens - 1, seq_lens, *others))


def allocate_unpinned(shape: tuple[int, ...], dtype: torch.dtype, **_: Any) -> Tensor:
    return torch.empty(shape, dtype=dtype)


def copy_layer_to_device(
    src_ptrs: list[Tensor], dst_ptrs: list[Tensor], src_indices: Tensor, dst_indices: Tensor, layer_id: int, page_size: int
) -> None:
    for host, device in zip(src_ptrs, dst_ptrs, strict=True):
        for host_page, device_page in pages_of(host[:, layer_id], src_indices, device, dst_indices, page_size):
            device_page[:] = host_page


def copy_layers_to_host(
    src_ptrs: list[Tensor], dst_ptrs: list[Tensor], src_indices: Tensor, dst_indices: Tensor, page_size: int
) -> None:
    host_layers = [layer for host in dst_ptrs for layer in host.unbind(1)]
    for host, device in zip(host_layers, src_ptrs, strict=True):
        for host_page, device_page in pages_of(host, dst_indices, device, src_indices, page_size):
            host_page[:] = device_page


def pages_of(
    host: Tensor, host_slots: Tensor, device: Tensor, device_slots: Tensor, page_size: int
) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yields the bytes of some pages of a layer in both memories. `host` has a row for each page, and `device` for each slot."""
    host_bytes = host.view(torch.uint8).view(len(host), page_size, -1).numpy()
    device_bytes = device.view(torch.uint8).view(len(device), -1).numpy()
    for host_slot, device_slot in zip(host_slots[::page_size].tolist(), device_slots[::page_size].tolist(), strict=True):
        yield host_bytes[host_slot // page_size], device_bytes[device_slot : device_slot + page_size]


# The scheduler's process imports this file again, and needs the substitutes too.
install()

if __name__ in ("__main__", "__mp_main__"):
    from hearth.sglang import install_plugin

    # The tests import Hearth from a folder, which has no entry point for SGLang.
    install_plugin()

if __name__ == "__main__":
    from sglang.cli.main import main

    main()
