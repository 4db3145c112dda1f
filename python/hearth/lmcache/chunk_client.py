"""The jobs of `HearthL2Adapter`, with the methods that its base class calls."""

import logging
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count, groupby
from typing import Any, NamedTuple
from weakref import WeakSet

from .. import BlockResults, CompletionQueue, Error, Job
from ..client import AdapterClient, key_batches
from ..engine.interface import Guard
from ..engine.jobs.cutoff import POLL_SECONDS, TransferCutoff
from ..engine.reports.causes import EngineProblem, LostSaves
from ..engine.reports.compatibility import report_untested
from ..errors import ConfigError
from .layout import RELEASE, TESTED, UNKNOWN_FORMAT, describe_chunk, key_of, model_of
from .models import ServedModels
from .settings import Settings

log = logging.getLogger("hearth")

REMOVED_STATUSES = "removed", "not_stored"
"""Statuses of blocks that are not stored after a removal."""
UNLOCK_SECONDS_MAX = 2
"""Longest wait of a clear for LMCache to unlock the chunks of ended transfers. Those of another adapter may not end."""

_observers: "WeakSet[ChunkClient]" = WeakSet()


class Completion(NamedTuple):
    """The result of a call, in the order in which LMCache unpacks it."""

    call_number: int
    has_succeeded: bool
    error: str
    chunk_results: list[bool]


@dataclass
class ChunkCall:
    """A call from LMCache, which consists of one or more jobs of the client."""

    number: int
    chunk_count: int
    key_results: list[bool]
    """Whether each key was found, transferred or removed. The keys of all chunks in one format are followed by those in the
    next format, if the call has several."""
    is_save: bool
    """Whether the call is a save, which fails if any chunk fails."""
    is_removal: bool
    is_withheld: bool = False
    """Whether the identity of a model has not allowed the call, so that its failure is no fault of the store."""
    pending_jobs: int = 0
    """The number of running jobs."""

    def record_job(self, first_key: int, results: BlockResults) -> None:
        """Records the results of a job, whose keys begin at the position `first_key`."""
        if self.is_removal:
            job_results = [status in REMOVED_STATUSES for status in results.statuses]
        else:
            job_results = list(results)
        self.key_results[first_key : first_key + len(job_results)] = job_results
        self.pending_jobs -= 1

    def completion(self) -> Completion:
        """Combines the results of all keys into the result for LMCache, which has one per chunk. All jobs must have ended."""
        chunk_results = []
        for chunk in range(self.chunk_count):
            # These are the results of this chunk's key in each format.
            format_results = self.key_results[chunk :: self.chunk_count]
            # A chunk is stored as long as any of its formats is, so it is removed only if all of them are.
            if self.is_removal:
                chunk_results.append(all(format_results))
            else:
                chunk_results.append(any(format_results))

        if self.is_save and not all(chunk_results):
            return Completion(self.number, has_succeeded=False, error="not stored", chunk_results=chunk_results)
        return Completion(self.number, has_succeeded=True, error="", chunk_results=chunk_results)


@dataclass(frozen=True)
class CallBatch:
    """The keys of a call that one job handles."""

    call: ChunkCall
    first_key: int
    """Position of the job's first key among those of the call."""


