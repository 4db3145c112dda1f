"""An engine's periodic report to its node. The engine never waits for it (INV-HARMLESS)."""

import json
import logging
import os
import socket
import time
import uuid
import weakref
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from threading import Event, Lock, Thread
from typing import Any

from ...client import AdapterClient
from ...errors import ClosedError, RequestError
from .capacity import log_capacity
from .causes import CauseEnds, EngineProblem, split_by_cause
from .compatibility import log_differences
from .events import EventForwarder
from .layouts import EngineAdapter, EngineLayout
from .names import ServingAddress, reportable_names, without_secrets
from .state import EngineUtilization

log = logging.getLogger("hearth")

RETRY_SECONDS = 1
"""Delay after a report that got no response. Otherwise the response sets the interval."""
SETTLE_SECONDS = 0.05
"""Pause before the report of a new layout, because an engine may complete its layout in several steps."""
DEADLINE_MS = 5_000
"""Deadline for one report. Before the node responds, it commits a new layout and waits for the router."""
CAPACITY_DEADLINE_MS = 1_000
"""Longest wait for the capacity of the cluster. The wait delays the next report."""
CLOSE_SECONDS = 1
"""Maximum wait for the last report. It is shorter than `DEADLINE_MS`, so that a slow store barely delays engine shutdown."""
PREFILLS_MAX = 32
"""Limit of the measured steps in one report. Earlier ones are dropped."""
LAYOUTS_MAX = 64
"""Limit of the layouts that wait for their registration while the store is unavailable."""
TRAITS_BYTES_MAX = 64 << 10
"""An engine with longer traits is not compared with others."""
PROBLEM_TEXT_CHARS_MAX = 300
"""Maximum length of a reported cause or fix, so that both fit into a finding. The engine's log has the full text."""


