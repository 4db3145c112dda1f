"""The three methods of SGLang that the linker wraps.

Segments end at fixed positions of a prompt, but a lookup begins where the engine's own cache ends, and a save has one node of
the radix tree. SGLang does not pass these positions to a linker, so two wrappers record them. A wrong position costs only hits,
because the key of a segment is the hash of its last page (INV-SAME).

A paused scheduler does not collect the results of loads, but refuses a flush until it has them. So the third wrapper ends all
transfers when a pause retracts the requests, which precedes most updates of the weights (INV-HARMLESS).
"""

import time
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, wraps
from typing import Any

import torch
from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinkerWrapper

from ...engine.interface import Guard, require_parameters

POLL_SECONDS = 0.001
"""Interval at which a pause checks whether the transfers have ended. It is short, because the scheduler waits meanwhile."""


@dataclass(frozen=True)
class LookupCaller:
    """The origin of a lookup."""

    wrapper: UnifiedCacheLinkerWrapper
    tokens_before: int
    """Number of the prompt's tokens that precede the pages of the lookup."""


@dataclass(frozen=True)
class WrappedCall:
    """A running call of a wrapped method. Its arguments are read only later, within the linker's `Guard`."""

    wrapper: UnifiedCacheLinkerWrapper
    argument: Any
    """The request of a lookup, or the tree's node of a save."""


_lookup_call: ContextVar[WrappedCall] = ContextVar("the caller of a lookup, and its request")
_save_call: ContextVar[WrappedCall] = ContextVar("the caller of a save, and its node")


def caller_of_lookup() -> LookupCaller:
    """Returns the SGLang object that has requested the current lookup, and the position of the lookup in its prompt.

    This works only within `HearthLinker.submit_lookup`, around which the wrapper from `install_hooks` records both.
    """
    call = _lookup_call.get()
    return LookupCaller(call.wrapper, tokens_before=call.argument.prefix_len)


def slots_up_to_save() -> torch.Tensor:
    """Returns the position of each token in the device's pool, from the start of the prompt to the end of the current save.

    This works only within `HearthLinker.offload`, around which the wrapper from `install_hooks` records the saved node. SGLang
    keeps all of these tokens in place until the save has ended.
    """
    call = _save_call.get()
    return call.wrapper.cache.path_device_indices(call.argument)


@cache
def install_hooks() -> None:
    """Wraps three methods of SGLang, once in a process.

    The wrappers of `prefetch` and `_offload_node`, from which SGLang calls the linker, record their arguments for
    `caller_of_lookup` and `slots_up_to_save`. The wrapper of `pause_generation` ends all transfers if the pause retracts the
    running requests, which returns them to the queue.

    Raises:
        InterfaceError: A method has other parameters.
    """
    # Imported late, because the scheduler's module imports the cache.
    from sglang.srt.managers.scheduler import Scheduler

    prefetch = UnifiedCacheLinkerWrapper.prefetch
    offload_node = UnifiedCacheLinkerWrapper._offload_node
    pause = Scheduler.pause_generation

    def prefetch_request(self: Any, req: Any, *args: Any, **kwargs: Any) -> Any:
        token = _lookup_call.set(WrappedCall(self, req))
        try:
            return prefetch(self, req, *args, **kwargs)
        finally:
            _lookup_call.reset(token)

    def save_node(self: Any, node_id: Any, *args: Any, **kwargs: Any) -> Any:
        token = _save_call.set(WrappedCall(self, node_id))
        try:
            return offload_node(self, node_id, *args, **kwargs)
        finally:
            _save_call.reset(token)

    def pause_and_end_transfers(self: Any, recv_req: Any) -> Any:
        result = pause(self, recv_req)
        with Guard("SGLang", consequence="may refuse a flush during this pause"):
            # A flush usually follows this kind of pause. SGLang refuses the flush while it has uncollected transfers, but a
            # paused scheduler collects none.
            if recv_req.mode == "retract":
                end_transfers(self.tree_cache)
        return result

    # All checks precede the first replacement, so that a failed check leaves SGLang unchanged.
    require_parameters("UnifiedCacheLinkerWrapper.prefetch", prefetch, prefetch_request)
    require_parameters("UnifiedCacheLinkerWrapper._offload_node", offload_node, save_node)
    require_parameters("Scheduler.pause_generation", pause, pause_and_end_transfers)
    UnifiedCacheLinkerWrapper.prefetch = wraps(prefetch)(prefetch_request)
    UnifiedCacheLinkerWrapper._offload_node = wraps(offload_node)(save_node)
    Scheduler.pause_generation = wraps(pause)(pause_and_end_transfers)


def end_transfers(tree: Any) -> None:
    """Cancels all loads of SGLang's cache `tree`, and waits until SGLang has collected them and all saves.

    SGLang refuses to flush its cache until then. The wait does not depend on the store, because a save ends once its pages are
    copied. All ranks have the same transfers and collect them with collective operations, so all leave the loop together.
    """
    wrapper = tree.linker
    for request in list(wrapper.prefetches):
        wrapper.release_request(request)
    while wrapper.prefetches or wrapper.pending_offloads:
        time.sleep(POLL_SECONDS)
        tree.check_hicache_events()
