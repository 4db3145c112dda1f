"""Engine steps: their requests, their durations, and how long the scheduler may wait in each. Pure.

A request whose lookup or claim has no result yet misses the step that is being planned. Both usually take much less time
than a step, so the scheduler waits briefly for them (docs/internals/adapters.md).
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import compress, repeat
from operator import add, ge, mul
from typing import TYPE_CHECKING, Self

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput

STEPS_MAX = 8
"""Maximum steps without an output, and maximum remembered durations. An engine plans two steps at a time."""
IDLE_SECONDS = 0.005
"""Longest wait in a step of an engine without running requests. Without a wait, it would poll all the time."""
WAIT_SHARE = 0.05
"""Longest wait in other steps, as a part of the shortest recent one."""
OVERLAP_SHARE = 0.3
"""Part of a running step in which a wait delays nothing, because the workers need only the rest to prepare the next step."""
WAIT_SECONDS_MAX = 0.02
"""Limit of these waits, because a step may be much shorter than those before it."""


@dataclass(frozen=True)
class Step:
    """The work in one step. A pair is a token and one that it attends to."""

    planned_at: float
    tokens: int
    pairs: int
    requests: int = 1


@dataclass(frozen=True)
class ScheduledRequests:
    """The tokens that one step computes. The lists have one element for each request.

    The methods iterate with built-in functions, because a loop over hundreds of requests would take a millisecond.
    """

    names: list[str]
    first_tokens: list[int]
    token_counts: list[int]
    end_tokens: list[int]

    @classmethod
    def of_step(cls, output: "SchedulerOutput") -> Self:
        """Lists a step's running requests, and then its new ones."""
        running = output.scheduled_cached_reqs
        names = list(running.req_ids)
        first_tokens = list(running.num_computed_tokens)
        for request in output.scheduled_new_reqs:
            names.append(request.req_id)
            first_tokens.append(request.num_computed_tokens)
        token_counts = list(map(output.num_scheduled_tokens.__getitem__, names))
        end_tokens = list(map(add, first_tokens, token_counts))
        return cls(names, first_tokens, token_counts, end_tokens)

    def count_pairs(self, step_tokens: int) -> int:
        """Returns the step's attention work: the number of (computed token, attended token) pairs.

        This is the sum of `load_cost.count_pairs`, `count * (first + end + 1) // 2`, over all requests. `step_tokens` is the sum
        of their counts.
        """
        firsts_plus_ends = map(add, self.first_tokens, self.end_tokens)
        products = map(mul, self.token_counts, firsts_plus_ends)
        return (sum(products) + step_tokens) // 2

    def indices_reaching(self, token_by_name: dict[str, float]) -> Iterator[int]:
        """Returns the indices of the requests that reach a certain token in this step, and so need the connector's attention.

        `token_by_name` has that token for each request. A request without an entry is always included.
        """
        thresholds = map(token_by_name.get, self.names, repeat(0))
        has_reached = map(ge, self.end_tokens, thresholds)
        return compress(range(len(self.names)), has_reached)


class EngineSteps:
    """The planned steps whose output has not arrived, and the durations of the last finished steps. Times come from
    `time.monotonic`.
    """

    def __init__(self) -> None:
        self.count = 0
        """Number of steps with tokens so far."""
        self.is_idle = True
        """Whether no request runs."""
        self._steps: deque[Step] = deque(maxlen=STEPS_MAX)
        self._durations: deque[float] = deque(maxlen=STEPS_MAX)
        self._output_at = 0.0
        self._wait_until: float | None = None

    def add(self, step: Step) -> None:
        """Records that the scheduler has planned a step. Only a step with tokens is kept for `finish` to measure."""
        # vLLM also plans empty steps while earlier steps still run.
        self.is_idle = step.tokens == 0 and not self._steps
        # Each step has its own budget for waits, which starts with its first wait.
        self._wait_until = None
        if step.tokens:
            self.count += 1
            self._steps.append(step)

    def finish(self, now: float) -> tuple[Step, float] | None:
        """Records that a step's output has arrived. Outputs arrive in order, so it belongs to the oldest planned step.

        Returns that step and its duration in seconds; `None` if no step with tokens is waiting for its output.
        """
        previous_output_at = self._output_at
        self._output_at = now
        if not self._steps:
            return None

        step = self._steps.popleft()
        # vLLM plans a step while the previous one runs, so a step starts no earlier than the previous output.
        began = max(step.planned_at, previous_output_at)
        seconds = now - began
        self._durations.append(seconds)
        return step, seconds

    @property
    def shortest_seconds(self) -> float:
        """The least time that a request loses if it misses the step that is being planned.

        That is the shortest recent step's duration, or 0 if no request runs.
        """
        return 0 if self.is_idle else min(self._durations, default=0)

    def wait_seconds(self, now: float) -> float:
        """Returns how long the scheduler may still block for lookups and claims while it plans the current step.

        The first call in a step starts this time, which all requests share.
        """
        if self._wait_until is None:
            if self.is_idle:
                # No running request is delayed, and without a wait the engine would poll all the time.
                self._wait_until = now + IDLE_SECONDS
            else:
                # The wait delays all running requests. The fixed limit covers a step that is much shorter than the recent ones.
                seconds = max(WAIT_SHARE * self.shortest_seconds, self._overlap_seconds(now))
                self._wait_until = now + min(WAIT_SECONDS_MAX, seconds)
        return max(0, self._wait_until - now)

    def _overlap_seconds(self, now: float) -> float:
        """Returns how long a wait is hidden behind a running step, which exists only with asynchronous scheduling."""
        if not self._steps:
            return 0
        began = max(self._steps[0].planned_at, self._output_at)
        return began + OVERLAP_SHARE * self.shortest_seconds - now
