"""The saves that wait in the workers' staging memory until their step's output has shown no NaN. Pure."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request


@dataclass
class UncheckedStep:
    """A planned step whose output has not arrived."""

    number: int
    scheduled: "SchedulerOutput"
    has_saves: bool
    requests: list["Request"]
    """The requests whose saves have not been rejected."""


class HeldSaves:
    """Decides which held saves the workers store. Only the scheduler can, because only the last pipeline stage has logits."""

    def __init__(self) -> None:
        self._steps: deque[UncheckedStep] = deque()
        self._released: dict[int, set[str]] = {}

    @property
    def is_empty(self) -> bool:
        """Whether the workers need no further plan to release their saves."""
        return not self._released and not any(step.has_saves for step in self._steps)

    def add(self, number: int, scheduled: "SchedulerOutput", requests: list["Request"]) -> None:
        """Records a planned step, in which `requests` save blocks."""
        self._steps.append(UncheckedStep(number, scheduled, bool(requests), requests))

    def reject(self, is_affected: Callable[["Request"], bool]) -> None:
        """Rejects the affected requests' saves in all steps in flight, because each step reads the earlier steps' pages."""
        for step in self._steps:
            step.requests = [request for request in step.requests if not is_affected(request)]

    def finish(self, scheduled: "SchedulerOutput", *, is_checked: bool) -> None:
        """Accepts a step's remaining saves if `is_checked`, and otherwise rejects them.

        Outputs arrive in order, so earlier steps without one have failed.
        """
        while self._steps:
            step = self._steps.popleft()
            has_output = step.scheduled is scheduled
            if step.has_saves:
                accepted = step.requests if has_output and is_checked else []
                self._released[step.number] = {request.request_id for request in accepted}
            if has_output:
                return

    def take_released(self) -> dict[int, set[str]]:
        """Returns the requests with accepted saves, by step number, for each step that has finished since the last call."""
        released = self._released
        self._released = {}
        return released
