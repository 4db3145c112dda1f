"""Substitutes for the streams, events and copies with which vLLM's `OffloadingConnector` reaches a GPU.

`--worker-extension-cls offloading_on_cpu.Extension` makes each worker import this module. The copies end before they return,
so the tests cannot find a missing wait for a GPU.
"""

import ctypes
from contextlib import nullcontext
from importlib.util import find_spec
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import torch
from vllm.v1.worker.cpu_worker import CPUWorker


class Extension:
    """Adds nothing to a worker."""


def copy_blocks(sources: torch.Tensor, destinations: torch.Tensor, sizes: torch.Tensor, **_: Any) -> None:
    for source, destination, size in zip(sources.tolist(), destinations.tolist(), sizes.tolist(), strict=True):
        ctypes.memmove(destination, source, size)


def completed_event(**_: Any) -> Mock:
    return Mock(query=lambda: True, elapsed_time=lambda _: 1.0)


DEVICE = SimpleNamespace(Stream=Mock, current_stream=Mock, stream=nullcontext, is_xpu=lambda: False)
TORCH = SimpleNamespace(**vars(torch) | {"Event": completed_event, "accelerator": DEVICE})

# The worker for CPUs ignores sleep, but would refuse to release its cache.
CPUWorker.discard = lambda self, tags: None

if find_spec("vllm.v1.kv_offload.cpu.gpu_worker"):
    from vllm.v1.kv_offload.cpu import gpu_worker, spec

    gpu_worker.torch = TORCH
    gpu_worker.current_platform = DEVICE
    gpu_worker.ops = SimpleNamespace(swap_blocks_batch=copy_blocks)
    spec.current_platform = Mock()
    # Release 0.31 takes the rank of a worker from its device.
    torch.accelerator.current_device_index = torch.distributed.get_rank
    handler = gpu_worker.SingleDirectionOffloadingHandler
    handler.__init__ = patch.object(torch.Tensor, "is_cuda", new=True)(handler.__init__)
else:
    # Since 0.36, each platform registers its copies.
    from vllm.platforms import PlatformEnum
    from vllm.v1.kv_offload.cpu.engines import torch as copies
    from vllm.v1.kv_offload.cpu.platforms.base import DeviceRuntime, RuntimeCapabilities
    from vllm.v1.kv_offload.cpu.platforms.factory import DeviceRuntimeFactory

    class CpuRuntime(DeviceRuntime):
        capabilities = RuntimeCapabilities(cpu_offload=True, shared_region=True)

        def create_copy_engine(self, *, device_to_cpu: bool, **_: Any) -> copies.TorchCopyEngine:
            return copies.TorchCopyEngine(copies.TorchEngineConfig(DEVICE, copy_blocks), device_to_cpu=device_to_cpu)

    copies.torch = TORCH
    DeviceRuntimeFactory.register(PlatformEnum.CPU, __name__, "CpuRuntime")
