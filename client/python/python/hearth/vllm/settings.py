"""Settings of the vLLM integration."""

from dataclasses import dataclass
from typing import ClassVar

from ..engine.segments import SEGMENT_TOKENS
from ..engine.settings import EngineSettings
from ..errors import ConfigError


@dataclass(frozen=True)
class Settings(EngineSettings):
    """The settings in `kv_connector_extra_config`, and of `HearthTier` in `secondary_tiers`."""

    staging_bytes: int = 2 << 30
    """Limit of each worker's staging memory for blocks in flight, at most half of it for loads and half for saves. It is
    allocated at the start of the engine. While it is full, loads wait, and saves are retried as long as their request
    runs."""
    gpu_transport: str = "auto"
    """`auto` uses the GPU transport if the self-test passes at the start, and else the portable path. `portable` always
    lets a CPU and PyTorch copy the blocks."""
    ring_bytes: int = 256 << 20
    """GPU memory of each worker through which the GPU transport passes blocks. It must hold four segments."""
    segment_tokens: int = SEGMENT_TOKENS
    """Usual length of the connector's segments. Shorter ones suit prompts of a few hundred tokens, and need more metadata.
    Only engines with the same length share blocks."""

    enable_kv_events: bool = False
    """Whether the engine's KV events include the blocks stored in Hearth."""
    locality: str | None = None
    """Locality of the stored blocks in KV events, as seen from the engine: `LOCAL` or `REMOTE`."""

    config_name: ClassVar[str] = "kv_connector_extra_config"

    def __post_init__(self) -> None:
        if self.gpu_transport not in ("auto", "portable"):
            raise ConfigError(f'gpu_transport in {self.config_name} is {self.gpu_transport!r}; use "auto" or "portable"')
