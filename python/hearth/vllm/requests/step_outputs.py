"""The arrival of each step's output in vLLM's scheduler.

A connector does not learn to which step an output belongs, and vLLM attaches the reports of workers to whichever output leaves
them first. This module therefore wraps the method that passes the output of a step to vLLM's scheduler.
"""

from collections.abc import Callable
from functools import partial, update_wrapper
from typing import Any

from vllm.v1.core.sched.output import SchedulerOutput

from ...engine.interface import Guard, require_parameters
from ..internals.owners import creating_scheduler


class StepOutputs:
    """Observes the scheduler that is creating its connector, if there is one."""

    def __init__(self, on_output: Callable[[SchedulerOutput], None]) -> None:
        """`on_output` is called before vLLM processes the output of a step."""
        self._on_output = on_output
        self._guard = Guard("vLLM", consequence="may compute prompts that another engine computes too")
        self._scheduler = creating_scheduler()
        if self._scheduler is not None:
            update = self._scheduler.update_from_output
            hook = partial(self._observe, update)
            require_parameters("Scheduler.update_from_output", update, hook)
            self._scheduler.update_from_output = update_wrapper(hook, update)

    def close(self) -> None:
        """Removes the wrapper, so that no reference from this object keeps the engine's memory allocated."""
        if self._scheduler is not None:
            vars(self._scheduler).pop("update_from_output", None)
            self._scheduler = None

    def _observe(
        self, update: Callable[..., Any], scheduler_output: SchedulerOutput, model_runner_output: Any, *args: Any, **kwargs: Any
    ) -> Any:
        """The hook for `update_from_output`. `update` is the original."""
        with self._guard:
            self._on_output(scheduler_output)
        return update(scheduler_output, model_runner_output, *args, **kwargs)
