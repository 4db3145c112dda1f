"""The distinction between media that vLLM has hashed and media that a caller has named (INV-SAME).

vLLM hashes blocks with an identifier of each image, audio or video. A caller can choose it, with `uuid` or `mm_hashes`, and
can imitate a hash. vLLM then uses whatever it has cached under that name, even if the request has other content. A request
therefore shares only the tokens before its first named item.

Only the frontend knows where an identifier comes from, and passes that to the scheduler in a header of the request. The
identifiers stay unchanged, because routers and separate encoders rely on them.
"""

import re
import sys
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from threading import Lock
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from vllm.config import VllmConfig
from vllm.v1.request import Request

from ...engine.interface import Guard, require_parameters
from ...engine.reports.causes import CauseEnds, EngineProblem
from ...engine.reports.reporter import EngineReporter
from ..internals.configuration import numbers_media
from ..internals.owners import frontend_classes

HEADER = "hearth-media"
"""The entry of a request's `trace_headers` that has `HASHED` or `NAMED` for each item. No HTTP client can set it."""
HASHED = "h"
NAMED = "n"
ALL_TOKENS = sys.maxsize
"""The result of `shared_tokens` for a request without named media."""
NAME_BITS = 1 << 27
"""Size of the filter of names, which takes 16 MiB. After a million names, it takes 0.7% of all hashes for names."""
NAMES_MAX = NAME_BITS // 20
"""Number of names above which the filter is reported, because it takes 5% of all hashes for names."""
DIGEST = re.compile("[0-9a-f]{64}")
"""Occurs in every identifier that vLLM derives from content. A name without it imitates none, and needs no space."""
RECENT_HASHES_MAX = 1 << 15
"""Limit of the items between their hashing and the start of their requests. Older ones count as named."""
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


class FrontendMedia:
    """Records which identifiers a frontend has computed from content. Thread-safe."""

    def __init__(self) -> None:
        self._names = CallerNames()
        # The keys are the addresses of the strings. A hash that a caller sends is an equal string, but another object.
        self._hashes: OrderedDict[int, str] = OrderedDict()

    def record_names(self, names: Mapping[str, Any]) -> None:
        """Records a prompt's `multi_modal_uuids` before vLLM processes it. Even a refused prompt can fill vLLM's cache."""
        for of_modality in names.values():
            for name in _as_list(of_modality):
                if name is not None:
                    self._names.add(name)

    def record_hashes(self, names: Mapping[str, Any], identifiers: Mapping[str, Sequence[str]]) -> None:
        """Records the `identifiers` that vLLM has derived for a prompt with these `multi_modal_uuids`, both by modality."""
        has_names = any(name is not None for of_modality in names.values() for name in _as_list(of_modality))
        for modality, of_modality in identifiers.items():
            given_names = _as_list(names.get(modality))
            # A model may split or regroup its items, so that any of them may derive from a name.
            are_aligned = len(given_names) == len(of_modality)
            for index, identifier in enumerate(of_modality):
                is_named = given_names[index] is not None if are_aligned else has_names
                if is_named:
                    self._names.add(identifier)
                else:
                    self._hashes[id(identifier)] = identifier
        while len(self._hashes) > RECENT_HASHES_MAX:
            self._hashes.popitem(last=False)

    def add_header(self, request: Any) -> None:
        """Adds `HEADER` to an `EngineCoreRequest` with media."""
        if not request.mm_features:
            return
        for feature in request.mm_features:
            if id(feature.mm_hash) not in self._hashes:
                self._names.add(feature.mm_hash)
        kinds = "".join(NAMED if feature.mm_hash in self._names else HASHED for feature in request.mm_features)
        request.trace_headers = {**(request.trace_headers or {}), HEADER: kinds}


def observe_frontend() -> None:
    """Wraps the methods in which vLLM's frontend identifies media and builds requests, once in a process."""
    guard = Guard("vLLM", consequence="shares prompts only up to their first image")
    with guard:
        renderer_class, processor_class = frontend_classes()
        process_media = renderer_class._process_multimodal
        build_request = processor_class.process_inputs
        if build_request.__module__ == __name__:
            return
        media = FrontendMedia()

        def process_and_record(self: Any, prompt: Any, mm_data: Any, mm_uuids: Any, *args: Any, **kwargs: Any) -> Any:
            with guard:
                media.record_names(mm_uuids or {})
            inputs = process_media(self, prompt, mm_data, mm_uuids, *args, **kwargs)
            with guard:
                if not numbers_media(self.config):
                    media.record_hashes(mm_uuids or {}, inputs["mm_hashes"])
            return inputs

        def build_with_header(*args: Any, **kwargs: Any) -> Any:
            request = build_request(*args, **kwargs)
            # After an error, a name may be unrecorded.
            if not guard.has_failed:
                with guard:
                    media.add_header(request)
            return request

        require_parameters("BaseRenderer._process_multimodal", process_media, process_and_record)
        renderer_class._process_multimodal = process_and_record
        processor_class.process_inputs = build_with_header


class SharedTokens(NamedTuple):
    """A result of `shared_tokens`, and the counts for which it is valid."""

    tokens: int
    item_count: int
    name_changes: int


_encoder_names = CallerNames()
"""The names in the cache of the encoder, which serves the requests of all frontends."""
_adapter_paths: dict[str, str] = {}
"""The path of the first LoRA adapter that has used each prefix of identifiers."""
_shared_tokens: WeakKeyDictionary[Request, SharedTokens] = WeakKeyDictionary()


def record_media(request: Request, config: VllmConfig, reporter: EngineReporter) -> None:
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


def shared_tokens(request: Request) -> int:
    """Returns the number of a request's leading tokens that may be loaded and saved, and records its names.

    The number falls if another request uses the hash of one of its items as a name.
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


def with_media_cause(causes: CauseEnds, request: Request) -> CauseEnds:
    """Extends the `causes` of a request's computed tokens, so that those after a named item count as not allowed."""
    return [*causes, ("not_stored", shared_tokens(request)), ("not_allowed", ALL_TOKENS)]


def _reuses_adapter_name(request: Request, feature: Any) -> bool:
    """Returns whether the encoder may have cached an item for another LoRA adapter. vLLM 0.32 separates these only by name."""
    if request.lora_request is None or feature.identifier == feature.mm_hash:
        return False
    prefix = feature.identifier.removesuffix(feature.mm_hash)
    first_path = _adapter_paths.setdefault(prefix, request.lora_request.path)
    return first_path != request.lora_request.path


def _as_list(names: str | Sequence[str | None] | None) -> Sequence[str | None]:
    return [names] if isinstance(names, str) else names or []
