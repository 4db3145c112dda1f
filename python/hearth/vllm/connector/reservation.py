"""The start of a worker's GPU transport, before vLLM gives all free memory of the GPU to its cache.

vLLM creates a connector only after that. Hearth's plugin therefore opens the transport as soon as a worker has its device.
"""

from collections.abc import Iterator
from typing import Any

import torch
from vllm.config import VllmConfig

from ...engine.device.transport import DeviceTransport
from ...engine.device.worker_transfers import transport_sizes
from ..settings import Settings

_reserved: list[tuple[Settings, DeviceTransport]] = []


def reserve_transports(config: VllmConfig, device: torch.device) -> None:
    """Opens a GPU transport for each `HearthConnector` of an engine, and keeps it until the connector calls `take_transport`.

    A transport needs GPU memory. Hearth's plugin therefore calls this before vLLM gives all free memory to its cache.

    Raises:
        ConfigError: The settings of a connector are invalid.
    """
    for options in _connector_options(vars(config.kv_transfer_config)):
        settings = Settings.read(options)
        _reserved.append((settings, _open(config, settings, device)))


def take_transport(config: VllmConfig, settings: Settings, device: torch.device) -> DeviceTransport:
    """Returns the transport that Hearth's plugin has opened for a connector with these settings.

    If vLLM has not loaded the plugin, this opens a transport now, for which the GPU may have no memory left.
    """
    for position, (reserved_for, transport) in enumerate(_reserved):
        if reserved_for == settings:
            del _reserved[position]
            return transport
    return _open(config, settings, device)


def _open(config: VllmConfig, settings: Settings, device: torch.device) -> DeviceTransport:
    sizes = transport_sizes(settings, _estimate_step_bytes(config))
    return DeviceTransport(device, settings, sizes)


def _estimate_step_bytes(config: VllmConfig) -> int:
    """Estimates the bytes that a worker saves after the longest step, which size a buffer of the GPU transport.

    The cache does not exist yet, so the estimate assumes that all layers have attention, with two bytes for an element.
    """
    model = config.model_config
    parallel = config.parallel_config
    if model.use_mla:
        # All ranks have the same latent attention, and take turns to save it.
        vectors_per_layer = 1 / parallel.tensor_parallel_size
    else:
        # Each head has a key and a value.
        vectors_per_layer = 2 * model.get_num_kv_heads(parallel)
    element_bytes = 2
    token_bytes = element_bytes * vectors_per_layer * model.get_head_size() * model.get_num_layers(parallel)
    return int(token_bytes * config.scheduler_config.max_num_batched_tokens)


def _connector_options(config: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Returns the options of each `HearthConnector` in a `--kv-transfer-config`, also within a `MultiConnector`."""
    options = config.get("kv_connector_extra_config") or {}
    if config.get("kv_connector") == "HearthConnector":
        yield options
    elif config.get("kv_connector") == "MultiConnector":
        for member in options.get("connectors", ()):
            yield from _connector_options(member)
