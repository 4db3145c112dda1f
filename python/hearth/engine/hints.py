"""Hints about a request's blocks, carried in vLLM's and SGLang's `kv_hints` envelope.

The envelope is common to both engines, but payloads are not standardised yet. Hearth's are described in
`docs/reference/hints.md`. Hints are optional: an invalid one is reported once and ignored.
"""

from __future__ import annotations

import logging
import marshal
import time
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import compress, count, groupby, islice
from threading import Condition, Thread
from types import SimpleNamespace
from typing import Any, Literal, NamedTuple, Protocol, get_args

from .. import Job
from ..client import PRIORITY_DEFAULT, AdapterClient, key_batches
from ..errors import Error
from .reports.causes import EngineProblem, problem_of_error

log = logging.getLogger("hearth")

PRIORITY_MAX = 100
DURATION_MS_MAX = 366 * 24 * 3_600_000
"""Maximum retention time. Equals the protocol's `RETENTION_MS_MAX`."""
DELAY_MS_MAX = 3_600_000
"""Limit of a hint's delay, during which the hint counts against `TASKS_MAX`."""
PIN_MS_DEFAULT = 300_000
"""Pin duration if the hint specifies none. Unlike a priority, a pin must expire."""
LIMITS = {
    "token_start": 1 << 31,
    "token_end": 1 << 31,
    "priority": PRIORITY_MAX,
    "duration_ms": DURATION_MS_MAX,
    "delay_ms": DELAY_MS_MAX,
    "node": 1 << 63,
}
"""The numbers in payloads, with their largest values."""
ACTIONS = ("retain", "demote", "pin", "prefetch", "share")
TIERS = ("host", "nvme")
LOAD_ACTION = "hearth.load"
"""The action with the urgency of the request's own reads. The others concern the time after the request."""
Urgency = Literal["normal", "urgent", "background"]
HINTS_MAX = 64
"""Maximum hints per request, because each engine step compares their ranges with the request's blocks."""
TASKS_MAX = 1_024
"""Maximum pending hints from finished requests."""
REMEMBERED_BLOCKS_MAX = 2_048
"""Maximum trailing blocks of a request that are compared with the next request's blocks."""
REMEMBERED_BYTES_MAX = 64 << 20
"""Limit of the memory for those keys. It is enough for 1,000 long sessions on one engine, and more short ones."""
REQUEST_BYTES = 256
"""Memory of a remembered request without its keys."""
PROBLEMS_MAX = 256
"""Limit of different problems that are reported."""
POLL_SECONDS = 0.1
"""Interval at which a hint checks for its blocks and for job completion. It polls, because all hints share one thread."""


class Action(Protocol):
    """An action in an engine's hint envelope."""

    action_type: str
    action_version: str
    payload: dict[str, Any]


class Envelope(Protocol):
    """A request's hints."""

    actions: Sequence[Action]


@dataclass(frozen=True)
class Retention:
    """Retention options for a put."""

    priority: int = PRIORITY_DEFAULT
    duration_ms: int | None = None


@dataclass(frozen=True)
class Hint:
    """An action to apply to the blocks in a token range."""

    action: str
    token_start: int = 0
    token_end: int | None = None
    """End of the range; `None` for the end of the response."""
    priority: int = PRIORITY_DEFAULT
    duration_ms: int | None = None
    delay_ms: int = 0
    """Delay after the request finishes, such as a tool call's expected duration."""
    node: int | None = None
    tier: Literal["host", "nvme"] = "host"
    request: str | None = None
    """The request's name, which a follow-up request's hint can refer to."""
    previous: str | None = None
    """Name of the request that this one continues. Only its blocks that are missing from this request are demoted."""

    def blocks(self, block_tokens: int, origin: int = 0) -> slice:
        """Returns the positions of the prompt's blocks to which the hint applies, counted from the block `origin`.

        `retain` applies to the blocks that end in its range, as in the router: a block's key depends on all its tokens, so a
        block that ends later is useless to another prompt with the retained prefix. `demote` applies to the blocks that start
        in its range, and the other actions to all blocks that overlap it.
        """
        first = _divide_up(self.token_start, block_tokens) if self.action == "demote" else self.token_start // block_tokens
        first = max(0, first - origin)
        if self.token_end is None:
            return slice(first, None)
        end = self.token_end // block_tokens if self.action == "retain" else _divide_up(self.token_end, block_tokens)
        return slice(first, max(0, end - origin))


