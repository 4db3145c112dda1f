"""The CPU's access to the memory of the fake GPU, which has the same addresses on the host."""

import sys
from typing import Any

import torch


def on_host(value: Any) -> Any:
    """Returns a tensor on the CPU that shares the memory of a tensor on the GPU. Returns any other value unchanged."""
    if not isinstance(value, torch.Tensor) or not value.is_cuda:
        return value
    storage = value.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), torch.device("cpu"), storage.nbytes())
    return torch.empty(0, dtype=value.dtype, device="cpu").set_(storage, value.storage_offset(), value.shape, value.stride())


def compute_copies_on_host() -> None:
    """Gives an effect to the operations of PyTorch with which Hearth's portable path and self-test move and compare pages."""
    for name in "index_select", "addcmul", "equal":
        _repeat_on_host(torch, name)
    for name in "index_select", "index_copy_", "contiguous", "__setitem__":
        _repeat_on_host(torch.Tensor, name)


def _repeat_on_host(owner: object, name: str) -> None:
    """Makes the CPU repeat Hearth's calls of an operation. The call for CUDA checks the arguments and allocates the result."""
    operation = getattr(owner, name)

    def call(*arguments: Any, **options: Any) -> Any:
        result = operation(*arguments, **options)
        caller = sys._getframe(1).f_globals.get("__name__", "")
        if not arguments[0].is_cuda or not caller.startswith("hearth."):
            return result

        torch.cuda.current_stream().synchronize()
        computed = operation(*map(on_host, arguments), **{key: on_host(value) for key, value in options.items()})
        if not isinstance(result, torch.Tensor):
            return computed
        if computed.data_ptr() != result.data_ptr():
            on_host(result).copy_(computed)
        return result

    setattr(owner, name, call)
