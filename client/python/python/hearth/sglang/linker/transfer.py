"""The segments of one load or save, which the scheduler's thread passes to the thread that transfers them."""

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass

import torch

from ... import Client


@dataclass(frozen=True)
class SegmentRun:
    """Consecutive segments of a prompt."""

    client: Client
    """Has the layout of the weights at the start of the transfer, and the part of this rank."""
    keys: list[bytes]
    pages: torch.Tensor
    """Page numbers in host memory, which the device may still be writing. *Shape*: segments, and the pages of one. Page 0
    stands for one that is not needed."""
    wait_until_ready: Callable[[], None]
    """Waits for `pages`, and for the steps of the engine that may still write these pages."""


def completed(result: bool) -> Future[bool]:
    """Returns the future of a transfer that has ended without any work."""
    future: Future[bool] = Future()
    future.set_result(result)
    return future


def use_own_stream(device: torch.device) -> None:
    """Gives the calling thread a device and a stream, so that its work does not wait behind that of the engine."""
    if device.type != "cpu":
        torch.accelerator.set_device_index(device.index)
        torch.accelerator.set_stream(torch.Stream(device))
