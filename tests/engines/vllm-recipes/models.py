"""The models of the recipes. A model is only its `config.json`, which the package `aiconfigurator-core` has for most."""

import json
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

PUBLISHED = Path(distribution("aiconfigurator-core").locate_file("aiconfigurator_core/model_configs"))
NO_WEIGHTS = (2).to_bytes(8, "little") + b"{}"
"""A file in the format of safetensors without any tensor."""

DRAFT_MODELS = {
    # Five layers with the latent attention of Kimi K3. *Source*: lightseekorg/tokenspeed#879.
    "Inferact/Kimi-K3-DSpark": {
        "architectures": ["K3DSparkModel"],
        "model_type": "k3_dspark",
        "num_hidden_layers": 5,
        "hidden_size": 7_168,
        "target_hidden_size": 7_168,
        "target_layer_ids": [2, 23, 47, 71, 89],
        "num_target_layers": 5,
        "markov_rank": 256,
        "mask_token_id": 163_837,
        "vocab_size": 163_840,
    },
    # We assume one layer with the heads of MiniMax M3.
    "Inferact/MiniMax-M3-EAGLE3-GQA": {
        "architectures": ["LlamaForCausalLMEagle3"],
        "model_type": "llama",
        "num_hidden_layers": 1,
        "hidden_size": 6_144,
        "num_attention_heads": 64,
        "num_key_value_heads": 4,
        "head_dim": 128,
        "vocab_size": 200_064,
    },
}
"""Reconstructions of the draft models, which the package lacks."""


def write_model(name: str, parent: Path) -> Path:
    """Writes the model that has this name on Hugging Face to a folder in `parent`, and returns that folder."""
    folder = parent / name
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "config.json").write_text(json.dumps(_configuration(name)))
    (folder / "model.safetensors").write_bytes(NO_WEIGHTS)
    return folder


def _configuration(name: str) -> dict[str, Any]:
    if name in DRAFT_MODELS:
        return DRAFT_MODELS[name] | {"dtype": "bfloat16", "max_position_embeddings": 1 << 20}
    return json.loads((PUBLISHED / f"{name.replace('/', '--')}_config.json").read_text())
