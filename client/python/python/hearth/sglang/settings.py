"""Settings of the SGLang integration."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Self

from ..engine.segments import SEGMENT_TOKENS
from ..engine.settings import EngineSettings
from ..errors import ConfigError

SGLANG_KEYS = {"allocator", "backend_name", "class_name", "file_storage_path", "interface_v1", "module_path"}
"""Keys in the same configuration that belong to SGLang."""


@dataclass(frozen=True)
class Settings(EngineSettings):
    """The settings in `--hicache-storage-backend-extra-config`."""

    config_name: ClassVar[str] = "--hicache-storage-backend-extra-config"

    @classmethod
    def read(cls, options: Mapping[str, Any]) -> Self:
        return super().read({name: value for name, value in options.items() if name not in SGLANG_KEYS})


@dataclass(frozen=True)
class LinkerSettings(EngineSettings):
    """The settings in `linker_extra_config` of `--unified-cache-external-linker-config`."""

    staging_bytes: int = 2 << 30
    """Limit of each rank's staging memory for blocks in flight, at most half of it for loads and half for saves. It is
    allocated at the start of the engine."""
    gpu_transport: str = "auto"
    """`auto` uses the GPU transport if the self-test passes at the start, and else the portable path. `portable` always
    lets a CPU and PyTorch copy the blocks."""
    ring_bytes: int = 256 << 20
    """GPU memory of each rank through which the GPU transport passes blocks. It must hold four segments."""
    segment_tokens: int = SEGMENT_TOKENS
    """Usual length of a segment. Shorter ones suit prompts of a few hundred tokens, and need more metadata. Only engines
    with the same length share blocks."""

    config_name: ClassVar[str] = "linker_extra_config"

    def __post_init__(self) -> None:
        if self.gpu_transport not in ("auto", "portable"):
            raise ConfigError(f'gpu_transport in {self.config_name} is {self.gpu_transport!r}; use "auto" or "portable"')
