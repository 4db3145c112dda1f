"""Setup for a worker's loads and saves: staging memory sizes, connections, the loader and the saver."""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Self

import torch

from ...client import BLOCK_BYTES_MAX
from ...errors import ConfigError
from ..interface import UnsupportedError
from ..reports.causes import EngineProblem
from ..reports.problem_reporter import ProblemReporter
from ..settings import DeviceSettings
from .loader import BATCH_BYTES, REQUESTED_BYTES_MAX, SegmentLoader
from .pages import CachePages
from .saver import SegmentSaver
from .staging import UNIT_BYTES, CopyStream, DirectStream, StagingBuffer, count_units
from .transfer import CacheId
from .transport import DeviceTransport

log = logging.getLogger("hearth")

LOAD_BYTES_MAX = 2 * REQUESTED_BYTES_MAX
"""Limit of the staging memory for loads. One half receives blocks while the other is copied to the device."""
STAGING_BYTES_MAX = 4 << 30
"""Maximum staging memory for loads and saves together. A node maps at most this amount per client."""
SEGMENT_AND_SNAPSHOT_BYTES_MAX = STAGING_BYTES_MAX // 2
STEP_BYTES_MAX = 1 << 30
"""Maximum GPU memory in which one step's blocks wait for the bus."""
PIN_FIX = "raise `ulimit -l`, or the memory limit of the container"


