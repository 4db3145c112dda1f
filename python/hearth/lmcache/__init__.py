"""Integration with LMCache: LMCache servers store their chunks in Hearth and load those that another server has stored.

    lmcache server --l2-adapter '{"type": "plugin", "module_path": "hearth.lmcache", "class_name": "HearthL2Adapter",
      "adapter_params": {"addr": "127.0.0.1:7400", "revision": "NAME"}}'

`Settings` documents the `adapter_params`.

A *chunk* is LMCache's unit of KV cache. A server keeps chunks in its own memory, and passes them to its *L2 adapters* for further
storage. It submits *tasks* to an adapter, and collects their results when an eventfd of the adapter is readable.
"""

from ..engine.interface import Guard
from ..logs import join_logger
from .settings import Settings

__all__ = ["Settings"]

join_logger("lmcache")


def __getattr__(name: str) -> type:
    """Imports `HearthL2Adapter` when LMCache looks up the configured class name in this module.

    If this release of LMCache lacks something that the adapter needs, the result is an adapter without a store, so that the
    server starts and serves from its own memory.
    """
    if name != "HearthL2Adapter":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    guard = Guard("LMCache")
    with guard:
        from .adapter import HearthL2Adapter, require_interface

        require_interface()
        return HearthL2Adapter
    # This is reached only if the guard has suppressed an error.
    from .no_store import NoStoreAdapter

    NoStoreAdapter.problem = guard.problem
    return NoStoreAdapter
