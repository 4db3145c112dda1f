"""The loads of one rank, which run on threads of their own.

SGLang uses a load only if all of its pages have arrived on all ranks, and otherwise computes them. It reuses the pages once
the future of the load is done, so a load ends only after its last write (INV-FENCE).
"""

import time
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from queue import SimpleQueue
from threading import Event, Lock

import torch

from ... import Job
from ...client import KEYS_MAX
from ...engine.device.load_deadline import LoadDeadline
from ...engine.device.pages import CachePages
from ...engine.device.staging import CopyStream, StagingBuffer
from ...engine.traces import FailedLoads
from .transfer import SegmentRun, use_own_stream

LOADS_MAX = 4
"""Number of loads that run at once. Further ones wait in their order."""
BATCHES_MAX = 2
"""Number of gets that a load has in flight, so that one arrives while another is copied to the device."""
POLL_SECONDS = 0.05
"""Longest time until a load notices that it has to stop."""


@dataclass(frozen=True)
class RequestedBatch:
    """Segments that are loaded with one get."""

    job: Job
    pages: list[list[int]]
    rows: torch.Tensor


class RunLoader:
    """Loads segments into the device's pool. The public methods are for the scheduler's thread."""

    def __init__(
        self, cache: CachePages, segment_bytes: int, stream: CopyStream, buffers: list[StagingBuffer], timeout_ms: int
    ) -> None:
        """`buffers` has the staging memory of each of the `LOADS_MAX` loads. `timeout_ms` is the longest time for which a load
        waits without progress.
        """
        self._cache = cache
        self._segment_bytes = segment_bytes
        self._stream = stream
        # The stream has one buffer on the device.
        self._stream_lock = Lock()
        self._buffers: SimpleQueue[StagingBuffer] = SimpleQueue()
        for buffer in buffers:
            self._buffers.put(buffer)
        self._timeout_ms = timeout_ms
        self._failed_loads = FailedLoads()
        self._is_stopping = Event()
        self._futures: list[Future[bool]] = []
        self._threads = ThreadPoolExecutor(len(buffers), "hearth-loads", use_own_stream, (cache.device,))

    def submit(self, run: SegmentRun) -> Future[bool]:
        """Queues a load, whose result is whether all segments have arrived. It can be cancelled until it starts."""
        future = self._threads.submit(self._load, run)
        self._futures = [each for each in self._futures if not each.done()] + [future]
        return future

    def stop_all(self) -> None:
        """Ends all loads without waiting for the store."""
        self._is_stopping.set()
        wait(self._futures)
        self._is_stopping.clear()

    def close(self) -> None:
        """Ends all loads and the threads."""
        self.stop_all()
        self._threads.shutdown()

    def _load(self, run: SegmentRun) -> bool:
        staging = self._buffers.get()
        batches: deque[RequestedBatch] = deque()
        try:
            run.wait_until_ready()
            # The engine may have created its cache in this mode, which then is the only one that can write to it.
            with torch.inference_mode():
                return self._load_batches(run, staging, batches)
        finally:
            for batch in batches:
                batch.job.cancel()
            staging.release_all()
            self._buffers.put(staging)
            # A copy that has raised an error may have queued a part of its work.
            self._stream.synchronize()

    def _load_batches(self, run: SegmentRun, staging: StagingBuffer, batches: deque[RequestedBatch]) -> bool:
        """Loads all segments, or returns at the first failure. `batches` then has the gets that may still run."""
        deadline = LoadDeadline(len(run.keys) * self._segment_bytes, None, self._timeout_ms / 1_000, time.monotonic())
        batch_keys = min(self._stream.batch_bytes // self._segment_bytes, KEYS_MAX)
        requested = 0
        while requested < len(run.keys) or batches:
            while requested < len(run.keys) and len(batches) < BATCHES_MAX:
                rows = staging.take(min(batch_keys, len(run.keys) - requested), self._segment_bytes)
                if rows is None:
                    break
                batches.append(self._request(run, requested, rows))
                requested += len(rows)
            assert batches, "empty staging memory has space for a segment"
            oldest = batches[0]
            if not self._wait_for(oldest.job, deadline):
                return False
            if oldest.job.result().prefix < len(oldest.rows):
                # SGLang does not name the request of a load.
                self._failed_loads.check("unknown", oldest.job)
                return False
            deadline.record_progress(oldest.rows.numel(), time.monotonic())
            with self._stream_lock:
                copied = self._stream.to_device(self._cache, oldest.pages, oldest.rows)
            if copied is not None:
                copied.synchronize()
            staging.release(oldest.rows)
            batches.popleft()
        return True

    def _request(self, run: SegmentRun, first: int, rows: torch.Tensor) -> RequestedBatch:
        """Starts the get of one segment for each of `rows`, from the segment `first` on."""
        segments = slice(first, first + len(rows))
        pages = [run.pages[segments].flatten().tolist()]
        buffers = self._stream.load_buffers(self._cache, pages, rows)
        job = run.client.submit_get(run.keys[segments], buffers, deadline_ms=self._timeout_ms)
        return RequestedBatch(job, pages, rows)

    def _wait_for(self, job: Job, deadline: LoadDeadline) -> bool:
        """Returns whether a get has ended before the load has to stop."""
        while not self._is_stopping.is_set():
            left_seconds = max(0, deadline.at - time.monotonic())
            if job.wait(min(left_seconds, POLL_SECONDS)):
                return True
            if not left_seconds:
                break
        return False
