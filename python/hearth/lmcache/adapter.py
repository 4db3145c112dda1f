"""LMCache adapter `HearthL2Adapter`, which receives the data types and shapes of chunks."""

import inspect
from collections.abc import Mapping
from typing import Any

from lmcache.v1.distributed.api import MemoryLayoutDesc, ObjectKey
from lmcache.v1.distributed.l2_adapters.native_connector_l2_adapter import NativeConnectorL2Adapter
from lmcache.v1.memory_management import MemoryObj, MemoryObjMetadata

from ..engine.interface import require_members, require_overrides
from .chunk_client import ChunkClient
from .layout import UNKNOWN_FORMAT, format_of, memory_tags
from .settings import Settings


class HearthL2Adapter(NativeConnectorL2Adapter):
    """Stores chunks in Hearth, and distinguishes them by their data types and shapes.

    The base class tracks LMCache's tasks and locks, and calls a `ChunkClient` with the names and bytes of the chunks.

    `get_usage` reports no capacity, so that LMCache evicts only because of its quotas: Hearth evicts chunks itself.
    """

    def __init__(self, options: Mapping[str, Any], **_unused: Any) -> None:
        """Creates an adapter from the `adapter_params`.

        Raises:
            ConfigError: See `Settings.read` and `ChunkClient`.
        """
        self._chunks = ChunkClient(Settings.read(options))
        super().__init__(self._chunks, memory_tags=memory_tags(), type_name="hearth")

    def submit_store_task(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
        """Starts to store the chunks `objects`, and returns the id of the task, under which LMCache later collects the result.

        The base class passes only names and bytes to the `ChunkClient`, so this supplies the chunks' shapes and data types.
        """
        with self._chunks.with_formats([_chunk_format(chunk) for chunk in objects]):
            return super().submit_store_task(keys, objects)

    def submit_lookup_and_lock_task(self, keys: list[ObjectKey], group_layout_descs: dict[int, MemoryLayoutDesc]) -> int:
        """Starts to look up chunks, and returns the id of the task, under which LMCache later collects the result.

        The chunks are not in memory, so their shapes and data types come from `group_layout_descs`, which has them for each group
        of layers. Hearth locks nothing: a chunk that it evicts before the load is a miss.
        """
        group_formats = {group: format_of(layout.shapes, layout.dtypes) for group, layout in group_layout_descs.items()}
        formats = [group_formats.get(key.object_group_id, UNKNOWN_FORMAT) for key in keys]
        with self._chunks.with_formats(formats):
            return super().submit_lookup_and_lock_task(keys, group_layout_descs)

    def submit_load_task(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
        """Starts to load chunks into `objects`, and returns the id of the task, under which LMCache later collects the result.

        Only chunks that were stored with the shapes and data types of `objects` are found.
        """
        with self._chunks.with_formats([_chunk_format(chunk) for chunk in objects]):
            return super().submit_load_task(keys, objects)

    def report_status(self) -> dict[str, Any]:
        """Returns LMCache's own status, and whether the store is unavailable. LMCache works without the store, so it
        remains healthy.
        """
        return super().report_status() | {"is_unavailable": self._chunks.is_unavailable}


def require_interface() -> None:
    """Checks that this release of LMCache has what `HearthL2Adapter` needs.

    Raises:
        Exception: Something is missing, and the message names it.
    """
    # Imported late, because that module imports the adapters.
    from lmcache.v1.distributed.storage_manager import StorageManager

    # Without this hook, replaced weights would go unnoticed.
    require_members(StorageManager, "clear")
    require_members(ObjectKey, "object_group_id")
    require_members(MemoryLayoutDesc, "shapes", "dtypes")
    require_members(MemoryObj, "metadata")
    require_members(MemoryObjMetadata, "shape", "shapes", "dtype", "dtypes")
    # The constructor has parameters of its own, so only its call of the base class is checked.
    require_overrides(HearthL2Adapter, "__init__")
    inspect.signature(NativeConnectorL2Adapter).bind(None, memory_tags=memory_tags(), type_name="hearth")


def _chunk_format(chunk: MemoryObj) -> str:
    """Returns the shapes and data types of a chunk as text. Its metadata describes either several tensors or a single one."""
    meta = chunk.metadata
    return format_of(meta.shapes or [meta.shape], meta.dtypes or [meta.dtype])
