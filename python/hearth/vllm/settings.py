"""Settings of the vLLM integration."""

from dataclasses import dataclass
from typing import ClassVar

from ..engine.settings import DeviceSettings


@dataclass(frozen=True)
class Settings(DeviceSettings):
    """The settings of `HearthConnector`, in `kv_connector_extra_config`, and those of `HearthTier`, in `secondary_tiers`."""

    config_name: ClassVar[str] = "kv_connector_extra_config"
