"""The store of the model, which replaces the native classes of the package `hearth` and ends jobs in virtual time.

It keeps only the size of each block.
"""

import json
import os
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Any, Self

from hearth import ClosedError, logs

from .clock import clock, now

GET_BYTES_PER_SECOND = 6e9
"""The measured speed at which the client of one rank copies the blocks of gets."""
PUT_BYTES_PER_SECOND = 3.9e9
"""The measured speed at which the client of one rank copies the blocks of puts."""

LOOKUP_CALL_SECONDS = 0.0007
LOOKUP_SECONDS_PER_BLOCK = 1.2e-6
"""The time of a lookup of remote blocks, from bench/results/hits.md."""
CLAIM_SECONDS = 0.012
"""The measured time of a claim through three directory nodes, in a build without optimisation."""


@dataclass
class Store:
    """The blocks and the speeds of the store. With the speeds that it has by default, every job ends at once."""

    get_bytes_per_second: float = inf
    """Speed of the gets of each rank. With 0, the store answers lookups but no gets."""
    put_bytes_per_second: float = inf
    lookup_call_seconds: float = 0
    lookup_seconds_per_block: float = 0
    claim_seconds: float = 0
    sizes: dict[tuple[bytes, bytes, int], int] = field(default_factory=dict)
    """The size of each entry, by its layout, key and part."""

    def lookup_seconds(self, block_count: int) -> float:
        return self.lookup_call_seconds + block_count * self.lookup_seconds_per_block


class Results(list[bool]):
    """The form of `BlockResults` in the model."""

    def __init__(self, statuses: list[str]) -> None:
        super().__init__(status in ("host", "stored", "claimed") for status in statuses)
        self.statuses = statuses
        self.prefix = self.index(False) if False in self else len(self)


class CompletionQueue:
    """The form of `hearth.CompletionQueue` in the model."""

    def __init__(self) -> None:
        self._jobs: list[Job] = []
        self._eventfd = os.eventfd(0)

    def fileno(self) -> int:
        return self._eventfd

    def add(self, job: "Job") -> None:
        self._jobs.append(job)
        os.eventfd_write(self._eventfd, 1)

    def drain(self) -> list["Job"]:
        jobs = self._jobs
        self._jobs = []
        if jobs:
            os.eventfd_read(self._eventfd)
        return jobs


class Job:
    """The form of `hearth.Job` in the model. If a job is cancelled or late, all its blocks are misses."""

    trace_id = ""

    def __init__(self, count: int) -> None:
        self._count = count
        self._results = None
        self._queue = None

    def end(self, execute: Callable[[], Results]) -> None:
        if self._results is None:
            self._results = execute()
            self.notify(self._queue)

    def cancel(self) -> None:
        self.end(lambda: Results(["deadline"] * self._count))

    def notify(self, queue: CompletionQueue | None) -> None:
        self._queue = queue
        if queue and self.done():
            queue.add(self)

    def done(self) -> bool:
        return self._results is not None

    def wait(self, timeout: float | None = None) -> bool:
        return clock.wait(self.done, timeout)

    def result(self) -> Results:
        self.wait()
        return self._results


@dataclass
class StoreLoad:
    """The form of `NativeLoad` in the model, whose gets use staging memory and thus have no window."""

    located_at: float


