"""The guard that keeps vLLM's frontend from accepting embeddings of images because of Hearth.

vLLM takes an engine with a connector that loads blocks for a decode engine, and turns `--enable-mm-embeds` on for it. Any
client could then end the engine with an embedding of the wrong shape. Hearth needs no such input (INV-HARMLESS).

*Source*: `VllmConfig._resolve_mm_embedding_inputs` of vLLM 0.32 and 0.36.
"""

from collections.abc import Callable
from typing import Any

from ...patches.table import VLLM_EMBEDDING_INPUTS
from ...patches.wrapping import Patch, Patches
from .process_guards import EMBEDDING_INPUTS


def hide_hearth_from_embedding_inputs() -> None:
    """Wraps the method in which vLLM decides whether it accepts embeddings, once in a process."""
    with EMBEDDING_INPUTS:
        from vllm.config import VllmConfig

        # A release without this method does not turn the flag on there.
        if hasattr(VllmConfig, "_resolve_mm_embedding_inputs"):
            Patches(VLLM_EMBEDDING_INPUTS, Patch(VllmConfig, "_resolve_mm_embedding_inputs", _resolve_without_hearth))


def _resolve_without_hearth(resolve: Callable[[Any], None], self: Any) -> None:
    """The hook for that method. `resolve` is the original, and `self` the `VllmConfig`."""
    transfer = self.kv_transfer_config
    with EMBEDDING_INPUTS:
        if transfer is not None and is_only_consumer(transfer):
            self.kv_transfer_config = None
    try:
        resolve(self)
    finally:
        self.kv_transfer_config = transfer


def is_only_consumer(transfer: Any) -> bool:
    """Returns whether a connector of Hearth is the only one in a `KVTransferConfig` that loads blocks."""
    if transfer.kv_connector != "MultiConnector":
        return bool(transfer.kv_connector_module_path == "hearth.vllm")
    members = transfer.kv_connector_extra_config.get("connectors", ())
    consumers = [member for member in members if member.get("kv_role") != "kv_producer"]
    return [consumer.get("kv_connector_module_path") for consumer in consumers] == ["hearth.vllm"]
