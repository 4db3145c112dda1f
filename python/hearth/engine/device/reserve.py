"""Device memory for a worker's transfers, reserved before the engine measures free memory (INV-HARMLESS).

Engines give the free memory to their cache, and create adapters only after that. Hearth's plugin for each engine therefore calls
`reserve_transport` earlier, and the adapter calls `take_reserved`.
"""

import torch

from ...client import BLOCK_BYTES_MAX
from ..settings import DeviceSettings
from .loader import BATCH_BYTES
from .pages import GATHER_BYTES_MAX
from .transport import DeviceTransport
from .worker_transfers import STEP_BYTES_MAX, transport_sizes

LOAD_DEVICE_BYTES = 3 * BATCH_BYTES
"""Device memory of loads on the portable path: the buffer for one batch, and two temporary copies in `CachePages.scatter`."""
INDEX_DEVICE_BYTES = 32 << 20
"""Allowance for the `CachePages` tables and a load's indices, whose sizes are unknown until the cache exists. They take about
32 bytes for each unit, so this covers 1 GiB in 1 KiB units.
"""
COPY_DEVICE_BYTES = LOAD_DEVICE_BYTES + GATHER_BYTES_MAX + INDEX_DEVICE_BYTES
"""Device memory of the portable path besides the buffer for saves."""


class ReservedTransport:
    """An open transport, and a placeholder for the portable path's device buffers.

    A worker with the GPU transport needs the placeholder too. Its cache self-test allocates four blocks, and may still select
    the portable path.
    """

    def __init__(self, device: torch.device, settings: DeviceSettings, step_bytes: int = 0) -> None:
        """Takes the memory. `step_bytes` is the size of the blocks that the engine saves in its own stream after one step.

        Raises:
            RuntimeError: The device has no free memory.
        """
        self.settings = settings
        self._transport = DeviceTransport(device, settings, transport_sizes(settings, step_bytes))
        self._step_batch_bytes = min(step_bytes + BLOCK_BYTES_MAX, STEP_BYTES_MAX)
        # The GPU transport has the space for a step in its ring.
        self._save_buffer_bytes = BLOCK_BYTES_MAX if self._transport.gpu else self._step_batch_bytes
        self._placeholder: torch.Tensor | None = None
        # A CPU copies without buffers.
        if device.type == "cpu":
            return
        try:
            self._placeholder = torch.empty(self._save_buffer_bytes + COPY_DEVICE_BYTES, dtype=torch.uint8, device=device)
        except RuntimeError:
            self._transport.close()
            raise

    @property
    def save_batch_bytes(self) -> int:
        """Maximum size of one copy from the device on the transport's current path. Any part fits."""
        return self._step_batch_bytes if self._transport.gpu else self._save_buffer_bytes

    def release(self) -> DeviceTransport:
        """Frees the placeholder for the worker's buffers, and returns the transport. The engine must have allocated its cache."""
        if self._placeholder is not None:
            self._placeholder = None
            # PyTorch would keep the memory for the stream that has allocated it, but loads have another stream.
            torch.accelerator.empty_cache()
        return self._transport


_reserved: list[ReservedTransport] = []


def reserve_transport(device: torch.device, settings: DeviceSettings, step_bytes: int = 0) -> None:
    """Creates a `ReservedTransport`, and keeps it for `take_reserved`. A repeated call with equal settings does nothing."""
    if all(reserved.settings != settings for reserved in _reserved):
        _reserved.append(ReservedTransport(device, settings, step_bytes))


def take_reserved(settings: DeviceSettings) -> ReservedTransport | None:
    """Returns the transport that was reserved for these settings; `None` if the plugin has not run or has failed."""
    for reserved in _reserved:
        if reserved.settings == settings:
            _reserved.remove(reserved)
            return reserved
    return None


def discard_reserved() -> None:
    """Frees the device memory and the pinned memory that no adapter has taken, because the engine serves without the store."""
    while _reserved:
        transport = _reserved.pop().release()
        transport.release_gpu()
        transport.close()
