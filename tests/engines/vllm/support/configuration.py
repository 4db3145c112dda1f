"""Configurations of engines that are never started."""

import json
from contextlib import nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import torch
from models import configuration
from vllm.config import KVTransferConfig, VllmConfig
from vllm.engine.arg_utils import EngineArgs
from vllm.v1 import kv_cache_interface as specs
from vllm.v1.core import kv_cache_utils
from vllm.v1.core import single_type_kv_cache_manager as managers

from hearth.vllm.releases import HAS_GROUP_MANAGERS

Layer = Any
"""vLLM's description of the cache of a layer: its `KVCacheSpec`, since 0.35 together with its manager."""
MODELS = TemporaryDirectory(prefix="hearth-models-")


def write_model(name: str, weights: bytes = b"weights") -> Path:
    """Writes a model whose file of weights has this content, unless the model exists. Returns its folder."""
    folder = Path(MODELS.name, name)
    if not folder.exists():
        folder.mkdir()
        (folder / "config.json").write_text(json.dumps(configuration("small-llama")))
        (folder / "model.safetensors").write_bytes(weights)
    return folder


def served(model: Path | None = None, role: str = "kv_both", **flags: Any) -> VllmConfig:
    """Returns the configuration of an engine with Hearth. `flags` are those of `vllm serve`."""
    transfer = KVTransferConfig(
        kv_connector="HearthConnector", kv_connector_module_path="hearth.vllm", kv_role=role, kv_load_failure_policy="recompute"
    )
    defaults = {"skip_tokenizer_init": True, "enforce_eager": True, "dtype": "bfloat16", "kv_transfer_config": transfer}
    arguments = EngineArgs(model=str(model or write_model("tiny")), **defaults | flags)
    # Newer releases refuse a CPU without Triton, which only a running model needs.
    with patch("vllm.triton_utils.HAS_TRITON", True) if HAS_GROUP_MANAGERS else nullcontext():
        return arguments.create_engine_config()


def attention(heads: int = 1, head_size: int = 64, *, is_latent: bool = False, window: int | None = None) -> Layer:
    """Returns a layer with attention and pages of 16 tokens."""
    shape = {"block_size": 16, "num_kv_heads": heads, "head_size": head_size, "dtype": torch.bfloat16}
    if HAS_GROUP_MANAGERS:
        spec = specs.MLAAttentionSpec(**shape, max_tp_shards=1) if is_latent else specs.AttentionSpec(**shape)
        if window:
            return managers.SlidingWindowManager.layer_config(spec, sliding_window=window)
        return managers.FullAttentionManager.layer_config(spec)
    if window:
        return specs.SlidingWindowSpec(**shape, sliding_window=window)
    return specs.MLAAttentionSpec(**shape, max_tp_shards=1) if is_latent else specs.FullAttentionSpec(**shape)


def state() -> Layer:
    """Returns a layer with a state, which vLLM keeps at the ends of blocks of 16 tokens."""
    shape = {"block_size": 16, "shapes": ((2_048,),), "dtypes": (torch.bfloat16,)}
    if HAS_GROUP_MANAGERS:
        return managers.MambaManager.layer_config(specs.MambaSpec(**shape), enable_prefix_caching=True)
    return specs.MambaSpec(**shape, mamba_cache_mode="align")


def spec_of(layer: Layer) -> specs.KVCacheSpec:
    """Returns the kind of cache of a layer."""
    return layer.spec if HAS_GROUP_MANAGERS else layer


def window_of(layer: Layer) -> int | None:
    """Returns the length of the sliding window of a layer with attention, if it has one."""
    return getattr(layer.manager_config.params if HAS_GROUP_MANAGERS else layer, "sliding_window", None)


def caches_of(config: VllmConfig, layers: dict[str, Layer], pages: int = 600) -> tuple[specs.KVCacheConfig, specs.KVCacheConfig]:
    """Returns the cache that vLLM plans for some layers, as the scheduler and as a worker knows it."""
    config.cache_config.num_gpu_blocks_override, config.model_config.max_model_len = pages, 2_048
    config.cache_config.kv_cache_layout = config.cache_config.kv_cache_layout or "LBHNC"
    if HAS_GROUP_MANAGERS:
        from vllm.v1.core.kv_cache_planning import get_global_kv_cache_groups, plan_kv_cache

        of_scheduler, (of_worker,) = plan_kv_cache(config, [layers], [1 << 40], get_global_kv_cache_groups(config, [layers]))
    else:
        (of_worker,) = kv_cache_utils.get_kv_cache_configs(config, [layers], [1 << 40])
        of_scheduler = kv_cache_utils.generate_scheduler_kv_cache_config([of_worker])
    config.cache_config.num_gpu_blocks = of_worker.num_blocks
    return of_scheduler, of_worker


def cache_of(config: VllmConfig, layers: dict[str, Layer], pages: int = 600) -> specs.KVCacheConfig:
    """Returns the cache that vLLM plans for some layers in a worker."""
    return caches_of(config, layers, pages)[1]
