"""The layout description that the router uses to compute a prompt's keys from its tokens. Pure.

The fields match `EngineLayout` in `engines.proto`, which documents them. Bytes are hex-encoded. A wrong description only
misleads the router, because engines never use the keys that it computes.
"""

from dataclasses import dataclass, field
from typing import Literal

from ...layout import Layout

MODEL_TAG_BYTES = 4
"""Length of the id prefix shared by all layouts with the same `Layout.model`."""


@dataclass(frozen=True)
class PrefixHashing:
    """How the engine hashes prompt tokens."""

    function: Literal["vllm_sha256_cbor", "sglang_sha256"]
    tokens: int
    lookahead_tokens: int = 0
    root: str = ""


@dataclass(frozen=True)
class KeySeries:
    """Keys at regular positions in a prompt."""

    layout_id: str
    tokens: int
    parts: int = 1
    stored_parts: int = 1
    is_checkpoint: bool = False
    is_optional: bool = False
    key_prefix: str = ""
    key_suffix: str = ""


@dataclass(frozen=True)
class EngineLayout:
    """How an engine stores prompts with its current weights. `EngineIdentity` sets the model tag, the weights and the epoch."""

    kind: str
    model_tag: str = ""
    weights: str = ""
    epoch: int = 1
    block_tokens: int = 0
    token_bytes: int = 0
    hashing: PrefixHashing | None = None
    hashing_problem: str = ""
    series: list[KeySeries] = field(default_factory=list)


@dataclass(frozen=True)
class EngineAdapter:
    """A LoRA adapter in a vLLM engine."""

    name: str
    path: str
    id: str


def model_tag_of(layout_model: str) -> bytes:
    """Returns the id prefix shared by all layouts with this `Layout.model`."""
    return Layout(layout_model).id[:MODEL_TAG_BYTES]
