"""A worker for vLLM's `--worker-cls` that computes NaN on demand, as with a faulty kernel. No store can see the demand."""

import os
from pathlib import Path
from typing import Any

import torch
from vllm.v1.worker.cpu_worker import CPUWorker


class FaultyWorker(CPUWorker):
    """Miscomputes one step whenever the file in the variable `NAN_FILE` appears, which has the number of steps before that."""

    def load_model(self, *args: Any, **kwargs: Any) -> None:
        super().load_model(*args, **kwargs)
        for name, module in self.get_model().named_modules():
            if name.endswith("layers.0.mlp") and "vision" not in name:
                module.register_forward_hook(_miscompute)


def _miscompute(_module: torch.nn.Module, _inputs: Any, output: torch.Tensor) -> None:
    file = Path(os.environ["NAN_FILE"])
    if not file.exists():
        return
    healthy_steps = int(file.read_text())
    if healthy_steps:
        file.write_text(str(healthy_steps - 1))
    else:
        file.unlink()
        output.fill_(torch.nan)
