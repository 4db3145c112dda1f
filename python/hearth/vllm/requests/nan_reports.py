"""How the scheduler handles NaN in a request's logits, which the workers count with `nan_counts`.

vLLM keeps such a request's blocks in its prefix cache, so its prompt becomes stale.
"""

import logging
import weakref
from collections.abc import Callable

from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.request import Request

from ...engine.identity.engine_cache import CachedPrompts
from ...engine.identity.identity import EngineIdentity
from ...engine.reports.causes import EngineProblem
from ...engine.reports.reporter import EngineReporter
from ..internals.owners import creating_scheduler

log = logging.getLogger("hearth")

COMPUTED_NAN = EngineProblem(
    "sharing",
    "it has computed NaN, and shares no prompt that may reuse those blocks from its prefix cache",
    "check its GPUs and its log, then restart it, or empty its caches with /pause?mode=wait and /resume",
)
NO_NAN_CHECK = EngineProblem(
    "sharing",
    "it saves nothing, because vLLM does not check its steps for NaN",
    "look for another finding of this engine; pooling models, diffusion models and fused samplers have no such check",
)

IsAffected = Callable[[Request], bool]
"""Returns whether a request may have blocks with NaN, or blocks that were computed from them."""


class NanReports:
    """Checks the steps of the engine that is being constructed."""

    def __init__(self, identity: EngineIdentity, reporter: EngineReporter, on_nan: Callable[[IsAffected], None]) -> None:
        """`on_nan` is called for a step with NaN."""
        self.is_checking = True
        """Whether all steps so far had counts. Otherwise any cached block may have NaN, and the adapter must save nothing."""
        self._identity = identity
        self._reporter = reporter
        self._on_nan = on_nan
        self._has_problem = False
        # The requests in the last step with NaN. vLLM may have dropped them when the output of their next step arrives.
        self._last_names: set[str] = set()
        # A strong reference would keep the engine's memory allocated.
        self._scheduler = weakref.proxy(creating_scheduler())

    def check(self, step: SchedulerOutput, counts: dict[str, int]) -> None:
        """Processes the per-request NaN counts in a step's output, before vLLM processes that output."""
        if self.is_checking and not step.num_scheduled_tokens.keys() <= counts.keys():
            self._stop_checking()
        if any(counts.values()):
            self._record_nan({name for name, count in counts.items() if count})
        elif self._has_problem and self._identity.cache.stale.is_empty:
            self._has_problem = False
            self._reporter.set_problem("NaN", None)

    def _stop_checking(self) -> None:
        self.is_checking = False
        log.warning("this engine only loads blocks: %s; %s", NO_NAN_CHECK.cause, NO_NAN_CHECK.fix)
        self._reporter.set_problem("NaN check", NO_NAN_CHECK)

    def _record_nan(self, names: set[str]) -> None:
        """Makes the requests with these names stale, and all that may share blocks or embeddings with them."""
        if not self._has_problem:
            self._has_problem = True
            log.warning("this engine has computed NaN for the requests %s; %s", sorted(names), COMPUTED_NAN.fix)
            self._reporter.set_problem("NaN", COMPUTED_NAN)

        requests = self._scheduler.requests
        unknown_names = names - requests.keys() - self._last_names
        self._last_names = names
        if unknown_names:
            # A request was aborted during the step. Its prompt is unknown now, but its blocks are in vLLM's cache.
            self._identity.make_cache_stale()
            self._on_nan(lambda _: True)
            return
        prompts = CachedPrompts()
        for name in names & requests.keys():
            prompts.add(requests[name].block_hashes[:1], has_media=bool(requests[name].mm_features))
        self._identity.cache.stale.add(prompts.first_blocks, has_media=prompts.has_media)

        def is_affected(request: Request) -> bool:
            may_reuse = prompts.may_supply(request.block_hashes[:1], is_cached=True, has_media=bool(request.mm_features))
            return may_reuse or request.request_id in names

        self._on_nan(is_affected)
