"""One rank's saves, exposed as futures for SGLang. A dedicated thread waits for the page numbers, which are on the device.

SGLang can neither evict a save's pages nor flush its cache until the save has finished. A save therefore finishes as soon as
its pages are copied, and the puts continue from staging memory (INV-HARMLESS).
"""

import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor

import torch

from ... import Client
from ...engine.device.pages import wait_for_device
from ...engine.device.saver import SegmentSaver
from ...engine.device.transfer import SegmentTransfer, WorkerPart
from ...engine.reports.causes import LostSaves
from ..control_calls import cutoff
from ..nan_check import NanCheck

WAIT_SECONDS_MAX = 1
"""Time after its submission for which a save may wait until earlier puts release staging memory. It is short,
because SGLang cannot evict the pages meanwhile."""
POLL_SECONDS = 0.002
"""Interval at which such a save checks the staging memory. A batch takes several times as long to store."""


class RankSaves:
    """Saves segments from the device's pool. The public methods are for the scheduler's thread, and only `close` waits."""

    def __init__(self, saver: SegmentSaver, device: torch.device, lost_saves: LostSaves, nan_check: NanCheck) -> None:
        self._nan_check = nan_check
        self._saver = saver
        self._lost_saves = lost_saves
        self._device = device
        self._thread = ThreadPoolExecutor(1, "hearth-copies", initializer=use_own_stream, initargs=(device,))

    def submit(
        self, transfer: SegmentTransfer, part: WorkerPart, client: Client, start_events: Sequence[torch.Event]
    ) -> Future[bool]:
        """Queues a save for this rank's share of the segments. The save starts after the device's `start_events`.

        The future is done when the pages are copied to staging memory, before they are stored. Its result is whether all
        pages were copied. Otherwise SGLang offers the pages again at their next use.
        """
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        return self._thread.submit(self._save, transfer, part, client, start_events, deadline)

    def close(self) -> None:
        """Stops the thread after the queued saves."""
        self._thread.shutdown()

    def _save(
        self, transfer: SegmentTransfer, part: WorkerPart, client: Client, start_events: Sequence[torch.Event], deadline: float
    ) -> bool:
        """Copies a transfer's segments to staging memory, from which the saver stores them. Runs on this object's thread.

        While the staging memory is full, this retries until `deadline`, a `time.monotonic` value. Returns whether all
        segments were copied. The device no longer reads their pages by then.
        """
        # Until these device events have passed, the device may still compute the pages, and copy their numbers to the host.
        for event in start_events:
            event.synchronize()
        # The step may still have been running when the save was submitted.
        if self._nan_check.problem:
            return False

        while True:
            # This releases the staging memory of earlier puts. No other thread does that for this saver.
            self._saver.process_completions()
            self._lost_saves.record_counts(self._saver.take_counts())
            try:
                with torch.inference_mode():
                    is_copied = self._saver.save([(transfer, part)], lambda *_: client)
            finally:
                # The device reads the pages in the stream of this thread.
                wait_for_device(self._device)

            skipped = self._saver.take_skipped()
            if not is_copied:
                return False
            if not skipped or time.monotonic() > deadline or cutoff.has_passed(is_save=True):
                self._saver.skips.record_save(is_skipped=bool(skipped))
                return not skipped

            # The staging memory is full. The next attempt starts with the first segment that did not fit.
            (first_skipped,) = skipped.values()
            transfer = transfer.cut(first_skipped - transfer.depth, len(transfer.keys))
            time.sleep(POLL_SECONDS)


def completed_save(*, is_saved: bool) -> Future[bool]:
    """Returns a future that already has the result `is_saved`, for a save that copies nothing."""
    future: Future[bool] = Future()
    future.set_result(is_saved)
    return future


def use_own_stream(device: torch.device) -> None:
    """Gives the calling thread a device and a stream, so that its work does not wait behind the engine's work."""
    if device.type != "cpu":
        torch.accelerator.set_device_index(device.index)
        torch.accelerator.set_stream(torch.Stream(device))
