"""The caches of three models on one of eight tensor parallel ranks, and vLLM's configuration for them."""

import json
from dataclasses import dataclass
from pathlib import Path

import torch
from vllm.config import CacheConfig, KVTransferConfig, LoadConfig, ModelConfig, SchedulerConfig, VllmConfig
from vllm.v1.core.kv_cache_utils import get_kv_cache_configs, resolve_cache_hit_alignment_tokens, resolve_kv_cache_block_sizes
from vllm.v1.core.single_type_kv_cache_manager import register_all_kvcache_specs
from vllm.v1.kv_cache_interface import AttentionSpec, FullAttentionSpec, KVCacheConfig, MambaSpec, MLAAttentionSpec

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
    attention_layers: int
    attention: AttentionSpec
    state_layers: int = 0
    state: MambaSpec | None = None

    def distinct_bytes(self, tokens: int) -> int:
        """Returns the size of the data from which an engine can continue a prompt, without copies."""
        pages = tokens // self.attention.block_size * self.attention_layers * self.shards
        states = self.state_layers * RANKS * self.state.real_page_size_bytes if self.state else 0
        return pages * self.attention.page_size_bytes + states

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
        config.cache_config.block_size, config.cache_config.kv_cache_layout = self.attention.block_size, "LBNHC"
        if self.state:
            config.cache_config.mamba_cache_mode, config.cache_config.mamba_block_size = "align", self.state.block_size
        return config, self._configure_cache(config)

    def _configure_cache(self, config: VllmConfig) -> KVCacheConfig:
        """Plans the cache as vLLM's `EngineCore` does."""
        register_all_kvcache_specs(config)
        specs = [self.state] * self.state_layers + [self.attention] * self.attention_layers
        layers = {f"model.layers.{index}": spec for index, spec in enumerate(specs)}
        cache_bytes = CACHE_TOKENS // self.attention.block_size * sum(spec.page_size_bytes for spec in specs)
        (cache,) = get_kv_cache_configs(config, [layers], [cache_bytes])
        config.cache_config.num_gpu_blocks, cache.kv_cache_layout = cache.num_blocks, config.cache_config.kv_cache_layout
        block_tokens, cache.hash_block_size = resolve_kv_cache_block_sizes(cache, config)
        cache.cache_hit_alignment_tokens = resolve_cache_hit_alignment_tokens(cache, config, block_tokens, cache.hash_block_size)
        return cache


_ONE_HEAD = {"num_kv_heads": 1, "dtype": torch.bfloat16}
_QWEN_ATTENTION = FullAttentionSpec(block_size=144, head_size=256, **_ONE_HEAD)
_QWEN_STATE = MambaSpec(
    block_size=144,
    shapes=((3, 1_024), (4, 128, 128)),
    dtypes=(torch.bfloat16, torch.bfloat16),
    page_size_padded=_QWEN_ATTENTION.page_size_bytes,
    mamba_cache_mode="align",
)
SHAPES = {
    "Llama-70B": ModelShape(8, 8, 80, FullAttentionSpec(block_size=16, head_size=128, **_ONE_HEAD)),
    "DeepSeek-V3": ModelShape(128, 1, 61, MLAAttentionSpec(block_size=16, head_size=576, max_tp_shards=1, **_ONE_HEAD)),
    "Qwen3-Next": ModelShape(2, 2, 12, _QWEN_ATTENTION, 36, _QWEN_STATE),
}