@dataclass(frozen=True)
class SparseBlocks:
    """Describes a block kind, such as snapshots, that exists for only a few of a request's keys."""

    first_parts: AdapterClient
    """The client for these blocks' first part, used to look up which ones are stored."""
    awaited: list[bytes]
    """The keys of such blocks that the request has saved. Its hints wait until the last one is stored."""
    first_block: int = 0
    """The position of the first key. The request has no such blocks before it."""


def envelope_of(value: Any) -> Envelope | None:
    """Converts a JSON value, such as a request parameter, to a hint envelope.

    Logs a warning and returns `None` if the value is not a well-formed envelope.
    """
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
    """A request's valid hints."""

    def __init__(self, envelope: Envelope | None) -> None:
        self._hints: list[Hint] = []
        self._urgency: Urgency | None = None
        if not envelope:
            return
        for action in envelope.actions:
            self._read_action(action)
            # The limit exists because each step of the engine compares the hints with the request's blocks.
            if len(self._hints) > HINTS_MAX:
                _report(f"a request has more than {HINTS_MAX} hints; the rest is ignored")
                del self._hints[HINTS_MAX:]
                break

    def urgency(self, vllm_priority: int) -> Urgency:
        """Returns the urgency of the request's loads.

        The request's `hearth.load` hint decides. Without that hint, vLLM's request priority does: the default is 0, and a
        lower number is more urgent.
        """
        if self._urgency is not None:
            return self._urgency
        if vllm_priority < 0:
            return "urgent"
        if vllm_priority > 0:
            return "background"
        return "normal"

    def retentions(self, first: int, last: int, block_tokens: int) -> Iterator[tuple[int, int, Retention]]:
        """Splits the blocks from `first` to before `last` into runs with the same retention, because a put has only one.

        Yields the start, the end and the retention of each run. Blocks without a `retain` hint have the default retention.
        """
        retained = [(hint, hint.blocks(block_tokens)) for hint in self._hints if hint.action == "retain"]
        if not retained:
            yield first, last, Retention()
            return
        for retention, run in groupby(range(first, last), lambda block: _retention_of(block, retained)):
            blocks = list(run)
            yield blocks[0], blocks[-1] + 1, retention

    def __iter__(self) -> Iterator[Hint]:
        return iter(self._hints)

    def __bool__(self) -> bool:
        return bool(self._hints)

    def _read_action(self, action: Action) -> None:
        """Adds one action of the envelope to the hints, or takes the request's urgency from it.

        An invalid action is logged and ignored as a whole.
        """
        # The actions on blocks have the prefix `kv.`. Hearth's own action `hearth.load` keeps its full name.
        name = action.action_type.removeprefix("kv.").lower()
        if name not in ACTIONS and name != LOAD_ACTION:
            # Another component may support it.
            return
        major_version = action.action_version.split(".")[0]
        if major_version != "1":
            _report(f"the version {action.action_version!r} of the hint {name} is unknown; use 1.0")
            return

        if name == LOAD_ACTION:
            urgency = action.payload.get("urgency")
            if urgency in get_args(Urgency):
                self._urgency = urgency
            else:
                _report(f"the urgency is {urgency!r}; use one of {get_args(Urgency)}")
            return

        try:
            # Each range is a separate hint, whose values override the payload's.
            ranges = action.payload.get("ranges") or [{}]
            # One hint beyond the limit is read, so that the constructor notices that there are too many.
            self._hints += [_read_hint(name, action.payload | values) for values in islice(ranges, HINTS_MAX + 1)]
        except (TypeError, ValueError) as error:
            _report(f"the hint {name} is invalid: {error}")


