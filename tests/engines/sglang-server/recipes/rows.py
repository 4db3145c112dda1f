"""The commonest recipes for agents with HiCache in SemiAnalysisAI/InferenceX (August 2026).

The models have the sizes from their `config.json`. Fields that concern only the weights are left out.
"""

from dataclasses import dataclass
from typing import Any

QWEN = {
    "architectures": ["Qwen3_5MoeForConditionalGeneration"],
    "model_type": "qwen3_5_moe",
    "text_config": {
        "model_type": "qwen3_5_moe_text",
        "dtype": "bfloat16",
        "hidden_size": 4_096,
        "num_hidden_layers": 60,
        "full_attention_interval": 4,
        "mtp_num_hidden_layers": 1,
        "num_attention_heads": 32,
        "num_key_value_heads": 2,
        "head_dim": 256,
        "linear_conv_kernel_dim": 4,
        "linear_num_key_heads": 16,
        "linear_key_head_dim": 128,
        "linear_num_value_heads": 64,
        "linear_value_head_dim": 128,
    },
}
DEEPSEEK = {
    "architectures": ["DeepseekV4ForCausalLM"],
    "model_type": "deepseek_v4",
    "dtype": "bfloat16",
    "hidden_size": 7_168,
    "num_hidden_layers": 61,
    "num_nextn_predict_layers": 1,
    "num_attention_heads": 128,
    "num_key_value_heads": 1,
    "head_dim": 512,
    "qk_rope_head_dim": 64,
    "index_head_dim": 128,
    "index_n_heads": 64,
    "index_topk": 1_024,
    "sliding_window": 128,
    "compress_ratios": [128, *[128, 4] * 30, 0],
}
GLM = {
    "architectures": ["GlmMoeDsaForCausalLM"],
    "model_type": "glm_moe_dsa",
    "dtype": "bfloat16",
    "hidden_size": 6_144,
    "num_hidden_layers": 78,
    "num_nextn_predict_layers": 1,
    "num_attention_heads": 64,
    "num_key_value_heads": 64,
    "kv_lora_rank": 512,
    "qk_nope_head_dim": 192,
    "qk_rope_head_dim": 64,
    "v_head_dim": 256,
    "index_head_dim": 128,
    "index_n_heads": 32,
    "index_topk": 2_048,
    "index_topk_freq": 4,
    "index_skip_topk_offset": 3,
    "index_share_for_mtp_iteration": True,
    "indexer_types": ["full", "full", *["full", "shared", "shared", "shared"] * 19],
}
HICACHE = "--hicache-write-policy write_back --hicache-io-backend direct --hicache-mem-layout page_first_direct"
DRAFTS = "--speculative-num-steps 3 --speculative-eagle-topk 1 --speculative-num-draft-tokens 4"
STATES = "--attention-backend trtllm_mha --mamba-ssm-dtype bfloat16 --mamba-radix-cache-strategy extra_buffer"


@dataclass(frozen=True)
class Recipe:
    """A model with the flags of its engine."""

    model: str
    config: dict[str, Any]
    main_flags: str
    """The flags that the page on compatibility shows."""
    other_flags: str


RECIPES = {
    "qwen": Recipe(
        "Qwen3.5-397B",
        QWEN,
        "--tp-size 2 --kv-cache-dtype fp8_e4m3 --speculative-algorithm NEXTN",
        f"{HICACHE} {DRAFTS} {STATES} --mamba-track-interval 8192 --mamba-max-states-per-path 1",
    ),
    "qwen-prefill": Recipe(
        "Qwen3.5-397B",
        QWEN,
        "--tp-size 4 --kv-cache-dtype fp8_e4m3 --disaggregation-mode prefill",
        f"{HICACHE} {STATES} --mamba-track-interval 2048 --mamba-max-states-per-path 3",
    ),
    "deepseek-prefill": Recipe(
        "DeepSeek V4 Pro",
        DEEPSEEK,
        "--tp-size 8 --attn-dp-size 8 --speculative-algorithm EAGLE --disaggregation-mode prefill",
        f"{HICACHE} {DRAFTS}",
    ),
    "glm": Recipe(
        "GLM-5.2",
        GLM,
        "--tp-size 8 --kv-cache-dtype fp8_e4m3 --speculative-algorithm EAGLE",
        f"{HICACHE} {DRAFTS} --attention-backend dsa --dsa-prefill-backend trtllm --dsa-decode-backend trtllm",
    ),
}
