"""An engine's other connectors, classified by their effect on Hearth.

*Source*: `KVConnectorFactory` in vLLM 0.31 to 0.36.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from ...engine.interface import UnsupportedError

PACKAGE = "hearth.vllm"
"""The `kv_connector_module_path` of Hearth's connectors."""

PREFILL_CONNECTORS = {
    "MoRIIOConnector",
    "MooncakeConnector",
    "MooncakePullConnector",
    "NixlConnector",
    "NixlPullConnector",
    "NixlPushConnector",
}
"""The connectors that only pass prompts from prefill engines to decode engines. `hearth run` has the same list."""

STORE_CONNECTORS = {
    "ExampleConnector",
    "FlexKVConnectorV1",
    "HF3FSKVConnector",
    "LMCacheConnectorV1",
    "LMCacheMPConnector",
    "MooncakeStoreConnector",
    "OffloadingConnector",
    "SimpleCPUOffloadConnector",
    "UMBPStoreConnector",
}
"""The connectors of other caches. Hearth runs beside them, but saves no prompt that they may have delivered."""

EXCLUSIVE_CONNECTORS = {
    "DecodeBenchConnector": "it fills the cache with invented values",
    "ExampleHiddenStatesConnector": "it exports hidden states, which stored blocks do not have",
    "HiSparseConnector": "it moves the pages of running requests between the GPU and host memory",
    "MultiConnector": "it is nested in another MultiConnector",
    "PrefillBenchConnector": "it fills the cache with invented values",
}
"""The connectors beside which Hearth cannot run, each with the reason."""

Connector = Mapping[str, Any]
"""The fields of a `KVTransferConfig`."""


def connectors_of(transfer: Any) -> list[Connector]:
    """Returns the members of a `KVTransferConfig` that is a `MultiConnector`, or else its only connector."""
    if transfer.kv_connector == "MultiConnector":
        return list(transfer.kv_connector_extra_config.get("connectors", ()))
    return [vars(transfer)]


def is_hearth(connector: Connector) -> bool:
    """Returns whether a connector is `HearthConnector`, or the `OffloadingConnector` above `HearthTier`."""
    return connector.get("kv_connector_module_path") == PACKAGE


def check_neighbours(connectors: Iterable[Connector]) -> None:
    """Checks an engine's connectors. Hearth's own connectors always pass.

    Raises:
        UnsupportedError: Hearth cannot run alongside one of them.
    """
    for connector in connectors:
        reason = None if is_hearth(connector) else _reason_against(connector)
        if reason:
            name = connector.get("kv_connector")
            raise UnsupportedError(f"Hearth cannot run beside {name}, because {reason}", "remove that connector to use Hearth")


def _reason_against(connector: Connector) -> str | None:
    name = connector.get("kv_connector", "")
    if name not in PREFILL_CONNECTORS | STORE_CONNECTORS:
        return EXCLUSIVE_CONNECTORS.get(name, "Hearth does not know what it writes to the cache")
    options = connector.get("kv_connector_extra_config", {})
    # vLLM replays windows only if all connectors request that. Hearth does not, because the replay changes responses.
    if options.get("rebuild_sliding_window"):
        return "Hearth would turn its rebuild_sliding_window off"
    if options.get("bidirectional_kv_xfer"):
        return "its bidirectional_kv_xfer delivers blocks from engines with unknown settings"
    return None
