"""Benchmark: transfers of pages between SGLang's memory and a node, compared with copies within that memory.

Run it with the Python, `HEARTHD` and `PYTHONPATH` of `make test SUITE=sglang`.

Both transfer the same bytes in turns. Every page is verified. The output has the medians and their ratio.
"""

import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
from engine import Engine, hashes_of
from models import PAGE_TOKENS
from sglang.srt.mem_cache.hicache_storage import PoolName
from sglang.srt.mem_cache.pool_host import HostKVCache

from hearth_testkit import start_node

PAGES = 64
ROUNDS = 9


def measure_seconds(call: Callable[..., object], *arguments: object) -> float:
    """Returns the duration of a call."""
    began = time.perf_counter()
    call(*arguments)
    return time.perf_counter() - began


def memory_at(pool: HostKVCache, indices: torch.Tensor) -> np.ndarray:
    """Returns a view of the bytes of consecutive tokens in a pool."""
    memory = pool.kv_buffer.view(torch.uint8).numpy()
    return memory[:, int(indices[0]) : int(indices[-1]) + 1]


def measure(addr: str, transport: str) -> int:
    """Prints the rates of one transport. Returns the number of missing or wrong pages."""
    engine = Engine([addr], "large", revision="bench", load_timeout_ms=20_000, save_timeout_ms=20_000)
    storage = engine.controller.storage_backend
    pool = engine.pools[PoolName.KV]
    source_indices = pool.alloc(PAGES * PAGE_TOKENS)
    target_indices = pool.alloc(PAGES * PAGE_TOKENS)
    source = memory_at(pool, source_indices)
    target = memory_at(pool, target_indices)
    source[:] = np.random.default_rng(1).integers(0, 255, source.shape, np.uint8)

    seconds: dict[str, list[float]] = {"set": [], "get": [], "copy": []}
    wrong = 0
    for _ in range(ROUNDS):
        hashes = hashes_of(random.choices(range(100_000), k=PAGES * PAGE_TOKENS))
        seconds["set"].append(measure_seconds(storage.batch_set_v1, hashes, source_indices))
        seconds["copy"].append(measure_seconds(np.copyto, target, source))
        target[:] = 0
        seconds["get"].append(measure_seconds(storage.batch_get_v1, hashes, target_indices))
        # *Shape*: K and V, pages, bytes.
        differences = (source != target).reshape(2, PAGES, -1)
        wrong += int(differences.any(axis=(0, 2)).sum())

    # Ignore the first round, which connects.
    rates = {name: source.nbytes / statistics.median(taken[1:]) / 1e9 for name, taken in seconds.items()}
    for name in ("set", "get"):
        print(
            f"{transport} {source.nbytes / PAGES / 2**20:.1f} MiB x {PAGES}  {name}: {rates[name]:5.2f} GB/s, "
            f"copy {rates['copy']:5.2f}, ratio {rates[name] / rates['copy']:.2f}"
        )
    engine.close()
    return wrong


def main() -> int:
    """Returns the exit status: 0 if every page was loaded unchanged."""
    wrong = 0
    with tempfile.TemporaryDirectory() as folder:
        os.environ["HEARTH_SOCKET_DIR"] = folder
        node = start_node(Path(os.environ["HEARTHD"]), Path(folder) / "node", host_capacity="1GiB", nvme_capacity="0")
        try:
            for transport in ("shm", "tcp"):
                os.environ["HEARTH_SOCKET_DIR"] = folder if transport == "shm" else "off"
                wrong += measure(node.addr, transport)
        finally:
            node.kill()
    print(f"{wrong} pages were wrong or missing")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
