"""The GPU transport without a GPU: the fake CUDA driver runs the real kernel on tensors in the memory of the host.

As a program, it is the child process of the self-test, with the fault in the variable `FAKE_CUDA_FAULT`.
"""

import ctypes
import os
import sys
import time
from ctypes import c_size_t, c_uint64, c_void_p
from pathlib import Path
from typing import Any

import pytest

from hearth import GpuCache
from hearth.engine.device import pages, self_test, transport
from hearth_testkit.cuda import Driver

LIBRARY = str(Path(os.environ["HEARTHD"]).with_name("libhearth_fake_cuda.so"))


class FakeGpu:
    """Makes the adapter take the CPU for the first GPU of the fake driver. Work in the engine's stream is deferred."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self._library = ctypes.CDLL(LIBRARY)
        self._driver = Driver(LIBRARY)
        self.inject("Reset")
        patch.setattr(transport, "is_nvidia", lambda _: True)
        patch.setattr(pages.CachePages, "current_stream", lambda _: 0)
        patch.setattr(pages, "GpuCache", self._adopt)
        patch.setattr(self_test, "CHILD_COMMAND", [sys.executable, __file__])

    def inject(self, fault: str) -> None:
        """Starts a `DriverFault` in this process."""
        self._library.hearth_fake_cuda_control(fault.encode(), c_uint64(0))

    def finish_step(self) -> None:
        """Runs the work in the engine's stream, which the CPU's next writes to the cache must follow."""
        self._driver.cuStreamSynchronize(c_void_p(0))

    def _adopt(self, gpu: Any, allocations: list[tuple[int, int, object]], *arguments: Any, **options: Any) -> GpuCache:
        for address, length, _ in allocations:
            self._library.hearth_fake_cuda_adopt(c_size_t(0), c_uint64(address), c_size_t(length))
        return GpuCache(gpu, allocations, *arguments, **options)


def shorten_self_test(patch: pytest.MonkeyPatch) -> None:
    """Makes the self-test run without its child process and with small pages. `test_gpu_transport.py` covers the whole test."""
    patch.setattr(self_test, "check_in_child", lambda *_: self_test.SelfTestResult())
    patch.setattr(self_test, "PAGE_BYTES", 16 << 10)


if __name__ == "__main__":
    fault = os.environ.get("FAKE_CUDA_FAULT", "Reset")
    FakeGpu(pytest.MonkeyPatch()).inject(fault)
    if fault == "Hangs":
        time.sleep(600)
    if fault == "Crashes":
        os.abort()
    self_test.main()
