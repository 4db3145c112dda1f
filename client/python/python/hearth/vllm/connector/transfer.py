"""Transfers of a worker: loads blocks into its cache, and saves computed ones, in the background and with deadlines."""

import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import compress

import torch

from ... import Client, CompletionQueue, Job
from ...engine.traces import FailedLoads
from ..kv_events import BlockPart
from ..layout import with_weights
from ..settings import Settings
from .metrics import HearthStats
from .plan import BlockTransfer, LoadMeasurement, WorkerReport
from .scheduling.load_cost import has_fallen_behind
from .staging import CachePages, StagingBuffer

JOBS_MAX = 512
"""Limit of batches that are being saved. It is half of a client's limit of jobs, so that loads always find a free one.
"""

AWAITED_SECONDS_MAX = 1
"""Other saves wait no longer than this for the blocks of a step for which other engines wait."""


@dataclass
class PendingLoad:
    """A request that waits for its blocks."""

    transfer: BlockTransfer
    began: float
    deadline: float
    loaded: int = 0
    """Number of blocks that have arrived."""
    requested: int = 0
    """Number of requested blocks."""
    batches_in_flight: int = 0
    """Number of batches without a result."""
    end: int = 0
    """End of the prefix that is loaded or may still be loaded."""

    @property
    def has_ended(self) -> bool:
        return not self.batches_in_flight and self.requested >= self.end


@dataclass
class LoadBatch:
    """Blocks that are loaded with one job."""

    loading: PendingLoad
    first: int
    rows: torch.Tensor


class BlockLoader:
    """The loads of a worker.

    All methods run on the engine's thread, which owns the cache, and none of them waits: the client's threads receive
    the blocks, and the engine's thread copies those that have arrived.
    """

    def __init__(self, client: Client, pages: CachePages, settings: Settings, stats: HearthStats, blocks: int) -> None:
        """`blocks` is the size of the staging buffer."""
        self._client = client
        self._pages = pages
        self._seconds = settings.load_timeout_ms / 1_000
        self._buffer = StagingBuffer(blocks, pages.block_bytes, pages.device)
        self._stats = stats
        self._queue = CompletionQueue()
        self._batches: dict[Job, LoadBatch] = {}
        self._waiting: deque[PendingLoad] = deque()
        self._failed_loads = FailedLoads()
        self._measured: list[LoadMeasurement] = []
        # Rows that the device may still read, with the event after the read.
        self._reading: deque[tuple[torch.Event | None, torch.Tensor]] = deque()

    def begin(self, transfer: BlockTransfer) -> None:
        """Starts to load the blocks of a request."""
        now = time.monotonic()
        self._waiting.append(PendingLoad(transfer, now, now + self._seconds, end=len(transfer.keys)))
        self._request_batches()

    def take_finished(self) -> list[tuple[BlockTransfer, int]]:
        """Returns the finished loads, each with the number of loaded blocks from its first one."""
        for job in self._queue.drain():
            self._copy_to_pages(self._batches.pop(job), job)
        while self._reading and (self._reading[0][0] is None or self._reading[0][0].query()):
            self._buffer.release(self._reading.popleft()[1])
        self._stop_late_loads()
        self._request_batches()
        finished = [loading for loading in self._waiting if loading.has_ended]
        for loading in finished:
            self._waiting.remove(loading)
            self._stats.count(load_failed_blocks=len(loading.transfer.keys) - loading.end)
            seconds = time.monotonic() - loading.began
            self._measured.append(LoadMeasurement(loading.transfer.request, loading.end, seconds))
        return [(loading.transfer, loading.end) for loading in finished]

    def _stop_late_loads(self) -> None:
        """Ends the loads during which the engine could have computed more."""
        now = time.monotonic()
        for loading in self._waiting:
            share = loading.loaded / len(loading.transfer.keys)
            if not loading.has_ended and has_fallen_behind(now - loading.began, share, loading.transfer.compute_seconds):
                loading.end = min(loading.end, loading.requested)
                for job, batch in self._batches.items():
                    if batch.loading is loading:
                        job.cancel()

    def take_measured(self) -> list[LoadMeasurement]:
        """Returns the durations of the loads that have ended since the last call."""
        measured, self._measured = self._measured, []
        return measured

    def _request_batches(self) -> None:
        """Requests as many blocks as the staging buffer has space for, in the order of the loads."""
        for loading in self._waiting:
            while loading.requested < loading.end:
                left_ms = int((loading.deadline - time.monotonic()) * 1_000)
                if left_ms <= 0:
                    loading.end = loading.requested
                    break
                rows = self._buffer.take(min(self._pages.batch, loading.end - loading.requested))
                if not len(rows):
                    return
                keys = loading.transfer.keys[loading.requested : loading.requested + len(rows)]
                urgency = loading.transfer.urgency
                job = _client_for(self._client, loading.transfer).submit_get(
                    keys, rows.numpy(), deadline_ms=left_ms, urgency=urgency, queue=self._queue
                )
                self._batches[job] = LoadBatch(loading, loading.requested, rows)
                loading.requested += len(rows)
                loading.batches_in_flight += 1

    def _copy_to_pages(self, batch: LoadBatch, job: Job) -> None:
        """Copies the loaded blocks to the pages of the request, up to the first missing one."""
        loading = batch.loading
        loading.batches_in_flight -= 1
        self._failed_loads.check(loading.transfer.request, job)
        loaded = job.result().prefix
        if loaded < len(batch.rows):
            loading.end = min(loading.end, batch.first + loaded)
        loading.loaded += loaded
        if loaded:
            self._pages.scatter(batch.rows[:loaded], loading.transfer.part(batch.first, batch.first + loaded).pages)
        self._reading.append((self._pages.record_event(), batch.rows))
        self._stats.count(loaded_blocks=loaded, loaded_bytes=loaded * self._pages.block_bytes)


