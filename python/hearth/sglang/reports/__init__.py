"""An SGLang engine's reports to the cluster: its layout, utilization, KV events and prompt token sources.

SGLang passes neither a prompt's length nor its hits in other tiers to a storage backend. This module therefore observes the
requests that the scheduler finishes.
"""

import logging
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache
from threading import Lock
from typing import Any
from weakref import WeakKeyDictionary

from sglang.srt.runtime_context import get_context

from ...client import AdapterClient
from ...engine.interface import Guard
from ...engine.reports.causes import CauseEnds
from ...engine.reports.reporter import EngineReporter
from ...engine.reports.state import EngineUtilization
from ...engine.settings import EngineSettings
from ...patches.table import SGLANG_ENGINE_ID, SGLANG_TOKEN_COUNTS, SGLANG_UTILIZATION
from ...patches.wrapping import Patch, Patches
from ..problems import ENGINE_ID_GUARD, LOAD_GUARD, TOKENS_GUARD, identify_engine, watch_aliases
from ..releases import is_before_1_0
from .events import forward_events

log = logging.getLogger("hearth")

PROMPT_END = sys.maxsize
"""The end position for a cause that applies to all remaining prompt tokens."""
REQUESTS_MAX = 16_384
"""Maximum requests whose causes are kept, which exceeds a busy engine's queue length. Not every request is counted."""
HEALTH_CHECK_PREFIX = "HEALTH_CHECK"
"""The request id prefix for SGLang's health checks. They are not counted, because they would lower an idle engine's hit rate."""
LOAD_SECONDS_MAX = 2
"""Maximum age at which utilization is reported. During a longer step, it would omit the requests that have arrived meanwhile."""

_reporters: "WeakKeyDictionary[EngineReporter, Guard]" = WeakKeyDictionary()
_causes: dict[str, CauseEnds] = {}
_causes_lock = Lock()


def start_reports(client: AdapterClient, settings: EngineSettings, guard: Guard) -> EngineReporter:
    """Starts the thread that periodically reports this engine's layout, utilization and token counts to its node.

    This also makes SGLang's scheduler count the tokens of finished requests. `guard` is the adapter's guard.
    """
    engine = identify_engine(settings)
    server_args = get_context().resolved_server_args_dict()
    export_engine_id(engine.engine_id, engine.dp_rank)
    reporter = EngineReporter(
        client,
        engine.model,
        list_aliases=watch_aliases(engine.model),
        address=engine.address,
        engine_id=engine.engine_id,
        instance=settings.instance,
        dp_rank=engine.dp_rank,
        read_load=observe_load(event_block_tokens(server_args)).read,
        ignores_priority=not server_args.get("enable_priority_scheduling"),
    )
    if server_args["kv_events_config"]:
        forward_events(reporter, event_block_tokens(server_args))
    else:
        log.info("this engine does not report its prefix cache to the router, because Hearth's plugin was inactive at startup")
    # With disaggregated prefill, a decode engine receives computed prompts, which the prefill engine has already counted.
    if server_args["disaggregation_mode"] != "decode":
        _reporters[reporter] = guard
        _observe_requests()
    return reporter


def record_causes(request_id: str, causes: CauseEnds) -> None:
    """Replaces the causes under which a request's computed tokens are counted when it finishes. Thread-safe.

    The linker counts positions from the start of the prompt. HiCache's backend counts them from the start of its lookup, whose
    position SGLang does not pass to it.
    """
    with _causes_lock:
        _causes[request_id] = causes
        if len(_causes) > REQUESTS_MAX:
            oldest = next(iter(_causes))
            del _causes[oldest]


def _observe_requests() -> None:
    """Wraps the method with which SGLang's scheduler sends outputs, so that each request is counted when it has finished."""
    with TOKENS_GUARD:
        # Imported late, because the scheduler's modules import the cache.
        from sglang.srt.managers.scheduler_components.output_streamer import SchedulerOutputStreamer

        Patches(SGLANG_TOKEN_COUNTS, Patch(SchedulerOutputStreamer, "stream_output", _stream_and_count))


