"""The frontend side of `media`, which reports to the scheduler where each item's identifier comes from."""

from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ...patches.table import VLLM_MEDIA
from ...patches.wrapping import Patch, Patches
from ..internals.configuration import numbers_media
from ..internals.owners import frontend_classes
from .media import HASHED, HEADER, NAMED, CallerNames
from .process_guards import MEDIA

RECENT_HASHES_MAX = 1 << 15
"""Maximum items that have been hashed but whose requests have not started. Older ones count as named."""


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


_media = FrontendMedia()


def observe_frontend() -> None:
    """Wraps the methods in which vLLM's frontend identifies media and builds requests, once in a process."""
    with MEDIA:
        renderer_class, processor_class = frontend_classes()
        Patches(
            VLLM_MEDIA,
            Patch(renderer_class, "_process_multimodal", _process_and_record),
            Patch(processor_class, "process_inputs", _build_with_header),
        )


def _process_and_record(
    process: Callable[..., Any], self: Any, prompt: Any, mm_data: Any, mm_uuids: Any, *args: Any, **kwargs: Any
) -> Any:
    """The hook for the method that identifies the media of a prompt. `process` is the original, and `self` the renderer."""
    with MEDIA:
        _media.record_names(mm_uuids or {})
    inputs = process(self, prompt, mm_data, mm_uuids, *args, **kwargs)
    with MEDIA:
        if not numbers_media(self.config):
            _media.record_hashes(mm_uuids or {}, inputs["mm_hashes"])
    return inputs


def _build_with_header(build: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """The hook for the method that builds a request. `build` is the original."""
    request = build(*args, **kwargs)
    # After an error, a name may be unrecorded.
    if not MEDIA.has_failed:
        with MEDIA:
            _media.add_header(request)
    return request


def _as_list(names: str | Sequence[str | None] | None) -> Sequence[str | None]:
    return [names] if isinstance(names, str) else names or []
