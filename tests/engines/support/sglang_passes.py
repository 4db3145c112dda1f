"""SGLang's model runner without a model, whose forward passes return given outputs."""

from typing import Any
from unittest.mock import MagicMock

import torch
from sglang.srt.layers.logits_processor import LogitsProcessorOutput
from sglang.srt.model_executor.forward_batch_info import ForwardMode
from sglang.srt.model_executor.model_runner import ModelRunner, ModelRunnerOutput

BATCH_TOKENS = 2


def logits(value: float) -> LogitsProcessorOutput:
    """Returns the output of a model in which one logit is `value`."""
    return LogitsProcessorOutput(next_token_logits=torch.tensor([[0, -torch.inf], [torch.inf, value]]))


def run_forward_pass(output: Any, mode: ForwardMode = ForwardMode.EXTEND, *, is_draft: bool = False) -> None:
    """Calls the method through which SGLang runs every pass."""
    runner = MagicMock(is_draft_worker=is_draft, enable_elastic_ep=False, canary_manager=None, msprobe_debugger=None)
    runner._forward_raw.return_value = ModelRunnerOutput(output, can_run_graph=False)
    ModelRunner.forward(runner, MagicMock(forward_mode=mode, positions=torch.arange(BATCH_TOKENS)))
