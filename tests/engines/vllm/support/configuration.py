"""Configurations of engines that are never started."""

import json
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from models import configuration
from vllm.config import KVTransferConfig, VllmConfig
from vllm.engine.arg_utils import EngineArgs
from vllm.v1 import kv_cache_interface as specs
from vllm.v1.core.kv_cache_utils import get_kv_cache_configs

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
    return EngineArgs(model=str(model or write_model("tiny")), **defaults | flags).create_engine_config()


def attention(kind: str = "FullAttentionSpec", heads: int = 1, head_size: int = 64, **options: Any) -> specs.KVCacheSpec:
    """Returns the kind of cache of a layer with pages of 16 tokens."""
    return getattr(specs, kind)(block_size=16, num_kv_heads=heads, head_size=head_size, dtype=torch.bfloat16, **options)


def cache_of(config: VllmConfig, layers: dict[str, specs.KVCacheSpec], pages: int = 600) -> specs.KVCacheConfig:
    """Returns the cache that vLLM plans for some layers."""
    config.cache_config.num_gpu_blocks_override, config.model_config.max_model_len = pages, 2_048
    config.cache_config.kv_cache_layout = config.cache_config.kv_cache_layout or "LBHNC"
    (cache,) = get_kv_cache_configs(config, [layers], [1 << 40])
    return cache