class EngineReporter:
    """Sends one engine's reports from a dedicated thread, until it is closed or no longer referenced. Thread-safe."""

    def __init__(
        self,
        client: AdapterClient,
        model: str,
        *,
        list_aliases: Callable[[], Sequence[str]] = tuple,
        address: ServingAddress | None = None,
        engine_id: str = "",
        instance: str | None = None,
        dp_rank: int = 0,
        list_adapters: Callable[[], Sequence[EngineAdapter]] = tuple,
        read_load: Callable[[], EngineUtilization | None] = lambda: None,
        has_only_problems: bool = False,
        ignores_priority: bool = False,
    ) -> None:
        """Starts reporting for an engine that serves `model`.

        Args:
            client: Any of the engine's clients.
            model: The first served name, under which its tokens are counted.
            list_aliases: Returns its additional served names. It is called on the reporting thread, and in `set_layout`.
            address: Where it accepts requests.
            engine_id: The id that the engine shows on its HTTP port, by which a gateway recognizes it.
            instance: The engine's name in placements, if its settings have one.
            dp_rank: Its data-parallel rank.
            list_adapters: Returns its LoRA adapters. It is called on the reporting thread.
            read_load: Returns its utilization, or `None` if that is unknown now. It is called on the reporting thread.
            has_only_problems: Whether this reporter belongs to a `ProblemReporter`.
            ignores_priority: Whether it serves requests in arrival order, whatever their priority.
        """
        self.read_cache_epoch: Callable[[], int] = lambda: 0
        """Returns the field `cache_epoch` of a report. It is called on the reporting thread."""
        self.cache_tokens = 0
        """The size of the engine's prefix cache, or 0 if it is unknown. The adapter sets it before the first layout."""
        self._has_logged_capacity = False
        self._client = client
        self._model = without_secrets(model)
        self._list_aliases = list_aliases
        self._names = {
            "process": uuid.uuid4().hex,
            "engine_id": engine_id,
            "instance": instance or "",
            "dp_rank": dp_rank,
            "host": socket.gethostname(),
            "pid": os.getpid(),
            **(address.report_fields() if address else {}),
        }
        self._has_only_problems = has_only_problems
        self._ignores_priority = ignores_priority
        self._list_adapters = list_adapters
        self._state_readers: dict[str, Callable[[], EngineUtilization | int | None]] = {"load": read_load}
        self._forwarder: EventForwarder | None = None
        self._started_at = time.monotonic()
        self._lock = Lock()
        self._problems: dict[str, EngineProblem] = {}
        self._tokens: Counter[str] = Counter()
        self._saved_seconds = 0.0
        self._prefills: deque[dict[str, float]] = deque(maxlen=PREFILLS_MAX)
        # The current layout is the last one. Those before it are not registered yet, but blocks may be stored in them.
        self._layouts: deque[EngineLayout] = deque(maxlen=LAYOUTS_MAX)
        self._former_aliases: Sequence[str] = ()
        self._traits: Mapping[str, str] | None = None
        self._is_stopping = False
        self._has_warned = False
        self._wake = Event()
        self._thread = Thread(target=_run, args=(weakref.ref(self), self._wake), name="hearth-report", daemon=True)
        self._thread.start()

    def set_layout(self, layout: EngineLayout, traits: Mapping[str, str]) -> None:
        """Makes the reporting thread register the layout that the engine uses from now on. Returns immediately.

        `traits` are the properties that determine the bytes of the engine's blocks. The first layout's traits are compared
        with other engines' traits, and differences are logged.
        """
        aliases = self._list_aliases()
        with self._lock:
            if not self._layouts:
                # Traits beyond the limit are not sent, and the engine is then not compared with others.
                if len(json.dumps(traits)) <= TRAITS_BYTES_MAX:
                    self._traits = traits
            elif self._layouts[-1] == layout:
                # Adapters may repeat the current layout, which needs no early report.
                return
            elif self._layouts[-1].model_tag == layout.model_tag:
                # The previous layout needs no registration, because a purge of the new one erases its blocks too.
                self._layouts.pop()
            self._layouts.append(layout)
            self._former_aliases = aliases
        self._wake.set()

    def offer_events(self, read_block_tokens: Callable[[], int]) -> EventForwarder:
        """Offers the engine's KV events to the router, and returns their forwarder, which stops with this reporter.

        `read_block_tokens` returns the token count per event block, or 0 until the engine knows it. It is called on the
        reporting thread.
        """
        self._forwarder = EventForwarder(self._client, str(self._names["process"]))
        weakref.finalize(self, self._forwarder.close)
        self._state_readers["event_block_tokens"] = read_block_tokens
        return self._forwarder

    def set_problem(self, topic: str, problem: EngineProblem | None) -> None:
        """Replaces the reported problem with this `topic`, such as "weights". `None` clears it. The caller logs the problem."""
        with self._lock:
            if problem:
                self._problems[topic] = problem
            else:
                self._problems.pop(topic, None)

    def count_prompt(self, *, engine: int, hearth: int, computed: int, causes: CauseEnds = ()) -> None:
        """Counts one prompt's tokens: those from the engine's prefix cache, those from Hearth, and the rest.

        The computed tokens are the last ones. Those to which none of `causes` applies count as not stored.
        """
        reused = engine + hearth
        with self._lock:
            self._tokens.update(engine=engine, hearth=hearth, computed=computed)
            self._tokens.update(split_by_cause(reused, reused + computed, causes))

    def count_saved(self, seconds: float) -> None:
        """Adds to the reported time that Hearth has saved. `seconds` is the estimated time to compute the loaded tokens."""
        with self._lock:
            self._saved_seconds += seconds

    def record_prefill(self, new_tokens: int, cached_tokens: int, seconds: float) -> None:
        """Records the duration of a step that has computed `new_tokens` of a prompt after `cached_tokens`."""
        with self._lock:
            self._prefills.append({"new_tokens": new_tokens, "cached_tokens": cached_tokens, "seconds": seconds})

    def close(self) -> None:
        """Sends the last report, and waits briefly for it."""
        self._is_stopping = True
        if self._forwarder:
            self._forwarder.close()
        self._wake.set()
        self._thread.join(CLOSE_SECONDS)

    def _send(self) -> float | None:
        """Sends one report and waits for the response. Returns the seconds until the next report; `None` if the thread must
        stop.

        A report has one layout. If several wait for their registration, the oldest is sent, and the next report follows
        immediately.
        """
        state = self._read_state()
        aliases = self._list_aliases()
        with self._lock:
            layout = self._layouts[0] if self._layouts else None
            has_later_layout = len(self._layouts) > 1
            # A name that the engine has got with a later layout must not purge this one.
            models, names_problem = reportable_names(self._model, self._former_aliases if has_later_layout else aliases)
            if names_problem:
                self._problems["names"] = names_problem
            else:
                self._problems.pop("names", None)
            traits = self._traits
            report = self._take_report(models, layout, traits) | state
        # This takes a lock whose holder may be calling `set_layout`.
        report["cache_epoch"] = self.read_cache_epoch()
        report["ignores_priority"] = self._ignores_priority

        # Even a stopping engine registers all waiting layouts first, because a purge must find their blocks.
        is_last = self._is_stopping and not has_later_layout
        try:
            answer = self._client.report_engine(report | {"is_stopping": is_last}, deadline_ms=DEADLINE_MS)
        except ClosedError:
            return None
        except RequestError as error:
            self._warn_once(error)
            answer = None
        if answer is None:
            # The last report is not repeated, so that an unavailable store does not keep the thread running.
            return None if self._is_stopping else RETRY_SECONDS

        interval_ms, other_traits, next_event_seq = answer
        if self._forwarder:
            self._forwarder.continue_at(next_event_seq)
        if traits is not None:
            # The traits are sent and compared only until the first response.
            self._traits = None
            log_differences(self._model, traits, other_traits)
        if layout is not None and layout.token_bytes > 0 and not self._has_logged_capacity and not self._is_stopping:
            self._log_capacity(layout.token_bytes)
        with self._lock:
            # The next layout is reported immediately. `set_layout` may have dropped the reported one meanwhile.
            if len(self._layouts) > 1 and self._layouts[0] is layout:
                self._layouts.popleft()
                return 0
        return None if is_last else interval_ms / 1_000

    def _log_capacity(self, token_bytes: int) -> None:
        """Logs how many tokens the cluster holds. While that is unknown or no node is up, the next report tries again."""
        with suppress(ClosedError):
            capacity_bytes = self._client.capacity_bytes(deadline_ms=CAPACITY_DEADLINE_MS)
            if capacity_bytes:
                self._has_logged_capacity = True
                log_capacity(self._model, capacity_bytes, token_bytes, self.cache_tokens)

    def _read_state(self) -> dict[str, Any]:
        """Returns the fields that are read from the engine. A field that cannot be read becomes a problem of the engine."""
        state = {}
        for field, read in list(self._state_readers.items()):
            try:
                value = read()
            except Exception as error:
                log.warning("the router does not receive the %s of this engine", field, exc_info=True)
                cause = f"the router does not receive its {field}: {error}"
                self.set_problem(field, EngineProblem("sharing", cause, "upgrade Hearth"))
                del self._state_readers[field]
            else:
                state[field] = asdict(value) if isinstance(value, EngineUtilization) else value
        return state

    def _take_report(self, models: list[str], layout: EngineLayout | None, traits: Mapping[str, str] | None) -> dict[str, Any]:
        """Returns the `ReportEngineRequest` fields, and clears the measured steps. The caller holds the lock."""
        prefills = list(self._prefills)
        self._prefills.clear()
        return {
            **self._names,
            "models": models,
            "layout": None if layout is None else asdict(layout) | {"models": models},
            "traits": "" if traits is None else json.dumps(traits),
            "adapters": [asdict(adapter) for adapter in self._list_adapters()],
            "tokens": {**self._tokens, "saved_ms": round(1_000 * self._saved_seconds)},
            "problems": [
                {"state": problem.state, "cause": _reportable(problem.cause), "fix": _reportable(problem.fix)}
                for problem in self._problems.values()
            ],
            "has_only_problems": self._has_only_problems,
            "prefills": prefills,
            "uptime_ms": round(1_000 * (time.monotonic() - self._started_at)),
        }

    def _warn_once(self, error: RequestError) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning("the cluster refuses the reports of this engine, so its router and `hearth status` omit it: %s", error)


def _run(reference: "weakref.ref[EngineReporter]", wake: Event) -> None:
    """Sends a reporter's reports until it is closed or no longer referenced. This is the reporting thread.

    `wake` ends the pause between two reports early, for a new layout or for the last report.
    """
    while reporter := reference():
        pause_seconds = reporter._send()
        # A reference during the pause would keep the reporter alive.
        del reporter
        # The last report has been sent or has failed, or the client is closed.
        if pause_seconds is None:
            return
        is_woken = wake.wait(pause_seconds)
        if is_woken:
            # An engine may call `set_layout` several times in a row, such as SGLang for each of its pools. After this pause, one
            # report has the complete layout.
            time.sleep(SETTLE_SECONDS)
            # A signal during the sleep is not lost, because the next report reads the newest state.
            wake.clear()


def _reportable(text: str) -> str:
    """Returns text as one short, valid Unicode line with URL secrets removed. The text may quote any engine error."""
    line = " ".join(without_secrets(word) for word in text.split())
    return line[:PROBLEM_TEXT_CHARS_MAX].encode(errors="replace").decode()
