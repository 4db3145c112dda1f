"""Identification of LoRA adapters, whose blocks have the adapter's id as their key prefix.

vLLM's own hashes include only an adapter's name and path. After the adapter at a path was replaced, it is unknown which
version a block was computed with: vLLM reads the files again at any time, and its prefix cache keeps blocks from the old
version. From then on, the path has a random id, and the engine shares its blocks with no other.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from vllm.lora.request import LoRARequest
from vllm.v1.request import Request

from ...engine.reports.layouts import EngineAdapter
from ...engine.weights import adapter_id

ID_BYTES = 16
"""Length of an adapter's id."""
REPORTED_ADAPTERS_MAX = 128
"""Number of the most recently used adapters whose blocks the router can find."""


@dataclass
class Adapter:
    """What this process knows about the adapter at one path."""

    version: tuple[tuple[str, int], ...] | None
    """The last change time for each file in the adapter's directory; `None` if it has no directory."""
    id: bytes = b""
    is_digest: bool = False
    """Whether `id` is the digest of its files."""

    def make_unknown(self) -> None:
        """Gives the adapter a new random id."""
        self.id = os.urandom(ID_BYTES)
        self.is_digest = False


_adapters: dict[str, Adapter] = {}
"""The adapters by their paths."""
_paths_by_number: dict[int, str] = {}
"""The path of each adapter by its number in the engine."""
_paths_by_name: dict[str, str] = {}
"""The paths of the recently used adapters, the latest last."""
_ids_by_request: WeakKeyDictionary[Request, bytes] = WeakKeyDictionary()
"""The last result of `adapter_of` for each request with an adapter."""


def adapter_of(request: Request) -> bytes:
    """Returns the request's LoRA adapter id, which is its key prefix; empty if the request has no adapter.

    The first call for a path reads the adapter's files. This never raises, because vLLM would exit.
    """
    if request.lora_request is None:
        return b""
    adapter = _identify(request.lora_request)
    _ids_by_request[request] = adapter.id
    return adapter.id


def has_adapter(request: Request, adapter: bytes) -> bool:
    """Returns whether a request's LoRA adapter still has the id `adapter`, which `adapter_of` has returned earlier.

    If it does not, the adapter may have been replaced, and the request's blocks must not be stored under that id.
    """
    return request.lora_request is None or _adapters[request.lora_request.path].id == adapter


def was_adapter_replaced(request: Request) -> bool:
    """Checks a request's LoRA adapter files, and returns whether the adapter id has changed since `adapter_of`.

    Call this after blocks are computed and before they are stored, because the workers may read the files in any step.
    """
    if request.lora_request is None:
        return False
    return _adapter_at(request.lora_request.path).id != _ids_by_request.get(request)


def add_adapter(lora: LoRARequest, load: Callable[[], Any]) -> Any:
    """Runs `load`, vLLM's call that makes the workers load a LoRA adapter, and returns its result.

    This also digests the adapter's files, so that its first request does not have to. The adapter gets a new random id if its
    files cannot be identified or have changed during the load.
    """
    # Without a directory, the workers first download the files.
    version_before_load = _version(lora.path)
    result = load()
    adapter = _identify(lora)
    has_changed_during_load = version_before_load is not None and version_before_load != adapter.version
    # Without a digest, nothing shows whether this load has brought the same weights as an earlier load of the path.
    if not adapter.is_digest or has_changed_during_load:
        adapter.make_unknown()
    return result


def forget_adapter_number(number: int) -> None:
    """Records that the engine has removed an adapter, so that its number may be used for another one."""
    _paths_by_number.pop(number, None)


def forget_unknown_adapters() -> None:
    """Gives a new random id to each adapter that is not identified by its files, such as one that a trainer passes as tensors.

    This is called when the engine's caches are reset, because such an adapter may have been replaced without any other sign.
    """
    for adapter in _adapters.values():
        if not adapter.is_digest:
            adapter.make_unknown()


def list_adapters() -> list[EngineAdapter]:
    """Returns the recently used adapters with their current ids. Any thread may call this."""
    # The engine's thread may change the dictionary meanwhile.
    paths_by_name = _paths_by_name.copy()
    return [EngineAdapter(name, path, _adapters[path].id.hex()) for name, path in paths_by_name.items()]


def _identify(lora: LoRARequest) -> Adapter:
    """Returns what is known about the adapter that vLLM's `lora` names, and records its number and its name in the engine.

    If that number has so far stood for another path, one of the two adapters gets a new random id, because the workers may
    compute it with the other's weights.
    """
    former_path = _paths_by_number.get(lora.lora_int_id, lora.path)
    _paths_by_number[lora.lora_int_id] = lora.path
    adapter = _adapter_at(lora.path)
    _record_use(lora)

    if former_path != lora.path:
        # The workers know adapters only by number. With `load_inplace`, the new weights replace those of the former path. Without
        # it, the workers keep the former weights for the new path.
        if lora.load_inplace:
            _adapters[former_path].make_unknown()
        else:
            adapter.make_unknown()
    return adapter


def _record_use(lora: LoRARequest) -> None:
    """Marks an adapter as the most recently used one for `list_adapters`, and drops the oldest beyond `REPORTED_ADAPTERS_MAX`."""
    # A dictionary keeps insertion order, so only a new entry moves to the end.
    _paths_by_name.pop(lora.name, None)
    _paths_by_name[lora.name] = lora.path
    if len(_paths_by_name) > REPORTED_ADAPTERS_MAX:
        oldest_name = next(iter(_paths_by_name))
        del _paths_by_name[oldest_name]


def _adapter_at(path: str) -> Adapter:
    """Returns the adapter at a path. The first call digests its files. Whenever they have changed since, the adapter gets a
    new random id.
    """
    version = _version(path)
    adapter = _adapters.get(path)
    if adapter is None:
        digest = adapter_id(path)
        if digest is None:
            adapter = Adapter(version, os.urandom(ID_BYTES), is_digest=False)
        else:
            adapter = Adapter(version, bytes.fromhex(digest), is_digest=True)
        _adapters[path] = adapter
    elif adapter.version != version:
        # A new digest would be wrong, because the workers and vLLM's prefix cache may still have the previous version.
        adapter.version = version
        adapter.make_unknown()
    return adapter


def _version(path: str) -> tuple[tuple[str, int], ...] | None:
    """Returns a value that changes whenever a file in an adapter's directory does; `None` if the directory cannot be read.

    The value holds each file's name and last change time.
    """
    try:
        folder = Path(os.path.expanduser(path))
        change_times = [(file.name, file.stat().st_ctime_ns) for file in folder.iterdir()]
    except (OSError, ValueError):
        return None
    return tuple(sorted(change_times))
