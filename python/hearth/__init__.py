"""Python client for Hearth, the cluster-wide KV cache for LLM inference.

    import hearth

    client = hearth.Client("127.0.0.1:7400", layout=hearth.Layout("llama", dtype="bf16", block_tokens=64))
    client.put_from(hashes, blocks)              # the engine's block hashes, and the memory of each block
    hits = client.get_into(hashes, buffers)      # reads each block directly into its buffer
    hits.prefix                                  # number of leading blocks that need no computation

A store failure never fails a request: every call returns by its deadline, and a store that is slow, full or unavailable
produces cache misses. Only invalid arguments raise exceptions (`hearth.Error`).
"""

from ._hearth import BlockResults, CompletionQueue, Gpu, GpuBlock, GpuCache, Job, Snapshot, process_counters
from .client import Client
from .errors import (
    AccessError,
    BufferError,
    ClosedError,
    ConfigError,
    DeviceError,
    Error,
    RequestError,
)
from .layout import Layout

__all__ = [
    "AccessError",
    "BlockResults",
    "BufferError",
    "Client",
    "ClosedError",
    "CompletionQueue",
    "ConfigError",
    "DeviceError",
    "Error",
    "Gpu",
    "GpuBlock",
    "GpuCache",
    "Job",
    "Layout",
    "RequestError",
    "Snapshot",
    "process_counters",
]
