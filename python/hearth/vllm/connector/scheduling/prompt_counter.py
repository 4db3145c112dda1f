"""Counts where prompt tokens come from, and estimates the time that loads have saved."""

from collections import deque

from ....engine.reports.reporter import EngineReporter
from ...requests.media import with_media_cause
from .machines.load_cost import STEP_TOKENS_MIN, ComputeSpeed
from .machines.steps import Step
from .request_state import TrackedRequest

UNESTIMATED_LOADS_MAX = 1_024
"""Maximum loads that wait for the first engine speed measurement."""


class PromptCounter:
    """Passes the scheduler's metrics to its reporter."""

    def __init__(self, reporter: EngineReporter, speed: ComputeSpeed) -> None:
        self._reporter = reporter
        self._speed = speed
        # The first and the last token of each load whose saved time is not counted yet.
        self._unestimated: deque[tuple[int, int]] = deque(maxlen=UNESTIMATED_LOADS_MAX)

    def count_prompt(self, tracked: TrackedRequest) -> None:
        """Reports how many prompt tokens came from vLLM's prefix cache, came from Hearth, and are computed.

        The request's first step starts at its `first_token`. After a failed load, that is before the planned end of the load,
        and only the tokens up to it count as loaded. Computed tokens to which none of its `causes` applies count as not
        stored.
        """
        first_token = tracked.first_token
        summary = tracked.load.summary
        own_tokens = max(summary.cached_tokens, summary.own_hit_end)
        loaded_end_token = min(first_token, tracked.load.loaded_end)
        loaded_tokens = max(0, loaded_end_token - own_tokens)
        computed_tokens = max(0, tracked.request.num_prompt_tokens - first_token)
        causes = with_media_cause(summary.causes, tracked.request)
        self._reporter.count_prompt(
            engine=first_token - loaded_tokens, hearth=loaded_tokens, computed=computed_tokens, causes=causes
        )
        if loaded_tokens:
            # The time that the load has saved is reported too. That has to wait if the engine has not measured its speed yet.
            self._unestimated.append((own_tokens, loaded_end_token))
            self._estimate_loads()

    def record_step(self, step: Step, seconds: float) -> None:
        """Reports a finished step's duration to the cluster, if most of its tokens were prompt tokens.

        The caller must have added the step to the engine's `ComputeSpeed` already, because this also estimates the time that
        earlier loads have saved.
        """
        # A request that only generates has one token in a step.
        prompt_tokens = step.tokens - step.requests
        if prompt_tokens >= max(STEP_TOKENS_MIN, step.requests):
            # The step is reported as a single prefill, at the position at which that would have the same number of pairs.
            cached_tokens = max(0, step.pairs // step.tokens - step.tokens // 2)
            self._reporter.record_prefill(step.tokens, cached_tokens, seconds)
        self._estimate_loads()

    def _estimate_loads(self) -> None:
        """Reports the time that computing each recorded load would have taken.

        The loads stay queued until that speed is measured.
        """
        while self._unestimated:
            first_token, end_token = self._unestimated[0]
            saved_seconds = self._speed.seconds(first_token, end_token)
            if saved_seconds is None:
                return
            self._unestimated.popleft()
            self._reporter.count_saved(saved_seconds)
