"""Settings of the vLLM integration."""

from dataclasses import dataclass
from typing import ClassVar

from ..engine.settings import DeviceSettings


@dataclass(frozen=True)
class Settings(DeviceSettings):
    """The settings of `HearthConnector`, in `kv_connector_extra_config`."""

    config_name: ClassVar[str] = "kv_connector_extra_config"


@dataclass(frozen=True)
class TierSettings(Settings):
    """The settings of `HearthTier`, in `secondary_tiers`."""

    enable_kv_events: bool = False
    """Whether the engine's KV events include the blocks stored in Hearth."""
    locality: str | None = None
    """Locality of the stored blocks in KV events, as seen from the engine: `LOCAL` or `REMOTE`."""
