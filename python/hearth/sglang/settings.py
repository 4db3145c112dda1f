"""SGLang integration settings."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Self

from ..engine.settings import DeviceSettings, EngineSettings

SGLANG_KEYS = {"allocator", "backend_name", "class_name", "file_storage_path", "interface_v1", "module_path"}
"""Keys in the same configuration that belong to SGLang."""


@dataclass(frozen=True)
class Settings(EngineSettings):
    """The settings in `--hicache-storage-backend-extra-config`."""

    config_name: ClassVar[str] = "--hicache-storage-backend-extra-config"

    @classmethod
    def read(cls, options: Mapping[str, Any]) -> Self:
        """Reads Hearth's settings from the backend's extra config, and ignores the keys in it that belong to SGLang."""
        return super().read({name: value for name, value in options.items() if name not in SGLANG_KEYS})


@dataclass(frozen=True)
class LinkerSettings(DeviceSettings):
    """The `linker_extra_config` settings in `--unified-cache-external-linker-config`."""

    config_name: ClassVar[str] = "linker_extra_config"
