"""The two SGLang methods that the linker wraps.

Segments end at fixed prompt positions, but a lookup starts where the engine's prefix cache ends, and a save covers one radix
tree node. SGLang does not pass these positions to a linker, so two wrappers record them. A wrong position costs only hits,
because a segment's key is its last page's hash (INV-SAME).
"""

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import torch
from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinkerWrapper

from ...patches.table import SGLANG_LINKER_POSITIONS
from ...patches.wrapping import Patch, Patches


@dataclass(frozen=True)
class LookupCaller:
    """The origin of a lookup."""

    wrapper: UnifiedCacheLinkerWrapper
    tokens_before: int
    """Number of prompt tokens before the lookup's pages."""


@dataclass(frozen=True)
class WrappedCall:
    """A running call to a wrapped method. Its arguments are read only later, within the linker's `Guard`."""

    wrapper: UnifiedCacheLinkerWrapper
    argument: Any
    """A lookup's request, or a save's tree node."""


_lookup_call: ContextVar[WrappedCall] = ContextVar("the caller of a lookup, and its request")
_save_call: ContextVar[WrappedCall] = ContextVar("the caller of a save, and its node")


def caller_of_lookup() -> LookupCaller:
    """Returns the SGLang object that has requested the current lookup, and the lookup's position in its prompt.

    This works only within `HearthLinker.submit_lookup`, around which the wrapper from `install_hooks` records both.
    """
    call = _lookup_call.get()
    return LookupCaller(call.wrapper, tokens_before=call.argument.prefix_len)


def slots_up_to_save() -> torch.Tensor:
    """Returns each token's position in the device pool, from the start of the prompt to the end of the current save.

    This works only within `HearthLinker.offload`, around which the wrapper from `install_hooks` records the saved node.
    SGLang keeps all these tokens in place until the save has finished.
    """
    call = _save_call.get()
    return call.wrapper.cache.path_device_indices(call.argument)


def install_hooks() -> None:
    """Wraps the two methods from which SGLang calls the linker, for `caller_of_lookup` and `slots_up_to_save`.

    Raises:
        InterfaceError: A method is missing, or has other parameters.
    """
    Patches(
        SGLANG_LINKER_POSITIONS,
        Patch(UnifiedCacheLinkerWrapper, "prefetch", _prefetch_request),
        Patch(UnifiedCacheLinkerWrapper, "_offload_node", _save_node),
    )


def _prefetch_request(prefetch: Callable[..., Any], self: Any, req: Any, *args: Any, **kwargs: Any) -> Any:
    token = _lookup_call.set(WrappedCall(self, req))
    try:
        return prefetch(self, req, *args, **kwargs)
    finally:
        _lookup_call.reset(token)


def _save_node(offload_node: Callable[..., Any], self: Any, node_id: Any, *args: Any, **kwargs: Any) -> Any:
    token = _save_call.set(WrappedCall(self, node_id))
    try:
        return offload_node(self, node_id, *args, **kwargs)
    finally:
        _save_call.reset(token)
