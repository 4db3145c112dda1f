"""Hints about the blocks of a request, in the envelope `kv_hints` of vLLM and SGLang.

The envelope is common to both engines, but payloads are not standardised yet. Hearth's are described in
`docs/reference/hints.md`. Hints are optional: an invalid one is reported once and ignored.
"""

from __future__ import annotations

import logging
import marshal
import time
from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import chain, compress, count, groupby, islice
from threading import Condition, Thread
from types import SimpleNamespace
from typing import Any, Literal, Protocol, get_args

from .. import Client, Job
from ..client import PRIORITY_DEFAULT, key_batches
from ..errors import Error

log = logging.getLogger("hearth")

PRIORITY_MAX = 100
DURATION_MS_MAX = 366 * 24 * 3_600_000
"""Limit of a retention time in Hearth."""
PIN_MS_DEFAULT = 300_000
LIMITS = {
    "token_start": 1 << 31,
    "token_end": 1 << 31,
    "priority": PRIORITY_MAX,
    "duration_ms": DURATION_MS_MAX,
    "delay_ms": 3_600_000,
    "node": 1 << 63,
}
"""The numbers in payloads, with their largest values."""
ACTIONS = ("retain", "demote", "pin", "prefetch", "share")
TIERS = ("host", "nvme")
LOAD_ACTION = "hearth.load"
"""The action with the urgency of the request's own reads. The others concern the time after the request."""
Urgency = Literal["normal", "urgent", "background"]
HINTS_MAX = 64
"""Limit of the hints of a request, because each step of the engine compares their ranges with its blocks."""
TASKS_MAX = 1_024
"""Limit of hints of finished requests that are not executed yet."""
REMEMBERED_BLOCKS_MAX = 2_048
"""Limit of the last blocks of a request that are compared with those of the next one."""
REMEMBERED_BYTES_MAX = 64 << 20
"""Limit of the memory for those keys. It is enough for 1,000 long sessions on one engine, and more short ones."""
REQUEST_BYTES = 256
"""Memory of a remembered request without its keys."""
PROBLEMS_MAX = 256
"""Limit of different problems that are reported."""
POLL_SECONDS = 0.1


class Action(Protocol):
    """An action in the envelope of an engine."""

    action_type: str
    action_version: str
    payload: dict[str, Any]


class Envelope(Protocol):
    """The hints of a request."""

    actions: Sequence[Action]


@dataclass(frozen=True)
class Retention:
    """The retention options of a put."""

    priority: int = PRIORITY_DEFAULT
    duration_ms: int | None = None


