"""Configurations of tiny models, one for each kind of cache in vLLM."""

import json
from pathlib import Path
from typing import Any

COMMON = {
    "vocab_size": 4096,
    "max_position_embeddings": 8192,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "torch_dtype": "float32",
    "hidden_size": 256,
    "intermediate_size": 512,
    "num_attention_heads": 4,
}
MAMBA_2 = {"num_hidden_layers": 4, "num_key_value_heads": 2, "head_dim": 64}
MODELS: dict[str, dict[str, Any]] = {
    "llama": {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        # Fast to compute, but with 64 KiB of cache per token, so that loads take long enough for tests to interrupt them.
        "num_hidden_layers": 8,
        "num_key_value_heads": 4,
        "head_dim": 256,
    },
    "eagle": {
        "architectures": ["EagleLlamaForCausalLM"],
        "model_type": "llama",
        "num_hidden_layers": 1,
        "num_key_value_heads": 4,
        "head_dim": 256,
    },
    "gemma-3": {
        "architectures": ["Gemma3ForCausalLM"],
        "model_type": "gemma3_text",
        "num_hidden_layers": 4,
        "num_key_value_heads": 2,
        "head_dim": 64,
        "query_pre_attn_scalar": 64,
        "sliding_window": 128,
        "sliding_window_pattern": 2,
    },
    "gpt-oss": {
        "architectures": ["GptOssForCausalLM"],
        "model_type": "gpt_oss",
        "num_hidden_layers": 4,
        "num_key_value_heads": 2,
        "head_dim": 64,
        "sliding_window": 128,
        "layer_types": ["sliding_attention", "full_attention"] * 2,
        "num_local_experts": 4,
        "num_experts_per_tok": 2,
    },
    "phi-3": {
        "architectures": ["Phi3ForCausalLM"],
        "model_type": "phi3",
        "num_hidden_layers": 2,
        "num_key_value_heads": 4,
        "pad_token_id": 0,
        "original_max_position_embeddings": 2048,
        "rope_scaling": {"type": "longrope", "short_factor": [1.0] * 32, "long_factor": [4.0] * 32},
    },
    "small-llama": {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "num_hidden_layers": 2,
        "num_key_value_heads": 2,
        "head_dim": 64,
    },
    "deepseek-v3": {
        "architectures": ["DeepseekV3ForCausalLM"],
        "model_type": "deepseek_v3",
        "num_hidden_layers": 2,
        "num_key_value_heads": 4,
        "kv_lora_rank": 512,
        "q_lora_rank": 128,
        "qk_nope_head_dim": 128,
        "qk_rope_head_dim": 64,
        "v_head_dim": 128,
        "first_k_dense_replace": 2,
        "n_routed_experts": 4,
        "moe_intermediate_size": 128,
    },
    "glm-4-moe": {
        "architectures": ["Glm4MoeForCausalLM"],
        "model_type": "glm4_moe",
        "num_hidden_layers": 2,
        "num_nextn_predict_layers": 1,
        "num_key_value_heads": 4,
        "head_dim": 64,
        "n_routed_experts": 4,
        "num_experts_per_tok": 2,
        "n_shared_experts": 1,
        "first_k_dense_replace": 1,
        "moe_intermediate_size": 128,
        "n_group": 1,
        "topk_group": 1,
        "norm_topk_prob": True,
    },
    "qwen3-next": {
        "architectures": ["Qwen3NextForCausalLM"],
        "model_type": "qwen3_next",
        "num_hidden_layers": 4,
        "full_attention_interval": 4,
        "num_key_value_heads": 2,
        "head_dim": 64,
        "linear_key_head_dim": 64,
        "linear_value_head_dim": 64,
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 4,
        "linear_conv_kernel_dim": 4,
        "num_experts": 4,
        "num_experts_per_tok": 2,
        "moe_intermediate_size": 128,
        "shared_expert_intermediate_size": 128,
        "mlp_only_layers": [],
    },
    "nemotron-h": MAMBA_2
    | {
        "architectures": ["NemotronHForCausalLM"],
        "model_type": "nemotron_h",
        "hybrid_override_pattern": "M-*-",
        "attention_head_dim": 64,
        "mamba_num_heads": 8,
        "mamba_head_dim": 32,
        "n_groups": 1,
        "ssm_state_size": 32,
        "conv_kernel": 4,
        "chunk_size": 64,
        "expand": 1,
    },
    "falcon-h1": MAMBA_2
    | {
        "architectures": ["FalconH1ForCausalLM"],
        "model_type": "falcon_h1",
        "mamba_d_ssm": 256,
        "mamba_n_heads": 8,
        "mamba_d_head": 32,
        "mamba_n_groups": 1,
        "mamba_d_state": 32,
        "mamba_d_conv": 4,
        "mamba_expand": 1,
        "mamba_chunk_size": 64,
    },
}


def configuration(name: str) -> dict[str, Any]:
    """Returns the content of a model's `config.json`."""
    return COMMON | MODELS[name]


def write_checkpoint(folder: Path, seed: int, changed_tokens: range = range(0)) -> str:
    """Writes `small-llama` with random weights, and returns its path. `changed_tokens` get other embeddings."""
    import torch
    from safetensors.torch import save_file

    config = configuration("small-llama")
    generator = torch.Generator().manual_seed(seed)
    weights = {}
    for name, shape in _weight_shapes(config).items():
        if len(shape) > 1:
            weights[f"{name}.weight"] = 0.1 * torch.randn(shape, generator=generator)
        else:
            weights[f"{name}.weight"] = torch.ones(shape)
    weights["model.embed_tokens.weight"][list(changed_tokens)] *= -1

    folder.mkdir(parents=True, exist_ok=True)
    (folder / "config.json").write_text(json.dumps(config))
    save_file(weights, folder / "model.safetensors", {"format": "pt"})
    return str(folder)


def _weight_shapes(config: dict[str, Any]) -> dict[str, tuple[int, ...]]:
    """Returns the shape of each weight of a Llama model by its name."""
    hidden_size = config["hidden_size"]
    inner_size = config["intermediate_size"]
    kv_size = config["num_key_value_heads"] * config["head_dim"]
    layer_shapes = {
        "input_layernorm": (hidden_size,),
        "post_attention_layernorm": (hidden_size,),
        "mlp.down_proj": (hidden_size, inner_size),
        "self_attn.q_proj": (hidden_size, hidden_size),
        "self_attn.k_proj": (kv_size, hidden_size),
        "self_attn.v_proj": (kv_size, hidden_size),
        "self_attn.o_proj": (hidden_size, hidden_size),
        "mlp.gate_proj": (inner_size, hidden_size),
        "mlp.up_proj": (inner_size, hidden_size),
    }
    shapes = {
        "model.embed_tokens": (config["vocab_size"], hidden_size),
        "lm_head": (config["vocab_size"], hidden_size),
        "model.norm": (hidden_size,),
    }
    for layer in range(config["num_hidden_layers"]):
        for name, shape in layer_shapes.items():
            shapes[f"model.layers.{layer}.{name}"] = shape
    return shapes
