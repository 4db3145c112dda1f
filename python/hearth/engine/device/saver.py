"""A worker's saves.

The device copies blocks right after the step that computed them, so the engine can reuse the pages immediately and never
waits for the store. A background thread waits for the copies and stores the blocks.
"""

import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import NamedTuple

import torch

from ... import Client, CompletionQueue, Job
from ..reports.causes import EngineProblem, SkippedSaves, problem_of_error
from .pages import CachePages
from .staging import UNIT_BYTES, CopyStream, StagedBlocks, StagingBuffer, count_units
from .transfer import SETTLE_SECONDS, CacheId, SegmentTransfer, WorkerPart

log = logging.getLogger("hearth")

PUT_BYTES = 64 << 20
"""Size of one put. The client checksums all blocks in a put before it sends the first."""
JOBS_MAX = 512
"""Maximum puts in flight. This is half a client's job limit, so that loads can always start a job."""
AWAITED_SECONDS_MAX = 1
"""Maximum time to hold back a segment that other engines wait for, so that its request's other puts finish first."""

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
    put_rows: list[slice]
    """The rows of staging memory that each put sends. They are also indices into `positions`."""
    finished_puts: int = 0

    def puts(self) -> list["StagedPut"]:
        """Returns the puts that store these keys."""
        return [StagedPut(self, rows) for rows in self.put_rows]


class StagedPut(NamedTuple):
    """The keys of a `StagedSave` that one put stores."""

    save: StagedSave
    rows: slice

    @property
    def positions(self) -> range:
        """The positions of the keys in the transfer."""
        return self.save.positions[self.rows]

    @property
    def is_awaited(self) -> bool:
        """Whether this put has the first key of a transfer for which other engines wait. Such a put is sent last."""
        return self.save.transfer.is_awaited and self.positions[0] == 0


class CopiedBatch(NamedTuple):
    """Saves that move from the device to staging memory in one copy."""

    end_event: torch.Event | None
    """`None` if their puts need not wait for the device."""
    saves: list[StagedSave]


