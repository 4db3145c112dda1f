"""The saves of a worker.

The device copies blocks directly after the step that has computed them. The engine can therefore reuse the pages at once,
and never waits for the store. A thread waits for the copies and stores the blocks.
"""

import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from itertools import chain, compress

import torch

from ... import Client, CompletionQueue, Job
from .pages import CachePages
from .staging import UNIT_BYTES, CopyStream, StagedBlocks, StagingBuffer, count_units
from .transfer import SETTLE_SECONDS, CacheId, SegmentTransfer, StoredPart, WorkerPart

log = logging.getLogger("hearth")

PUT_BYTES = 64 << 20
"""Size of one put. The client checksums all blocks of a put before it sends the first."""
JOBS_MAX = 512
"""Limit of puts in flight. It is half of a client's limit of jobs, so that loads always find a free one."""
AWAITED_SECONDS_MAX = 1
"""Other saves wait no longer than this for the segments of a step for which other engines wait."""

ClientFor = Callable[[SegmentTransfer, WorkerPart], Client]
"""Returns the client for a put. The saver calls it on its own thread, because a step may have hundreds of puts."""


@dataclass
class StagedSave:
    """Keys of one transfer that have adjacent staging memory."""

    transfer: SegmentTransfer
    part: WorkerPart
    positions: range
    """The positions of the keys in the transfer."""
    blocks: StagedBlocks
    puts: list[slice]
    """The keys of each put, counted within `positions`."""
    finished_puts: int = 0

    def is_awaited(self, put: slice) -> bool:
        """Returns whether other engines wait for a put."""
        return self.transfer.is_awaited and self.positions[put.start] == 0


