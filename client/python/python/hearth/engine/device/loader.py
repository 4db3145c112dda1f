"""The loads of a worker, which run on a thread and a stream of their own.

The engine's thread submits a load, which later has exactly one result. A load starts after an event of the engine's stream,
because earlier steps may still write its pages. Its result follows the event of its last copy, so that no byte arrives after
the engine has used or released the pages (INV-FENCE).
"""

import logging
import os
import select
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from threading import Thread

import torch

from ... import Client, CompletionQueue, Job
from ...client import KEYS_MAX
from ..traces import FailedLoads
from .load_deadline import LoadDeadline
from .pages import CachePages
from .staging import CopyStream, StagingBuffer
from .transfer import CacheId, PlannedLoad, SegmentTransfer

log = logging.getLogger("hearth")

BATCH_BYTES = 64 << 20
"""Size of one get and of one copy to the device. The first batches of a load are copied while others are in flight."""
REQUESTED_BYTES_MAX = 256 << 20
"""Limit of the bytes that a load and those before it have requested at a time."""
FIRST_BYTES_MAX = 64 << 20
"""Limit of the bytes that a load requests before any has arrived, so that loads from a stalled node leave staging memory."""
STALL_SECONDS = 0.05
"""Time without progress after which a load no longer holds back later ones, whose blocks may be on another node."""
POLL_SECONDS = 0.001
"""Interval at which the thread checks events of the device. Waiting for one would delay all other loads."""


@dataclass
class LoadResult:
    """The end of a load."""

    planned: PlannedLoad
    keys: int
    """Number of keys that were loaded without a gap, counted over all transfers."""
    size_bytes: int
    """Size of the blocks that have arrived."""
    seconds: float | None
    """The duration, without waits for the engine and behind other loads; `None` if nothing was requested."""


@dataclass(eq=False)
class RunningLoad:
    """A load without a result. Keys are counted over all of its transfers."""

    planned: PlannedLoad
    clients: list[Client]
    """The client of each transfer."""
    on_result: Callable[[LoadResult], None]
    start_events: list[torch.Event | None]
    """The work of the engine that may still write the pages."""
    end: int
    """End of the keys that are loaded or may still be loaded."""
    deadline: LoadDeadline | None = None
    """`None` until these events have passed."""
    requested: int = 0
    """End of the requested keys."""
    size_bytes: int = 0
    """Size of the blocks that have arrived."""
    requested_bytes: int = 0
    """Size of the gets without a result."""
    active_at: float = 0
    """When blocks last arrived, or were requested after a pause."""
    jobs: list[Job] = field(default_factory=list)
    """The gets without a result, from the oldest on."""
    copies: int = 0
    """Number of copies to the device that may still run."""


@dataclass(frozen=True)
class LoadBatch:
    """Keys that are loaded with one get."""

    load: RunningLoad
    first: int
    """Number of keys of the load before them."""
    transfer: SegmentTransfer
    rows: torch.Tensor
    requested_at: float