@dataclass(frozen=True)
class StagingSizes:
    """A worker's staging memory size and maximum copy sizes."""

    load_bytes: int
    save_bytes: int
    load_batch_bytes: int
    """Size of one copy to the device."""
    save_batch_bytes: int
    """Size of one copy from the device."""
    segment_and_snapshot_bytes: int
    """The staging memory that one segment and one snapshot take together, rounded up to a power of two."""
    part_bytes_max: int
    """Size of the largest part, which every copy must hold."""

    @classmethod
    def of_parts(cls, settings: DeviceSettings, part_sizes: Sequence[int]) -> Self:
        """Returns the largest staging memory and copy sizes that the settings allow.

        `part_sizes` holds each worker cache's part size for one segment or snapshot.

        Raises:
            UnsupportedError: A part is too large.
            ConfigError: The staging memory is too small.
        """
        part_bytes_max = max(part_sizes)
        if part_bytes_max > BLOCK_BYTES_MAX:
            raise UnsupportedError(
                f"a page or a window has {part_bytes_max} bytes in a worker, but the limit is {BLOCK_BYTES_MAX}",
                "use fewer tokens in a page (--block-size or --page-size), or more tensor parallel ranks",
            )

        half_bytes = _half_of_staging(settings)
        least_units = sum(count_units(size) for size in part_sizes)
        segment_and_snapshot_bytes = pinned_size(least_units * UNIT_BYTES)
        if segment_and_snapshot_bytes > SEGMENT_AND_SNAPSHOT_BYTES_MAX:
            raise UnsupportedError(
                f"a segment and a snapshot of this model have {sum(part_sizes)} bytes in a worker, but the limit is "
                f"{SEGMENT_AND_SNAPSHOT_BYTES_MAX}",
                "use more tensor parallel ranks",
            )
        if half_bytes < segment_and_snapshot_bytes:
            raise ConfigError(
                f"staging_bytes is {settings.staging_bytes}, but a worker needs {2 * segment_and_snapshot_bytes} to "
                "load and to save one segment and one snapshot of this model; increase it"
            )

        load_bytes = min(half_bytes, LOAD_BYTES_MAX)
        # If the largest part allows it, one batch can arrive while another is copied.
        usual_batch_bytes = min(BATCH_BYTES, load_bytes // 2)
        batch_bytes = max(usual_batch_bytes, count_units(part_bytes_max) * UNIT_BYTES)
        return cls(
            load_bytes=load_bytes,
            # Saves take the rest, because they hold the blocks of several steps until these have shown no NaN.
            save_bytes=2 * half_bytes - load_bytes,
            load_batch_bytes=batch_bytes,
            save_batch_bytes=batch_bytes,
            segment_and_snapshot_bytes=segment_and_snapshot_bytes,
            part_bytes_max=part_bytes_max,
        )

    def halved(self) -> Self:
        """Returns sizes with half the staging memory, as long as one part can still be loaded and one snapshot can be saved.

        Raises:
            UnsupportedError: The staging memory cannot be smaller.
        """
        load_bytes = max(self.load_bytes // 2, pinned_size(self.part_bytes_max))
        save_bytes = max(self.save_bytes // 2, self.segment_and_snapshot_bytes)
        if load_bytes + save_bytes >= self.load_bytes + self.save_bytes:
            raise UnsupportedError(f"the driver does not pin the {load_bytes + save_bytes} bytes that a worker needs", PIN_FIX)
        return replace(self, load_bytes=load_bytes, save_bytes=save_bytes)


class WorkerTransfers:
    """A worker's loader and saver, with their connections."""

    def __init__(
        self, transport: DeviceTransport, caches: Mapping[CacheId, CachePages], sizes: StagingSizes, settings: DeviceSettings
    ) -> None:
        """Allocates the staging memory, and starts the threads. The caches must be registered with the transport."""
        self.transport = transport
        device = next(iter(caches.values())).device
        load_stream: CopyStream
        save_stream: CopyStream
        if transport.gpu:
            load_stream = DirectStream(device, sizes.load_batch_bytes, transport.gpu)
            save_stream = DirectStream(device, sizes.save_batch_bytes, transport.gpu)
        else:
            sizes = replace(sizes, save_bytes=_power_of_two_within(sizes.save_bytes))
            load_stream = CopyStream(device, sizes.load_batch_bytes)
            save_stream = CopyStream(device, sizes.save_batch_bytes)
        load_staging, save_staging = _allocate_staging(sizes, transport, device)
        pinned_bytes = load_staging.size_bytes + save_staging.size_bytes
        self._pin_problem: EngineProblem | None = None
        if pinned_bytes < sizes.load_bytes + sizes.save_bytes:
            cause = f"the driver pins only {pinned_bytes} bytes of staging memory, so saves may be skipped"
            log.warning("%s; %s", cause, PIN_FIX)
            self._pin_problem = EngineProblem("sharing", cause, PIN_FIX)

        # Loads have connections of their own, so that no get waits behind a put.
        self.load_client = transport.connect()
        self.save_client = transport.connect()
        self.loader = SegmentLoader(caches, load_staging, load_stream, settings.load_timeout_ms)
        self.saver = SegmentSaver(caches, save_staging, save_stream, settings.save_timeout_ms)

    def report_problems(self, reporter: ProblemReporter) -> None:
        """Reports what currently limits this worker's transfers."""
        reporter.set_problem("path", self.transport.problem)
        reporter.set_problem("pin", self._pin_problem)
        reporter.set_problem("staging", self.saver.skips.problem)
        reporter.set_problem("loader", self.loader.problem)
        reporter.set_problem("saver", self.saver.problem)

    def close(self, save_seconds: float | None = None) -> None:
        """Cancels the loads, waits for running saves until their deadlines or for `save_seconds`, and closes the connections."""
        self.loader.close()
        self.saver.close(save_seconds)
        self.load_client.close()
        self.save_client.close()
        self.transport.close()


def transport_sizes(settings: DeviceSettings, step_bytes: int = 0) -> dict[str, int] | None:
    """Returns the `hearth.Gpu` keyword arguments for a `DeviceTransport`; `None` if the settings select the portable path.

    `step_bytes` is the size of the blocks that the engine saves in its own stream after one step.
    """
    if settings.gpu_transport == "portable":
        return None
    half_bytes = _half_of_staging(settings)
    return {
        "ring_bytes": settings.ring_bytes,
        # The GPU transport has one staging memory for both loads and saves.
        "staging_bytes": 2 * half_bytes,
        # A step cannot save more than the staging memory for saves holds.
        "step_bytes": min(step_bytes, STEP_BYTES_MAX, half_bytes),
    }


def pinned_size(size_bytes: int) -> int:
    """Rounds a size up to a power of two, as PyTorch does when it allocates pinned memory."""
    return 1 << (size_bytes - 1).bit_length()


def _allocate_staging(
    sizes: StagingSizes, transport: DeviceTransport, device: torch.device
) -> tuple[StagingBuffer, StagingBuffer]:
    """Returns the staging memory for loads and for saves. Both are halved until the driver pins them.

    Raises:
        UnsupportedError: The driver refuses even the least memory with which a worker can load and save.
    """
    if transport.gpu:
        # The GPU transport has pinned memory of its own, whose use the buffers only count.
        device = torch.device("meta")
        while sizes.load_bytes + sizes.save_bytes > transport.gpu.staging_bytes:
            sizes = sizes.halved()

    while True:
        try:
            return StagingBuffer(sizes.load_bytes, device), StagingBuffer(sizes.save_bytes, device)
        except RuntimeError:
            # PyTorch would keep the first buffer pinned if only the second one was refused.
            torch.accelerator.empty_host_cache()
            sizes = sizes.halved()


def _half_of_staging(settings: DeviceSettings) -> int:
    """Returns half the staging memory that the settings allow, rounded down to a power of two."""
    return _power_of_two_within(min(settings.staging_bytes, STAGING_BYTES_MAX)) // 2


def _power_of_two_within(size_bytes: int) -> int:
    """Rounds a size down to a power of two. PyTorch would round any other pinned allocation size up, beyond the limit."""
    return (1 << size_bytes.bit_length()) // 2
