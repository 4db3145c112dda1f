"""The reaction to NaN in the logits of a request, which vLLM counts with `VLLM_COMPUTE_NANS_IN_LOGITS=1` (ADR 59).

vLLM keeps the blocks of such a request in its own cache, so its prompt becomes stale. Connectors do not receive the counts,
and this module therefore wraps the method that passes the output of a step to vLLM's scheduler.
"""

import logging
from collections.abc import Callable
from functools import partial, update_wrapper
from typing import Any

from vllm import envs
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.request import Request

from ...engine.identity.identity import EngineIdentity
from ...engine.identity.own_cache import CachedPrompts
from ...engine.interface import require_parameters
from ...engine.reports.causes import EngineProblem
from ...engine.reports.reporter import EngineReporter
from ..internals import observable_scheduler

log = logging.getLogger("hearth")

COMPUTED_NAN = EngineProblem(
    "sharing",
    "it has computed NaN, and shares no prompt that may reuse those blocks from its own cache",
    "check its GPUs and its log, then restart it, or empty its caches with /pause?mode=wait and /resume",
)

IsAffected = Callable[[Request], bool]
"""Returns whether a request may have blocks with NaN, or blocks that were computed from them."""


class NanReports:
    """Observes the steps of the engine that is being constructed, if it counts NaN."""

    def __init__(
        self,
        identity: EngineIdentity,
        reporter: EngineReporter,
        on_nan: Callable[[IsAffected], None],
        on_checked: Callable[[SchedulerOutput], None] = lambda _: None,
    ) -> None:
        """`on_nan` is called for a step with NaN, and then `on_checked` for every step, before vLLM processes its output."""
        self._identity = identity
        self._reporter = reporter
        self._on_nan = on_nan
        self._on_checked = on_checked
        self._has_problem = False
        # The requests in the last step with NaN. vLLM may have dropped them when the output of their next step arrives.
        self._last_names: set[str] = set()
        self._scheduler: Any = None
        # `VLLM_RAISE_ON_LOGIT_NANS` implies this variable. A step with NaN then has no output.
        self.is_enabled = bool(envs.VLLM_COMPUTE_NANS_IN_LOGITS)
        if self.is_enabled:
            self._scheduler = observable_scheduler()
            update = self._scheduler.update_from_output
            hook = partial(self._check_and_update, update)
            require_parameters("Scheduler.update_from_output", update, hook)
            self._scheduler.update_from_output = update_wrapper(hook, update)

    def close(self) -> None:
        """Removes the wrapper, so that no reference from this object keeps the engine's memory allocated."""
        if self._scheduler is not None:
            vars(self._scheduler).pop("update_from_output", None)
            self._scheduler = None

    def _check_and_update(
        self, update: Callable[..., Any], scheduler_output: SchedulerOutput, model_runner_output: Any, *args: Any, **kwargs: Any
    ) -> Any:
        """The hook for `update_from_output`. `update` is the original."""
        counts = model_runner_output.num_nans_in_logits or {}
        if any(counts.values()):
            self._record_nan({name for name, count in counts.items() if count})
        elif self._has_problem and self._identity.cache.stale.is_empty:
            self._has_problem = False
            self._reporter.set_problem("NaN", None)
        self._on_checked(scheduler_output)
        return update(scheduler_output, model_runner_output, *args, **kwargs)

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
