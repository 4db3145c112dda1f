"""Per-request NaN counts in the logits, which a worker adds to its step outputs (docs/internals/correctness.md).

vLLM counts only with `VLLM_COMPUTE_NANS_IN_LOGITS=1`. That variable would also reach other engines in this process and its
children, so this module enables the count on one model runner. It also corrects the count in steps with draft tokens: vLLM
counts per logits row, and reports row `i` for request `i`, although a request has an additional row for each draft token.

No hook waits for the device under asynchronous scheduling. `nan_reports` reads the counts in the scheduler, and stops all saves
if they are missing.
"""

from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakSet

import torch
from torch.nn.functional import pad

from ...patches.table import VLLM_FIRST_RUNNER_NAN, VLLM_SECOND_RUNNER_NAN
from ...patches.wrapping import Patch, Patches
from ..internals.configuration import model_runner
from .process_guards import NAN_COUNTS

_counting_runners: WeakSet[Any] = WeakSet()


def enable_nan_counts(worker: Any) -> None:
    """Makes a vLLM worker count NaN in all later steps. Does nothing if it counts already, or if `worker` is `None`."""
    with NAN_COUNTS:
        if worker is None or worker.model_runner in _counting_runners:
            return
        runner = worker.model_runner
        _counting_runners.add(runner)
        if model_runner(worker.vllm_config) == 1:
            Patches(VLLM_FIRST_RUNNER_NAN, Patch(runner, "sample_tokens", partial(_sample_in_first_runner, runner)))
        else:
            Patches(VLLM_SECOND_RUNNER_NAN, Patch(runner, "sample", partial(_sample_in_second_runner, runner)))


def _sample_in_second_runner(
    runner: Any,
    sample: Callable[..., Any],
    hidden_states: torch.Tensor,
    input_batch: Any,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """The hook for `sample`, which is the original. The runner's samplers count for each row of logits."""
    with NAN_COUNTS:
        # The runner creates its sampler when it loads the model, which may be after `enable_nan_counts`.
        runner.sampler.compute_nans = True
    result = sample(hidden_states, input_batch, *args, **kwargs)
    with NAN_COUNTS:
        output = result[0]
        row_counts = output.num_nans
        # Without draft tokens, and with batch-sharded sampling, there is already one count for each request.
        if row_counts is not None and len(row_counts) != input_batch.num_reqs:
            # After an error, the step must have no counts instead of wrong ones.
            output.num_nans = None
            output.num_nans = _sum_by_request(row_counts, input_batch.cu_num_logits[: input_batch.num_reqs + 1])
    return result


def _sample_in_first_runner(runner: Any, sample_tokens: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """The hook for `sample_tokens`, which is the original. This runner has no switch besides the variable, so the hook counts."""
    counts = None
    with NAN_COUNTS:
        # Only the last pipeline stage has logits.
        if runner.execute_model_state is not None:
            counts = _count_rows_with_nan(runner.execute_model_state)
            if runner.use_async_scheduling:
                # vLLM reads the output after an event that follows this copy.
                counts = counts.to("cpu", non_blocking=True)
    output = sample_tokens(*args, **kwargs)
    with NAN_COUNTS:
        if counts is not None and runner.use_async_scheduling:
            output._num_nans_cpu = counts
        elif counts is not None:
            output.num_nans_in_logits = dict(zip(output.req_ids, counts.tolist(), strict=True))
    return output


def _count_rows_with_nan(step: Any) -> torch.Tensor:
    """Returns how many logits rows contain NaN, for each request in the first model runner's `ExecuteModelState`."""
    # The maximum is NaN if any value is. Unlike `isnan`, it allocates no logits-sized tensor.
    row_counts = step.logits.amax(dim=-1).isnan().int()
    if step.spec_decode_metadata is None:
        return row_counts
    return _sum_by_request(row_counts, pad(step.spec_decode_metadata.cu_num_sampled_tokens, (1, 0)))


def _sum_by_request(row_counts: torch.Tensor, row_offsets: torch.Tensor) -> torch.Tensor:
    """Adds up the counts of each request on the device. Request `i` has the rows `row_offsets[i] : row_offsets[i + 1]`."""
    counts_before = pad(row_counts.cumsum(0), (1, 0))
    return counts_before[row_offsets].diff()