class StoreClient:
    """The form of `NativeClient` in the model. It copies the blocks of one get and of one put at a time."""

    def __init__(self, store: Store, *_: object) -> None:
        self._store = store
        self._parts = range(1)
        self._load: StoreLoad | None = None
        # When the last get and the last put end.
        self._idle_at: dict[str, float] = defaultdict(float)

    def with_snapshots(self, _is_transient: object) -> Self:
        return self

    def with_parts(self, first: int, end: int, count: int) -> Self:
        other = copy(self)
        other._parts = range(first, end)
        return other

    def with_trace(self, traceparent: str) -> Self:
        return self

    def with_load(self, load: "StoreLoad", *_: object) -> Self:
        other = copy(self)
        other._load = load
        return other

    def begin_load(self, chains: list[tuple[Self, bytes, list[bytes]]], deadline_ms: int, slack_ms: int) -> "StoreLoad":
        block_count = sum(len(keys) for _, _, keys in chains)
        return StoreLoad(located_at=now() + self._store.lookup_seconds(block_count))

    def close(self) -> None:
        """Does nothing, because the model has no connections."""

    def report_bandwidth(self, *_: object) -> None:
        """Does nothing, because the model has no router."""

    def report_engine(self, *_: object) -> None:
        """Ends the reporting thread, which does not run on the model's clock."""
        raise ClosedError

    def epochs(self, cluster_formed_at_ms: int, *_: object) -> str:
        """Answers the first question, and then ends the asking thread, because the model has no purges."""
        if cluster_formed_at_ms:
            raise ClosedError
        return json.dumps({"cluster_formed_at_ms": 1, "latest": 1, "spared": [], "now_ms": 1 << 40})

    def submit_lookup(self, chains: list[tuple[Self, bytes, list[bytes], bool, bool]], deadline_ms: int) -> Job:
        def look_up() -> Results:
            return Results([status for client, layout, keys, *_ in chains for status in client._look_up(layout, keys).statuses])

        block_count = sum(len(keys) * len(client._parts) for client, _, keys, *_ in chains)
        return self._answer(sum(len(keys) for _, _, keys, *_ in chains), look_up, self._store.lookup_seconds(block_count))

    def submit_demote(self, layout: bytes, keys: Iterable[bytes], deadline_ms: int) -> Job:
        """Changes nothing, because the model evicts no block."""
        keys = list(keys)
        return self._answer(len(keys), partial(self._look_up, layout, keys), 0)

    def submit_claim(self, layout: bytes, keys: Iterable[bytes], *_: object) -> Job:
        """Grants every claim, because the model has one engine at a time."""
        keys = list(keys)

        def claim() -> Results:
            stored = self._look_up(layout, keys).prefix
            statuses = ["stored"] * stored + ["not_stored"] * (len(keys) - stored)
            if stored < len(keys):
                statuses[stored] = "claimed"
            return Results(statuses)

        return self._answer(len(keys), claim, self._store.lookup_seconds(len(keys)) + self._store.claim_seconds)

    def submit_get(self, layout: bytes, dtype: str, keys: Any, buffers: Any, _: object, deadline_ms: int, urgency: str) -> Job:
        def get(keys: list[bytes], sizes: list[int]) -> Results:
            return self._look_up(layout, keys)

        return self._transfer("get", get, self._store.get_bytes_per_second, keys, buffers, deadline_ms)

    def submit_put(self, layout: bytes, dtype: str, keys: Any, buffers: Any, _: object, deadline_ms: int, *options: Any) -> Job:
        def put(keys: list[bytes], sizes: list[int]) -> Results:
            (part,) = self._parts
            for key, size_bytes in zip(keys, sizes, strict=True):
                self._store.sizes[layout, key, part] = size_bytes
            return Results(["stored"] * len(keys))

        return self._transfer("put", put, self._store.put_bytes_per_second, keys, buffers, deadline_ms)

    def _look_up(self, layout: bytes, keys: list[bytes]) -> Results:
        statuses = []
        for key in keys:
            has_all_parts = all((layout, key, part) in self._store.sizes for part in self._parts)
            statuses.append("host" if has_all_parts else "not_stored")
        return Results(statuses)

    def _answer(self, key_count: int, execute: Callable[[], Results], seconds: float) -> Job:
        """Returns a job that ends with the results of `execute` after `seconds`."""
        with clock.counting_cpu(counts_cpu=False):
            job = Job(key_count)
            if seconds:
                clock.call_at(now() + seconds, partial(job.end, execute))
            else:
                job.end(execute)
            return job

    def _transfer(
        self, direction: str, execute: Callable[..., Results], bytes_per_second: float, keys: Any, buffers: Any, deadline_ms: int
    ) -> Job:
        """Returns a job that calls `execute` when its blocks are copied, after those of earlier jobs in the same direction."""
        with clock.counting_cpu(counts_cpu=False):
            keys = list(keys)
            job = Job(len(keys))
            sizes = [buffer.nbytes for buffer in buffers]
            deadline = now() + deadline_ms / 1_000
            if bytes_per_second == 0:
                clock.call_at(deadline, job.cancel)
                return job

            starts_at = max(now(), self._idle_at[direction], self._load.located_at if self._load else 0)
            ends_at = starts_at + sum(sizes) / bytes_per_second
            self._idle_at[direction] = min(ends_at, deadline)

            copy_blocks = partial(execute, keys, sizes)
            if ends_at > deadline:
                clock.call_at(deadline, job.cancel)
            elif ends_at <= now():
                job.end(copy_blocks)
            else:
                clock.call_at(ends_at, partial(job.end, copy_blocks))
            return job


def use_store(store: Store) -> None:
    """Makes all clients that are created from now on use a store."""
    # The thread that reads the native log waits in real time, so it would never let another virtual thread run.
    logs.start_reader = lambda descriptor: None

    replacements = {"NativeClient": partial(StoreClient, store), "CompletionQueue": CompletionQueue}
    # Each module that has imported a class has a name of its own for it.
    for module_name, module in list(sys.modules.items()):
        if module_name.partition(".")[0] != "hearth":
            continue
        for name, replacement in replacements.items():
            if name in vars(module):
                setattr(module, name, replacement)
