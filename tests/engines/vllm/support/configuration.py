"""Configurations of engines that are never started."""

import json
from functools import partial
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

from hearth.vllm.internals.caches import HAS_GROUP_MANAGERS

Layer = Any
"""vLLM's description of the cache of a layer: its `KVCacheSpec`, since 0.35 together with its manager."""
MODEL_TOKENS_MAX = 2_048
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
    return configure(EngineArgs(model=str(model or write_model("tiny")), **defaults | flags))


def configure(arguments: EngineArgs) -> VllmConfig:
    """Returns the configuration that vLLM creates from the flags of an engine."""
    # Newer releases refuse a CPU without Triton, which only a running model needs.
    if HAS_GROUP_MANAGERS:
        with patch("vllm.triton_utils.HAS_TRITON", new=True):
            return arguments.create_engine_config()
    return arguments.create_engine_config()


def attention(
    heads: int = 1, head_size: int = 64, *, is_latent: bool = False, window: int | None = None, page_tokens: int = 16
) -> Layer:
    """Returns a layer with attention."""
    shape = {"block_size": page_tokens, "num_kv_heads": heads, "head_size": head_size, "dtype": torch.bfloat16}
    if is_latent:
        return _latent_attention(window, **shape)
    if HAS_GROUP_MANAGERS:
        return _with_manager(specs.AttentionSpec(**shape), window)
    return specs.SlidingWindowSpec(**shape, sliding_window=window) if window else specs.FullAttentionSpec(**shape)


def chunked_attention(chunk_tokens: int) -> Layer:
    """Returns a layer that attends within chunks of tokens, as those of Llama 4 do."""
    shape = {"block_size": 16, "num_kv_heads": 1, "head_size": 64, "dtype": torch.bfloat16}
    if HAS_GROUP_MANAGERS:
        return managers.ChunkedLocalAttentionManager.layer_config(specs.AttentionSpec(**shape), attention_chunk_size=chunk_tokens)
    return specs.ChunkedLocalAttentionSpec(**shape, attention_chunk_size=chunk_tokens)


def deepseek_v4_layers(compression_ratios: list[int]) -> dict[str, Layer]:
    """Returns the caches of DeepSeek-V4, which has several in each layer. *Source*: vLLM's files of that model."""
    packed = {"head_size": 512, "dtype": torch.uint8, "state_content_bytes": 584, "model_version": "deepseek_v4"}
    latent = partial(_latent_attention, num_kv_heads=1, alignment=576)
    layers = {}
    for index, ratio in enumerate(compression_ratios):
        name = f"model.layers.{index}"
        layers[f"{name}.window"] = latent(128, block_size=64, **packed)
        if ratio:
            layers[f"{name}.compressed"] = latent(None, block_size=256, tokens_per_state=ratio, **packed)
        if ratio == 4:
            layers[f"{name}.indexer"] = latent(None, block_size=256, tokens_per_state=4, head_size=132, dtype=torch.uint8)
            layers[f"{name}.compressor"] = latent(8, block_size=4, head_size=2_048, dtype=torch.float32)
            layers[f"{name}.indexer_compressor"] = latent(8, block_size=4, head_size=512, dtype=torch.float32)
        if ratio == 128:
            layers[f"{name}.compressor"] = latent(128, block_size=8, head_size=1_024, dtype=torch.float32)
    return layers


def _latent_attention(window: int | None, **shape: Any) -> Layer:
    if HAS_GROUP_MANAGERS:
        return _with_manager(specs.MLAAttentionSpec(**shape, max_tp_shards=1), window)
    if window:
        return specs.SlidingWindowMLASpec(**shape, max_tp_shards=1, sliding_window=window)
    return specs.MLAAttentionSpec(**shape, max_tp_shards=1)


def _with_manager(spec: specs.KVCacheSpec, window: int | None) -> Layer:
    if window:
        return managers.SlidingWindowManager.layer_config(spec, sliding_window=window)
    return managers.FullAttentionManager.layer_config(spec)


def state(page_tokens: int = 16) -> Layer:
    """Returns a layer with a state, which vLLM keeps at the ends of pages."""
    shape = {"block_size": page_tokens, "shapes": ((128 * page_tokens,),), "dtypes": (torch.bfloat16,)}
    if HAS_GROUP_MANAGERS:
        return managers.MambaManager.layer_config(specs.MambaSpec(**shape), enable_prefix_caching=True)
    return specs.MambaSpec(**shape, mamba_cache_mode="align")


def is_state(layer: Layer) -> bool:
    """Returns whether a layer has a state instead of attention."""
    return isinstance(spec_of(layer), specs.MambaSpec)


def spec_of(layer: Layer) -> specs.KVCacheSpec:
    """Returns the kind of cache of a layer."""
    return layer.spec if HAS_GROUP_MANAGERS else layer


def first_attended(layer: Layer, token: int) -> int:
    """Returns the first token to which a token attends in a layer with attention."""
    parameters = layer.manager_config.params if HAS_GROUP_MANAGERS else layer
    if window := getattr(parameters, "sliding_window", None):
        return max(0, token + 1 - window)
    if chunk := getattr(parameters, "attention_chunk_size", None):
        return token - token % chunk
    return 0


def caches_of(config: VllmConfig, layers: dict[str, Layer], pages: int = 600) -> tuple[specs.KVCacheConfig, specs.KVCacheConfig]:
    """Returns the cache that vLLM plans for some layers, as the scheduler and as a worker knows it."""
    config.cache_config.num_gpu_blocks_override = pages
    config.model_config.max_model_len = MODEL_TOKENS_MAX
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
