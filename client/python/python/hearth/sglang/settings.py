"""Settings of the SGLang integration."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Self

from ..engine.settings import EngineSettings
from ..errors import ConfigError

SGLANG_KEYS = {"allocator", "backend_name", "class_name", "file_storage_path", "interface_v1", "module_path"}
"""Keys in the same configuration that belong to SGLang."""


@dataclass(frozen=True)
class Settings(EngineSettings):
    """The settings in `--hicache-storage-backend-extra-config`."""

    kv_events: bool = False
    """Whether nodes publish KV events for this engine's pages. It needs SGLang 1.0 with `--kv-events-config`."""

    config_name: ClassVar[str] = "--hicache-storage-backend-extra-config"

    @classmethod
    def read(cls, options: Mapping[str, Any]) -> Self:
        if not isinstance(kv_events := options.get("kv_events", False), bool):
            raise ConfigError(f"kv_events in {cls.config_name} is {kv_events!r}; use true or false")
        return super().read({name: value for name, value in options.items() if name not in SGLANG_KEYS})
