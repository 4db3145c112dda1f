"""Integration with SGLang: engines store their KV cache pages in Hearth and load those that another engine has computed.

    sglang serve MODEL --enable-hierarchical-cache --hicache-storage-backend dynamic \\
      --hicache-storage-backend-extra-config '{"backend_name": "hearth", "module_path": "hearth.sglang",
        "class_name": "HearthHiCache", "interface_v1": 1, "addr": "127.0.0.1:7400"}'

`Settings` documents the other extra config keys. `HearthLinker` is the alternative without host memory; see the `linker`
package.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from ..engine.interface import Guard
from ..logs import prefix_levels
from .problems import DYNAMO_GUARD, EVENTS_GUARD, RESERVATION_GUARD
from .settings import LinkerSettings, Settings

if TYPE_CHECKING:
    from .hicache.storage import HearthHiCache
    from .linker.linker import HearthLinker

__all__ = ["HearthHiCache", "HearthLinker", "LinkerSettings", "Settings"]

# SGLang configures the root logger, whose lines then have a time but no level.
prefix_levels()


def install_plugin() -> None:
    """Makes an engine with `HearthLinker` reserve the linker's GPU memory before it sizes its cache.

    Also makes an engine with either adapter record its KV events for the router.

    SGLang calls this entry point in each of its processes when it loads its plugins. Other engines are not affected.
    """
    with RESERVATION_GUARD:
        import_module(".linker.reservation", __name__).install_reservation()
    with EVENTS_GUARD:
        import_module(".reports.events", __name__).install_recording()
    with DYNAMO_GUARD:
        import_module(".reports.events", __name__).connect_dynamo_to_loopback()


def __getattr__(name: str) -> Any:
    """Imports `HearthHiCache` or `HearthLinker` when SGLang looks up the configured class name in this module.

    If this SGLang release is missing something that the class needs, the result is a substitute that transfers nothing, so
    that the engine still starts.
    """
    guard = Guard("SGLang")
    if name == "HearthHiCache":
        with guard:
            backend = import_module(".hicache.storage", __name__).HearthHiCache
            backend._check_interface()
            return backend
        # This is reached only if the guard has suppressed an error.
        return import_module(".hicache.no_storage", __name__).reporting_substitute(guard)
    if name == "HearthLinker":
        with guard:
            linker = import_module(".linker.linker", __name__).HearthLinker
            linker._check_interface()
            return linker
        return import_module(".linker.no_storage", __name__).reporting_substitute(guard)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
