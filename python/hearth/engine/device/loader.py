"""A worker's loads, which run on a dedicated thread and stream.

The engine thread submits a load, which later produces exactly one result. A load starts after an event on the engine's
stream, because earlier steps may still write its pages. Its result is reported after its last copy's event, so that no byte
arrives after the engine has used or released the pages (INV-FENCE).

A load looks up all its blocks once. If its gets write directly to the pages, they are all submitted in advance, and the
native library starts them within a window that the loader thread sets. The load then advances even while the engine holds the
GIL.
"""

import logging
import os
import select
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from threading import Thread
from typing import NamedTuple

import torch

from ... import Client, CompletionQueue, Job
from ...client import KEYS_MAX, Load, LoadChain
from ..reports.causes import EngineProblem, problem_of_error
from ..traces import FailedLoads
from .load_deadline import LoadDeadline, slack_seconds
from .pages import CachePages
from .staging import CopyStream, StagingBuffer
from .transfer import CacheId, PlannedLoad, SegmentTransfer

log = logging.getLogger("hearth")

BATCH_BYTES = 64 << 20
"""Size of one get and one copy to the device. A load's first batches are copied while others are in flight."""
REQUESTED_BYTES_MAX = 256 << 20
"""Limit of the bytes in flight for a load and all loads with a higher priority together."""
FIRST_BYTES_MAX = 64 << 20
"""Limit of the bytes that a load requests before any has arrived. Loads from a stalled node thus leave staging memory for the
others."""
GETS_AHEAD_MAX = 512
"""Maximum gets that a worker submits in advance: half the jobs that a client accepts."""
STALL_SECONDS = 0.05
"""Time without progress after which a load no longer holds back later ones, whose blocks may be on another node."""
STALL_POLL_SECONDS = STALL_SECONDS / 2
"""Longest pause of the thread while loads run, so that it notices a stall soon."""
POLL_SECONDS = 0.001
"""Interval at which the thread checks events of the device. Waiting for one would delay all other loads."""


@dataclass
class LoadResult:
    """The result of a load."""

    planned: PlannedLoad
    keys: int
    """Number of keys that were loaded without a gap, counted over all transfers."""
    size_bytes: int
    """Size of the blocks that have arrived."""
    seconds: float | None
    """The duration, without waits for the engine and behind other loads; `None` without a get, or after a cancellation."""


@dataclass(eq=False)
class RunningLoad:
    """A load that has no result yet. Keys are counted across all its transfers."""

    planned: PlannedLoad
    clients: list[Client]
    """The client of each transfer."""
    on_result: Callable[[LoadResult], None]
    start_events: list[torch.Event | None]
    """The work of the engine that may still write the pages."""
    end: int
    """End of the keys that are loaded or may still be loaded."""
    source: Load | None = None
    """The lookup and the window of the gets. It exists before the load has a deadline, unless the load has no keys."""
    deadline: LoadDeadline | None = None
    """`None` until `start_events` have passed."""
    requested_end: int = 0
    """End of the requested keys."""
    arrived_bytes: int = 0
    """Size of the blocks that have arrived."""
    in_flight_bytes: int = 0
    """Size of `jobs`."""
    active_at: float = 0
    """When blocks last arrived, or when a get started while the load had no other one. A stall is measured from this time."""
    jobs: list[Job] = field(default_factory=list)
    """The gets that have started and have no result, from the oldest on."""
    queued_jobs: list[Job] = field(default_factory=list)
    """The later gets, which wait for space in the window."""
    submitted_count: int = 0
    """Number of all gets so far."""
    copy_count: int = 0
    """Number of copies to the device that may still run."""
    is_cancelled: bool = False
    """Whether the engine no longer needs the load. Its missing blocks then do not count as failures."""

    @property
    def is_finished(self) -> bool:
        """Whether no key is left to request, and neither a get nor a copy can still write."""
        return self.requested_end >= self.end and not self.jobs and not self.queued_jobs and self.copy_count == 0


@dataclass
class LoadBatch:
    """Keys that are loaded with one get."""

    load: RunningLoad
    number: int
    """Number of earlier gets in the load."""
    first: int
    """Number of earlier keys in the load."""
    transfer: SegmentTransfer
    rows: torch.Tensor
    """The staging memory, with one row for each key."""
    requested_at: float
    """When the get has started, or when it was submitted if it still waits."""


