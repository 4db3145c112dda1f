"""The command `sglang`, with substitutes for the parts of HiCache that need a GPU. Usage: cpu_shim.py serve MODEL FLAG...

The shim replaces the package of SGLang's kernels, streams and events, pinned memory, and the two copies between the model's
cache and host memory. The HTTP server, the scheduler, the model, the radix tree, the cache controller with its threads, and
Hearth's backend are unchanged. The copies end before they return, so the tests cannot find a missing wait for a GPU.
"""

import os
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, NoReturn, Self

import torch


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

    from sglang.srt.mem_cache.pool_host import base, common, mha

    common.ALLOC_MEMORY_FUNCS["cpu"] = allocate_unpinned
    # SGLang would refuse to start with less than 10 GiB of free memory.
    base.HICACHE_HOST_MEMORY_RESERVE_BYTES = 0
    mha.MHATokenToKVPoolHost.load_to_device_per_layer = copy_layer_to_device
    mha.MHATokenToKVPoolHost.backup_from_device_all_layer = copy_layers_to_host


def allocate_unpinned(shape: tuple[int, ...], dtype: torch.dtype, **_: Any) -> torch.Tensor:
    return torch.zeros(shape, dtype=dtype)


def copy_layer_to_device(
    pool: Any, device_pool: Any, host_indices: torch.Tensor, device_indices: torch.Tensor, layer: int, *_: Any, **__: Any
) -> None:
    for host, device in buffers_of(pool, layer):
        device[device_indices] = host[host_indices].view(-1, *device.shape[1:])


def copy_layers_to_host(pool: Any, device_pool: Any, host_indices: torch.Tensor, device_indices: torch.Tensor, *_: Any) -> None:
    for layer in range(pool.layer_num):
        for host, device in buffers_of(pool, layer):
            host[host_indices] = device[device_indices].view(-1, *host.shape[1:])


def buffers_of(pool: Any, layer: int) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """Returns a layer's keys and its values, each in host memory and in the model's cache. The first dimension is the token."""
    assert pool.layout == "page_first", pool.layout
    keys = pool.k_buffer[:, layer], pool.device_k_buffers[layer]
    values = pool.v_buffer[:, layer], pool.device_v_buffers[layer]
    return [keys, values]


# The scheduler's process imports this file again, and needs the substitutes too.
install()

if __name__ == "__main__":
    from sglang.cli.main import main

    main()
