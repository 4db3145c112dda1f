"""Settings of the LMCache integration."""

from typing import ClassVar

from ..engine.settings import EngineSettings


class Settings(EngineSettings):
    """The settings in `adapter_params`."""

    config_name: ClassVar[str] = "adapter_params"
