"""The names in LMCache that the adapter uses, beyond LMCache's interface for plugins."""

import inspect
from importlib import import_module
from typing import Any

API = "lmcache.v1.distributed.api"
BRIDGE = "lmcache.v1.distributed.l2_adapters.native_connector_l2_adapter"
MEMORY = "lmcache.v1.memory_management"
STORAGE = "lmcache.v1.distributed.storage_manager"

REQUIRED_NAMES = (
    (BRIDGE, "NativeConnectorL2Adapter.__init__.type_name"),
    # The adapter overrides these methods to add the data types and shapes to the keys.
    (BRIDGE, "NativeConnectorL2Adapter.submit_store_task"),
    (BRIDGE, "NativeConnectorL2Adapter.submit_lookup_and_lock_task.group_layout_descs"),
    (BRIDGE, "NativeConnectorL2Adapter.submit_load_task"),
    (BRIDGE, "NativeConnectorL2Adapter.report_status"),
    (API, "ObjectKey.object_group_id"),
    (API, "MemoryLayoutDesc.shapes"),
    (API, "MemoryLayoutDesc.dtypes"),
    (MEMORY, "MemoryObj.metadata"),
    (MEMORY, "MemoryObjMetadata.shape"),
    (MEMORY, "MemoryObjMetadata.shapes"),
    (MEMORY, "MemoryObjMetadata.dtype"),
    (MEMORY, "MemoryObjMetadata.dtypes"),
    # Without this hook, replaced weights would go unnoticed.
    (STORAGE, "StorageManager.clear"),
)
"""Each is a module and a path in it, which may end with a field of a dataclass or a parameter of a method."""

TAG_NAMES = ((API, "MemoryTags"), (API, "MemorySegment.STORAGE"), (API, "MemoryResidency.REMOTE"))
"""Required by releases whose adapters describe their storage with tags: 0.5.7 and newer."""


def find_missing_names() -> list[str]:
    """Returns the names that the adapter needs and the installed release of LMCache lacks."""
    required = [*REQUIRED_NAMES, *TAG_NAMES] if _needs_tags() else REQUIRED_NAMES
    return [f"{module}.{path}" for module, path in required if not _exists(module, path)]


def memory_tags() -> Any | None:
    """Returns the tags that describe Hearth to LMCache; `None` if this release has none."""
    if not all(_exists(module, path) for module, path in TAG_NAMES):
        return None
    api = import_module(API)
    return api.MemoryTags(api.MemorySegment.STORAGE, api.MemoryResidency.REMOTE)


def _needs_tags() -> bool:
    return _exists(BRIDGE, "NativeConnectorL2Adapter.__init__.memory_tags")


def _exists(module: str, path: str) -> bool:
    *parents, name = path.split(".")
    try:
        owner: Any = import_module(module)
        for parent in parents:
            owner = getattr(owner, parent)
    except (ImportError, AttributeError):
        return False
    if inspect.isfunction(owner):
        return name in inspect.signature(owner).parameters
    return hasattr(owner, name) or name in getattr(owner, "__dataclass_fields__", ())
