"""A worker's ranks, experts and parameters."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from vllm.config import VllmConfig
from vllm.distributed.parallel_state import get_ep_group, get_pcp_group, get_pp_group, get_tp_group
from vllm.model_executor.layers.attention_layer_base import AttentionLayerBase

from ...engine.interface import require_members
from ...patches.table import VLLM_OFFLOADED_WEIGHTS


def ignores_failed_experts(config: VllmConfig) -> bool:
    """Returns whether the calling worker would complete a step although another rank that holds experts has failed.

    This applies to mixture-of-experts models with fault tolerance. Such a step's pages are wrong, but vLLM raises an error
    only when it reads the step's output. So the connector has to call `have_experts_failed` before it saves them.

    Raises:
        InterfaceError: The worker cannot report such a failure.
    """
    # Such an engine has no experts on other data-parallel ranks, and may not have the object that `_expert_exchange` returns.
    if config.parallel_config.data_parallel_size == 1 or not config.model_config.is_moe:
        return False
    exchange = _expert_exchange()
    if not exchange.support_fault_tolerance:
        return False
    require_members(type(exchange), "query_fault")
    return True


def have_experts_failed() -> bool:
    """Returns whether a rank with experts has failed during the queued steps. Waits until the device has computed these steps."""
    return bool(_expert_exchange().query_fault())


def _expert_exchange() -> Any:
    """Returns the object through which the calling worker exchanges tokens with the experts of other ranks."""
    # Only models with experts need this module, whose import is slow.
    from vllm.model_executor.layers.fused_moe.all2all_utils import get_ep_all2all_manager

    return get_ep_all2all_manager()


@dataclass(frozen=True)
class ParallelRanks:
    """A worker's position in its engine. Each pair holds its rank and the rank count."""

    tensor: tuple[int, int]
    pipeline: tuple[int, int]
    prefill_context: int


def ranks_of_worker(config: VllmConfig) -> ParallelRanks:
    """Returns the calling worker's ranks."""
    tensor_group = get_tp_group()
    pipeline_group = get_pp_group()
    prefill_context_rank = 0
    if config.parallel_config.prefill_context_parallel_size > 1:
        prefill_context_rank = get_pcp_group().rank_in_group
    return ParallelRanks(
        tensor=(tensor_group.rank_in_group, tensor_group.world_size),
        pipeline=(pipeline_group.rank_in_group, pipeline_group.world_size),
        prefill_context=prefill_context_rank,
    )


def attention_backends(config: VllmConfig) -> set[str]:
    """Returns the calling worker's attention backend names."""
    layers = config.compilation_config.static_forward_context.values()
    return {layer.get_attn_backend().__name__ for layer in layers if isinstance(layer, AttentionLayerBase)}


def models_of_worker(worker: Any) -> torch.nn.Module:
    """Returns a module that contains a worker's model, and its draft model if it has one."""
    return torch.nn.ModuleDict({"target": worker.get_model(), "draft": worker.get_draft_model()})


def partitions_of(parameter: torch.Tensor) -> list[torch.Tensor]:
    """Returns the tensors that hold a parameter's values. Some quantization methods keep them in several."""
    from vllm.model_executor.parameter import SharedWeightParameter

    if isinstance(parameter, SharedWeightParameter):
        return list(parameter.partitions.values())
    return [parameter]


def offloaded_parameters() -> list[torch.Tensor]:
    """Returns this worker's parameters that are in host memory, and that vLLM prefetches during each step."""
    from vllm.model_executor.offloader import PrefetchOffloader, get_offloader

    VLLM_OFFLOADED_WEIGHTS.check()
    offloader = get_offloader()
    if not isinstance(offloader, PrefetchOffloader):
        return []
    return [each._param for layer in offloader.module_offloaders for each in layer._param_offloaders.values()]


def balanced_experts(worker: Any) -> Iterator[tuple[str, Sequence[torch.Tensor], list[int]]]:
    """Yields the `MovableExperts` fields for each layer on a worker, if the engine has `--enable-eplb`."""
    if not worker.parallel_config.enable_eplb or worker.model_runner.eplb_state is None:
        return
    for state in worker.model_runner.eplb_state.model_states.values():
        # The model's name is a path, which may differ between hosts.
        stage = f"{type(state.model).__name__}, stage {get_pp_group().rank_in_group}"
        logical_ids = state.physical_to_logical_map.tolist()
        for layer, tensors in enumerate(state.model.expert_weights):
            slot_count = len(tensors[0])
            first_slot = get_ep_group().rank_in_group * slot_count
            yield f"{stage}, layer {layer}", tensors, logical_ids[layer][first_slot : first_slot + slot_count]
