"""The distinction between media that vLLM has hashed and media that a caller has named (INV-SAME).

vLLM hashes blocks with an identifier for each image, audio or video. A caller can choose it, with `uuid` or `mm_hashes`, and
can imitate a hash. vLLM then uses whatever it has cached under that name, even if the request has other content. A request
therefore shares only the tokens before its first named item.

Only the frontend knows where an identifier comes from, and passes that to the scheduler in a request header
(`frontend_media`). The identifiers stay unchanged, because routers and separate encoders rely on them.
"""

import re
import sys
from threading import Lock
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary

from ...engine.reports.causes import CauseEnds, EngineProblem
from ...engine.reports.reporter import EngineReporter

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.request import Request

HEADER = "hearth-media"
"""The entry of a request's `trace_headers` that has `HASHED` or `NAMED` for each item. No HTTP client can set it."""
HASHED = "h"
NAMED = "n"
ALL_TOKENS = sys.maxsize
"""The result of `shared_tokens` for a request without named media."""
NAME_BITS = 1 << 27
"""Size of the name filter, which takes 16 MiB. After a million names, it mistakes 0.7% of hashes for names."""
NAMES_MAX = NAME_BITS // 20
"""Name count above which the filter is reported, because it then mistakes 5% of hashes for names."""
DIGEST = re.compile("[0-9a-f]{64}")
"""Occurs in every identifier that vLLM derives from content. A name without it imitates none, and needs no space."""
UNOBSERVED_FRONTEND = EngineProblem(
    "sharing",
    "it shares prompts only up to their first image, because Hearth cannot see whether its frontend hashes media",
    "use vLLM's frontend in Python, and look for warnings from Hearth in its log",
)
MANY_NAMES = EngineProblem(
    "sharing",
    "it has received millions of ids for images that look like hashes, and now takes some other images for named ones too",
    "restart the engine, and let clients omit `uuid` or send one with fewer than 64 hexadecimal digits",
)


class CallerNames:
    """A Bloom filter of the identifiers that callers have chosen. It never forgets one, because vLLM's caches may keep it."""

    def __init__(self) -> None:
        self.changes = 0
        self._bits = bytearray()
        self._lock = Lock()

    def add(self, name: str) -> None:
        """Adds a name. Thread-safe."""
        with self._lock:
            if name in self:
                return
            if not self._bits:
                self._bits = bytearray(NAME_BITS // 8)
            index, bit = divmod(hash(name) % NAME_BITS, 8)
            self._bits[index] |= 1 << bit
            self.changes += 1

    def __contains__(self, name: str) -> bool:
        if not DIGEST.search(name):
            return True
        index, bit = divmod(hash(name) % NAME_BITS, 8)
        return bool(self._bits and self._bits[index] & (1 << bit))


class SharedTokens(NamedTuple):
    """A `shared_tokens` result, and the counts for which it is valid."""

    tokens: int
    item_count: int
    name_changes: int


_encoder_names = CallerNames()
"""The names in the encoder cache, which serves requests from all frontends."""
_adapter_paths: dict[str, str] = {}
"""The path of the first LoRA adapter that has used each identifier prefix."""
_shared_tokens: WeakKeyDictionary["Request", SharedTokens] = WeakKeyDictionary()


def record_media(request: "Request", config: "VllmConfig", reporter: EngineReporter) -> None:
    """Records the names of a request's media. The scheduler calls this before the request runs."""
    if not request.mm_features:
        return
    # External embeddings may be from other weights or from before a purge, so a hash does not determine them (INV-SAME).
    if config.ec_transfer_config is not None and config.ec_transfer_config.is_ec_consumer:
        for feature in request.mm_features:
            _encoder_names.add(feature.identifier)
    shared_tokens(request)

    is_observed = HEADER in (request.trace_headers or {})
    reporter.set_problem("media", None if is_observed else UNOBSERVED_FRONTEND)
    if _encoder_names.changes > NAMES_MAX:
        reporter.set_problem("names of media", MANY_NAMES)


def shared_tokens(request: "Request") -> int:
    """Returns how many leading request tokens may be loaded and saved, and records the request's media names.

    The count drops if another request uses one of this request's item hashes as a name.
    """
    # In a prompt that mixes tokens and embeddings, vLLM does not hash which of the two each position uses.
    if request.prompt_is_token_ids is not None:
        return 0
    features = request.mm_features
    if not features:
        return ALL_TOKENS
    known = _shared_tokens.get(request)
    if known and known.item_count == len(features) and known.name_changes == _encoder_names.changes:
        return known.tokens

    # Streamed input adds items that the header does not cover.
    kinds = (request.trace_headers or {}).get(HEADER, "").ljust(len(features), NAMED)
    for feature, kind in zip(features, kinds, strict=False):
        if kind != HASHED or _reuses_adapter_name(request, feature):
            _encoder_names.add(feature.identifier)
    offsets = [feature.mm_position.offset for feature in features if feature.identifier in _encoder_names]
    tokens = min(offsets, default=ALL_TOKENS)
    _shared_tokens[request] = SharedTokens(tokens, len(features), _encoder_names.changes)
    return tokens


def with_media_cause(causes: CauseEnds, request: "Request") -> CauseEnds:
    """Extends the `causes` of a request's computed tokens, so that those after a named item count as not allowed."""
    return [*causes, ("not_stored", shared_tokens(request)), ("not_allowed", ALL_TOKENS)]


def _reuses_adapter_name(request: "Request", feature: Any) -> bool:
    """Returns whether the encoder may have cached an item for another LoRA adapter. vLLM 0.32 separates these only by name."""
    if request.lora_request is None or feature.identifier == feature.mm_hash:
        return False
    prefix = feature.identifier.removesuffix(feature.mm_hash)
    first_path = _adapter_paths.setdefault(prefix, request.lora_request.path)
    return first_path != request.lora_request.path