class RunningCopy(NamedTuple):
    """An in-flight copy of a batch from staging memory to the device."""

    end_event: torch.Event | None
    """`None` if the device has nothing to do."""
    batch: LoadBatch


class SegmentLoader:
    """Loads blocks into a worker's caches. The engine thread calls the public methods, and only `close` blocks."""

    def __init__(self, caches: Mapping[CacheId, CachePages], staging: StagingBuffer, stream: CopyStream, timeout_ms: int) -> None:
        """Starts the loader's thread. `timeout_ms` is the longest time for which a load waits without progress."""
        self.problem: EngineProblem | None = None
        """The last exception on the loader's thread."""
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
        self._copies: deque[RunningCopy] = deque()
        self._last_arrival_at = 0.0
        self._failed_loads = FailedLoads()
        self._thread = Thread(target=self._run, name="hearth-loads", daemon=True)
        self._thread.start()

    def submit(
        self,
        loads: Iterable[tuple[PlannedLoad, list[Client]]],
        on_result: Callable[[LoadResult], None],
        other_events: Sequence[torch.Event] = (),
    ) -> None:
        """Passes loads to the loader's thread, and returns immediately. Each load comes with one client per transfer.

        A load starts only after the work that is now in the engine's current stream and after `other_events`, because that work
        may still write its pages. Its page numbers are not read earlier either. The loader's thread calls `on_result` once for
        each load, when nothing writes to its pages any more.
        """
        start_events = [self._stream.record_engine_event(), *other_events]
        new_loads = [RunningLoad(planned, clients, on_result, start_events, end=planned.key_count) for planned, clients in loads]
        self._submitted.extend(new_loads)
        os.eventfd_write(self._wake_fd, 1)

    def cancel(self, requests: Iterable[str]) -> None:
        """Asks the loader's thread to cancel these requests' loads, and returns immediately.

        `on_result` is still called for each.
        """
        self._cancelled += requests
        os.eventfd_write(self._wake_fd, 1)

    def close(self) -> None:
        """Cancels all loads and stops the thread."""
        self._is_closed = True
        os.eventfd_write(self._wake_fd, 1)
        self._thread.join()
        os.close(self._wake_fd)

    def _run(self) -> None:
        """Advances the loads on the loader's thread until `close`."""
        self._stream.select_device()
        while not self._is_closed:
            try:
                # The engine may have created its cache in this mode, which then is the only one that can write to it.
                with torch.inference_mode():
                    self._advance()
                    pause_seconds = self._pause_seconds()
            except Exception as error:
                self.problem = problem_of_error("loads have failed within Hearth's adapter", error)
                # For example, the device has no memory left. Requests must not wait for ever.
                log.exception("loads from Hearth failed, so the engine computes their blocks")
                self._fail_all()
                # No load is left, so the thread sleeps until the engine submits one.
                pause_seconds = None

            readable = _wait_for_any([self._wake_fd, self._queue.fileno()], pause_seconds)
            if self._wake_fd in readable:
                os.eventfd_read(self._wake_fd)
        self._fail_all()

    def _advance(self) -> None:
        """Runs one round of the loader's thread, without waiting.

        The round takes new loads and cancellations, processes the gets and copies that have finished, stops late loads,
        requests further blocks, and reports the loads that are finished.
        """
        # Cancellations are read before new loads. Otherwise one could be read before its load, and would be lost.
        cancelled_requests = set()
        # The engine's thread may append meanwhile. These loops leave such entries to the next round.
        for _ in range(len(self._cancelled)):
            cancelled_requests.add(self._cancelled.popleft())
        for _ in range(len(self._submitted)):
            self._loads.append(self._submitted.popleft())
            self._locate(self._loads[-1])

        # Blocks that have arrived by this time count, however long their copies take.
        now = time.monotonic()
        ended_jobs = self._queue.drain()
        for load in self._loads:
            self._record_starts(load)
        for job in ended_jobs:
            self._receive(job, now)
        self._release_finished_copies()

        for load in self._loads:
            load.is_cancelled |= load.planned.request in cancelled_requests
            is_late = load.deadline is not None and now > load.deadline.at
            if is_late or load.is_cancelled:
                # The cancelled gets still pass through `_receive`, which shortens the load to the blocks that have arrived.
                self._stop(load, load.requested_end, [*load.queued_jobs, *load.jobs])
            elif load.deadline is None and all(_has_passed(event) for event in load.start_events):
                self._start(load)
        self._request_in_order(now)

        finished_loads = [load for load in self._loads if load.is_finished]
        for load in finished_loads:
            self._finish(load)

    def _pause_seconds(self) -> float | None:
        """Returns how long the loader's thread may sleep before its next round; `None` for no limit, if there is no load.

        A finished get or a message from the engine thread wakes it earlier. Device events do not, and are polled.
        """
        waits_for_device = bool(self._copies) or any(load.deadline is None for load in self._loads)
        if waits_for_device:
            return POLL_SECONDS
        deadlines = [load.deadline.at for load in self._loads if load.deadline]
        if not deadlines:
            return None
        seconds_to_deadline = min(deadlines) - time.monotonic()
        # The upper limit lets the thread notice a stall soon. The lower one keeps it from spinning after a deadline.
        return min(STALL_POLL_SECONDS, max(POLL_SECONDS, seconds_to_deadline))

    def _release_finished_copies(self) -> None:
        """Releases the staging memory of finished copies. They share a stream, so they finish in order."""
        while self._copies and _has_passed(self._copies[0].end_event):
            batch = self._copies.popleft().batch
            if not self._stream.writes_pages:
                self._staging.release(batch.rows)
            batch.load.copy_count -= 1

    def _locate(self, load: RunningLoad) -> None:
        """Starts the lookup of a new load, which runs while the load waits for the engine or for other loads."""
        chains = []
        for client, transfer in zip(load.clients, load.planned.transfers, strict=True):
            chains.append(LoadChain(client, transfer.keys, transfer.is_shared))
        if chains:
            slack_ms = round(1_000 * slack_seconds(load.planned.compute_seconds, self._timeout_ms / 1_000))
            load.source = Load(chains, self._timeout_ms, slack_ms)
            load.clients = load.source.clients

    def _start(self, load: RunningLoad) -> None:
        """Gives a load its deadline, after the engine's earlier work has finished. Only loads with a deadline request blocks."""
        size_bytes = sum(len(transfer.keys) * self._key_bytes(transfer) for transfer in load.planned.transfers)
        load.deadline = LoadDeadline(
            size_bytes, load.planned.compute_seconds, stall_seconds=self._timeout_ms / 1_000, began=time.monotonic()
        )

    def _request_in_order(self, now: float) -> None:
        """Starts further gets for the loads, in priority order and within the in-flight byte limits.

        A load holds back all later ones until it has requested all its keys. A load that has received nothing for
        `STALL_SECONDS` does not, because the other loads' blocks may be on another node.
        """
        ranked_loads = [(load.deadline.rank(load.planned.urgency), load) for load in self._loads if load.deadline]
        ranked_loads.sort(key=itemgetter(0))

        earlier_loads_bytes = 0
        is_held_back = False
        for _, load in ranked_loads:
            self._request(load, 0 if is_held_back else REQUESTED_BYTES_MAX - earlier_loads_bytes)

            is_stalled = bool(load.jobs) and now >= load.active_at + STALL_SECONDS
            if not is_stalled:
                is_held_back |= load.requested_end < load.end or bool(load.queued_jobs)
                earlier_loads_bytes += load.in_flight_bytes

    def _request(self, load: RunningLoad, bytes_max: int) -> None:
        """Lets a load have gets of up to `bytes_max` in flight, as far as the staging memory allows."""
        if load.source is None:
            return
        # The limit is low until the first blocks arrive, so that a load from a stalled node leaves staging memory free.
        first_bytes_max = bytes_max if load.arrived_bytes else FIRST_BYTES_MAX
        if self._stream.writes_pages:
            # The GPU transport uses its own staging memory for some paths. The last get may exceed the window.
            others_bytes = sum(other.in_flight_bytes for other in self._loads if other is not load)
            bytes_max = min(bytes_max, self._staging.size_bytes - others_bytes - self._stream.batch_bytes + 1)
            load.source.set_window(bytes_max, first_bytes_max)
            self._record_starts(load)
        if bytes_max > 0:
            self._submit_gets(load, min(bytes_max, first_bytes_max))

    def _submit_gets(self, load: RunningLoad, bytes_max: int) -> None:
        """Submits gets for the next keys of a load, until it has `bytes_max` in flight or the staging memory is full.

        Gets that write directly to the pages are also submitted beyond that, and wait for the load's window.
        """
        assert load.deadline is not None, "a load has a deadline before its first get"
        batch_bytes = min(self._stream.batch_bytes, load.deadline.batch_bytes_max)
        # The positions in `load` count the keys of all its transfers, one transfer after the other.
        transfer_start = 0
        for transfer, client in zip(load.planned.transfers, load.clients, strict=True):
            transfer_end = transfer_start + len(transfer.keys)
            key_bytes = self._key_bytes(transfer)
            while load.requested_end < min(transfer_end, load.end):
                is_window_full = load.in_flight_bytes >= bytes_max or bool(load.queued_jobs)
                may_submit_ahead = self._stream.writes_pages and len(self._batches) < GETS_AHEAD_MAX
                if is_window_full and not may_submit_ahead:
                    return
                batch_keys_max = max(1, batch_bytes // key_bytes)
                rows = self._take_rows(min(transfer_end - load.requested_end, batch_keys_max, KEYS_MAX), key_bytes)
                if rows is None:
                    return
                # The staging memory may have had space for fewer keys.
                first = load.requested_end - transfer_start
                self._submit_get(load, client, transfer.cut(first, first + len(rows)), rows)
            transfer_start = transfer_end

    def _take_rows(self, key_count: int, key_bytes: int) -> torch.Tensor | None:
        """Returns staging memory as `StagingBuffer.take` does. For gets that write directly to the pages, it has only a shape."""
        if self._stream.writes_pages:
            return torch.empty((key_count, key_bytes), dtype=torch.uint8, device="meta")
        return self._staging.take(key_count, key_bytes)

    def _submit_get(self, load: RunningLoad, client: Client, transfer: SegmentTransfer, rows: torch.Tensor) -> None:
        """Submits one get into the staging memory `rows`, and records it in `load`.

        `transfer` has exactly the keys of this get.
        """
        buffers = self._stream.load_buffers(self._caches[transfer.cache], transfer.pages, rows)
        job = client.submit_get(
            transfer.keys, buffers, deadline_ms=self._timeout_ms, urgency=load.planned.urgency, queue=self._queue
        )
        self._batches[job] = LoadBatch(load, load.submitted_count, load.requested_end, transfer, rows, time.monotonic())
        load.submitted_count += 1
        load.requested_end += len(rows)
        load.queued_jobs.append(job)
        self._record_starts(load)

    def _record_starts(self, load: RunningLoad) -> None:
        """Moves the gets that the native library has started from `queued_jobs` to `jobs`."""
        if load.source is None or not load.queued_jobs:
            return
        # Gets into staging memory have no window.
        started_count = load.source.started_count if self._stream.writes_pages else load.submitted_count
        while load.queued_jobs and self._batches[load.queued_jobs[0]].number < started_count:
            job = load.queued_jobs.pop(0)
            batch = self._batches[job]
            batch.requested_at = time.monotonic()
            if not load.jobs:
                # The time in which a load has had no get is no stall.
                load.active_at = batch.requested_at
            load.in_flight_bytes += batch.rows.numel()
            load.jobs.append(job)

    def _receive(self, job: Job, now: float) -> None:
        """Processes a finished get: starts copying its blocks from the staging memory to their pages.

        A missing block truncates the load at that position, and cancels the load's later gets.
        """
        batch = self._batches.pop(job)
        load = batch.load
        hit_count = job.result().prefix
        if job in load.jobs:
            load.in_flight_bytes -= batch.rows.numel()
            load.jobs.remove(job)
        else:
            load.queued_jobs.remove(job)

        hits_end = batch.first + hit_count
        # A miss at or after `load.end` changes nothing, because the load was already shortened.
        if hit_count < len(batch.rows) and hits_end < load.end:
            if not load.is_cancelled:
                self._failed_loads.check(load.planned.request, job)
            # The blocks after a gap are useless.
            later_jobs = [other for other in (*load.queued_jobs, *load.jobs) if self._batches[other].first > batch.first]
            self._stop(load, hits_end, later_jobs)

        end_event = None
        # Hits that follow an earlier gap are not copied, because the engine computes everything after the gap.
        if hit_count > 0 and batch.first < load.end:
            rows = batch.rows[:hit_count]
            pages = batch.transfer.cut(0, hit_count).pages
            end_event = self._stream.to_device(self._caches[batch.transfer.cache], pages, rows)
            self._record_arrival(batch, rows.numel(), now)
        # A batch without a copy is queued too, because that releases its staging memory.
        self._copies.append(RunningCopy(end_event, batch))
        load.copy_count += 1

    def _record_arrival(self, batch: LoadBatch, size_bytes: int, now: float) -> None:
        """Records that `size_bytes` of a batch have arrived.

        Extends the deadlines of the batch's load and the other loads that had to wait for these bytes.
        """
        own_deadline = batch.load.deadline
        assert own_deadline is not None, "a load has a deadline before its first get"
        batch.load.arrived_bytes += size_bytes
        batch.load.active_at = now
        own_deadline.record_progress(size_bytes, now)

        # The time up to the previous arrival is already counted.
        busy_since = max(self._last_arrival_at, batch.requested_at)
        self._last_arrival_at = now
        for load in self._loads:
            if load is batch.load or load.deadline is None:
                continue
            # A load whose older get still has no result waits for a slow node and not for this batch, so it gets no more time.
            has_older_get = bool(load.jobs) and self._batches[load.jobs[0]].requested_at < batch.requested_at
            if not has_older_get:
                load.deadline.record_wait(busy_since, own_deadline.saved_seconds(size_bytes), now)

    def _stop(self, load: RunningLoad, end: int, jobs: list[Job]) -> None:
        """Shortens a load to the keys before `end`, and cancels `jobs`, which are its gets that are no longer needed.

        Queued gets should come first, because cancelling a running get would start them.
        """
        load.end = min(load.end, end)
        for job in jobs:
            job.cancel()

    def _finish(self, load: RunningLoad) -> None:
        """Removes a load, and passes its result to the engine."""
        self._loads.remove(load)
        seconds = None
        # A load that requested nothing or was cancelled does not measure the store's speed.
        if load.deadline and load.requested_end > 0 and not load.is_cancelled:
            seconds = time.monotonic() - load.deadline.began - load.deadline.waited_seconds
        load.on_result(LoadResult(load.planned, keys=load.end, size_bytes=load.arrived_bytes, seconds=seconds))

    def _fail_all(self) -> None:
        """Finishes all running loads as complete misses, after an error or when the loader closes.

        Their gets are cancelled and their copies awaited first, so that nothing writes to their pages after the result.
        """
        # A cancelled get writes nothing more once `cancel` returns.
        for job in reversed(self._batches):
            job.cancel()
        try:
            self._stream.synchronize()
        except RuntimeError:
            log.exception("the device has failed")

        # The queue is replaced, because the cancelled jobs still appear in it, and `_receive` would not find their batches.
        self._queue = CompletionQueue()
        self._batches.clear()
        self._copies.clear()
        self._staging.release_all()
        for load in list(self._loads):
            load.end = 0
            self._finish(load)

    def _key_bytes(self, transfer: SegmentTransfer) -> int:
        """Returns a transfer's block size per key."""
        return transfer.key_blocks * self._caches[transfer.cache].block_bytes


def _has_passed(event: torch.Event | None) -> bool:
    """Returns whether the device has done all work before an event. `None` stands for no work."""
    return event is None or event.query()


def _wait_for_any(descriptors: list[int], timeout_seconds: float | None) -> list[int]:
    """Returns the descriptors that are readable within the timeout."""
    # `select.select` refuses descriptors from 1,024 on, which an engine with many connections has.
    poll = select.poll()
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    timeout_ms = None if timeout_seconds is None else 1_000 * timeout_seconds
    ready = poll.poll(timeout_ms)
    return [descriptor for descriptor, _ in ready]
