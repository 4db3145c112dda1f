"""vLLM integration settings."""

from dataclasses import dataclass
from typing import ClassVar

from ..engine.settings import DeviceSettings


@dataclass(frozen=True)
class Settings(DeviceSettings):
    """Settings for `HearthConnector`, in `kv_connector_extra_config`, and for `HearthTier`, in `secondary_tiers`."""

    config_name: ClassVar[str] = "kv_connector_extra_config"