class BlockSaver:
    """The saves of a worker.

    Blocks are copied directly after the step that has computed them, in the device's own queue. The engine can
    therefore reuse the pages at once and never waits for the store. If the staging buffer has no space for all blocks
    of a request, the first ones are saved, because later ones are useless without them. The scheduler receives a report
    of the skipped blocks and passes them again later.
    """

    def __init__(self, client: Client, pages: CachePages, settings: Settings, stats: HearthStats, blocks: int) -> None:
        """`blocks` is the size of the staging buffer."""
        self._client = client
        self._pages = pages
        self._deadline_ms = settings.save_timeout_ms
        self._buffer = StagingBuffer(blocks, pages.block_bytes, pages.device)
        self._jobs = JOBS_MAX
        self._skipped: dict[tuple[str, int], int] = {}
        self._capacity = self._reported_free = self.free_blocks
        self._stats = stats
        self._queue = CompletionQueue()
        self._sent: dict[Job, tuple[BlockTransfer, torch.Tensor]] = {}
        self._publishes_events = settings.enable_kv_events
        self._stored: list[BlockPart] = []
        # A thread that waits for the device's copies.
        self._sender = ThreadPoolExecutor(1, "hearth-saves")

    def save(self, transfers: list[BlockTransfer]) -> None:
        """Copies the blocks that a step has computed, as far as the staging buffer has space, and stores them once the
        copies are complete.
        """
        self._process_completions()
        awaited = []
        for transfer in transfers:
            taken = 0
            while self._jobs and taken < len(transfer.keys):
                is_awaited = transfer.is_awaited and not taken
                limit = 1 if is_awaited else self._pages.batch
                if not len(rows := self._buffer.take(min(limit, len(transfer.keys) - taken))):
                    break
                part = transfer.part(taken, taken + len(rows))
                copy_event = self._pages.gather(part.pages, rows)
                if is_awaited:
                    awaited.append((part, rows, copy_event))
                else:
                    self._sender.submit(self._put, part, rows, copy_event)
                self._jobs -= 1
                taken += len(rows)
            if taken < len(transfer.keys):
                self._skipped[transfer.request, transfer.depth + len(transfer.keys)] = transfer.depth + taken
        if awaited:
            self._sender.submit(self._put_last, awaited)

    def take_staging_report(self) -> WorkerReport | None:
        """Returns the blocks skipped since the last call and the free space; `None` if everything is free and was
        reported as such.
        """
        skipped, self._skipped = self._skipped, {}
        previous_free, self._reported_free = self._reported_free, self.free_blocks
        if not skipped and previous_free == self._reported_free == self._capacity:
            return None
        return WorkerReport(skipped, self._reported_free)

    def take_stored(self) -> list[BlockPart]:
        """Returns the block parts stored since the last call, if the engine publishes events."""
        stored, self._stored = self._stored, []
        return stored

    def drain(self) -> None:
        """Waits until all blocks are stored or their deadlines have passed."""
        self._sender.shutdown()
        for job in list(self._sent):
            job.wait()
        self._process_completions()

    @property
    def free_blocks(self) -> int:
        """Number of further blocks that can be saved now."""
        return min(self._buffer.free_blocks, self._jobs * self._pages.batch)

    def _put_last(self, batches: list[tuple[BlockTransfer, torch.Tensor, torch.Event | None]]) -> None:
        """Stores blocks for which other engines wait, once the others of their requests are stored."""
        requests = {transfer.request for transfer, _, _ in batches}
        end = time.monotonic() + AWAITED_SECONDS_MAX
        for job, (transfer, _) in list(self._sent.items()):
            if transfer.request in requests:
                job.wait(max(0, end - time.monotonic()))
        for batch in batches:
            self._put(*batch)

    def _put(self, transfer: BlockTransfer, rows: torch.Tensor, copy_event: torch.Event | None) -> None:
        if copy_event is not None:
            copy_event.synchronize()
        job = _client_for(self._client, transfer).submit_put(
            transfer.keys,
            rows.numpy(),
            deadline_ms=self._deadline_ms,
            depth=transfer.depth,
            priority=transfer.retention.priority,
            retention_ms=transfer.retention.duration_ms,
        )
        self._sent[job] = transfer, rows
        job.notify(self._queue)

    def _process_completions(self) -> None:
        """Processes completed saves."""
        for job in self._queue.drain():
            (transfer, rows), results = self._sent.pop(job), job.result()
            self._buffer.release(rows)
            self._jobs += 1
            if self._publishes_events:
                layout = with_weights(self._client.layout, transfer.weights).id
                self._stored += [(layout, key) for key in compress(transfer.keys, results)]
            saved = sum(results)
            self._stats.count(
                saved_blocks=saved,
                saved_bytes=saved * self._pages.block_bytes,
                save_failed_blocks=len(results) - saved,
            )


def _client_for(client: Client, transfer: BlockTransfer) -> Client:
    """Returns a client with the weights and the trace of a transfer."""
    return client.with_layout(with_weights(client.layout, transfer.weights)).with_trace(transfer.traceparent)
