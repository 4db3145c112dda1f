"""The part of SGLang's scheduler that creates the cache, has the model, and starts the steps."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import TypeVar

import torch
from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.model_executor.forward_batch_info import ForwardMode

Result = TypeVar("Result")


class ParameterOwner(Scheduler):
    """A scheduler whose model has a few parameters, and whose steps compute nothing."""

    def __init__(self) -> None:
        self.weight = torch.arange(32.0).view(8, 4)
        self.model = torch.nn.Embedding.from_pretrained(self.weight)
        self.tp_worker = SimpleNamespace(model_runner=SimpleNamespace(model=self.model, device="cpu"))
        self.draft_worker = None
        self.weight_updater = SimpleNamespace(offload_tags=set())

    def create(self, create_cache: Callable[[], Result]) -> Result:
        """Calls a function from a method of the scheduler, which Hearth finds on the call stack."""
        return create_cache()

    def step(self, **fields: object) -> None:
        """Runs the batch of a prompt whose request has these fields."""
        request = SimpleNamespace(**{"multimodal_inputs": None, "positional_embed_overrides": None} | fields)
        self.run_batch(SimpleNamespace(forward_mode=ForwardMode.EXTEND, reqs=[request]))

    def run_batch(self, batch: object) -> None:
        pass
