"""Counts where the tokens of prompts come from, and estimates the time that loads have saved."""

from collections import deque

from ....engine.reports.reporter import EngineReporter
from .load_cost import STEP_TOKENS_MIN, ComputeSpeed
from .request_state import TrackedRequest
from .steps import Step

UNESTIMATED_LOADS_MAX = 1_024
"""Limit of the loads that wait for the first measurement of the engine's speed."""


class PromptCounter:
    """Passes the figures of the scheduler to its reporter."""

    def __init__(self, reporter: EngineReporter, speed: ComputeSpeed) -> None:
        self._reporter = reporter
        self._speed = speed
        # The first and the last token of each load whose saved time is not counted yet.
        self._unestimated: deque[tuple[int, int]] = deque(maxlen=UNESTIMATED_LOADS_MAX)

    def count_prompt(self, tracked: TrackedRequest, first_token: int) -> None:
        """Counts a request whose first step begins at `first_token`. That is before the end of a load that has failed."""
        loaded = max(0, min(first_token, tracked.loaded) - tracked.computed)
        computed = max(0, tracked.request.num_prompt_tokens - first_token)
        self._reporter.count_prompt(engine=first_token - loaded, hearth=loaded, computed=computed)
        if loaded:
            self._unestimated.append((tracked.computed, tracked.computed + loaded))
            self._estimate_loads()

    def record_step(self, step: Step, seconds: float) -> None:
        """Reports a finished step if it has mostly computed prompts. `speed` must include the step already."""
        if step.tokens - step.requests >= max(STEP_TOKENS_MIN, step.requests):
            # The single prefill with as many pairs of tokens.
            cached_tokens = max(0, step.pairs // step.tokens - step.tokens // 2)
            self._reporter.record_prefill(step.tokens, cached_tokens, seconds)
        self._estimate_loads()

    def _estimate_loads(self) -> None:
        while self._unestimated and (seconds := self._speed.seconds(*self._unestimated[0])) is not None:
            self._unestimated.popleft()
            self._reporter.count_saved(seconds)
