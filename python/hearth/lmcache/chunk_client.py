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

from .. import BlockResults, CompletionQueue, Error, Job
from ..client import AdapterClient, key_batches
from ..engine.identity.used_blocks import UsedBlocks
from ..engine.reports.causes import EngineProblem, LostSaves
from ..engine.reports.compatibility import report_untested
from ..engine.reports.layouts import LAYOUT_TAG_BYTES, EngineLayout
from ..engine.reports.reporter import EngineReporter
from ..engine.weights import digest_of
from ..errors import ConfigError
from .layout import RELEASE, TESTED, UNKNOWN_FORMAT, ChunkDescription, describe_chunk, key_of, layout_of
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

        layout = layout_of(f"revision {self._settings.revision}")
        log.info("`hearth purge --layout %s` erases the chunks of this revision", layout.id.hex())
        self._client = AdapterClient(self._settings.addr, layout=layout, tls_dir=self._settings.tls_dir)
        self._used = UsedBlocks()
        # The reporter for each model, kind and format of chunks.
        self._reporters: dict[str, EngineReporter] = {}
        self._chunks: dict[str, ChunkDescription] = {}
        self._problems: dict[str, EngineProblem | None] = {}
        self._lost_saves = LostSaves(self._set_problem)
        # Without a revision, servers with different weights would have the same keys.
        if not self._settings.revision:
            self.stop_sharing('LMCache does not report the weights and settings of its engines, and "revision" is not set')
        _observe_clears(self)

        self._queue = CompletionQueue()
        self._call_numbers = count(1)
        self._in_flight: dict[Job, CallBatch] = {}
        self._thread_local = threading.local()
        # A removal always includes the format of serialized chunks, even before this server has used it.
        self._known_formats = {UNKNOWN_FORMAT}

    @property
    def is_unavailable(self) -> bool:
        """Whether the store is unavailable, so that every chunk is a miss."""
        return self._client.is_unavailable

    def stop_sharing(self, cause: str) -> None:
        """Switches to a random layout, in which neither earlier chunks nor those of other servers are found.

        The chunks that this server has used so far are marked for early eviction. The first call logs a warning that begins with
        the clause `cause`.
        """
        # The demotion comes first, because it needs the client with the former layout.
        self._used.demote([self._client])
        self._client = self._client.with_layout(layout_of(f"unknown {os.urandom(16).hex()}"))
        if "weights" not in self._problems:
            fix = 'start the server with a "revision" that names the weights and settings of its engines'
            log.warning("%s; this server shares no chunks with others: %s", cause, fix)
            self._set_problem("weights", EngineProblem("alone", cause, fix))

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
        submit_lookup = partial(self._client.submit_lookup, deadline_ms=self._settings.lookup_timeout_ms)
        return self._start_call(len(names), len(keys), lambda batch: submit_lookup(keys[batch]))

    def submit_batch_get(self, names: Sequence[str], buffers: Sequence[memoryview]) -> int:
        """Starts to load each chunk into its buffer. Returns the number under which `drain_completions` reports the result."""
        keys = self._keys(names)
        # `stop_sharing` demotes the remembered chunks.
        self._used.add(keys)
        submit_get = partial(self._client.submit_get, deadline_ms=self._settings.load_timeout_ms)
        return self._start_call(len(names), len(keys), lambda batch: submit_get(keys[batch], buffers[batch]))

    def submit_batch_set(self, names: Sequence[str], buffers: Sequence[memoryview]) -> int:
        """Starts to store each chunk from its buffer. Returns the number under which `drain_completions` reports the result.

        The call fails as a whole if any chunk is not stored.
        """
        keys = self._keys(names)
        # `stop_sharing` demotes the remembered chunks.
        self._used.add(keys)
        submit_put = partial(self._client.submit_put, deadline_ms=self._settings.save_timeout_ms)
        # LMCache has only one result for all chunks of a store task.
        return self._start_call(len(names), len(keys), lambda batch: submit_put(keys[batch], buffers[batch]), is_atomic=True)

    def submit_batch_delete(self, names: Sequence[str]) -> int:
        """Starts to remove chunks for all servers. Returns the number under which `drain_completions` reports the result.

        A chunk that Hearth has evicted counts as removed. LMCache does not pass the formats of the chunks, so each chunk is
        removed in all formats that this server has used.
        """
        keys = []
        # Other threads may add formats meanwhile.
        for chunk_format in tuple(self._known_formats):
            keys += [key_of(name, chunk_format) for name in names]
        submit_remove = partial(self._client.submit_remove, deadline_ms=self._settings.save_timeout_ms)
        return self._start_call(len(names), len(keys), lambda batch: submit_remove(keys[batch]), is_removal=True)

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
        """Records whether a finished call has stored any chunk, if it was a save. Only saves are atomic."""
        if not call.is_atomic:
            return
        if any(call.key_results):
            self._lost_saves.record_success()
        else:
            self._lost_saves.record_loss()

    def close(self) -> None:
        """Waits until no call uses LMCache's memory, which is the case after the last deadline, and closes the
        connections.
        """
        _clients.discard(self)
        # LMCache's thread may remove jobs meanwhile, so this iterates over a copy.
        for job in list(self._in_flight):
            job.wait()
        for reporter in list(self._reporters.values()):
            # These reports have no tokens, so the last one is not worth a wait.
            reporter.close(timeout_seconds=0)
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
            self._register_layout(names[0], formats[0])
        return [key_of(name, chunk_format) for name, chunk_format in zip(names, formats, strict=True)]

    def _register_layout(self, name: str, chunk_format: str) -> None:
        """Reports the current layout to the cluster, under the model that the chunk `name` belongs to.

        The router cannot compute LMCache's keys. The report lets the cluster compare the layout with those of other servers, and
        erase it by the model's name. Each new kind of chunk starts a reporter, up to `REPORTERS_MAX`.
        """
        chunk = describe_chunk(name, chunk_format, self._settings.revision)
        # The format is in the keys and not in the layout's id, so only this digest distinguishes the registrations.
        variant = digest_of([chunk.model, chunk.kind, chunk.traits])
        if variant not in self._reporters:
            if len(self._reporters) >= REPORTERS_MAX:
                return
            self._reporters[variant] = EngineReporter(self._client, chunk.model)
            self._chunks[variant] = chunk
            for topic, problem in self._problems.copy().items():
                self._reporters[variant].set_problem(topic, problem)

        # All layouts of LMCache have the same `model`, so the shorter tag of a model would purge all revisions.
        purge_tag = self._client.layout.id[:LAYOUT_TAG_BYTES].hex()
        variants = {
            digest: each for digest, each in self._chunks.copy().items() if (each.model, each.kind) == (chunk.model, chunk.kind)
        }
        # Every call passes the layout, because `stop_sharing` may have changed it. The reporter ignores a repetition.
        for digest, each in variants.items():
            # The cluster expects the reporters of one kind to share chunks, which the formats of one server are not meant to.
            kind = each.kind if len(variants) == 1 else f"{each.kind}, format {digest[:8]}"
            self._reporters[digest].set_layout(EngineLayout(kind, purge_tag, weights=digest), each.traits)

    def _set_problem(self, topic: str, problem: EngineProblem | None) -> None:
        """Reports a problem for all models of this server, also for those whose chunks arrive later."""
        self._problems[topic] = problem
        # Another thread of LMCache may add a reporter.
        for reporter in self._reporters.copy().values():
            reporter.set_problem(topic, problem)

    def _start_call(
        self,
        chunk_count: int,
        key_count: int,
        submit: Callable[[slice], Job],
        *,
        is_atomic: bool = False,
        is_removal: bool = False,
    ) -> int:
        """Starts the jobs for one call from LMCache, and returns the number under which `drain_completions` reports its result.

        `submit` starts the job for a slice of the call's `key_count` keys. There are more keys than chunks if the call concerns
        several formats. `is_atomic` and `is_removal` are the fields of `ChunkCall`.
        """
        call = ChunkCall(next(self._call_numbers), chunk_count, [False] * key_count, is_atomic, is_removal)
        jobs: dict[Job, CallBatch] = {}
        for batch in key_batches(key_count):
            job = self._submit_batch(submit, batch)
            jobs[job] = CallBatch(call, batch.start)
        # LMCache waits for the result of every call, and only the end of a job delivers one.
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
            if "chunks" not in self._problems:
                cause = f"cannot store the chunks of LMCache: {error}"
                fix = "if they are too large, reduce --chunk-size"
                log.warning("%s; %s", cause, fix)
                self._set_problem("chunks", EngineProblem("sharing", cause, fix))
            return self._finished_job()

    def _finished_job(self) -> Job:
        """Returns a job without keys, which ends at once.

        A call that transfers nothing thus still reaches `drain_completions`.
        """
        return self._client.submit_lookup([])


def _observe_clears(client: ChunkClient) -> None:
    """Makes `client` stop sharing chunks whenever LMCache clears its memory.

    LMCache does not report that to adapters, so the first call wraps `StorageManager.clear`. An engine clears the server after
    its weights were replaced, and would otherwise load its former chunks from Hearth.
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
