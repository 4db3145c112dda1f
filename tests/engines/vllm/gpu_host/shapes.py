"""The caches of some models on one of eight tensor parallel ranks, and vLLM's configuration for them."""

import json
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

import torch
from configuration import Layer, attention, is_state
from vllm.config import CacheConfig, KVTransferConfig, LoadConfig, ModelConfig, SchedulerConfig, VllmConfig
from vllm.v1.core.kv_cache_planning import get_global_kv_cache_groups, plan_kv_cache
from vllm.v1.core.kv_cache_utils import resolve_cache_hit_alignment_tokens, resolve_kv_cache_block_sizes
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager, MambaManager
from vllm.v1.kv_cache_interface import AttentionSpec, KVCacheConfig, MambaSpec

from .clock import RANKS

CACHE_TOKENS = 1_600_000
"""Capacity of the engine's cache. All requests of a scenario fit, which takes 112 GB of each GPU for DeepSeek-V3."""
STEP_TOKENS = 8_192
REQUESTS_MAX = 512
MODEL_TOKENS_MAX = 131_072


@dataclass(frozen=True)
class EngineConfig:
    """The configuration of an engine, and its cache as the scheduler and as a worker knows it."""

    vllm: VllmConfig
    scheduler_cache: KVCacheConfig
    worker_cache: KVCacheConfig


@dataclass(frozen=True)
class ModelShape:
    """The layers of a model, with the part of their caches that one rank has."""

    kv_heads: int
    """Number of KV heads in the model's `config.json`."""
    shards: int
    """Number of ranks whose attention caches differ."""
    block_tokens: int
    """The engine's `--block-size`."""
    layers: list[Layer]

    def distinct_bytes(self, tokens: int) -> int:
        """Returns the size of the data from which an engine can continue a prompt, without copies."""
        total_bytes = 0
        for layer in self.layers:
            distinct_ranks = RANKS if is_state(layer) else self.shards
            total_bytes += distinct_ranks * _held_bytes(layer, tokens)
        return total_bytes

    def configure(self, folder: Path, role: str) -> EngineConfig:
        """Returns the configuration of an engine with the `kv_role` `role`."""
        config = self._configure_engine(folder, role)
        # vLLM's build for CPUs rejects or replaces these values while it creates a configuration.
        config.parallel_config.tensor_parallel_size = config.parallel_config.world_size = RANKS
        config.scheduler_config.async_scheduling = True
        config.cache_config.block_size = self.block_tokens
        config.cache_config.kv_cache_layout = "LBNHC"
        if any(map(is_state, self.layers)):
            config.cache_config.mamba_block_size = self.block_tokens
        # vLLM runs Llama with the layers of Transformers, whose ranks the connector never treats as replicas.
        ModelConfig.using_transformers_backend = lambda _: False
        return self._plan_cache(config)

    # vLLM refuses a CPU without Triton, which only a running model needs.
    @patch("vllm.triton_utils.HAS_TRITON", new=True)
    def _configure_engine(self, folder: Path, role: str) -> VllmConfig:
        # The architecture is irrelevant, because no model runs.
        architecture = {"architectures": ["LlamaForCausalLM"], "model_type": "llama", "max_position_embeddings": MODEL_TOKENS_MAX}
        heads = {"num_attention_heads": 128, "num_key_value_heads": self.kv_heads}
        # The connector reserves device memory by these sizes. For latent attention, it reserves more than with the real model.
        sizes = {"num_hidden_layers": len(self.layers), "head_dim": self.layers[-1].spec.head_size}
        (folder / "config.json").write_text(json.dumps(architecture | heads | sizes))
        return VllmConfig(
            model_config=ModelConfig(str(folder), skip_tokenizer_init=True, dtype="bfloat16", enforce_eager=True),
            # Hearth's plugin does not run, so the connector needs memory that vLLM leaves free.
            cache_config=CacheConfig(enable_prefix_caching=True, gpu_memory_utilization=0.9),
            load_config=LoadConfig(load_format="dummy"),
            scheduler_config=SchedulerConfig(
                max_num_batched_tokens=STEP_TOKENS,
                max_num_seqs=REQUESTS_MAX,
                max_model_len=MODEL_TOKENS_MAX,
                is_encoder_decoder=False,
            ),
            kv_transfer_config=KVTransferConfig(
                kv_connector="HearthConnector",
                kv_connector_module_path="hearth.vllm",
                kv_role=role,
                kv_load_failure_policy="recompute",
                # The model stands in for CUDA's runtime, and has no driver for the GPU transport.
                kv_connector_extra_config={"addr": "127.0.0.1:1", "gpu_transport": "portable"},
            ),
        )

    def _plan_cache(self, config: VllmConfig) -> EngineConfig:
        """Plans the cache as vLLM's `EngineCore` does."""
        layers = [{f"model.layers.{index}": layer for index, layer in enumerate(self.layers)}]
        cache_bytes = sum(CACHE_TOKENS // self.block_tokens * layer.spec.page_size_bytes for layer in self.layers)
        of_scheduler, (of_worker,) = plan_kv_cache(config, layers, [cache_bytes], get_global_kv_cache_groups(config, layers))
        config.cache_config.num_gpu_blocks = of_scheduler.num_blocks
        config.cache_config.block_size = min(group.block_size for group in of_scheduler.kv_cache_groups)
        block_tokens, hash_tokens = resolve_kv_cache_block_sizes(of_scheduler, config)
        alignment_tokens = resolve_cache_hit_alignment_tokens(of_scheduler, config, block_tokens, hash_tokens)
        for cache in of_scheduler, of_worker:
            cache.hash_block_size = hash_tokens
            cache.cache_hit_alignment_tokens = alignment_tokens
        return EngineConfig(config, of_scheduler, of_worker)


def _held_bytes(layer: Layer, tokens: int) -> int:
    spec = layer.spec
    if is_state(layer):
        return spec.real_page_size_bytes
    return tokens // spec.block_size * spec.real_page_size_bytes


_QWEN_ATTENTION = FullAttentionManager.layer_config(
    AttentionSpec(block_size=144, num_kv_heads=1, head_size=256, dtype=torch.bfloat16)
)
_QWEN_STATE = MambaManager.layer_config(
    MambaSpec(
        block_size=144,
        shapes=((3, 1_024), (4, 128, 128)),
        dtypes=(torch.bfloat16, torch.bfloat16),
        page_size_padded=_QWEN_ATTENTION.spec.page_size_bytes,
    ),
    enable_prefix_caching=True,
)
SHAPES = {
    "Llama-70B": ModelShape(kv_heads=8, shards=8, block_tokens=16, layers=80 * [attention(head_size=128)]),
    "DeepSeek-V3": ModelShape(kv_heads=128, shards=1, block_tokens=16, layers=61 * [attention(head_size=576, is_latent=True)]),
    "Qwen3-Next": ModelShape(kv_heads=2, shards=2, block_tokens=144, layers=36 * [_QWEN_STATE] + 12 * [_QWEN_ATTENTION]),
}
