"""The caches of some models on one of eight tensor parallel ranks, and vLLM's configuration for them."""

import json
from dataclasses import dataclass
from pathlib import Path

import torch
from configuration import deepseek_v4_layers, first_attended
from vllm.config import CacheConfig, KVTransferConfig, LoadConfig, ModelConfig, SchedulerConfig, VllmConfig
from vllm.v1.core.kv_cache_utils import (
    generate_scheduler_kv_cache_config,
    get_kv_cache_configs,
    resolve_cache_hit_alignment_tokens,
    resolve_kv_cache_block_sizes,
)
from vllm.v1.core.single_type_kv_cache_manager import register_all_kvcache_specs
from vllm.v1.kv_cache_interface import (
    FullAttentionSpec,
    KVCacheConfig,
    KVCacheSpec,
    MambaSpec,
    MLAAttentionSpec,
    SlidingWindowSpec,
)

from .clock import RANKS

CACHE_TOKENS = 1_600_000
"""Capacity of the engine's cache. All requests of a scenario fit, which takes 112 GB of each GPU for DeepSeek-V3."""
STEP_TOKENS, REQUESTS_MAX, MODEL_TOKENS_MAX = 8_192, 512, 131_072


@dataclass(frozen=True)
class ModelShape:
    """The layers of a model, with the part of their caches that one rank has."""

    kv_heads: int
    """Number of KV heads in the model's `config.json`."""
    shards: int
    """Number of ranks whose attention caches differ."""
    block_tokens: int
    """The engine's `--block-size`."""
    layers: list[KVCacheSpec]
    memory_order: str = "LBNHC"

    def held_bytes(self, tokens: int) -> int:
        """Returns the size of the pages that one rank needs to continue a prompt."""
        return sum(_held_bytes(layer, tokens) for layer in self.layers)

    def distinct_bytes(self, tokens: int) -> int:
        """Returns the size of the data from which an engine can continue a prompt, without copies."""
        return sum(_held_bytes(layer, tokens) * (RANKS if isinstance(layer, MambaSpec) else self.shards) for layer in self.layers)

    def configure(self, folder: Path, role: str) -> tuple[VllmConfig, KVCacheConfig]:
        """Returns the configurations of an engine with the `kv_role` `role`, and of its cache."""
        # The architecture is irrelevant, because no model runs.
        architecture = {"architectures": ["LlamaForCausalLM"], "model_type": "llama", "max_position_embeddings": MODEL_TOKENS_MAX}
        heads = {"num_attention_heads": 128, "num_key_value_heads": self.kv_heads}
        (folder / "config.json").write_text(json.dumps(architecture | heads))
        config = VllmConfig(
            model_config=ModelConfig(str(folder), skip_tokenizer_init=True, dtype="bfloat16", enforce_eager=True),
            cache_config=CacheConfig(enable_prefix_caching=True),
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
        # vLLM's build for CPUs rejects or replaces these values while it creates a configuration.
        config.parallel_config.tensor_parallel_size = config.parallel_config.world_size = RANKS
        config.scheduler_config.async_scheduling = True
        config.cache_config.block_size, config.cache_config.kv_cache_layout = self.block_tokens, self.memory_order
        if any(isinstance(layer, MambaSpec) for layer in self.layers):
            config.cache_config.mamba_cache_mode, config.cache_config.mamba_block_size = "align", self.block_tokens
        return config, self._configure_cache(config)

    def _configure_cache(self, config: VllmConfig) -> KVCacheConfig:
        """Plans the cache as vLLM's `EngineCore` does."""
        register_all_kvcache_specs(config)
        layers = {f"model.layers.{index}": spec for index, spec in enumerate(self.layers)}
        cache_bytes = sum(CACHE_TOKENS // self.block_tokens * spec.page_size_bytes for spec in self.layers)
        (cache,) = get_kv_cache_configs(config, [layers], [cache_bytes])
        config.cache_config.num_gpu_blocks, cache.kv_cache_layout = cache.num_blocks, config.cache_config.kv_cache_layout
        of_scheduler = generate_scheduler_kv_cache_config([cache])
        block_tokens, hash_tokens = resolve_kv_cache_block_sizes(of_scheduler, config)
        cache.hash_block_size = hash_tokens
        cache.cache_hit_alignment_tokens = resolve_cache_hit_alignment_tokens(of_scheduler, config, block_tokens, hash_tokens)
        return cache


def _held_bytes(layer: KVCacheSpec, tokens: int) -> int:
    if isinstance(layer, MambaSpec):
        return layer.real_page_size_bytes
    return (tokens // layer.block_size - first_attended(layer, tokens) // layer.block_size) * layer.real_page_size_bytes


_ONE_HEAD = {"num_kv_heads": 1, "dtype": torch.bfloat16}
_QWEN_ATTENTION = FullAttentionSpec(block_size=144, head_size=256, **_ONE_HEAD)
_QWEN_STATE = MambaSpec(
    block_size=144,
    shapes=((3, 1_024), (4, 128, 128)),
    dtypes=(torch.bfloat16, torch.bfloat16),
    page_size_padded=_QWEN_ATTENTION.page_size_bytes,
    mamba_cache_mode="align",
)
_GPT_OSS = {"block_size": 16, "head_size": 64, **_ONE_HEAD}
_GEMMA = {"block_size": 16, "head_size": 128, "num_kv_heads": 2, "dtype": torch.bfloat16}
SHAPES = {
    "Llama-70B": ModelShape(8, 8, 16, 80 * [FullAttentionSpec(block_size=16, head_size=128, **_ONE_HEAD)]),
    "DeepSeek-V3": ModelShape(128, 1, 16, 61 * [MLAAttentionSpec(block_size=16, head_size=576, max_tp_shards=1, **_ONE_HEAD)]),
    "Qwen3-Next": ModelShape(2, 2, 144, 36 * [_QWEN_STATE] + 12 * [_QWEN_ATTENTION]),
    "DeepSeek-V4-Flash": ModelShape(1, 1, 256, list(deepseek_v4_layers([0, 0, *20 * [4, 128], 4]).values()), "BLHNC"),
    "gpt-oss-120b": ModelShape(8, 8, 16, 18 * [SlidingWindowSpec(**_GPT_OSS, sliding_window=128), FullAttentionSpec(**_GPT_OSS)]),
    "Gemma-3-27B": ModelShape(
        16, 8, 16, 52 * [SlidingWindowSpec(**_GEMMA, sliding_window=1_024)] + 10 * [FullAttentionSpec(**_GEMMA)]
    ),
}
