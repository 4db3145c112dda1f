"""Integration with vLLM: engines store their KV cache blocks in Hearth and load those that another engine has computed.

    vllm serve MODEL --kv-transfer-config '{"kv_connector": "HearthConnector",
      "kv_connector_module_path": "hearth.vllm", "kv_role": "kv_both", "kv_load_failure_policy": "recompute",
      "kv_connector_extra_config": {"addr": "127.0.0.1:7400"}}'

Hearth can also be the tier below vLLM's own cache in host memory, the `OffloadingConnector`. That connector must then
be loaded with `"kv_connector_module_path": "hearth.vllm"`, and its `secondary_tiers` must contain `{"type":
"HearthTier", "module_path": "hearth.vllm", "addr": "127.0.0.1:7400"}`.

`Settings` documents the keys of `kv_connector_extra_config` and of the tier.
"""

from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any

from .settings import Settings

if TYPE_CHECKING:
    from .connector import HearthConnector
    from .offloading import OffloadingConnector
    from .tier import HearthTier

__all__ = ["HearthConnector", "HearthTier", "OffloadingConnector", "Settings"]

MODULES = {"HearthConnector": "connector", "HearthTier": "tier", "OffloadingConnector": "offloading"}


def install_plugin() -> None:
    """The entry point among vLLM's general plugins. A worker with a `HearthConnector` then reserves the ring of the GPU
    transport before vLLM measures the memory that is left for its cache. Other engines are not affected.
    """
    from vllm.v1.worker.worker_base import WorkerWrapperBase

    init_device = WorkerWrapperBase.init_device
    if init_device.__module__ == __name__:
        # vLLM may load its plugins several times.
        return

    def measure_after(wait: Callable[[], None], worker: Any) -> int:
        wait()
        return worker.determine_available_memory()

    def init_device_and_reserve(wrapper: Any) -> None:
        init_device(wrapper)
        transfer, device = wrapper.vllm_config.kv_transfer_config, getattr(wrapper.worker, "device", None)
        if "HearthConnector" in str(transfer) and getattr(device, "type", None) == "cuda":
            reservation = import_module(".connector.reservation", __name__)
            reservation.reserve_transports(wrapper.vllm_config, device)
            # The wrapper forwards the methods that it lacks to its worker.
            wrapper.determine_available_memory = partial(measure_after, reservation.wait_until_pinned, wrapper.worker)

    WorkerWrapperBase.init_device = init_device_and_reserve


def __getattr__(name: str) -> Any:
    """Imports a class when vLLM uses it. `HearthTier` needs vLLM 0.31, and the connector works with older ones."""
    if name not in MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f".{MODULES[name]}", __name__), name)