class ChunkClient:
    """Stores chunks from LMCache's memory, and loads them back.

    Calls submit jobs and return at once; `drain_completions` returns the completed ones. Every call ends by its
    deadline. Its buffers belong to it until then, and are not written to afterwards. If the store is slow, full or
    unavailable, the chunks are misses.
    """

    def __init__(self, settings: Settings) -> None:
        """Creates a client. LMCache starts even if the store is unavailable.

        Raises:
            ConfigError: `run`, `harmless` or `instance` is set.
        """
        self._settings = settings
        if self._settings.run:
            raise ConfigError('LMCache does not report weight versions; remove "run" from adapter_params')
        if self._settings.harmless:
            raise ConfigError('LMCache does not report the settings of its engines; remove "harmless" from adapter_params')
        if self._settings.instance:
            raise ConfigError('the router places no requests on an LMCache server; remove "instance" from adapter_params')
        report_untested("LMCache", RELEASE, TESTED)

        self._client = AdapterClient(self._settings.addr, tls_dir=self._settings.tls_dir)
        self._models = ServedModels(self._client, settings)
        self._lost_saves = LostSaves(self._models.set_problem)
        self._has_refused_chunks = False
        self._is_clearing = False

        self._queue = CompletionQueue()
        self._call_numbers = count(1)
        self._in_flight: dict[Job, CallBatch] = {}
        self._thread_local = threading.local()
        # A removal always includes the format of serialized chunks, even before this server has used it.
        self._known_formats = {UNKNOWN_FORMAT}
        _observe_clears(self)

    @property
    def is_unavailable(self) -> bool:
        """Whether the store is unavailable, so that every chunk is a miss."""
        return self._client.is_unavailable

    @contextmanager
    def with_formats(self, formats: Sequence[str]) -> Iterator[None]:
        """Supplies the formats of the chunks to the calls that this thread makes within the context, one format for each chunk.

        A format describes the shapes and data types of a chunk. It is part of Hearth's key, because chunks of different formats
        are not interchangeable, but LMCache's base class passes only the chunks' names to this client.
        """
        self._thread_local.formats = formats
        try:
            yield
        finally:
            del self._thread_local.formats

    @contextmanager
    def during_clear(self) -> Iterator[None]:
        """Ends the loads and saves, records that LMCache clears its memory, and starts no transfer within the context.

        A save that started meanwhile would store a chunk from before the clear under the layout of the time after it.
        """
        self._is_clearing = True
        try:
            cutoff = TransferCutoff()
            cutoff.begin()
            # LMCache's thread may remove jobs meanwhile, so this iterates over a copy.
            for job, batch in self._in_flight.copy().items():
                if not batch.call.is_removal:
                    cutoff.wait_or_cancel(job, is_save=batch.call.is_save)
            self._models.record_clear(is_from_operator=_is_http_clear())
            yield
        finally:
            self._is_clearing = False

    def event_fd(self) -> int:
        """Returns an eventfd that is readable when a job has ended.

        LMCache's thread waits for it, and calls `drain_completions`.
        """
        return self._queue.fileno()

    def submit_batch_exists(self, names: Sequence[str]) -> int:
        """Starts to look up which chunks are stored. Returns the number under which `drain_completions` reports the result.

        LMCache may serialize chunks before it stores them, which changes their format, and a lookup does not show whether it
        does. So each chunk is also looked up in the serialized format.
        """
        keys = self._keys(names)
        serialized_keys = [key_of(name, UNKNOWN_FORMAT) for name in names]
        # Without keys, all chunks must be misses. If the chunks are already serialized, one lookup is enough.
        if keys and keys != serialized_keys:
            keys += serialized_keys
        submit_lookup = partial(AdapterClient.submit_lookup, deadline_ms=self._settings.lookup_timeout_ms)
        return self._start_call(names, keys, lambda client, batch: submit_lookup(client, keys[batch]))

    def submit_batch_get(self, names: Sequence[str], buffers: Sequence[memoryview]) -> int:
        """Starts to load each chunk into its buffer. Returns the number under which `drain_completions` reports the result."""
        keys = self._keys(names)
        submit_get = partial(AdapterClient.submit_get, deadline_ms=self._settings.load_timeout_ms)
        return self._start_call(names, keys, lambda client, batch: submit_get(client, keys[batch], buffers[batch]))

    def submit_batch_set(self, names: Sequence[str], buffers: Sequence[memoryview]) -> int:
        """Starts to store each chunk from its buffer. Returns the number under which `drain_completions` reports the result.

        The call fails as a whole if any chunk is not stored.
        """
        keys = self._keys(names)
        submit_put = partial(AdapterClient.submit_put, deadline_ms=self._settings.save_timeout_ms)
        # LMCache has only one result for all chunks of a store task.
        return self._start_call(names, keys, lambda client, batch: submit_put(client, keys[batch], buffers[batch]), is_save=True)

    def submit_batch_delete(self, names: Sequence[str]) -> int:
        """Starts to remove chunks for all servers. Returns the number under which `drain_completions` reports the result.

        A chunk that Hearth has evicted counts as removed. LMCache does not pass the formats of the chunks, so each chunk is
        removed in all formats that this server has used.
        """
        keys = []
        # Other threads may add formats meanwhile.
        for chunk_format in tuple(self._known_formats):
            keys += [key_of(name, chunk_format) for name in names]
        submit_remove = partial(AdapterClient.submit_remove, deadline_ms=self._settings.save_timeout_ms)
        return self._start_call(names, keys, lambda client, batch: submit_remove(client, keys[batch]), is_removal=True)

    def drain_completions(self) -> list[Completion]:
        """Returns the results of the calls that have ended since the last time, without waiting.

        A thread of LMCache calls this when `event_fd` is readable, and completes the tasks with these call numbers.
        """
        completions = []
        for job in self._queue.drain():
            batch = self._in_flight.pop(job)
            batch.call.record_job(batch.first_key, job.result())
            if batch.call.pending_jobs == 0:
                completions.append(batch.call.completion())
                self._record_save(batch.call)
        return completions

    def _record_save(self, call: ChunkCall) -> None:
        """Records whether a finished call has stored any chunk, if it was a save."""
        if not call.is_save or call.is_withheld:
            return
        if any(call.key_results):
            self._lost_saves.record_success()
        else:
            self._lost_saves.record_loss()

    def close(self) -> None:
        """Waits until no call uses LMCache's memory, which is the case after the last deadline, and closes the
        connections.
        """
        _observers.discard(self)
        # LMCache's thread may remove jobs meanwhile, so this iterates over a copy.
        for job in list(self._in_flight):
            job.wait()
        self._models.close()
        self._client.close()

    def _keys(self, names: Sequence[str]) -> list[bytes]:
        """Returns Hearth's keys for LMCache's names of chunks, with the formats from `with_formats`.

        Outside that context there are no keys, so that the chunks are misses. This also remembers the formats for removals, and
        registers the layout of the first chunk in the cluster.
        """
        formats = getattr(self._thread_local, "formats", None)
        if formats is None:
            return []
        self._known_formats.update(formats)
        if names:
            self._models.register(describe_chunk(names[0], formats[0], self._settings.revision))
        return [key_of(name, chunk_format) for name, chunk_format in zip(names, formats, strict=True)]

    def _start_call(
        self,
        names: Sequence[str],
        keys: list[bytes],
        submit: Callable[[AdapterClient, slice], Job],
        *,
        is_save: bool = False,
        is_removal: bool = False,
    ) -> int:
        """Starts the jobs for one call from LMCache, and returns the number under which `drain_completions` reports its result.

        `submit` starts the job for a slice of the call's `keys`. There are more keys than `names` of chunks if the call concerns
        several formats. `is_save` and `is_removal` are the fields of `ChunkCall`.
        """
        call = ChunkCall(next(self._call_numbers), len(names), [False] * len(keys), is_save, is_removal)
        jobs: dict[Job, CallBatch] = {}
        for model, batch in _batches_by_model(names, len(keys)):
            may_start = is_removal or not self._is_clearing
            client = self._models.client_for(model, keys[batch], is_save=is_save) if may_start else None
            if client is None:
                call.is_withheld = True
                continue
            job = self._submit_batch(partial(submit, client), batch)
            jobs[job] = CallBatch(call, batch.start)
        # LMCache waits for the result of every call, and only the end of a job delivers one.
        if not jobs:
            jobs[self._finished_job()] = CallBatch(call, first_key=0)

        # All jobs must be registered before the first notification, because another LMCache thread drains the queue.
        call.pending_jobs = len(jobs)
        self._in_flight.update(jobs)
        for job in jobs:
            job.notify(self._queue)
            # A clear that has begun during this call may have missed the job.
            if self._is_clearing and not is_removal:
                job.cancel()
        return call.number

    def _submit_batch(self, submit: Callable[[slice], Job], batch: slice) -> Job:
        """Starts the job for a batch of keys. If the client refuses it, the job has no results, so that its chunks fail."""
        try:
            return submit(batch)
        except Error as error:
            if not self._has_refused_chunks:
                self._has_refused_chunks = True
                cause = f"cannot store the chunks of LMCache: {error}"
                fix = "if they are too large, reduce --chunk-size"
                log.warning("%s; %s", cause, fix)
                self._models.set_problem("chunks", EngineProblem("sharing", cause, fix))
            return self._finished_job()

    def _finished_job(self) -> Job:
        """Returns a job without keys, which ends at once.

        A call that transfers nothing thus still reaches `drain_completions`.
        """
        return self._client.submit_lookup([])