def _retention_of(block: int, retained: list[tuple[Hint, slice]]) -> Retention:
    """Returns the retention of the block at position `block`: the last hint that covers it wins, or else the default applies.

    `retained` pairs each `retain` hint with its block positions.
    """
    for hint, blocks in reversed(retained):
        is_before_end = blocks.stop is None or block < blocks.stop
        if blocks.start <= block and is_before_end:
            return Retention(hint.priority, hint.duration_ms)
    return Retention()


def _divide_up(dividend: int, divisor: int) -> int:
    return (dividend + divisor - 1) // divisor


def _read_hint(action: str, payload: Mapping[str, Any]) -> Hint:
    """Returns the hint that an action's payload describes. Unknown keys are ignored.

    Raises:
        ValueError: A value is out of range.
    """
    numbers = {name: payload[name] for name in LIMITS if payload.get(name) is not None}
    for name, value in numbers.items():
        # `isinstance` would accept `true` as a number.
        if type(value) is not int or not 0 <= value <= LIMITS[name]:
            raise ValueError(f"{name} is {value!r}; use a whole number from 0 to {LIMITS[name]}")

    tier = payload.get("tier", "host")
    if tier not in TIERS:
        raise ValueError(f"the tier is {tier!r}; use one of {TIERS}")

    request_names = {key: str(payload[key]) for key in ("request", "previous") if payload.get(key) is not None}
    if request_names and action != "demote":
        raise ValueError("only demote compares requests")
    return Hint(action, tier=tier, request=request_names.get("request"), previous=request_names.get("previous"), **numbers)


class ScheduledTask(NamedTuple):
    """A running hint that waits for its next step. Tasks are ordered by when that step is due."""

    due_at: float
    sequence_number: int
    """Orders the tasks with equal times, because their steps cannot be compared."""
    steps: Iterator[float]
    """Executes one step in each iteration, and yields the seconds until the next."""