def _stream_and_count(stream_output: Callable[..., Any], self: Any, reqs: Any, *args: Any, **kwargs: Any) -> Any:
    ending_requests = []
    with TOKENS_GUARD:
        # SGLang sets `finished_output` when it sends the last output of a request, so each request is counted once.
        ending_requests = [each for each in reqs if each.finished() and not each.finished_output]
    # SGLang's own method runs outside the guard, which would suppress its errors.
    result = stream_output(self, reqs, *args, **kwargs)
    with TOKENS_GUARD:
        for request in ending_requests:
            # SGLang may have held the output back.
            if request.finished_output:
                _count_prompt(request)
    return result


def _count_prompt(request: Any) -> None:
    """Adds the prompt tokens of a finished request to the reports, by their source."""
    with _causes_lock:
        causes = _causes.pop(request.rid, ())
    # A request without output finished before its prompt was computed.
    if not request.output_ids or request.rid.startswith(HEALTH_CHECK_PREFIX):
        return

    loaded_tokens = request.cached_tokens_storage
    # SGLang's cached token count includes the loaded tokens.
    reused_tokens = max(loaded_tokens, request.cached_tokens)
    computed_tokens = max(0, len(request.origin_input_ids) - reused_tokens)
    lookup_start = request.storage_prefetch_last_match_len or 0
    causes = [(cause, lookup_start + end) for cause, end in causes]
    # SGLang does not look up the tokens whose probabilities it must return.
    if request.return_logprob and 0 <= request.logprob_start_len < len(request.origin_input_ids) - 1:
        causes = [*causes, ("not_stored", request.logprob_start_len), ("not_allowed", PROMPT_END)]
    for reporter, guard in list(_reporters.items()):
        reporter.count_prompt(
            engine=reused_tokens - loaded_tokens,
            hearth=loaded_tokens,
            computed=computed_tokens,
            causes=[("not_allowed", PROMPT_END)] if guard.has_failed else causes,
        )


@dataclass
class LatestUtilization:
    """The utilization that the scheduler has last computed for `/v1/loads`. No other thread may read its queues."""

    block_tokens: int
    load: EngineUtilization | None = None
    recorded_at: float = 0

    def record(self, snapshot: Any) -> None:
        """Records an SGLang `LoadSnapshot`."""
        waiting_tokens = snapshot.num_waiting_uncached_tokens
        # A prompt that is computed in several steps counts only with its tokens.
        waiting_requests = max(snapshot.num_waiting_reqs, 1 if waiting_tokens > 0 else 0)
        blocks = max(0, snapshot.num_used_tokens) // self.block_tokens
        self.load = EngineUtilization(waiting_requests, max(0, waiting_tokens), snapshot.num_running_reqs, blocks)
        self.recorded_at = time.monotonic()

    def read(self) -> EngineUtilization | None:
        """Returns the utilization, unless it is too old."""
        return self.load if time.monotonic() - self.recorded_at <= LOAD_SECONDS_MAX else None


def event_block_tokens(server_args: Mapping[str, Any]) -> int:
    """Returns the token count per KV event block. With context parallelism, a block spans pages on several GPUs."""
    return int((server_args["page_size"] or 1) * server_args["dcp_size"])


@cache
def observe_load(block_tokens: int) -> LatestUtilization:
    """Returns an object that tracks the scheduler's utilization from now on."""
    latest = LatestUtilization(block_tokens)

    def get_and_record(get_loads: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        snapshot = get_loads(*args, **kwargs)
        with LOAD_GUARD:
            latest.record(snapshot)
        return snapshot

    with LOAD_GUARD:
        from sglang.srt.managers.scheduler_components.load_inquirer import SchedulerLoadInquirer

        Patches(SGLANG_UTILIZATION, Patch(SchedulerLoadInquirer, "get_loads", get_and_record))
    return latest


@cache
def export_engine_id(engine_id: str, dp_rank: int) -> None:
    """Adds this rank's id to `/server_info`. A gateway uses the id to find the rank's reports."""

    def get_state_with_id(get_state: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        output = get_state(*args, **kwargs)
        with ENGINE_ID_GUARD:
            output.internal_state["hearth"] = {"engine_id": engine_id, "dp_rank": dp_rank}
        return output

    with ENGINE_ID_GUARD:
        if is_before_1_0():
            from sglang.srt.managers.scheduler import Scheduler as StateOwner
        else:
            from sglang.srt.managers.scheduler_components.internal_state import SchedulerInternalStateController as StateOwner

        Patches(SGLANG_ENGINE_ID, Patch(StateOwner, "get_internal_state", get_state_with_id))
