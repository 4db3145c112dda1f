"""The start of a worker's GPU transport, before vLLM gives all free memory of the GPU to its cache.

vLLM creates a connector only after that. Hearth's plugin therefore opens the transport as soon as a worker has its device.
"""

from collections.abc import Iterator
from typing import Any

import torch

from ...engine.device.transport import DeviceTransport
from ..settings import Settings
from .transfers.loader import REQUESTED_BYTES_MAX

SAVE_BYTES_MAX = 2 << 30
"""Limit of the staging memory for saves. A node maps at most 4 GiB of one client."""

_reserved: list[tuple[Settings, DeviceTransport]] = []


def reserve_transports(transfer_config: Any, device: torch.device) -> None:
    """Opens a transport for each `HearthConnector` in vLLM's `KVTransferConfig`.

    Raises:
        ConfigError: The settings of a connector are invalid.
    """
    for options in _connector_options(vars(transfer_config)):
        settings = Settings.read(options)
        _reserved.append((settings, _open(settings, device)))


def take_transport(settings: Settings, device: torch.device) -> DeviceTransport:
    """Returns the reserved transport. Without the plugin it opens one, for which the GPU may have no memory left."""
    for position, (reserved_for, _) in enumerate(_reserved):
        if reserved_for == settings:
            return _reserved.pop(position)[1]
    return _open(settings, device)


def staging_limits(settings: Settings) -> tuple[int, int]:
    """Returns the limits of the staging memory for loads and for saves in bytes. Each is a power of two."""
    half_bytes = (1 << settings.staging_bytes.bit_length()) // 4
    return min(half_bytes, 2 * REQUESTED_BYTES_MAX), min(half_bytes, SAVE_BYTES_MAX)


def _open(settings: Settings, device: torch.device) -> DeviceTransport:
    ring_bytes = settings.ring_bytes if settings.gpu_transport == "auto" else 0
    return DeviceTransport(device, settings, ring_bytes, sum(staging_limits(settings)))


def _connector_options(config: dict[str, Any]) -> Iterator[dict[str, Any]]:
    options = config.get("kv_connector_extra_config") or {}
    if config.get("kv_connector") == "HearthConnector":
        yield options
    elif config.get("kv_connector") == "MultiConnector":
        for member in options.get("connectors", ()):
            yield from _connector_options(member)
