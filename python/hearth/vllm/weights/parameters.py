"""One worker's parameter checksums. The scheduler's process calls `checksum_worker` through vLLM's executor."""

from collections.abc import Callable, Iterator
from typing import Any
from weakref import WeakKeyDictionary

import torch

from ...engine.identity.checksums import RankChecksums
from ...engine.identity.device_checksums import MovableExperts, NamedTensor, checksum_rank
from ...engine.weights import digest_of
from ...patches.table import VLLM_CPU_WEIGHTS
from ...patches.wrapping import Patch, Patches
from ..internals.owners import cpu_linear_module
from ..internals.workers import balanced_experts, models_of_worker, offloaded_parameters, partitions_of

_packed_weights: "WeakKeyDictionary[torch.nn.Module, str]" = WeakKeyDictionary()
"""The checksums of the linear layers that vLLM for CPUs has loaded since the start, whose parameters it has emptied."""


def checksum_worker(worker: Any) -> RankChecksums | str:
    """Returns the checksums for a worker's model and draft model, or an error description.

    The error is returned instead of raised, because vLLM's executor may leave the other workers' responses unread after an
    exception.
    """
    try:
        models = models_of_worker(worker)
        experts = [MovableExperts(*layer) for layer in balanced_experts(worker)]
        checksums = checksum_rank(_parameters_of(models), experts, worker.device)
        if worker.device.type != "cpu":
            return checksums

        Patches(VLLM_CPU_WEIGHTS, Patch(cpu_linear_module(), "dispatch_cpu_unquantized_gemm", _checksum_and_pack))
        packed = {name: _packed_weights[layer] for name, layer in models.named_modules() if layer in _packed_weights}
        return RankChecksums(digest_of([checksums.fixed, packed]), checksums.experts)
    except Exception as error:
        return f"{type(error).__name__}: {error}"


def _parameters_of(models: torch.nn.Module) -> Iterator[NamedTensor]:
    """Yields the tensors that hold the parameters of a worker's models."""
    # On the device, these are buffers through which all offloaded layers pass.
    offloaded = {id(parameter) for parameter in offloaded_parameters()}
    for name, parameter in models.named_parameters():
        if id(parameter) not in offloaded:
            for index, tensor in enumerate(partitions_of(parameter)):
                yield f"{name} {index}", tensor


def _checksum_and_pack(pack: Callable[..., Any], layer: Any, remove_weight: bool, *args: Any, **kwargs: Any) -> Any:  # noqa: FBT001
    """The hook for `pack`, with which vLLM for CPUs moves the weights of a linear layer into its kernel.

    The kernel's copy cannot be read, so this computes the checksum beforehand.
    """
    if remove_weight:
        _packed_weights[layer] = checksum_rank(layer.named_parameters(), [], torch.device("cpu")).fixed
    return pack(layer, remove_weight, *args, **kwargs)
