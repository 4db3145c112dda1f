"""The position of a transfer in its prompt, which SGLang does not pass to a linker.

Segments end at fixed positions of a prompt, but a lookup begins where the engine's own cache ends, and a save has one node of
the radix tree. This module wraps the two methods from which SGLang starts these calls, and records their arguments. A wrong
position costs only hits, because the key of a segment is the hash of its last page (INV-SAME).
"""

from contextvars import ContextVar
from functools import cache, wraps
from typing import Any

import torch
from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinkerWrapper

from ...engine.interface import require_parameters

_request: ContextVar[Any] = ContextVar("the request of a lookup")
_node: ContextVar[tuple[Any, Any]] = ContextVar("the caller of a save, and its node")


def tokens_before_lookup() -> int:
    """Returns the number of the prompt's tokens that precede the pages of the current lookup."""
    return _request.get().prefix_len


def slots_up_to_save() -> torch.Tensor:
    """Returns the position of each token in the device's pool, from the start of the prompt to the end of the current save.
    SGLang keeps all of them until the save has ended.
    """
    wrapper, node = _node.get()
    return wrapper.cache.path_device_indices(node)


@cache
def observe_positions() -> None:
    """Wraps SGLang's methods, once in a process.

    Raises:
        InterfaceError: A method has other parameters.
    """
    prefetch = UnifiedCacheLinkerWrapper.prefetch
    offload_node = UnifiedCacheLinkerWrapper._offload_node

    def prefetch_request(self: Any, req: Any, *args: Any, **kwargs: Any) -> Any:
        token = _request.set(req)
        try:
            return prefetch(self, req, *args, **kwargs)
        finally:
            _request.reset(token)

    def save_node(self: Any, node_id: Any, *args: Any, **kwargs: Any) -> Any:
        token = _node.set((self, node_id))
        try:
            return offload_node(self, node_id, *args, **kwargs)
        finally:
            _node.reset(token)

    require_parameters("UnifiedCacheLinkerWrapper.prefetch", prefetch, prefetch_request)
    require_parameters("UnifiedCacheLinkerWrapper._offload_node", offload_node, save_node)
    UnifiedCacheLinkerWrapper.prefetch = wraps(prefetch)(prefetch_request)
    UnifiedCacheLinkerWrapper._offload_node = wraps(offload_node)(save_node)
