"""Tensors with DLPack support and without the buffer protocol, like those of torch."""

import ctypes
from typing import Any

import numpy as np

CPU, CUDA = 1, 2


class Tensor:
    """An array that is accessible only by DLPack, and reports a given device."""

    def __init__(self, array: np.ndarray[Any, Any], device: int = CPU) -> None:
        self.array = array
        self.device = device

    def __dlpack_device__(self) -> tuple[int, int]:
        return self.device, 0

    def __dlpack__(self, stream: int | None = None) -> object:
        return self.array.__dlpack__()


class Managed(ctypes.Structure):
    """The `DLManagedTensor` of a byte vector."""

    _fields_ = [
        ("data", ctypes.c_void_p),
        ("device_type", ctypes.c_int32),
        ("device_id", ctypes.c_int32),
        ("dimensions", ctypes.c_int32),
        ("type_code", ctypes.c_uint8),
        ("type_bits", ctypes.c_uint8),
        ("type_lanes", ctypes.c_uint16),
        ("shape", ctypes.POINTER(ctypes.c_int64)),
        ("strides", ctypes.POINTER(ctypes.c_int64)),
        ("byte_offset", ctypes.c_uint64),
        ("context", ctypes.c_void_p),
        ("deleter", ctypes.c_void_p),
    ]


def vector(address: int | None, length: int, device: int) -> tuple[object, object]:
    """Returns a capsule with a byte vector, and the objects that must exist as long as the capsule."""
    shape = (ctypes.c_int64 * 1)(length)
    managed = Managed(address, device, 0, 1, 1, 8, 1, shape, None, 0, None, None)
    make = ctypes.pythonapi.PyCapsule_New
    make.restype, make.argtypes = ctypes.py_object, [ctypes.c_void_p, ctypes.c_char_p, ctypes.c_void_p]
    return make(ctypes.addressof(managed), b"dltensor", None), (shape, managed)


class Freed:
    """A tensor with freed memory, like a torch tensor after its storage was resized to zero."""

    def __dlpack_device__(self) -> tuple[int, int]:
        return CPU, 0

    def __dlpack__(self) -> object:
        capsule, self._kept = vector(None, 256 << 10, CPU)
        return capsule
