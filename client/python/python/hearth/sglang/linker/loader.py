"""The loads of one rank as SGLang's futures, and the requests that share a load.

SGLang uses a load only if all of its pages have arrived on all ranks. It reuses the pages once the future is done, so even a
cancelled future is done only after the last write (INV-FENCE).

SGLang starts a load for each request, and adds the pages to its radix tree when the load ends. If a running load has all
segments of a new one, the new one transfers nothing and ends with it as a miss. Its request then finds the pages in the tree.
"""

from collections.abc import Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from threading import Lock

import torch

from ... import Client
from ...engine.device.loader import LoadResult, SegmentLoader
from ...engine.device.transfer import SHARED_LENGTH_FACTOR, PlannedLoad, SegmentTransfer


@dataclass(eq=False)
class RankLoad:
    """A load that has not ended."""

    transfer: SegmentTransfer
    client: Client
    start_events: Sequence[torch.Event]
    """The work of the engine that computes the page numbers, or may still write the pages."""
    future: Future[bool] = field(init=False)
    followers: list["RankLoad"] = field(default_factory=list)
    """The loads that wait for this one."""
    is_cancelled: bool = False

    def covers(self, other: "RankLoad") -> bool:
        """Returns whether this load has all segments of another one, and is worth its wait."""
        ours, theirs = self.transfer, other.transfer
        if self.is_cancelled or ours.weights != theirs.weights or len(ours.keys) > SHARED_LENGTH_FACTOR * len(theirs.keys):
            return False
        # A key is the hash of its whole prefix, and the tree has the pages before this load.
        return theirs.keys[-1] in ours.keys


class LoadFuture(Future[bool]):
    """The result of a load: whether all of its segments have arrived."""

    def __init__(self, loads: "RankLoads", load: RankLoad) -> None:
        super().__init__()
        self._loads = loads
        self._load = load

    def cancel(self) -> bool:
        """Ends the load soon. Returns false, because the future still gets a result."""
        self._loads.cancel(self._load)
        return False


class RankLoads:
    """The loads of one rank. The public methods are for the scheduler's thread."""

    def __init__(self, loader: SegmentLoader) -> None:
        self._loader = loader
        self._lock = Lock()
        # The loads that the loader has, by their names.
        self._running: dict[str, RankLoad] = {}

    def submit(self, load: RankLoad) -> Future[bool]:
        """Starts a load, whose transfer must have a unique name as its `request`."""
        load.future = LoadFuture(self, load)
        with self._lock:
            self._start_or_follow(load)
        return load.future

    def cancel(self, load: RankLoad) -> None:
        """Ends a load soon. SGLang discards its pages, so the first of its followers loads them for the others."""
        with self._lock:
            if load.future.done():
                return
            load.is_cancelled = True
            if load.transfer.request not in self._running:
                # A follower has written nothing.
                load.future.set_result(False)
                return
            self._loader.cancel([load.transfer.request])
            followers, load.followers = load.followers, []
            for follower in followers:
                if not follower.is_cancelled:
                    self._start_or_follow(follower)

    def stop_all(self) -> None:
        """Ends all loads without waiting for the store."""
        with self._lock:
            futures = []
            for load in self._running.values():
                futures += [each.future for each in (load, *load.followers)]
            self._loader.cancel(self._running)
        wait(futures)

    def _record_result(self, result: LoadResult) -> None:
        """Ends the future of a load, and those of its followers. After a failure they do not wait for a second deadline."""
        with self._lock:
            load = self._running.pop(result.planned.request)
            load.future.set_result(result.keys == result.planned.key_count)
            for follower in load.followers:
                if not follower.is_cancelled:
                    follower.future.set_result(False)

    def _start_or_follow(self, load: RankLoad) -> None:
        for running in self._running.values():
            if running.covers(load):
                running.followers.append(load)
                return
        name = load.transfer.request
        self._running[name] = load
        self._loader.submit([(PlannedLoad(name, [load.transfer]), [load.client])], self._record_result, load.start_events)
