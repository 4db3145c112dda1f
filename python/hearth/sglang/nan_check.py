"""The NaN check for each forward pass. After a NaN, a rank stores no pages until its caches are flushed.

SGLang's own checks are unsuitable: `SGLANG_ENABLE_NAN_LOGITS_CHECK` terminates the engine, and `SGLANG_SANITIZE_NAN_LOGITS`
changes the logits and is refused with some draft algorithms. This module uses the latter's technique, but only reads: the
device sets a flag, and copies it to the host after each pass. No step waits for the flag.
"""

from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakSet

import torch
from sglang.srt.layers.pooler import EmbeddingPoolerOutput
from sglang.srt.model_executor.forward_batch_info import PPProxyTensors

from ..engine.interface import Guard
from ..engine.reports.causes import EngineProblem
from ..patches.table import SGLANG_NAN_CHECK
from ..patches.wrapping import Patch, Patches

COMPUTED_NAN = EngineProblem(
    "sharing", "it has computed NaN, and stores no pages because its cache may have more", "check its GPUs, and call /flush_cache"
)
NO_NAN_CHECK = EngineProblem(
    "sharing",
    "it stores no pages, because Hearth cannot check its forward passes for NaN",
    "look for a warning from Hearth in its log, and call /flush_cache",
)

_checks: "WeakSet[NanCheck]" = WeakSet()


class NanCheck:
    """Observes the model's forward passes in this process."""

    def __init__(self) -> None:
        self._has_passes = False
        self._has_unchecked_pass = False
        self._device_flag: torch.Tensor | None = None
        self._host_flag: torch.Tensor | None = None
        self.guard = Guard("SGLang", consequence="cannot check its pages for NaN")
        _observe_forward_passes()
        _checks.add(self)

    @property
    def problem(self) -> EngineProblem | None:
        """Why pages from completed forward passes must not be stored, if there is a reason. Thread-safe, and never waits."""
        # Without an observed pass, the pages come from a model runner that this module does not know.
        if self._has_unchecked_pass or not self._has_passes:
            return NO_NAN_CHECK
        flag = self._host_flag
        return COMPUTED_NAN if flag is not None and flag.item() else None

    def record_emptied(self) -> None:
        """Forgets all earlier passes, because SGLang has flushed its caches."""
        self._has_unchecked_pass = False
        # A copy in flight writes to the former tensors.
        self._device_flag = None
        self._host_flag = None

    def observe(self, runner: Any, batch: Any, forward: Callable[[], Any]) -> Any:
        """Calls `forward`, which queues the pass of a `ForwardBatch`, and queues the check after it. Returns its output."""
        is_checked = False
        positions = None
        with self.guard:
            # The pages of a draft model affect only the drafts, and an idle batch computes only padding.
            is_checked = runner.is_draft_worker or batch.forward_mode.is_idle()
            # The pass may replace this tensor by a padded one.
            positions = batch.positions
        output = forward()
        if not is_checked:
            with self.guard, torch.inference_mode():
                results = _results_of(output.logits_output, positions)
                for result in results:
                    self._queue_check(result)
                is_checked = bool(results)
        self._has_unchecked_pass |= not is_checked
        self._has_passes = True
        return output

    def _queue_check(self, result: torch.Tensor) -> None:
        """Queues a tensor check in its forward pass's stream, so that any event after the pass also follows the check."""
        if self._device_flag is None or self._host_flag is None:
            self._device_flag = torch.zeros((), dtype=torch.bool, device=result.device)
            self._host_flag = torch.zeros((), dtype=torch.bool, device="cpu", pin_memory=result.device.type != "cpu")
        if result.numel() > 0:
            # The maximum is NaN if any value is. Unlike `isnan`, it allocates no logits-sized tensor.
            self._device_flag |= result.max().isnan()
            self._host_flag.copy_(self._device_flag, non_blocking=True)


def _results_of(output: Any, positions: Any) -> list[torch.Tensor]:
    """Returns the model output tensors that contain NaN if the pass's pages do; none for an unknown output type."""
    if isinstance(output, PPProxyTensors):
        # This pipeline stage has no logits. The rows after the batch's tokens are padding, which may have any value.
        return [output["hidden_states"][: len(positions)]]
    if isinstance(output, EmbeddingPoolerOutput):
        results = output.embeddings
    elif output.next_token_logits is not None:
        results = output.next_token_logits
    elif output.full_logits is not None:
        results = output.full_logits
    else:
        # A request for scores gets only the log probabilities of its labels.
        results = output.input_token_ids_logprobs_val or []
    if isinstance(results, torch.Tensor):
        return [results]
    return [result for result in results if isinstance(result, torch.Tensor)]


def _observe_forward_passes() -> None:
    """Wraps the method that runs every forward pass, so that all `NanCheck` objects observe them."""
    # Imported late, because the runner's module imports the cache.
    from sglang.srt.model_executor.model_runner import ModelRunner

    Patches(SGLANG_NAN_CHECK, Patch(ModelRunner, "forward", _forward_and_check))


def _forward_and_check(forward: Callable[..., Any], self: Any, forward_batch: Any, *args: Any, **kwargs: Any) -> Any:
    call = partial(forward, self, forward_batch, *args, **kwargs)
    for check in list(_checks):
        call = partial(check.observe, self, forward_batch, call)
    return call()