class SegmentSaver:
    """Saves blocks from the caches of a worker. The public methods are for the engine's thread, and only `close` waits.

    If the staging memory has no space for all segments of a request, the first ones are saved, because later ones are useless
    without them. The adapter takes the skipped segments, and passes them again later.
    """

    def __init__(self, caches: Mapping[CacheId, CachePages], staging: StagingBuffer, stream: CopyStream, timeout_ms: int) -> None:
        self._caches = caches
        self._staging = staging
        self._stream = stream
        self._counts: Counter[str] = Counter()
        self._timeout_ms = timeout_ms
        self._free_jobs = JOBS_MAX
        self._queue = CompletionQueue()
        self._sent: dict[Job, tuple[StagedSave, slice]] = {}
        self._unsent: deque[tuple[StagedSave, slice]] = deque()
        self._skipped: dict[tuple[str, int], int] = {}
        self._sender = ThreadPoolExecutor(1, "hearth-saves", initializer=stream.select_device)

    def save(self, transfers: list[tuple[SegmentTransfer, WorkerPart]], client_for: ClientFor) -> bool:
        """Copies the worker's share of the blocks that a step has computed, as far as the staging memory has space, and
        stores them once the copies are complete. Returns false if the GPU transport has refused a copy.
        """
        checkpoints: dict[bytes, list[tuple[SegmentTransfer, WorkerPart]]] = {}
        segments = []
        for transfer, part in transfers:
            if transfer.is_checkpoint:
                checkpoints.setdefault(transfer.keys[0], []).append((transfer, part))
            else:
                segments.append((transfer, part))
        # Checkpoints come first, because the engine overwrites a state or a window that is skipped.
        staged = []
        for parts in checkpoints.values():
            staged += self._stage_checkpoint(parts)
        for transfer, part in segments:
            staged += self._stage(transfer, part)
        try:
            batches = [(self._stream.to_host([save.blocks for save in batch]), batch) for batch in self._batches(staged)]
        except Exception:
            # For example, the device has no memory left. Later saves need the staging memory.
            self._stream.synchronize()
            for save in staged:
                self._unsent += [(save, put) for put in save.puts]
            raise
        if batches:
            self._sender.submit(self._send, batches, client_for).add_done_callback(_log_failure)
        return all(save.blocks.is_complete for save in staged)

    def process_completions(self) -> list[StoredPart]:
        """Releases the memory of completed puts, and counts their results. Returns the stored parts of segments."""
        stored = []
        for job in self._queue.drain():
            save, put = self._sent.pop(job)
            stored += self._finish_put(save, put, list(job.result()))
        while self._unsent:
            save, put = self._unsent.popleft()
            self._finish_put(save, put, [])
        return stored

    @property
    def is_idle(self) -> bool:
        """Whether `process_completions` has seen the end of all saves."""
        return self._staging.free_bytes == self._staging.size_bytes

    @property
    def free_bytes(self) -> int:
        """Size of the further blocks that can be saved now."""
        return self._staging.free_bytes if self._free_jobs else 0

    def take_skipped(self) -> dict[tuple[str, int], int]:
        """Returns the start of each run of segments that was skipped since the last call, by its request and its end."""
        skipped, self._skipped = self._skipped, {}
        return skipped

    def take_counts(self) -> Counter[str]:
        """Returns the counters of saved, failed and skipped blocks and of saved bytes since the last call."""
        counts, self._counts = self._counts, Counter()
        return counts

    def close(self, wait_seconds: float | None = None) -> None:
        """Waits until all blocks are stored or their deadlines have passed. Cancels the puts that outlast `wait_seconds`."""
        self._sender.shutdown()
        began = time.monotonic()
        for job in list(self._sent):
            left_seconds = None if wait_seconds is None else max(0, began + wait_seconds - time.monotonic())
            if not job.wait(left_seconds):
                job.cancel()
        self.process_completions()

    def _finish_put(self, save: StagedSave, put: slice, results: list[bool]) -> list[StoredPart]:
        """Records the end of a put, whose `results` are missing if it was not sent. Returns the parts that it has stored."""
        save.finished_puts += 1
        if save.finished_puts == len(save.puts):
            self._staging.release(save.blocks.rows)
        self._free_jobs += 1
        transfer = save.transfer
        saved = list(compress(save.positions[put], results))
        self._counts["saved_blocks"] += len(saved) * transfer.counted_blocks
        self._counts["saved_bytes"] += len(saved) * save.blocks.rows.shape[1]
        self._counts["save_failed_blocks"] += (len(save.positions[put]) - len(saved)) * transfer.counted_blocks
        if transfer.is_checkpoint:
            return []
        return [(transfer.weights, save.part.index, transfer.keys[position]) for position in saved]

    def _stage_checkpoint(self, parts: list[tuple[SegmentTransfer, WorkerPart]]) -> list[StagedSave]:
        """Reserves staging memory for the parts of a checkpoint that this worker writes. They are useless unless all fit."""
        own = [(transfer, part) for transfer, part in parts if _own_positions(transfer, part)]
        units = sum(count_units(transfer.key_blocks * self._caches[transfer.cache].block_bytes) for transfer, _ in own)
        if units * UNIT_BYTES > self.free_bytes:
            self._counts["save_skipped_blocks"] += sum(transfer.counted_blocks for transfer, _ in own)
            return []
        staged: list[StagedSave] = []
        for transfer, part in own:
            staged += self._stage(transfer, part)
        return staged

    def _stage(self, transfer: SegmentTransfer, part: WorkerPart) -> Iterator[StagedSave]:
        """Reserves staging memory for the keys that this worker writes."""
        cache, count = self._caches[transfer.cache], len(transfer.keys)
        key_bytes = transfer.key_blocks * cache.block_bytes
        left = _own_positions(transfer, part)
        # The keys of a put are consecutive.
        put_keys = 1 if part.writers > 1 else max(1, PUT_BYTES // key_bytes)
        while left:
            rows = self._staging.take(min(len(left), self._stream.batch_bytes // key_bytes, self._free_jobs), key_bytes)
            if rows is None:
                if transfer.is_checkpoint:
                    self._counts["save_skipped_blocks"] += transfer.counted_blocks
                else:
                    # Another piece of the layers may have skipped more.
                    run, first = (transfer.request, transfer.depth + count), transfer.depth + left[0]
                    self._skipped[run] = min(first, self._skipped.get(run, first))
                return
            positions, left = left[: rows.shape[0]], left[rows.shape[0] :]
            alone = int(transfer.is_awaited and positions[0] == 0)
            puts = [slice(0, 1)] * alone + [slice(first, first + put_keys) for first in range(alone, len(positions), put_keys)]
            self._free_jobs -= len(puts)
            yield StagedSave(transfer, part, positions, StagedBlocks(cache, _pages_at(transfer, positions), rows), puts)

    def _batches(self, staged: list[StagedSave]) -> Iterator[list[StagedSave]]:
        """Combines the saves of all requests into as few copies as the buffer on the device allows, which usually is one."""
        batch: list[StagedSave] = []
        size_bytes = 0
        for save in sorted(staged, key=lambda save: save.transfer.cache):
            save_bytes = count_units(save.blocks.rows.numel()) * UNIT_BYTES
            if batch and size_bytes + save_bytes > self._stream.batch_bytes:
                yield batch
                batch, size_bytes = [], 0
            batch.append(save)
            size_bytes += save_bytes
        if batch:
            yield batch

    def _send(self, batches: list[tuple[torch.Event | None, list[StagedSave]]], client_for: ClientFor) -> None:
        """Stores the batches of a step. Runs on the saver's thread."""
        awaited = []
        for event, batch in batches:
            if event is not None:
                event.synchronize()
            for save, put in [(each, put) for each in batch for put in each.puts]:
                if save.is_awaited(put):
                    awaited.append((save, put))
                else:
                    self._put(save, put, client_for)
        if awaited:
            requests, end = {save.transfer.request for save, _ in awaited}, time.monotonic() + AWAITED_SECONDS_MAX
            for job, (save, _) in self._sent.copy().items():
                if save.transfer.request in requests:
                    job.wait(max(0, end - time.monotonic()))
            if awaited[0][0].part.writers > 1:
                # Other workers store the segments in between.
                time.sleep(SETTLE_SECONDS)
            for save, put in awaited:
                self._put(save, put, client_for)

    def _put(self, save: StagedSave, put: slice, client_for: ClientFor) -> None:
        transfer, buffers = save.transfer, save.blocks.buffers(put)
        if not len(buffers):
            self._unsent.append((save, put))
            return
        job = client_for(transfer, save.part).submit_put(
            [transfer.keys[position] for position in save.positions[put][: len(buffers)]],
            buffers,
            deadline_ms=self._timeout_ms,
            depth=transfer.depth + save.positions[put.start],
            priority=transfer.retention.priority,
            retention_ms=transfer.retention.duration_ms,
        )
        self._sent[job] = save, put
        job.notify(self._queue)


def _own_positions(transfer: SegmentTransfer, part: WorkerPart) -> range:
    return part.own_positions(transfer.depth, len(transfer.keys))


def _log_failure(sending: Future[None]) -> None:
    if error := sending.exception():
        log.error("blocks were not saved, and their staging memory stays in use", exc_info=error)


def _pages_at(transfer: SegmentTransfer, positions: range) -> Sequence[Sequence[int]]:
    """Returns the page numbers of some keys in each group of layers."""
    if len(positions) == len(transfer.keys):
        return transfer.pages
    groups = ((numbers, len(numbers) // len(transfer.keys)) for numbers in transfer.pages)
    return [list(chain(*(numbers[at * per_key : (at + 1) * per_key] for at in positions))) for numbers, per_key in groups]
