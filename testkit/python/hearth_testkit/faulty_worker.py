"""A worker for vLLM's `--worker-cls` that computes NaN on demand, as with a faulty kernel. The trigger is invisible to
stores.
"""

import os
from pathlib import Path
from typing import Any

import torch
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.worker.cpu_worker import CPUWorker

AFTER_DRAFTS = "after drafts"


class FaultyWorker(CPUWorker):
    """Miscomputes one step whenever the file in the variable `NAN_FILE` appears, and then removes that file.

    The file has the number of healthy steps before the faulty one. If it has `AFTER_DRAFTS` instead, the worker waits for a step
    with draft tokens and a new request, and miscomputes only that request, which is the last of the batch.
    """

    _faulty_tokens = 0
    """Number of tokens to miscompute at the end of the current step."""

    def load_model(self, *args: Any, **kwargs: Any) -> None:
        super().load_model(*args, **kwargs)
        for name, module in self.get_model().named_modules():
            if name.endswith("layers.0.mlp") and "vision" not in name:
                module.register_forward_hook(self._miscompute)

    def execute_model(self, scheduler_output: SchedulerOutput) -> Any:
        self._faulty_tokens = _count_faulty_tokens(scheduler_output)
        return super().execute_model(scheduler_output)

    def _miscompute(self, _module: torch.nn.Module, _inputs: Any, output: torch.Tensor) -> None:
        if self._faulty_tokens:
            output[..., -self._faulty_tokens :, :] = torch.nan


def _count_faulty_tokens(step: SchedulerOutput) -> int:
    """Returns how many trailing tokens in a step the file requests to miscompute, and updates the file."""
    file = Path(os.environ["NAN_FILE"])
    if not step.total_num_scheduled_tokens or not file.exists():
        return 0
    demand = file.read_text()
    if demand == AFTER_DRAFTS:
        if not step.scheduled_spec_decode_tokens or not step.scheduled_new_reqs:
            return 0
        file.unlink()
        return step.num_scheduled_tokens[step.scheduled_new_reqs[-1].req_id]
    if int(demand) > 0:
        file.write_text(str(int(demand) - 1))
        return 0
    file.unlink()
    return step.total_num_scheduled_tokens
