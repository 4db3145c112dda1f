"""The adapter, used like LMCache's controllers use it, and chunks in its memory format."""

import json
import os
import select
import time
from argparse import Namespace
from collections.abc import Callable
from dataclasses import replace
from typing import Any, TypeVar
from unittest.mock import MagicMock

import torch
from lmcache.lmcache_native import Bitmap
from lmcache.v1.distributed.api import MemoryLayoutDesc, ObjectKey
from lmcache.v1.distributed.config import parse_args
from lmcache.v1.distributed.l2_adapters.config import parse_args_to_l2_adapters_config
from lmcache.v1.distributed.l2_adapters.factory import create_l2_adapter_from_registry
from lmcache.v1.distributed.storage_manager import StorageManager
from lmcache.v1.memory_management import MemoryObj, MemoryObjMetadata, TensorMemoryObj
from lmcache.v1.platform import consume_fd

SHAPE = torch.Size([2, 4, 64, 256])
"""Shape of a chunk: K and V, layers, tokens, values per token."""
LAYOUT = MemoryLayoutDesc([SHAPE], [torch.bfloat16])
TIMEOUT_S = 90
LONG_TIMEOUTS = {"lookup_timeout_ms": 60_000, "load_timeout_ms": 60_000, "save_timeout_ms": 60_000}
"""Timeouts that a busy machine does not exceed."""

Result = TypeVar("Result")


def adapter_config(addr: list[str], **params: Any) -> dict[str, Any]:
    """Returns the value of `--l2-adapter` for Hearth."""
    params = {"addr": addr, "revision": "tests"} | params
    return {"type": "plugin", "module_path": "hearth.lmcache", "class_name": "HearthL2Adapter", "adapter_params": params}


def new_storage(*flags: str) -> StorageManager:
    """Returns the part of a server that owns its memory and its adapters."""
    return StorageManager(parse_args(["--l1-size-gb", "0.02", "--no-l1-use-lazy", "--eviction-policy", "LRU", *flags]))


def clear_servers() -> None:
    """Clears a server, which all adapters in this process take for their own."""
    idle_status = {"store_controllers": {}, "prefetch_controller": {"load_phase_count": 0}}
    StorageManager.clear(MagicMock(report_status=lambda: idle_status))


def new_keys(count: int) -> list[ObjectKey]:
    """Returns new unique keys."""
    return [ObjectKey(os.urandom(32), "a/model", 0x01000100) for _ in range(count)]


def new_chunks(count: int, layout: MemoryLayoutDesc = LAYOUT) -> list[MemoryObj]:
    """Returns chunks with random bytes."""
    size = sum(shape.numel() * dtype.itemsize for shape, dtype in zip(layout.shapes, layout.dtypes, strict=True))
    chunks = []
    for _ in range(count):
        memory = torch.frombuffer(bytearray(os.urandom(size)), dtype=torch.uint8)
        meta = MemoryObjMetadata(layout.shapes[0], layout.dtypes[0], 0, size, 1, shapes=layout.shapes, dtypes=layout.dtypes)
        chunks.append(TensorMemoryObj(memory, meta, None))
    return chunks


def content(chunks: list[MemoryObj]) -> list[bytes]:
    """Returns the bytes of each chunk."""
    return [bytes(chunk.byte_array) for chunk in chunks]


class Adapter:
    """An adapter that LMCache has created from a configuration."""

    def __init__(self, adapter_config: dict[str, Any]) -> None:
        (config,) = parse_args_to_l2_adapters_config(Namespace(l2_adapter=[json.dumps(adapter_config)])).adapters
        self.inner = create_l2_adapter_from_registry(config)

    def store(self, keys: list[ObjectKey], chunks: list[MemoryObj]) -> bool:
        """Stores chunks, and returns whether all are stored."""
        task = self.inner.submit_store_task(keys, chunks)
        stored = self._wait(self.inner.get_store_event_fd(), lambda: self.inner.pop_completed_store_tasks().get(task))
        return stored.is_successful()

    def lookup(self, keys: list[ObjectKey], layout: MemoryLayoutDesc = LAYOUT) -> list[bool]:
        """Returns which chunks are stored."""
        task = self.inner.submit_lookup_and_lock_task(keys, {0: layout})
        bitmap = self._wait(self.inner.get_lookup_and_lock_event_fd(), lambda: self.inner.query_lookup_and_lock_result(task))
        found = _bools(bitmap, len(keys))
        self.inner.submit_unlock([key for key, is_found in zip(keys, found, strict=True) if is_found])
        return found

    def load(self, keys: list[ObjectKey], chunks: list[MemoryObj]) -> list[bool]:
        """Loads chunks, and returns which were loaded."""
        task = self.inner.submit_load_task(keys, chunks)
        bitmap = self._wait(self.inner.get_load_event_fd(), lambda: self.inner.query_load_result(task))
        return _bools(bitmap, len(keys))

    def wait_for_epochs(self) -> None:
        """Waits until a node has reported the purge epochs. Before that, the adapter neither stores nor loads."""
        self.inner._chunks._models._watcher.first_answer.result(TIMEOUT_S)

    def set_timeouts(self, **timeouts_ms: int) -> None:
        """Changes timeouts, so that a test can store its chunks before short timeouts apply."""
        chunks = self.inner._chunks
        chunks._settings = replace(chunks._settings, **timeouts_ms)

    def close(self) -> None:
        """Closes the adapter."""
        self.inner.close()

    def _wait(self, event_fd: int, poll_result: Callable[[], Result | None]) -> Result:
        poller = select.poll()
        deadline = time.monotonic() + TIMEOUT_S
        poller.register(event_fd, select.POLLIN)
        while time.monotonic() < deadline:
            if poller.poll(1_000):
                consume_fd(event_fd)
                result = poll_result()
                if result is not None:
                    return result
        raise AssertionError("the adapter did not signal the end of the job")


def _bools(bitmap: Bitmap, count: int) -> list[bool]:
    return [bitmap.test(index) for index in range(count)]
