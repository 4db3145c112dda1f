"""The saves of one rank, which run on a thread of their own.

SGLang can neither evict the pages of a save nor flush its cache until the save has ended. A save therefore ends as soon as
its pages are in staging memory, and the puts continue from there (INV-HARMLESS).
"""

import time
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor

import torch

from ... import Job
from ...client import KEYS_MAX
from ...engine.device.pages import CachePages, wait_for_device
from ...engine.device.staging import CopyStream, StagedBlocks, StagingBuffer
from .transfer import SegmentRun, use_own_stream

WAIT_SECONDS_MAX = 1
"""Time after its submission for which a save may wait until earlier puts release staging memory."""
PUTS_MAX = 512
"""Limit of puts in flight. It is half of a client's limit of jobs."""


class RunSaver:
    """Saves segments from the device's pool. The public methods are for the scheduler's thread, and only `close` waits."""

    def __init__(
        self, cache: CachePages, segment_bytes: int, stream: CopyStream, staging: StagingBuffer, timeout_ms: int
    ) -> None:
        self._cache = cache
        self._segment_bytes = segment_bytes
        self._stream = stream
        self._staging = staging
        self._timeout_ms = timeout_ms
        # The puts with their staging memory, from the oldest on.
        self._puts: deque[tuple[Job, torch.Tensor]] = deque()
        self._thread = ThreadPoolExecutor(1, "hearth-saves", use_own_stream, (cache.device,))

    def submit(self, run: SegmentRun, depth: int, positions: range) -> Future[bool]:
        """Queues the save of the segments at `positions` in a run, which begins with segment `depth` of its prompt.

        The result is whether a put has started for all of them. Otherwise SGLang passes the pages again at their next use.
        """
        return self._thread.submit(self._save, run, depth, positions, time.monotonic() + WAIT_SECONDS_MAX)

    def close(self) -> None:
        """Ends the thread, and cancels the puts that do not end within `WAIT_SECONDS_MAX`."""
        self._thread.shutdown()
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        for job, _ in self._puts:
            job.wait(max(0, deadline - time.monotonic()))
            job.cancel()
        self._puts.clear()

    def _save(self, run: SegmentRun, depth: int, positions: range, deadline: float) -> bool:
        if run.client.is_unavailable:
            return False
        run.wait_until_ready()
        # The keys of a put are consecutive.
        put_keys = 1 if positions.step > 1 else min(self._stream.batch_bytes // self._segment_bytes, KEYS_MAX)
        while positions:
            rows = self._reserve(min(put_keys, len(positions)), deadline)
            if rows is None:
                return False
            first = positions[0]
            segments = slice(first, first + len(rows))
            job = None
            try:
                job = self._put(run, segments, depth + first, rows)
            finally:
                if job is None:
                    self._staging.release(rows)
            if job is None:
                return False
            self._puts.append((job, rows))
            positions = positions[len(rows) :]
        return True

    def _reserve(self, count: int, deadline: float) -> torch.Tensor | None:
        """Returns staging memory for up to `count` segments; `None` if earlier puts release none by the deadline."""
        while True:
            self._release_finished()
            if len(self._puts) < PUTS_MAX:
                rows = self._staging.take(count, self._segment_bytes)
                if rows is not None:
                    return rows
            assert self._puts, "empty staging memory has space for a segment"
            oldest, _ = self._puts[0]
            if not oldest.wait(max(0, deadline - time.monotonic())):
                return None

    def _release_finished(self) -> None:
        running: deque[tuple[Job, torch.Tensor]] = deque()
        for job, rows in self._puts:
            if job.done():
                self._staging.release(rows)
            else:
                running.append((job, rows))
        self._puts = running

    def _put(self, run: SegmentRun, segments: slice, depth: int, rows: torch.Tensor) -> Job | None:
        """Copies segments to staging memory, and starts their put. Returns `None` if not all could be copied."""
        blocks = StagedBlocks(self._cache, [run.pages[segments].flatten().tolist()], rows)
        with torch.inference_mode():
            self._stream.to_host([blocks])
        # The GPU transport reads the pages in the stream of this thread, and the portable path ends in its own stream.
        wait_for_device(self._cache.device)
        self._stream.synchronize()
        buffers = blocks.buffers(slice(None))
        if len(buffers) < len(rows):
            return None
        return run.client.submit_put(run.keys[segments], buffers, deadline_ms=self._timeout_ms, depth=depth)