class FinishedHints:
    """Executes finished requests' hints in the background, once their blocks are stored."""

    def __init__(self, timeout_ms: int, set_problem: Callable[[str, EngineProblem], None]) -> None:
        """`timeout_ms` is the longest time to store a block. `set_problem` receives the exceptions of the adapter's own code."""
        self._set_problem = set_problem
        self._timeout_ms = timeout_ms
        self._changed = Condition()
        # A heap with the earliest task first.
        self._tasks: list[ScheduledTask] = []
        self._sequence_numbers = count()
        self._thread: Thread | None = None
        self._is_closed = False
        # The last blocks of requests that may be continued, by group and name.
        # Their keys are serialised, because a list needs twice the memory.
        self._requests: OrderedDict[tuple[int, str], bytes] = OrderedDict()
        self._remembered_bytes = 0

    def execute(
        self,
        hints: Hints,
        client: AdapterClient,
        keys: list[bytes],
        block_tokens: int,
        group: int = 0,
        sparse: SparseBlocks | None = None,
    ) -> None:
        """Schedules a finished request's hints on the background thread, and returns immediately.

        `keys` covers all the request's blocks, and `client` selects their parts. Each hint first waits until the request's
        last block is stored. `group` distinguishes several calls for one request, such as one per layer group. `sparse` is
        for blocks that exist under only a few keys: the hints then apply only to the stored ones.
        """
        for hint in hints:
            if len(self._tasks) >= TASKS_MAX:
                _report("too many finished requests have hints; some are ignored")
                return
            hinted_keys = keys[hint.blocks(block_tokens, sparse.first_block if sparse else 0)]
            # Such a hint demotes the blocks that the previous request no longer needs, instead of those of this request.
            if hint.request or hint.previous:
                hinted_keys = self._replace_previous(hint, group, keys, hinted_keys)
            if hinted_keys:
                self._schedule(self._steps(hint, client, keys, hinted_keys, sparse), delay_seconds=0)

    def demote_superseded(self, client: AdapterClient, keys: list[bytes], later_keys: list[bytes], sparse: SparseBlocks) -> None:
        """Demotes the stored blocks among `keys`, and all but the first among `later_keys`. This happens in the background,
        once the block that `sparse` awaits is stored.
        """
        # Half the task slots stay free for callers' hints.
        if (keys or later_keys) and 2 * len(self._tasks) < TASKS_MAX:
            self._schedule(self._superseding_steps(client, keys, later_keys, sparse), delay_seconds=0)

    def close(self) -> None:
        """Stops the background thread without waiting for it. Pending hints are dropped."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()

    def _replace_previous(self, hint: Hint, group: int, keys: list[bytes], hinted_keys: list[bytes]) -> list[bytes]:
        """Returns the keys that a `demote` hint with request names demotes, and remembers this request for the next one.

        The hint names this request (`request`), the request that this one continues (`previous`), or both. The result has the
        previous request's remembered keys that are not among this request's `keys`, such as keys for reasoning that the chat
        template has dropped. The previous request is forgotten, and `hinted_keys` are remembered under this request's name.
        """
        previous_keys = []
        # The previous request is taken first, because this one may reuse its name.
        if hint.previous:
            previous_keys = self._forget((group, hint.previous))
        if hint.request:
            self._remember((group, hint.request), hinted_keys)
        if not previous_keys:
            return []
        current_keys = set(keys)
        return [key for key in previous_keys if key not in current_keys]

    def _remember(self, request: tuple[int, str], keys: list[bytes]) -> None:
        """Remembers the last keys of a request under its group and name.

        Forgets the oldest requests beyond `REMEMBERED_BYTES_MAX`.
        """
        self._forget(request)
        serialised_keys = marshal.dumps(keys[-REMEMBERED_BLOCKS_MAX:])
        self._requests[request] = serialised_keys
        self._remembered_bytes += REQUEST_BYTES + len(serialised_keys)
        while self._remembered_bytes > REMEMBERED_BYTES_MAX:
            oldest = next(iter(self._requests))
            self._forget(oldest)

    def _forget(self, request: tuple[int, str]) -> list[bytes]:
        """Removes a remembered request and returns its keys; none if it is unknown."""
        serialised_keys = self._requests.pop(request, None)
        if serialised_keys is None:
            return []
        self._remembered_bytes -= REQUEST_BYTES + len(serialised_keys)
        return marshal.loads(serialised_keys)

    def _schedule(self, steps: Iterator[float], delay_seconds: float) -> None:
        """Makes the background thread advance the generator `steps` after `delay_seconds`. The first call starts the thread."""
        with self._changed:
            due_at = time.monotonic() + delay_seconds
            heappush(self._tasks, ScheduledTask(due_at, next(self._sequence_numbers), steps))
            if self._thread is None:
                self._thread = Thread(target=self._run, name="hearth-hints", daemon=True)
                self._thread.start()
            self._changed.notify()

    def _run(self) -> None:
        """Executes the steps of all hints when they are due, until `close`."""
        while task := self._wait_for_task():
            try:
                # The result is `None` once the hint has been executed.
                delay_seconds = next(task.steps, None)
            except Error as error:
                _report(f"a hint was ignored: {error}")
                continue
            except Exception as error:
                log.exception("a hint was ignored")
                self._set_problem("hints", problem_of_error("a hint has failed within Hearth's adapter", error))
                continue
            if delay_seconds is not None:
                self._schedule(task.steps, delay_seconds)

    def _wait_for_task(self) -> ScheduledTask | None:
        """Waits until the earliest task is due, and takes it. Returns `None` after `close`."""
        with self._changed:
            while not self._is_closed:
                if not self._tasks:
                    self._changed.wait()
                    continue
                wait_seconds = self._tasks[0].due_at - time.monotonic()
                if wait_seconds <= 0:
                    return heappop(self._tasks)
                self._changed.wait(wait_seconds)
            return None

    def _steps(
        self, hint: Hint, client: AdapterClient, keys: list[bytes], hinted_keys: list[bytes], sparse: SparseBlocks | None
    ) -> Iterator[float]:
        """Executes one hint: waits until the request's last block is stored, and then applies the hint to `hinted_keys`.

        `keys` covers the whole request. This is a generator that yields the seconds to wait instead of sleeping, so that one
        thread can execute all hints.
        """
        # The saves of a request outlast it, and a hint such as a demotion has no effect on a block that is not stored yet.
        awaited_keys = sparse.awaited if sparse else keys
        # A request that is shorter than a block has no keys, but can still demote an earlier one.
        if awaited_keys:
            yield from self._poll_until_stored(client, awaited_keys[-1])
        if hint.delay_ms:
            yield hint.delay_ms / 1_000
        if sparse:
            # Missing blocks are left out, because a pin would count them against the quota too.
            hinted_keys = _stored_keys(sparse.first_parts, hinted_keys)

        jobs = []
        for batch in key_batches(len(hinted_keys), client.parts):
            jobs.append(_submit(hint, client, hinted_keys[batch], self._timeout_ms))
        while not all(job.done() for job in jobs):
            yield POLL_SECONDS

        for job in jobs:
            results = job.result()
            reasons = [status for status, is_done in zip(results.statuses, results, strict=True) if not is_done]
            # The blocks of a previous request may have been evicted by now, which is not worth a warning.
            if reasons and not hint.previous:
                _report(f"the hint {hint.action} had no effect on some blocks: {reasons[0]}")

    def _superseding_steps(
        self, client: AdapterClient, keys: list[bytes], later_keys: list[bytes], sparse: SparseBlocks
    ) -> Iterator[float]:
        """Executes `demote_superseded`, and yields as `_steps` does."""
        stored_keys = _stored_keys(sparse.first_parts, keys + later_keys)
        kept_key = next((key for key in stored_keys if key in later_keys), None)
        stored_keys = [key for key in stored_keys if key != kept_key]
        if not stored_keys:
            return
        is_superseded = yield from self._poll_until_stored(client, sparse.awaited[-1])
        if is_superseded:
            for batch in key_batches(len(stored_keys), client.parts):
                client.submit_demote(stored_keys[batch], deadline_ms=self._timeout_ms)

    def _poll_until_stored(self, client: AdapterClient, key: bytes) -> Generator[float, None, bool]:
        """Polls until the block of `key` is stored, or the timeout for saves has passed.

        Yields the seconds to wait between polls, and returns whether the block is stored.
        """
        deadline = time.monotonic() + self._timeout_ms / 1_000
        while time.monotonic() < deadline:
            # The poll does not count as a use, which would make this block younger than those before it.
            is_stored = client.exists([key], is_use=False)[0]
            if is_stored:
                return True
            yield POLL_SECONDS
        return False


def _stored_keys(client: AdapterClient, keys: list[bytes]) -> list[bytes]:
    """Returns the keys whose blocks are stored, without delaying their eviction."""
    is_stored = []
    for batch in key_batches(len(keys)):
        is_stored += client.exists(keys[batch], is_use=False)
    return list(compress(keys, is_stored))


def _submit(hint: Hint, client: AdapterClient, keys: list[bytes], timeout_ms: int) -> Job:
    """Starts the job that applies a hint to some blocks. Both `prefetch` and `share` are prefetches."""
    if hint.action == "retain":
        return client.submit_retain(keys, priority=hint.priority, duration_ms=hint.duration_ms, deadline_ms=timeout_ms)
    if hint.action == "pin":
        # Unlike a priority, a pin must expire, so it has a default duration.
        return client.submit_pin(keys, ttl_ms=hint.duration_ms or PIN_MS_DEFAULT, deadline_ms=timeout_ms)
    if hint.action == "demote":
        return client.submit_demote(keys, deadline_ms=timeout_ms)
    return client.submit_prefetch(keys, node=hint.node, tier=hint.tier, deadline_ms=timeout_ms)


_reported: set[str] = set()


def _report(problem: str) -> None:
    """Logs a problem with hints as a warning, unless it was logged before or `PROBLEMS_MAX` different ones were."""
    if problem not in _reported and len(_reported) < PROBLEMS_MAX:
        _reported.add(problem)
        log.warning("%s", problem)
