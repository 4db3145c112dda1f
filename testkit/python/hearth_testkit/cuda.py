"""GPU memory for tests, through a few CUDA driver functions. The driver may be the fake one."""

import ctypes
from collections.abc import Callable
from ctypes import byref, c_int, c_size_t, c_uint, c_uint64, c_void_p
from functools import partial
from typing import Any

from .tensors import CUDA, vector

NON_BLOCKING = 1


class Driver:
    """A CUDA driver, with the context of one GPU in this thread."""

    def __init__(self, library: str, ordinal: int = 0) -> None:
        self._library = ctypes.CDLL(library)
        context = c_void_p()
        self.cuInit(c_uint(0))
        self.cuDevicePrimaryCtxRetain(byref(context), c_int(ordinal))
        self.cuCtxPushCurrent_v2(context)

    def count_gpus(self) -> int:
        """Returns the number of GPUs that this process can use."""
        count = 0
        while self._library.cuDeviceGet(byref(c_int()), c_int(count)) == 0:
            count += 1
        return count

    def __getattr__(self, name: str) -> Callable[..., None]:
        return partial(self._call, name)

    def _call(self, name: str, *given: Any) -> None:
        answer = getattr(self._library, name)(*given)
        if answer != 0:
            raise RuntimeError(f"{name} returned {answer}")


class Memory:
    """Bytes on the GPU, written asynchronously in a dedicated stream."""

    def __init__(self, driver: Driver, content: bytes) -> None:
        self.driver, self.length = driver, len(content)
        self._stream, address = c_void_p(), c_uint64()
        driver.cuStreamCreate(byref(self._stream), c_uint(NON_BLOCKING))
        driver.cuMemAlloc_v2(byref(address), c_size_t(self.length))
        self.address = address.value
        self.write(content)

    def write(self, content: bytes) -> None:
        """Starts overwriting the memory with `content`."""
        self._content = content
        self.driver.cuMemcpyHtoDAsync_v2(c_uint64(self.address), content, c_size_t(self.length), self._stream)

    def wait(self) -> None:
        """Waits until the bytes are written."""
        self.driver.cuStreamSynchronize(self._stream)

    def free(self) -> None:
        """Releases the memory and its stream."""
        self.driver.cuStreamSynchronize(self._stream)
        self.driver.cuMemFree_v2(c_uint64(self.address))
        self.driver.cuStreamDestroy_v2(self._stream)

    def __bytes__(self) -> bytes:
        buffer = ctypes.create_string_buffer(self.length)
        self.driver.cuMemcpyDtoHAsync_v2(buffer, c_uint64(self.address), c_size_t(self.length), self._stream)
        self.driver.cuStreamSynchronize(self._stream)
        return buffer.raw


class Array(Memory):
    """An array with the interface of Numba's arrays."""

    is_read_only = False
    strides: tuple[int, ...] | None = None

    @property
    def __cuda_array_interface__(self) -> dict[str, Any]:
        return {
            "shape": (self.length // 4,),
            "typestr": "<f4",
            "data": (self.address, self.is_read_only),
            "strides": self.strides,
            "stream": self._stream.value,
            "version": 3,
        }


class Tensor(Memory):
    """A tensor with DLPack support, like those of torch."""

    def __dlpack_device__(self) -> tuple[int, int]:
        return CUDA, 0

    def __dlpack__(self, stream: int) -> object:
        event = c_void_p()
        self.driver.cuEventCreate(byref(event), c_uint(0))
        self.driver.cuEventRecord(event, self._stream)
        self.driver.cuStreamWaitEvent(c_void_p(stream), event, c_uint(0))
        self.driver.cuEventDestroy_v2(event)
        capsule, self._kept = vector(self.address, self.length, CUDA)
        return capsule


class Pieces:
    """A block that consists of several pieces on a GPU."""

    def __init__(self, driver: Driver, content: bytes) -> None:
        length = len(content) // 8
        self.pieces = [Tensor(driver, content[part * length :][:length]) for part in range(8)]

    def __bytes__(self) -> bytes:
        return b"".join(map(bytes, self.pieces))
