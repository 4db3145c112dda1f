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
    """Opens a transport for each `HearthConnector` of an engine.

    Raises:
        ConfigError: The settings of a connector are invalid.
    """
    for options in _connector_options(vars(config.kv_transfer_config)):
        settings = Settings.read(options)
        _reserved.append((settings, _open(config, settings, device)))


def take_transport(config: VllmConfig, settings: Settings, device: torch.device) -> DeviceTransport:
    """Returns the reserved transport. Without the plugin it opens one, for which the GPU may have no memory left."""
    for position, (reserved_for, _) in enumerate(_reserved):
        if reserved_for == settings:
            return _reserved.pop(position)[1]
    return _open(config, settings, device)


def _open(config: VllmConfig, settings: Settings, device: torch.device) -> DeviceTransport:
    return DeviceTransport(device, settings, transport_sizes(settings, _estimate_step_bytes(config)))


def _estimate_step_bytes(config: VllmConfig) -> int:
    """Returns the bytes that a worker saves after the longest step. The cache does not exist yet, so all layers count as
    attention with two bytes for an element.
    """
    model, parallel = config.model_config, config.parallel_config
    # All ranks have the same latent attention, and take turns to save it.
    vectors = 1 / parallel.tensor_parallel_size if model.use_mla else 2 * model.get_num_kv_heads(parallel)
    token_bytes = 2 * vectors * model.get_head_size() * model.get_num_layers(parallel)
    return int(token_bytes * config.scheduler_config.max_num_batched_tokens)


def _connector_options(config: dict[str, Any]) -> Iterator[dict[str, Any]]:
    options = config.get("kv_connector_extra_config") or {}
    if config.get("kv_connector") == "HearthConnector":
        yield options
    elif config.get("kv_connector") == "MultiConnector":
        for member in options.get("connectors", ()):
            yield from _connector_options(member)
