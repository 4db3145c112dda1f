"""The settings that vLLM accepts together with a connector, but for which it later terminates the engine or disables a
feature.

The settings that vLLM refuses in its configuration need no entry here, because `startup` receives that error.

*Source*: the uses of `kv_transfer_config` in vLLM 0.31 to 0.36, which `test_conflicts.py` lists.
"""

import os
from operator import attrgetter
from typing import Any

from ...engine.interface import UnsupportedError
from ...patches.entry import exists

NO_FIX = "start this model without Hearth"
ATTENTION_BACKENDS = ("ROCM_ATTN", "ROCM_RDNA_ATTN")
"""The attention backends that support no connector."""
SCATTERED_LAYOUTS = ("LHBNC", "BHLNC")
"""The orders of the cache in which a page is not contiguous."""
MONOKERNEL_MODELS = {
    "cuda": ("DeepseekV41", "Ergo", "MiniMaxM3", "MuseSpark"),
    "rocm": ("KimiK3", "MistralLarge4", "MuseSpark"),
    "xpu": ("Qwen3_5",),
}
"""For each platform, the prefixes of the architectures whose `--monokernel` refuses Hearth's connector."""
SPARSE_MLA_VARIABLE = "VLLM_ROCM_USE_AITER_TRITON_SPARSE_MLA"
CANONICAL_FLAG = "vllm.distributed.kv_transfer.kv_connector.v1.base:KVConnectorBase_V1.only_restores_canonical_kv"
"""Releases without this capability ignore `SPARSE_MLA_VARIABLE` with any connector."""


def check_conflicts(config: Any) -> None:
    """Checks a complete `VllmConfig` that has a Hearth connector.

    Raises:
        UnsupportedError: The engine would not start with the connector, or would lose a feature.
    """
    if conflict := _model_conflict(config) or _flag_conflict(config):
        subject, fix = conflict
        raise UnsupportedError(f"vLLM does not allow Hearth's connector with {subject}", fix)


def _model_conflict(config: Any) -> tuple[str, str] | None:
    """Returns what conflicts with the connector in this model, and the fix."""
    architecture = config.model_config.architecture
    if config.model_config.is_encoder_decoder:
        return "an encoder-decoder model", NO_FIX
    if architecture.startswith("Step5"):
        return "the sparse attention of Step 5", NO_FIX

    parallel = config.parallel_config
    if architecture.startswith("DeepseekV41") and parallel.pipeline_parallel_size * parallel.prefill_context_parallel_size > 1:
        fix = "remove --pipeline-parallel-size and --prefill-context-parallel-size"
        return "pipeline or prefill context parallelism of DeepSeek-V4.1", fix

    has_sparse_mla_kernel = os.environ.get(SPARSE_MLA_VARIABLE, "").lower() in ("1", "true")
    # With a further connector or a cache in host memory, the engine loses that kernel without Hearth too.
    is_only_connector = config.kv_transfer_config.kv_connector not in ("MultiConnector", "OffloadingConnector")
    if architecture.startswith("DeepseekV4") and has_sparse_mla_kernel and is_only_connector and not exists(CANONICAL_FLAG):
        return f"{SPARSE_MLA_VARIABLE} for this model", "unset that variable, or upgrade vLLM"

    # The kernel of MiniMax M3 accepts this connector by its name, and thus Hearth's tier.
    is_accepted = architecture.startswith("MiniMaxM3") and config.kv_transfer_config.kv_connector == "OffloadingConnector"
    has_monokernel = _setting(config, "kernel_config.monokernel")
    if has_monokernel and not is_accepted and architecture.startswith(MONOKERNEL_MODELS.get(_platform(config), ())):
        return "--monokernel for this model", "remove that flag"
    return None


def _flag_conflict(config: Any) -> tuple[str, str] | None:
    """Returns the flag that conflicts with the connector in any model, and the fix."""
    if (backend := _setting(config, "attention_config.backend.name")) in ATTENTION_BACKENDS:
        return f"the attention backend {backend}", "choose another --attention-backend"
    if _setting(config, "attention_config.hisparse_config"):
        return "HiSparse", "remove hisparse_config"
    if _setting(config, "speculative_config.method") == "dfly":
        return "the speculative method dfly", "choose another method"
    if _setting(config, "model_config.checkpoint_prepare_on_startup"):
        return "checkpoints of the process", "remove --checkpoint-prepare-on-startup"
    if "CUDACheckpointExecutor" in str(config.parallel_config.distributed_executor_backend):
        return "checkpoints of the process", "choose another --distributed-executor-backend"
    layout = os.environ.get("VLLM_KV_CACHE_LAYOUT")
    if layout in SCATTERED_LAYOUTS and _setting(config, "cache_config.enable_extensible_kv_cache"):
        return f"an extensible cache in the layout {layout}", "unset VLLM_KV_CACHE_LAYOUT"
    return None


def _setting(config: Any, path: str) -> Any:
    """Returns a setting; `None` if it is unset, or if this release does not have the feature."""
    try:
        return attrgetter(path)(config)
    except AttributeError:
        return None


def _platform(config: Any) -> str:
    import torch

    # vLLM's type for AMD's GPUs is also `cuda`.
    return "rocm" if torch.version.hip else config.device_config.device_type
