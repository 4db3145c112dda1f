"""The arrival of each step's output in vLLM's scheduler.

A connector does not learn to which step an output belongs, nor does it receive the output's NaN counts. This module therefore
wraps the method that passes a step's output to vLLM's scheduler.
"""

from collections.abc import Callable
from typing import Any

from vllm.v1.core.sched.output import SchedulerOutput

from ...engine.interface import Guard
from ...patches.table import VLLM_STEP_OUTPUTS
from ...patches.wrapping import Patch, Patches
from ..internals.owners import creating_scheduler


def observe_step_outputs(on_output: Callable[[SchedulerOutput, dict[str, int]], None], guard: Guard) -> Patches:
    """Makes the scheduler that is creating its connector call `on_output` within `guard`, before it processes an output.

    The arguments are the step, and its NaN counts by request.
    """

    def observe(
        update: Callable[..., Any], scheduler_output: SchedulerOutput, model_runner_output: Any, *args: Any, **kwargs: Any
    ) -> Any:
        with guard:
            on_output(scheduler_output, model_runner_output.num_nans_in_logits or {})
        return update(scheduler_output, model_runner_output, *args, **kwargs)

    return Patches(VLLM_STEP_OUTPUTS, Patch(creating_scheduler(), "update_from_output", observe))
