"""Device memory for a worker's transfers, reserved before vLLM gives all free memory to its cache.

vLLM creates a connector only after that. Hearth's plugin therefore takes the memory as soon as a worker has its device.
"""

from collections.abc import Iterator
from typing import Any

import torch
from vllm.config import VllmConfig

from ...engine.device.reserve import ReservedTransport, reserve_transport, take_reserved
from ...engine.interface import UnsupportedError
from ..internals.configuration import takes_all_device_memory
from ..settings import Settings

_plugin_errors: list[str] = []
"""Why the plugin has reserved nothing. These are texts, because the stack of an exception would keep memory allocated."""


def reserve_transports(config: VllmConfig, device: torch.device) -> None:
    """Opens a transport for each `HearthConnector` in an engine, and keeps it until the connector calls `take_transport`.

    Every path needs GPU memory. Hearth's plugin therefore calls this before vLLM gives all free memory to its cache.

    Raises:
        ConfigError: A connector's settings are invalid.
    """
    for options in _connector_options(vars(config.kv_transfer_config)):
        settings = Settings.read(options)
        try:
            reserve_transport(device, settings, _estimate_step_bytes(config))
        except Exception as error:
            _plugin_errors.append(str(error))
            raise


def take_transport(config: VllmConfig, settings: Settings, device: torch.device) -> ReservedTransport:
    """Returns the transport that Hearth's plugin has opened for a connector with these settings.

    If vLLM has not loaded the plugin or the plugin has failed, this opens a transport in the memory that vLLM has left unused.

    Raises:
        UnsupportedError: Nothing was reserved, and the engine's steps need all memory that is free now.
        RuntimeError: As above, but after a plugin error. A `Guard` derives the cause and the fix from that error's message.
    """
    if reserved := take_reserved(settings):
        return reserved
    if takes_all_device_memory(config):
        if _plugin_errors:
            raise RuntimeError(f"Hearth's plugin has failed: {_plugin_errors.pop()}")
        raise UnsupportedError(
            "vLLM has given all free GPU memory to its cache, and Hearth's plugin has not reserved any before",
            'add "hearth" to VLLM_PLUGINS if that variable is set, or set --gpu-memory-utilization 0.95',
        )
    return ReservedTransport(device, settings, _estimate_step_bytes(config))


def _estimate_step_bytes(config: VllmConfig) -> int:
    """Estimates the bytes that a worker saves after the longest step, which size a buffer on the device.

    The cache does not exist yet, so the estimate assumes that all layers have attention, with elements of the model's type.
    """
    model = config.model_config
    parallel = config.parallel_config
    if model.use_mla:
        # All ranks have the same latent attention, and save it round-robin.
        vectors_per_layer = 1 / parallel.tensor_parallel_size
    else:
        # Each head has a key and a value.
        vectors_per_layer = 2 * model.get_num_kv_heads(parallel)
    token_bytes = model.dtype.itemsize * vectors_per_layer * model.get_head_size() * model.get_num_layers(parallel)
    return int(token_bytes * config.scheduler_config.max_num_batched_tokens)


def _connector_options(config: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Returns the options of each `HearthConnector` in a `--kv-transfer-config`, also within a `MultiConnector`."""
    options = config.get("kv_connector_extra_config") or {}
    if config.get("kv_connector") == "HearthConnector":
        yield options
    elif config.get("kv_connector") == "MultiConnector":
        for member in options.get("connectors", ()):
            yield from _connector_options(member)
