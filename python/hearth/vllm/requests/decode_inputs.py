"""The guards that keep vLLM's frontend from accepting decode engine inputs because of Hearth (INV-HARMLESS).

vLLM treats any engine with a connector as a decode engine, and trusts two inputs that Hearth does not need. With image
embeddings, any client could crash the engine by sending a wrong shape. With `prompt_token_ids` in `kv_transfer_params`, it
could replace a chat's messages, and skip the chat template.

*Source*: `VllmConfig._resolve_mm_embedding_inputs` in vLLM 0.32 and 0.36, and `renderers/online_renderer.py` in 0.36.
"""

from collections.abc import Callable
from typing import Any

from ...patches.entry import exists
from ...patches.table import VLLM_EMBEDDING_INPUTS, VLLM_TOKEN_INPUTS_FLAG
from ...patches.wrapping import Patch, Patches
from .process_guards import EMBEDDING_INPUTS, TOKEN_INPUTS


def hide_hearth_from_token_inputs() -> None:
    """Adds Hearth's connector to those for which vLLM ignores a client's token ids."""
    with TOKEN_INPUTS:
        # A release without the flag accepts the ids with and without a connector.
        if exists(VLLM_TOKEN_INPUTS_FLAG):
            from ..internals.configuration import mark_as_offloading

            mark_as_offloading("HearthConnector")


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
    """Returns whether a Hearth connector is the only one in a `KVTransferConfig` that loads blocks."""
    if transfer.kv_connector != "MultiConnector":
        return bool(transfer.kv_connector_module_path == "hearth.vllm")
    members = transfer.kv_connector_extra_config.get("connectors", ())
    consumers = [member for member in members if member.get("kv_role") != "kv_producer"]
    return [consumer.get("kv_connector_module_path") for consumer in consumers] == ["hearth.vllm"]
