"""One rank's loads, exposed as futures for SGLang.

SGLang uses a load only if all its pages have arrived on all ranks. It reuses the pages once the future is done, so even a
cancelled future is done only after the last write (INV-FENCE).
"""

from collections.abc import Sequence
from concurrent.futures import Future, wait

import torch

from ... import Client
from ...engine.device.loader import LoadResult, SegmentLoader
from ...engine.device.transfer import PlannedLoad, SegmentTransfer


class LoadFuture(Future[bool]):
    """A load's result: whether all its segments have arrived."""

    def __init__(self, loader: SegmentLoader, name: str) -> None:
        super().__init__()
        self._loader = loader
        self._name = name

    def cancel(self) -> bool:
        """Asks the loader to stop the load early. SGLang calls this when it no longer wants the pages.

        Returns false, because the future is not cancelled: it gets its result once nothing writes to the pages any more.
        """
        if not self.done():
            self._loader.cancel([self._name])
        return False

    def record_result(self, result: LoadResult) -> None:
        """Completes the future with whether all keys were loaded. The loader's thread calls this when the load has finished."""
        self.set_result(result.keys == result.planned.key_count)


class RankLoads:
    """Starts and stops loads. All methods are for the scheduler's thread."""

    def __init__(self, loader: SegmentLoader) -> None:
        self._loader = loader
        self._futures: list[LoadFuture] = []

    def submit(self, transfer: SegmentTransfer, client: Client, start_events: Sequence[torch.Event]) -> Future[bool]:
        """Starts a load that waits for the device's `start_events`, and returns the future that SGLang polls.

        `transfer.request` must be unique, because the load is cancelled by that name.
        """
        future = LoadFuture(self._loader, transfer.request)
        planned = PlannedLoad(transfer.request, [transfer])
        self._loader.submit([(planned, [client])], future.record_result, start_events)

        # The list exists for `stop_all`, which needs only the running loads.
        self._futures = [each for each in self._futures if not each.done()]
        self._futures.append(future)
        return future

    def stop_all(self) -> None:
        """Cancels all loads, and waits until none writes to its pages any more. That does not depend on the store."""
        for future in self._futures:
            future.cancel()
        wait(self._futures)