@dataclass(frozen=True)
class Hint:
    """What to do with the blocks of a range of tokens."""

    action: str
    token_start: int = 0
    token_end: int | None = None
    """End of the range; `None` for that of the answer."""
    priority: int = PRIORITY_DEFAULT
    duration_ms: int | None = None
    delay_ms: int = 0
    """Time after the end of the request, such as the expected one of a tool."""
    node: int | None = None
    tier: Literal["host", "nvme"] = "host"
    request: str | None = None
    """Name of the request, for a hint of the one that continues it."""
    previous: str | None = None
    """Name of the request that this one continues. Only its blocks that this one lacks are demoted."""

    def blocks(self, block_tokens: int) -> slice:
        """Returns the blocks that begin in the range. A pin or a prefetch includes the block with its first token too.

        Priorities and demotions do not, because that block also has the end of an earlier range, such as a system prompt.
        """
        start, end = self.token_start, self.token_end
        first = -(-start // block_tokens) if self.action in ("retain", "demote") else start // block_tokens
        return slice(first, None if end is None else -(-end // block_tokens))


@dataclass(frozen=True)
class SparseBlocks:
    """Describes a kind of blocks that exists for few of a request's keys, such as checkpoints."""

    first_parts: Client
    """The client that finds them."""
    awaited: list[bytes]
    """The keys of those that the request has saved."""


def envelope_of(value: Any) -> Envelope | None:
    """Returns the envelope in a JSON value, such as the parameter of a request; `None` if it is not one."""
    try:
        actions = [
            SimpleNamespace(
                action_type=str(action["action_type"]),
                action_version=str(action["action_version"]),
                payload=dict(action.get("payload") or {}),
            )
            for action in value["actions"]
        ]
    except (AttributeError, KeyError, TypeError, ValueError):
        _report("kv_hints is not an envelope with actions")
        return None
    return SimpleNamespace(actions=actions)


class Hints:
    """The valid hints of a request."""

    def __init__(self, envelope: Envelope | None) -> None:
        self._hints: list[Hint] = []
        self._urgency: Urgency | None = None
        for action in envelope.actions if envelope else ():
            name = action.action_type.removeprefix("kv.").lower()
            if name not in ACTIONS and name != LOAD_ACTION:
                # Another component may support it.
                continue
            if action.action_version.split(".")[0] != "1":
                _report(f"the version {action.action_version!r} of the hint {name} is unknown; use 1.0")
                continue
            if name == LOAD_ACTION:
                if (urgency := action.payload.get("urgency")) in get_args(Urgency):
                    self._urgency = urgency
                else:
                    _report(f"the urgency is {urgency!r}; use one of {get_args(Urgency)}")
                continue
            try:
                ranges = islice(action.payload.get("ranges") or [{}], HINTS_MAX + 1)
                self._hints += [_read_hint(name, action.payload | values) for values in ranges]
            except (TypeError, ValueError) as error:
                _report(f"the hint {name} is invalid: {error}")
            if len(self._hints) > HINTS_MAX:
                _report(f"a request has more than {HINTS_MAX} hints; the rest is ignored")
                del self._hints[HINTS_MAX:]
                break

    def urgency(self, vllm_priority: int) -> Urgency:
        """Returns the urgency of the request's reads. Without a hint its priority decides, which is lower if it is urgent."""
        return self._urgency or ("urgent" if vllm_priority < 0 else "background" if vllm_priority > 0 else "normal")

    def retentions(self, first: int, last: int, block_tokens: int) -> Iterator[tuple[int, int, Retention]]:
        """Splits the blocks from `first` to `last` into runs with the same retention."""
        ranges = [(hint, hint.blocks(block_tokens)) for hint in self._hints if hint.action == "retain"]

        def retention_of(block: int) -> Retention:
            retention = Retention()
            for hint, blocks in ranges:
                if blocks.start <= block and (blocks.stop is None or block < blocks.stop):
                    retention = Retention(hint.priority, hint.duration_ms)
            return retention

        if not ranges:
            yield first, last, Retention()
            return
        for retention, run in groupby(range(first, last), retention_of):
            blocks = list(run)
            yield blocks[0], blocks[-1] + 1, retention

    def __iter__(self) -> Iterator[Hint]:
        return iter(self._hints)

    def __bool__(self) -> bool:
        return bool(self._hints)


def _read_hint(action: str, payload: Mapping[str, Any]) -> Hint:
    """Reads a payload. Unknown keys are ignored.

    Raises:
        ValueError: A value is out of range.
    """
    values = {name: payload[name] for name in LIMITS if payload.get(name) is not None}
    for name, value in values.items():
        if type(value) is not int or not 0 <= value <= LIMITS[name]:
            raise ValueError(f"{name} is {value!r}; use a whole number from 0 to {LIMITS[name]}")
    names = {key: str(payload[key]) for key in ("request", "previous") if payload.get(key) is not None}
    hint = Hint(action, tier=payload.get("tier", "host"), request=names.get("request"), previous=names.get("previous"), **values)
    if hint.tier not in TIERS:
        raise ValueError(f"the tier is {hint.tier!r}; use one of {TIERS}")
    if names and action != "demote":
        raise ValueError("only demote compares requests")
    return hint


class FinishedHints:
    """Executes the hints of finished requests in the background, once their blocks are stored."""

    def __init__(self, timeout_ms: int) -> None:
        """`timeout_ms` is the longest time to store a block."""
        self._timeout_ms = timeout_ms
        self._changed = Condition()
        # The tasks by the time of their next step. A task yields the seconds until then.
        self._tasks: list[tuple[float, int, Iterator[float]]] = []
        self._numbers = count()
        self._thread: Thread | None = None
        self._is_closed = False
        # The last blocks of requests that may be continued, by group and name.
        # Their keys are serialised, because a list needs twice the memory.
        self._requests: OrderedDict[tuple[int, str], bytes] = OrderedDict()
        self._remembered_bytes = 0

    def execute(
        self,
        hints: Hints,
        client: Client,
        keys: list[bytes],
        block_tokens: int,
        group: int = 0,
        sparse: SparseBlocks | None = None,
    ) -> None:
        """Starts to execute hints about all parts of the blocks of a request, once its last block is stored.

        `group` is the number of the engine's cache group. With `sparse`, only the stored blocks are concerned.
        """
        for hint in hints:
            if len(self._tasks) >= TASKS_MAX:
                _report("too many finished requests have hints; some are ignored")
                return
            hinted = keys[hint.blocks(block_tokens)]
            if hint.request or hint.previous:
                hinted = self._replaced(hint, group, keys, hinted)
            if hinted:
                self._add(self._steps(hint, client, keys, hinted, sparse), 0)

    def close(self) -> None:
        """Ignores the hints that have not been executed yet."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()

    def _replaced(self, hint: Hint, group: int, keys: list[bytes], hinted: list[bytes]) -> list[bytes]:
        """Returns the blocks that only the previous request has, such as those of reasoning that a template drops."""
        previous = self._forget((group, hint.previous)) if hint.previous else []
        if hint.request:
            self._forget((group, hint.request))
            remembered = self._requests[group, hint.request] = marshal.dumps(hinted[-REMEMBERED_BLOCKS_MAX:])
            self._remembered_bytes += REQUEST_BYTES + len(remembered)
            while self._remembered_bytes > REMEMBERED_BYTES_MAX:
                self._forget(next(iter(self._requests)))
        present = set(keys) if previous else ()
        return [key for key in previous if key not in present]

    def _forget(self, request: tuple[int, str]) -> list[bytes]:
        """Removes a remembered request and returns its keys; none if it is unknown."""
        remembered = self._requests.pop(request, None)
        if remembered is None:
            return []
        self._remembered_bytes -= REQUEST_BYTES + len(remembered)
        return marshal.loads(remembered)

    def _add(self, task: Iterator[float], seconds: float) -> None:
        with self._changed:
            heappush(self._tasks, (time.monotonic() + seconds, next(self._numbers), task))
            if self._thread is None:
                self._thread = Thread(target=self._run, name="hearth-hints", daemon=True)
                self._thread.start()
            self._changed.notify()

    def _run(self) -> None:
        while True:
            with self._changed:
                while not self._is_closed and (not self._tasks or self._tasks[0][0] > time.monotonic()):
                    self._changed.wait(self._tasks[0][0] - time.monotonic() if self._tasks else None)
                if self._is_closed:
                    return
                *_, task = heappop(self._tasks)
            try:
                seconds = next(task, None)
            except Error as error:
                _report(f"a hint was ignored: {error}")
            else:
                if seconds is not None:
                    self._add(task, seconds)

    def _steps(
        self, hint: Hint, client: Client, keys: list[bytes], hinted: list[bytes], sparse: SparseBlocks | None
    ) -> Iterator[float]:
        """Executes a hint about some of the blocks of a request. Yields the seconds to wait before the next step."""
        keys, until = sparse.awaited if sparse else keys, time.monotonic() + self._timeout_ms / 1_000
        # A request that is shorter than a block can still demote an earlier one.
        # The poll is no use, because it would make the last block younger than those before it.
        while keys and time.monotonic() < until and not client.exists(keys[-1:], is_use=False)[0]:
            yield POLL_SECONDS
        if hint.delay_ms:
            yield hint.delay_ms / 1_000
        if sparse:
            # A pin would be charged for the missing blocks too.
            found = (sparse.first_parts.exists(hinted[batch], is_use=False) for batch in key_batches(len(hinted)))
            hinted = list(compress(hinted, chain(*found)))
        jobs = [_submit(hint, client, hinted[batch], self._timeout_ms) for batch in key_batches(len(hinted), client.parts)]
        while not all(job.done() for job in jobs):
            yield POLL_SECONDS
        for job in jobs:
            results = job.result()
            reasons = [status for status, is_done in zip(results.statuses, results, strict=True) if not is_done]
            # Blocks of a previous request may have been evicted.
            if reasons and not hint.previous:
                _report(f"the hint {hint.action} had no effect on some blocks: {reasons[0]}")


def _submit(hint: Hint, client: Client, keys: list[bytes], timeout_ms: int) -> Job:
    if hint.action == "retain":
        return client.submit_retain(keys, priority=hint.priority, duration_ms=hint.duration_ms, deadline_ms=timeout_ms)
    if hint.action == "pin":
        return client.submit_pin(keys, ttl_ms=hint.duration_ms or PIN_MS_DEFAULT, deadline_ms=timeout_ms)
    if hint.action == "demote":
        return client.submit_demote(keys, deadline_ms=timeout_ms)
    return client.submit_prefetch(keys, node=hint.node, tier=hint.tier, deadline_ms=timeout_ms)


_reported: set[str] = set()


def _report(problem: str) -> None:
    """Logs a problem once, and only a limited number of different ones."""
    if problem not in _reported and len(_reported) < PROBLEMS_MAX:
        _reported.add(problem)
        log.warning("%s", problem)
