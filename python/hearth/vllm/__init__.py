"""Integration with vLLM: engines store their KV cache blocks in Hearth and load those that another engine has computed.

    vllm serve MODEL --kv-transfer-config '{"kv_connector": "HearthConnector",
      "kv_connector_module_path": "hearth.vllm", "kv_role": "kv_both", "kv_load_failure_policy": "recompute",
      "kv_connector_extra_config": {"addr": "127.0.0.1:7400"}}'

Hearth can also be the tier below vLLM's host memory cache, the `OffloadingConnector`. That connector must then be loaded with
`"kv_connector_module_path": "hearth.vllm"`, and its `secondary_tiers` must contain `{"type": "HearthTier", "module_path":
"hearth.vllm", "addr": "127.0.0.1:7400"}`.

`Settings` documents the `kv_connector_extra_config` keys and the tier's keys.
"""

from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, Any

from ..engine.interface import Guard
from ..logs import join_logger
from ..patches.table import VLLM_WORKER_START
from ..patches.wrapping import Patch, Patches
from .fallback.startup import watch_configuration
from .requests import process_guards
from .requests.decode_inputs import hide_hearth_from_embedding_inputs, hide_hearth_from_token_inputs
from .requests.kv_events import bind_events_port
from .settings import Settings

if TYPE_CHECKING:
    from .connector.connector import HearthConnector
    from .tier.offloading import OffloadingConnector
    from .tier.tier import HearthTier

__all__ = ["HearthConnector", "HearthTier", "OffloadingConnector", "Settings"]

CLASSES = {"HearthConnector": ".connector.connector", "HearthTier": ".tier.tier", "OffloadingConnector": ".tier.offloading"}
"""The module of each class."""

join_logger("vllm")


def install_plugin() -> None:
    """Wraps vLLM's worker initialisation, so that a worker with Hearth reserves GPU memory and counts NaN.

    vLLM calls this entry point in each of its processes when it loads its plugins. It creates connectors too late for both:
    the connector must take its GPU memory before vLLM measures how much is left for the KV cache, and the NaN-counting kernel
    has to be compiled during vLLM's warm-up. Engines without Hearth are not affected.

    The plugin also removes Hearth from an engine's configuration if it cannot run in that engine.
    """
    watch_configuration()
    hide_hearth_from_embedding_inputs()
    # The port must work even if Hearth is removed from the configuration, so that no process looks up its classes.
    bind_events_port()
    with process_guards.RESERVATION:
        # The import is within the guard, because it fails in a vLLM release that is missing an imported name.
        wrapper_class = import_module(".internals.owners", __name__).worker_wrapper_class()
        Patches(VLLM_WORKER_START, Patch(wrapper_class, "init_device", _init_device))


def _init_device(init_device: Callable[..., Any], self: Any, *args: Any, **kwargs: Any) -> Any:
    """The hook for `init_device`, which is the original. `self` is vLLM's `WorkerWrapperBase`."""
    result = init_device(self, *args, **kwargs)
    with process_guards.RESERVATION:
        _enable_nan_counts(self)
        _reserve(self)
    return result


def _enable_nan_counts(wrapper: Any) -> None:
    """Makes the worker in a `WorkerWrapperBase` count NaN, if its engine uses a connector of this package."""
    if f"'{__name__}'" in str(wrapper.vllm_config.kv_transfer_config):
        import_module(".requests.nan_counts", __name__).enable_nan_counts(wrapper.worker)


def _reserve(wrapper: Any) -> None:
    """Takes the device memory of a worker that has just got its device, if its engine uses a `HearthConnector`.

    `wrapper` is vLLM's `WorkerWrapperBase`, which has the worker and the engine's configuration.
    """
    # The configuration's string form also names the members of a `MultiConnector`, vLLM's way to combine several connectors.
    if "HearthConnector" not in str(wrapper.vllm_config.kv_transfer_config):
        return
    # Workers for CPUs have no device.
    device = getattr(wrapper.worker, "device", None)
    if device is None or device.type == "cpu":
        return
    # The import loads the whole connector, which other engines do not need.
    reservation = import_module(".connector.reservation", __name__)
    reservation.reserve_transports(wrapper.vllm_config, device)


def load_class(name: str) -> Any:
    """Returns one of `CLASSES`. Raises an error if this vLLM release is missing something that the class or its tier needs."""
    hide_hearth_from_token_inputs()
    if name == "OffloadingConnector":
        # Without the connector, vLLM also does not use a tier that it could not call.
        _checked_class("HearthTier")
    return _checked_class(name)


def _checked_class(name: str) -> Any:
    """Imports one of `CLASSES`. Raises an error if this vLLM release is missing something that the class needs."""
    module = import_module(CLASSES[name], __name__)
    adapter = getattr(module, name)
    adapter._check_interface()
    # vLLM's frontend looks up the connector's class too, while it checks its configuration.
    import_module(".requests.frontend_media", __name__).observe_frontend()
    return adapter


def __getattr__(name: str) -> Any:
    """Imports one of `CLASSES` when vLLM looks up the name from its `--kv-transfer-config` in this module.

    If this vLLM release is missing something that the class needs, the result is a substitute that transfers nothing, so that
    the engine still starts.
    """
    if name not in CLASSES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    # This repeats the call at import, because vLLM imports its plugins before it reads the operator's configuration of the log.
    join_logger("vllm")
    # `VLLM_PLUGINS` may exclude the plugin.
    hide_hearth_from_embedding_inputs()
    bind_events_port()
    guard = Guard("vLLM")
    with guard:
        return load_class(name)

    # The guard has logged and suppressed an error. The substitute reports it, because only its instances get a node's address.
    if name == "HearthTier":
        substitute = import_module(".tier.idle_tier", __name__).NoTier
    else:
        substitute = import_module(".fallback.no_connector", __name__).NoConnector
    substitute.problem = guard.problem
    return substitute