class SegmentLoader:
    """Loads blocks into the caches of a worker. The public methods are for the engine's thread, and only `close` waits."""

    def __init__(self, caches: Mapping[CacheId, CachePages], staging: StagingBuffer, stream: CopyStream, timeout_ms: int) -> None:
        """`timeout_ms` is the longest time for which a load waits without progress."""
        self._caches = caches
        self._staging = staging
        self._stream = stream
        self._timeout_ms = timeout_ms
        # The messages to the loader's thread: new loads, and the requests to cancel.
        self._submitted: deque[RunningLoad] = deque()
        self._cancelled: deque[str] = deque()
        self._is_closed = False
        self._wake_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        # The state of the loader's thread.
        self._queue = CompletionQueue()
        self._loads: list[RunningLoad] = []
        self._batches: dict[Job, LoadBatch] = {}
        self._copies: deque[tuple[torch.Event | None, LoadBatch]] = deque()
        self._arrived_at = 0.0
        self._failed_loads = FailedLoads()
        self._thread = Thread(target=self._run, name="hearth-loads", daemon=True)
        self._thread.start()

    def submit(
        self,
        loads: Iterable[tuple[PlannedLoad, list[Client]]],
        on_result: Callable[[LoadResult], None],
        other_events: Sequence[torch.Event] = (),
    ) -> None:
        """Starts loads, each with a client for each of its transfers. They wait for the work in the engine's current stream and
        for `other_events`, and do not read their page numbers earlier. The loader's thread calls `on_result` once for each.
        """
        events = [self._stream.record_engine_event(), *other_events]
        self._submitted += [RunningLoad(planned, clients, on_result, events, planned.key_count) for planned, clients in loads]
        os.eventfd_write(self._wake_fd, 1)

    def cancel(self, requests: Iterable[str]) -> None:
        """Ends the loads of these requests soon. They still have a result."""
        self._cancelled += requests
        os.eventfd_write(self._wake_fd, 1)

    def close(self) -> None:
        """Ends all loads and the thread."""
        self._is_closed = True
        os.eventfd_write(self._wake_fd, 1)
        self._thread.join()
        os.close(self._wake_fd)

    def _run(self) -> None:
        self._stream.select_device()
        while not self._is_closed:
            try:
                # The engine may have created its cache in this mode, which then is the only one that can write to it.
                with torch.inference_mode():
                    timeout = self._advance()
            except Exception:
                # For example, the device has no memory left. Requests must not wait for ever.
                log.exception("loads from Hearth failed, so the engine computes their blocks")
                self._fail_all()
                timeout = None
            if self._wake_fd in _wait_for_any([self._wake_fd, self._queue.fileno()], timeout):
                os.eventfd_read(self._wake_fd)
        self._fail_all()

    def _advance(self) -> float | None:
        """Does all work that is possible now. Returns the seconds until more is, unless a get ends or a message arrives."""
        # A cancellation is read first, so that the load that precedes it is read too.
        cancelled = {self._cancelled.popleft() for _ in range(len(self._cancelled))}
        self._loads += [self._submitted.popleft() for _ in range(len(self._submitted))]
        # Blocks that have arrived by this time count, however long their copies take.
        now = time.monotonic()
        for job in self._queue.drain():
            self._receive(job, now)
        while self._copies and _has_passed(self._copies[0][0]):
            _, batch = self._copies.popleft()
            self._staging.release(batch.rows)
            batch.load.copies -= 1
        for load in self._loads:
            if load.planned.request in cancelled or (load.deadline and now > load.deadline.at):
                self._stop(load, load.requested, load.jobs)
            elif load.deadline is None and all(map(_has_passed, load.start_events)):
                size_bytes = sum(len(each.keys) * self._key_bytes(each) for each in load.planned.transfers)
                load.deadline = LoadDeadline(size_bytes, load.planned.compute_seconds, self._timeout_ms / 1_000, time.monotonic())
        self._request_in_order(now)
        for load in [load for load in self._loads if load.requested >= load.end and not load.jobs and not load.copies]:
            self._finish(load)
        if self._copies or any(load.deadline is None for load in self._loads):
            return POLL_SECONDS
        deadlines = [load.deadline.at for load in self._loads if load.deadline]
        return min(STALL_SECONDS / 2, max(POLL_SECONDS, min(deadlines) - time.monotonic())) if deadlines else None

    def _request_in_order(self, now: float) -> None:
        """Requests the next batches of the loads by their priority."""
        started, ahead_bytes = [(load.deadline, load) for load in self._loads if load.deadline], 0
        for _, load in sorted(started, key=lambda each: each[0].rank(each[1].planned.urgency)):
            own_bytes_max = REQUESTED_BYTES_MAX if load.size_bytes else FIRST_BYTES_MAX
            self._request(load, min(own_bytes_max, REQUESTED_BYTES_MAX - ahead_bytes))
            if not load.jobs or now < load.active_at + STALL_SECONDS:
                if load.requested < load.end:
                    return
                ahead_bytes += load.requested_bytes

    def _request(self, load: RunningLoad, bytes_max: int) -> None:
        """Requests batches of a load until `bytes_max` are in flight or the staging memory is full."""
        end = 0
        for transfer, client in zip(load.planned.transfers, load.clients, strict=True):
            first, end, key_bytes = end, end + len(transfer.keys), self._key_bytes(transfer)
            while load.requested < min(end, load.end):
                count = min(end - load.requested, max(1, self._stream.batch_bytes // key_bytes), KEYS_MAX)
                if load.requested_bytes >= bytes_max or (rows := self._staging.take(count, key_bytes)) is None:
                    return
                piece = transfer.cut(load.requested - first, load.requested - first + len(rows))
                buffers = self._stream.load_buffers(self._caches[transfer.cache], piece.pages, rows)
                job = client.submit_get(
                    piece.keys, buffers, deadline_ms=self._timeout_ms, urgency=load.planned.urgency, queue=self._queue
                )
                self._batches[job] = LoadBatch(load, load.requested, piece, rows, time.monotonic())
                load.active_at = load.active_at if load.jobs else time.monotonic()
                load.requested_bytes += rows.numel()
                load.requested += len(rows)
                load.jobs.append(job)

    def _receive(self, job: Job, now: float) -> None:
        """Copies the blocks of a get to their pages, up to the first missing one."""
        batch = self._batches.pop(job)
        load, count = batch.load, job.result().prefix
        load.requested_bytes -= batch.rows.numel()
        load.jobs.remove(job)
        if count < len(batch.rows) and batch.first + count < load.end:
            self._failed_loads.check(load.planned.request, job)
            self._stop(load, batch.first + count, [later for later in load.jobs if self._batches[later].first > batch.first])
        event = None
        if count and batch.first < load.end:
            rows = batch.rows[:count]
            event = self._stream.to_device(self._caches[batch.transfer.cache], batch.transfer.cut(0, count).pages, rows)
            self._record_arrival(batch, rows.numel(), now)
        self._copies.append((event, batch))
        load.copies += 1

    def _record_arrival(self, batch: LoadBatch, size_bytes: int, now: float) -> None:
        """Extends the deadline of the load to which bytes belong, and of the loads that had to wait for them."""
        own = batch.load.deadline
        assert own is not None, "a load has a deadline before its first get"
        batch.load.size_bytes += size_bytes
        batch.load.active_at = now
        own.record_progress(size_bytes, now)
        since, self._arrived_at = max(self._arrived_at, batch.requested_at), now
        for load in self._loads:
            # A load with an older get has waited for its own node.
            is_behind = not load.jobs or self._batches[load.jobs[0]].requested_at >= batch.requested_at
            if load is not batch.load and load.deadline and is_behind:
                load.deadline.record_wait(since, own.saved_seconds(size_bytes), now)

    def _stop(self, load: RunningLoad, end: int, jobs: list[Job]) -> None:
        """Gives up the keys from `end` on, and cancels some gets."""
        load.end = min(load.end, end)
        for job in jobs:
            job.cancel()

    def _finish(self, load: RunningLoad) -> None:
        self._loads.remove(load)
        deadline = load.deadline
        seconds = time.monotonic() - deadline.began - deadline.waited_seconds if deadline and load.requested else None
        load.on_result(LoadResult(load.planned, load.end, load.size_bytes, seconds))

    def _fail_all(self) -> None:
        """Ends all loads without any block, once neither the client nor the device accesses their memory."""
        for job in self._batches:
            job.cancel()
        try:
            self._stream.synchronize()
        except RuntimeError:
            log.exception("the device has failed")
        self._queue = CompletionQueue()
        self._batches.clear()
        self._copies.clear()
        self._staging.release_all()
        for load in list(self._loads):
            load.end = 0
            self._finish(load)

    def _key_bytes(self, transfer: SegmentTransfer) -> int:
        return transfer.key_blocks * self._caches[transfer.cache].block_bytes


def _has_passed(event: torch.Event | None) -> bool:
    return event is None or event.query()


def _wait_for_any(descriptors: list[int], timeout: float | None) -> list[int]:
    """Returns the descriptors that are readable within `timeout` seconds."""
    # `select.select` refuses descriptors from 1,024 on, which an engine with many connections has.
    poll = select.poll()
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    return [descriptor for descriptor, _ in poll.poll(None if timeout is None else 1_000 * timeout)]