class SegmentSaver:
    """Saves blocks from a worker's caches. The engine thread calls the public methods, and only `close` blocks.

    If staging memory cannot hold all of a request's segments, the first ones are saved, because later ones are useless
    without them. The adapter collects the skipped segments and retries them later.
    """

    def __init__(self, caches: Mapping[CacheId, CachePages], staging: StagingBuffer, stream: CopyStream, timeout_ms: int) -> None:
        self.problem: EngineProblem | None = None
        """The last exception on the saver's thread."""
        self.skips = SkippedSaves()
        """The saver records only snapshots here, because the adapter may retry skipped segments."""
        self._caches = caches
        self._staging = staging
        self._stream = stream
        self._counts: Counter[str] = Counter()
        self._timeout_ms = timeout_ms
        self._free_jobs = JOBS_MAX
        self._queue = CompletionQueue()
        self._sent: dict[Job, StagedPut] = {}
        # The puts whose blocks could not be copied or were rejected. `process_completions` counts them as failed.
        self._unsent: deque[StagedPut] = deque()
        self._skipped: dict[tuple[str, int], int] = {}
        self._held: dict[int, tuple[list[CopiedBatch], ClientFor]] = {}
        self._sender = ThreadPoolExecutor(1, "hearth-saves", initializer=stream.select_device)

    def save(
        self, transfers: list[tuple[SegmentTransfer, WorkerPart]], client_for: ClientFor, held_step: int | None = None
    ) -> bool:
        """Starts saving this worker's share of the transfers, and returns without waiting.

        The copies from the pages to staging memory are queued in the current stream, so later work in that stream may overwrite
        the pages. The saver's thread stores the blocks once they are copied, with the clients that `client_for` returns. With
        a `held_step`, the blocks stay in staging memory until `release` is called with that number.

        Segments that do not fit into the staging memory are skipped, and `take_skipped` returns them. The result is false only if
        the GPU transport has refused a copy.
        """
        staged = self._stage_all(transfers)

        copied_batches = []
        try:
            for saves in self._batches(staged):
                end_event = self._stream.to_host([save.blocks for save in saves])
                copied_batches.append(CopiedBatch(end_event, saves))
        except Exception:
            # For example, the device has no memory left. The puts count as failed, which releases their staging memory for
            # later saves. The copies that have started must finish first, because they write to that memory.
            self._stream.synchronize()
            for save in staged:
                self._unsent.extend(save.puts())
            raise

        if copied_batches and held_step is not None:
            self._held[held_step] = (copied_batches, client_for)
        elif copied_batches:
            self._start_sending(copied_batches, client_for, {save.transfer.request for save in staged})
        return all(save.blocks.is_complete for save in staged)

    def release(self, held_step: int, accepted_requests: set[str]) -> None:
        """Starts storing the blocks held at `held_step` for `accepted_requests`, if any. The step's other blocks count as
        failed.
        """
        if held_step in self._held:
            batches, client_for = self._held.pop(held_step)
            self._start_sending(batches, client_for, accepted_requests)

    def process_completions(self) -> None:
        """Releases the staging memory of finished puts, and counts their results. The adapter calls this regularly."""
        for job in self._queue.drain():
            put = self._sent.pop(job)
            self._finish_put(put, results=list(job.result()))
        while self._unsent:
            self._finish_put(self._unsent.popleft(), results=[])

    @property
    def is_idle(self) -> bool:
        """Whether `process_completions` has seen all saves finish."""
        return self._staging.free_bytes == self._staging.size_bytes

    @property
    def free_bytes(self) -> int:
        """The staging memory that further saves can use now; 0 while `JOBS_MAX` puts are in flight."""
        return self._staging.free_bytes if self._free_jobs else 0

    def take_skipped(self) -> dict[tuple[str, int], int]:
        """Returns the segments that did not fit into the staging memory since the last call, so that the adapter can retry them.

        Each run of consecutive segments is an entry `(request, end_segment): first_segment`, with positions in the prompt.
        """
        skipped = self._skipped
        self._skipped = {}
        return skipped

    def take_counts(self) -> Counter[str]:
        """Returns the saved, failed and skipped block counts and the saved bytes since the last call."""
        counts = self._counts
        self._counts = Counter()
        return counts

    def close(self, wait_seconds: float | None = None) -> None:
        """Waits until all blocks are stored or their deadlines have passed. Cancels the puts that outlast `wait_seconds`."""
        for step in list(self._held):
            self.release(step, accepted_requests=set())
        # This waits until the saver's thread has submitted all puts, so that `_sent` is complete.
        self._sender.shutdown()
        began = time.monotonic()
        for job in list(self._sent):
            remaining_seconds = None
            if wait_seconds is not None:
                remaining_seconds = max(0, began + wait_seconds - time.monotonic())
            has_ended = job.wait(remaining_seconds)
            if not has_ended:
                job.cancel()
        self.process_completions()

    def _finish_put(self, put: StagedPut, results: list[bool]) -> None:
        """Counts a put's results, and releases its save's staging memory if it was that save's last put.

        `results` indicates whether each key was stored, and is empty if the put was never sent.
        """
        save = put.save
        save.finished_puts += 1
        if save.finished_puts == len(save.put_rows):
            self._staging.release(save.blocks.rows)
        self._free_jobs += 1

        transfer = save.transfer
        saved_count = results.count(True)
        failed_count = len(put.positions) - saved_count
        key_bytes = save.blocks.rows.shape[1]
        self._counts["saved_blocks"] += saved_count * transfer.counted_blocks
        self._counts["saved_bytes"] += saved_count * key_bytes
        self._counts["save_failed_blocks"] += failed_count * transfer.counted_blocks

    def _stage_all(self, transfers: list[tuple[SegmentTransfer, WorkerPart]]) -> list[StagedSave]:
        """Reserves staging memory for the transfers of a step, as far as it has space."""
        # All windows and states of one snapshot have the same key, and are staged together.
        snapshots_by_key: dict[bytes, list[tuple[SegmentTransfer, WorkerPart]]] = {}
        segments = []
        for transfer, part in transfers:
            if transfer.is_checkpoint:
                snapshots_by_key.setdefault(transfer.keys[0], []).append((transfer, part))
            else:
                segments.append((transfer, part))

        # Snapshots come first, because the engine overwrites a state or a window that is skipped.
        staged = []
        for parts in snapshots_by_key.values():
            staged += self._stage_snapshot(parts)
        for transfer, part in segments:
            staged += self._stage(transfer, part)
        return staged

    def _stage_snapshot(self, parts: list[tuple[SegmentTransfer, WorkerPart]]) -> list[StagedSave]:
        """Reserves staging memory for the snapshot parts that this worker writes.

        Skips all of them if the free memory is too small, because an incomplete snapshot is useless.
        """
        own_parts = [(transfer, part) for transfer, part in parts if _own_positions(transfer, part)]
        if not own_parts:
            return []
        needed_units = sum(count_units(self._key_bytes(transfer)) for transfer, _ in own_parts)
        if needed_units * UNIT_BYTES > self.free_bytes:
            self._counts["save_skipped_blocks"] += sum(transfer.counted_blocks for transfer, _ in own_parts)
            self.skips.record_save(is_skipped=True)
            return []

        staged = []
        for transfer, part in own_parts:
            staged += self._stage(transfer, part)
        self.skips.record_save(is_skipped=len(staged) < len(own_parts))
        return staged

    def _stage(self, transfer: SegmentTransfer, part: WorkerPart) -> list[StagedSave]:
        """Reserves staging memory and jobs for the keys of a transfer that this worker writes, and divides them into puts.

        Returns one `StagedSave` for each contiguous piece of memory. The keys that do not fit are recorded as skipped.
        """
        cache = self._caches[transfer.cache]
        key_bytes = self._key_bytes(transfer)
        # A put's keys must be consecutive. A worker that alternates with other writers has no consecutive keys.
        put_keys_max = 1 if part.writers > 1 else max(1, PUT_BYTES // key_bytes)

        staged = []
        unstaged_positions = _own_positions(transfer, part)
        while unstaged_positions:
            # Each key may need a job of its own.
            key_count = min(len(unstaged_positions), self._stream.batch_bytes // key_bytes, self._free_jobs)
            rows = self._staging.take(key_count, key_bytes)
            # Either the staging memory is full or no job is free. Later keys are useless without this one.
            if rows is None:
                self._record_skipped(transfer, unstaged_positions[0])
                break
            row_count = rows.shape[0]
            positions = unstaged_positions[:row_count]
            unstaged_positions = unstaged_positions[row_count:]

            is_first_awaited = transfer.is_awaited and positions[0] == 0
            put_rows = _split_into_puts(len(positions), put_keys_max, is_first_awaited=is_first_awaited)
            self._free_jobs -= len(put_rows)
            blocks = StagedBlocks(cache, _pages_at(transfer, positions), rows)
            staged.append(StagedSave(transfer, part, positions, blocks, put_rows))
        return staged

    def _record_skipped(self, transfer: SegmentTransfer, first_position: int) -> None:
        """Records that the keys of a transfer from `first_position` on did not fit into the staging memory.

        Segments are remembered for `take_skipped`. A snapshot is only counted, because it is not retried.
        """
        if transfer.is_checkpoint:
            self._counts["save_skipped_blocks"] += transfer.counted_blocks
            return
        first_segment = transfer.depth + first_position
        end_segment = transfer.depth + len(transfer.keys)
        run = (transfer.request, end_segment)
        # Each layer piece has its own transfer for this run, and the earliest skipped segment counts.
        self._skipped[run] = min(first_segment, self._skipped.get(run, first_segment))

    def _batches(self, staged: list[StagedSave]) -> Iterator[list[StagedSave]]:
        """Groups saves into batches that each fit into the buffer on the device, and so take one copy. Usually there is one."""
        batch: list[StagedSave] = []
        size_bytes = 0
        # Adjacent saves from one cache are gathered together.
        for save in sorted(staged, key=lambda save: save.transfer.cache):
            save_bytes = count_units(save.blocks.rows.numel()) * UNIT_BYTES
            if batch and size_bytes + save_bytes > self._stream.batch_bytes:
                yield batch
                batch = []
                size_bytes = 0
            batch.append(save)
            size_bytes += save_bytes
        if batch:
            yield batch

    def _start_sending(self, batches: list[CopiedBatch], client_for: ClientFor, accepted_requests: set[str]) -> None:
        sending = self._sender.submit(self._send, batches, client_for, accepted_requests)
        sending.add_done_callback(self._record_failure)

    def _record_failure(self, sending: Future[None]) -> None:
        """Records the exception from a `_send` call, if it raised one."""
        if error := sending.exception():
            log.error("blocks were not saved, and their staging memory stays in use", exc_info=error)
            self.problem = problem_of_error("saves have failed within Hearth's adapter", error)

    def _send(self, batches: list[CopiedBatch], client_for: ClientFor, accepted_requests: set[str]) -> None:
        """Starts the puts of each batch as soon as the device has copied it to staging memory. Runs on the saver's thread.

        The segments for which other engines wait are stored last, so that these engines then find all others too.
        """
        awaited_puts = []
        for batch in batches:
            if batch.end_event is not None:
                batch.end_event.synchronize()
            for save in batch.saves:
                for put in save.puts():
                    if save.transfer.request not in accepted_requests:
                        self._unsent.append(put)
                    elif put.is_awaited:
                        awaited_puts.append(put)
                    else:
                        self._put(put, client_for)
        if not awaited_puts:
            return

        self._wait_for_puts({put.save.transfer.request for put in awaited_puts})
        if awaited_puts[0].save.part.writers > 1:
            # Other workers store some of the segments, and this thread cannot wait for their puts.
            time.sleep(SETTLE_SECONDS)
        for put in awaited_puts:
            self._put(put, client_for)

    def _wait_for_puts(self, requests: set[str]) -> None:
        """Waits for the running puts of some requests, for at most `AWAITED_SECONDS_MAX` in total."""
        deadline = time.monotonic() + AWAITED_SECONDS_MAX
        # The engine's thread removes jobs meanwhile, so this thread iterates over a copy.
        for job, put in self._sent.copy().items():
            if put.save.transfer.request in requests:
                job.wait(max(0, deadline - time.monotonic()))

    def _put(self, put: StagedPut, client_for: ClientFor) -> None:
        """Submits a put to the client, without the blocks whose copy has failed. `process_completions` receives its result."""
        transfer = put.save.transfer
        buffers = put.save.blocks.buffers(put.rows)
        if len(buffers) == 0:
            self._unsent.append(put)
            return

        client = client_for(transfer, put.save.part)
        copied_positions = put.positions[: len(buffers)]
        job = client.submit_put(
            [transfer.keys[position] for position in copied_positions],
            buffers,
            deadline_ms=self._timeout_ms,
            depth=transfer.depth + copied_positions[0],
            priority=transfer.retention.priority,
            retention_ms=transfer.retention.duration_ms,
        )
        # The job enters the queue only after this, because the engine's thread looks it up as soon as it appears there.
        self._sent[job] = put
        job.notify(self._queue)

    def _key_bytes(self, transfer: SegmentTransfer) -> int:
        """Returns a transfer's block size per key."""
        return transfer.key_blocks * self._caches[transfer.cache].block_bytes


def _own_positions(transfer: SegmentTransfer, part: WorkerPart) -> range:
    """Returns the positions of the keys in a transfer that this worker writes. Workers with identical data write round-robin."""
    return part.own_positions(transfer.depth, len(transfer.keys))


def _split_into_puts(row_count: int, put_keys_max: int, *, is_first_awaited: bool) -> list[slice]:
    """Divides `row_count` rows of staging memory into puts of at most `put_keys_max` rows, and returns each put's rows.

    If other engines wait for the first row, that row gets a separate put, because it is stored last.
    """
    puts = []
    first_shared_row = 0
    if is_first_awaited:
        puts.append(slice(0, 1))
        first_shared_row = 1
    for first_row in range(first_shared_row, row_count, put_keys_max):
        puts.append(slice(first_row, first_row + put_keys_max))
    return puts


def _pages_at(transfer: SegmentTransfer, positions: range) -> Sequence[Sequence[int]]:
    """Returns the page numbers of the keys at `positions` in a transfer, by layer group."""
    if len(positions) == len(transfer.keys):
        return transfer.pages
    pages = []
    for numbers in transfer.pages:
        pages_per_key = len(numbers) // len(transfer.keys)
        selected: list[int] = []
        for position in positions:
            selected.extend(numbers[position * pages_per_key : (position + 1) * pages_per_key])
        pages.append(selected)
    return pages
