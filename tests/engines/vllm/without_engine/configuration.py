"""Configurations of engines that are never started."""

import json
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from models import configuration
from vllm.config import KVTransferConfig, VllmConfig
from vllm.engine.arg_utils import EngineArgs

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