def _batches_by_model(names: Sequence[str], key_count: int) -> Iterator[tuple[str, slice]]:
    """Splits the keys of a call into batches of one model that each fit into a job. The keys repeat the order of `names`."""
    start = 0
    for model, run in groupby(model_of(names[index % len(names)]) for index in range(key_count)):
        end = start + len(list(run))
        for batch in key_batches(end - start):
            yield model, slice(start + batch.start, min(end, start + batch.stop))
        start = end


def _observe_clears(client: ChunkClient) -> None:
    """Notifies `client` whenever LMCache clears its memory.

    LMCache does not report that to adapters, so the first call wraps `StorageManager.clear`. An engine clears the server after
    its weights were replaced, and would otherwise load its former chunks from Hearth.
    """
    # Imported late, because that module imports the adapters.
    from lmcache.v1.distributed.storage_manager import StorageManager

    def record_and_clear(storage: Any, *args: Any, **kwargs: Any) -> None:
        with ExitStack() as clients:
            for each in list(_observers):
                clients.enter_context(each.during_clear())
            with Guard("LMCache", consequence="may keep chunks that it was transferring during a clear"):
                _wait_until_unlocked(storage)
            StorageManager.hearth_clear(storage, *args, **kwargs)

    if not hasattr(StorageManager, "hearth_clear"):
        StorageManager.hearth_clear = StorageManager.clear
        StorageManager.clear = record_and_clear
    _observers.add(client)


def _is_http_clear() -> bool:
    """Returns whether this thread handles `POST /cache/clear`. The clear of an engine does not pass through that method."""
    return any(frame.f_code.co_qualname == "MPCacheServer.clear" for frame, _ in traceback.walk_stack(None))


def _wait_until_unlocked(storage: Any) -> None:
    """Waits until the threads of LMCache's `StorageManager` have collected all transfers. A clear skips locked chunks."""
    deadline = time.monotonic() + UNLOCK_SECONDS_MAX
    while time.monotonic() < deadline:
        status = storage.report_status()
        has_saves = any(
            each["pending_keys_count"] or each["in_flight_task_count"] for each in status["store_controllers"].values()
        )
        if not has_saves and not status["prefetch_controller"]["load_phase_count"]:
            return
        time.sleep(POLL_SECONDS)
