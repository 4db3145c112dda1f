"""The jobs of `HearthL2Adapter`, with the methods that its base class calls."""

import logging
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, NamedTuple
from weakref import WeakSet

from .. import BlockResults, Client, CompletionQueue, Error, Job
from ..client import key_batches
from ..engine.reports.compatibility import report_untested
from ..engine.reports.layouts import LAYOUT_TAG_BYTES, EngineLayout
from ..engine.reports.reporter import EngineReporter
from ..engine.weight_versions import UsedBlocks
from ..engine.weights import digest_of
from ..errors import ConfigError
from .layout import RELEASE, TESTED, UNKNOWN_FORMAT, describe_chunk, key_of, layout_of
from .settings import Settings

log = logging.getLogger("hearth")

REMOVED_STATUSES = "removed", "not_stored"
"""Statuses of blocks that are not stored after a removal."""
REPORTERS_MAX = 16
"""Limit of the models and kinds of chunks that a server registers. Each has a thread."""

_clients: "WeakSet[ChunkClient]" = WeakSet()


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
    is_atomic: bool
    """Whether the call fails if any chunk fails."""
    is_removal: bool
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
        """Returns the result of the call, after all of its jobs have ended."""
        chunk_results = []
        for chunk in range(self.chunk_count):
            format_results = self.key_results[chunk :: self.chunk_count]
            # A chunk is stored as long as any of its formats is.
            if self.is_removal:
                chunk_results.append(all(format_results))
            else:
                chunk_results.append(any(format_results))

        if self.is_atomic and not all(chunk_results):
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
        """Creates a client. It connects on first use, so that LMCache starts without waiting for the store.

        Raises:
            ConfigError: `run` is set.
        """
        self._settings = settings
        if self._settings.run:
            raise ConfigError('LMCache does not report weight versions; remove "run" from adapter_params')
        report_untested("LMCache", RELEASE, TESTED)

        layout = layout_of(f"revision {self._settings.revision}")
        log.info("`hearth purge --layout %s` erases the chunks of this revision", layout.id.hex())
        self._client = Client(self._settings.addr, layout=layout, tls_dir=self._settings.tls_dir)
        self._used = UsedBlocks()
        self._is_shared = True
        if not self._settings.revision:
            self.stop_sharing('LMCache does not report the weights and settings of its engines, and "revision" is not set')
        _observe_clears(self)

        self._queue = CompletionQueue()
        self._call_numbers = count(1)
        self._in_flight: dict[Job, CallBatch] = {}
        self._thread_local = threading.local()
        self._known_formats = {UNKNOWN_FORMAT}
        # The reporter for each model, kind and format of chunks.
        self._reporters: dict[str, EngineReporter] = {}
        self._has_logged_refusal = False

    @property
    def is_unavailable(self) -> bool:
        """Whether the store is unavailable, so that every chunk is a miss."""
        return self._client.is_unavailable

    def stop_sharing(self, cause: str) -> None:
        """Changes to a random layout, in which no earlier chunk and no chunk of another server is found. `cause` is a
        clause for the log.
        """
        self._used.demote([self._client])
        self._client = self._client.with_layout(layout_of(f"unknown {os.urandom(16).hex()}"))
        if self._is_shared:
            self._is_shared = False
            fix = 'start the server with a "revision" that names the weights and settings of its engines'
            log.warning("%s; this server shares no chunks with others: %s", cause, fix)

    @contextmanager
    def with_formats(self, formats: Sequence[str]) -> Iterator[None]:
        """Sets the formats of the chunks in this thread's calls within the context, in the order of the chunks.

        LMCache's chunk names do not include the format. It is part of Hearth's keys, because chunks of different
        formats are not interchangeable.
        """
        self._thread_local.formats = formats
        try:
            yield
        finally:
            del self._thread_local.formats

    def event_fd(self) -> int:
        """Returns an eventfd, which is readable while `drain_completions` has results."""
        return self._queue.fileno()

    def submit_batch_exists(self, names: Sequence[str]) -> int:
        """Looks up which chunks are stored. Checks the serialized form of each chunk too, because a lookup does not
        know whether LMCache serializes them.
        """
        keys = self._keys(names)
        serialized_keys = [key_of(name, UNKNOWN_FORMAT) for name in names]
        if keys and keys != serialized_keys:
            keys += serialized_keys
        submit_lookup = partial(self._client.submit_lookup, deadline_ms=self._settings.lookup_timeout_ms)
        return self._start_call(len(names), len(keys), lambda batch: submit_lookup(keys[batch]))

    def submit_batch_get(self, names: Sequence[str], buffers: Sequence[memoryview]) -> int:
        """Loads each chunk into its buffer."""
        keys = self._keys(names)
        self._used.add(keys)
        submit_get = partial(self._client.submit_get, deadline_ms=self._settings.load_timeout_ms)
        return self._start_call(len(names), len(keys), lambda batch: submit_get(keys[batch], buffers[batch]))

    def submit_batch_set(self, names: Sequence[str], buffers: Sequence[memoryview]) -> int:
        """Stores each chunk from its buffer."""
        keys = self._keys(names)
        self._used.add(keys)
        submit_put = partial(self._client.submit_put, deadline_ms=self._settings.save_timeout_ms)
        return self._start_call(len(names), len(keys), lambda batch: submit_put(keys[batch], buffers[batch]), is_atomic=True)

    def submit_batch_delete(self, names: Sequence[str]) -> int:
        """Removes chunks for all servers. A chunk that Hearth has evicted counts as removed.

        LMCache does not pass the formats of the chunks, so all formats that this server has used are removed.
        """
        keys = []
        # Other threads may add formats meanwhile.
        for chunk_format in tuple(self._known_formats):
            keys += [key_of(name, chunk_format) for name in names]
        submit_remove = partial(self._client.submit_remove, deadline_ms=self._settings.save_timeout_ms)
        return self._start_call(len(names), len(keys), lambda batch: submit_remove(keys[batch]), is_removal=True)

    def drain_completions(self) -> list[Completion]:
        """Returns the calls that have ended since the last time. Never waits."""
        completions = []
        for job in self._queue.drain():
            batch = self._in_flight.pop(job)
            batch.call.record_job(batch.first_key, job.result())
            if batch.call.pending_jobs == 0:
                completions.append(batch.call.completion())
        return completions

    def close(self) -> None:
        """Waits until no call uses LMCache's memory, which is the case after the last deadline, and closes the
        connections.
        """
        _clients.discard(self)
        for job in list(self._in_flight):
            job.wait()
        for reporter in list(self._reporters.values()):
            # These reports have no tokens, so the last one is not worth a wait.
            reporter.close(timeout_seconds=0)
        self._client.close()

    def _keys(self, names: Sequence[str]) -> list[bytes]:
        """Returns the keys of chunks. Outside `with_formats` there are none, so that the chunks are misses."""
        formats = getattr(self._thread_local, "formats", None)
        if formats is None:
            return []
        self._known_formats.update(formats)
        if names:
            self._register_layout(names[0], formats[0])
        return [key_of(name, chunk_format) for name, chunk_format in zip(names, formats, strict=True)]

    def _register_layout(self, name: str, chunk_format: str) -> None:
        """Registers the current layout under the model of a chunk. The router cannot compute LMCache's keys, but the layout
        is compared with those of other servers, and can be erased by the model's name.
        """
        chunk = describe_chunk(name, chunk_format, self._settings.revision)
        # The format is in the keys and not in the layout's id, so only this digest distinguishes the registrations.
        variant = digest_of([chunk.model, chunk.kind, chunk.traits])
        if variant not in self._reporters:
            if len(self._reporters) >= REPORTERS_MAX:
                return
            self._reporters[variant] = EngineReporter(self._client, chunk.model)

        purge_tag = self._client.layout.id[:LAYOUT_TAG_BYTES].hex()
        self._reporters[variant].set_layout(EngineLayout(chunk.kind, purge_tag, weights=variant), chunk.traits)

    def _start_call(
        self,
        chunk_count: int,
        key_count: int,
        submit: Callable[[slice], Job],
        *,
        is_atomic: bool = False,
        is_removal: bool = False,
    ) -> int:
        """Starts a call, and returns its number. `submit` starts the job for a batch of the call's keys."""
        call = ChunkCall(next(self._call_numbers), chunk_count, [False] * key_count, is_atomic, is_removal)
        jobs: dict[Job, CallBatch] = {}
        for batch in key_batches(key_count):
            job = self._submit_batch(submit, batch)
            jobs[job] = CallBatch(call, batch.start)
        if not jobs:
            jobs[self._finished_job()] = CallBatch(call, first_key=0)

        # All jobs must be registered before the first notification, because another LMCache thread drains the queue.
        call.pending_jobs = len(jobs)
        self._in_flight.update(jobs)
        for job in jobs:
            job.notify(self._queue)
        return call.number

    def _submit_batch(self, submit: Callable[[slice], Job], batch: slice) -> Job:
        """Starts the job for a batch of keys. If the client refuses it, the job has no results, so that its chunks fail."""
        try:
            return submit(batch)
        except Error as error:
            if not self._has_logged_refusal:
                log.warning("cannot store the chunks of LMCache: %s; if they are too large, reduce --chunk-size", error)
            self._has_logged_refusal = True
            return self._finished_job()

    def _finished_job(self) -> Job:
        """Returns a completed job, with which a call without blocks ends like any other."""
        return self._client.submit_lookup([])


def _observe_clears(client: ChunkClient) -> None:
    """Ends the sharing of a client when LMCache clears its memory, which LMCache does not report to adapters.

    An engine clears the server after its weights were replaced, and would otherwise load its former chunks from Hearth.
    """
    # Imported late, because that module imports the adapters.
    from lmcache.v1.distributed.storage_manager import StorageManager

    def stop_sharing_and_clear(storage: Any, *args: Any, **kwargs: Any) -> None:
        for each in list(_clients):
            each.stop_sharing("LMCache was cleared, possibly because the weights of an engine were replaced")
        StorageManager.hearth_clear(storage, *args, **kwargs)

    if not hasattr(StorageManager, "hearth_clear"):
        StorageManager.hearth_clear = StorageManager.clear
        StorageManager.clear = stop_sharing_and_clear
    _clients.add(client)
