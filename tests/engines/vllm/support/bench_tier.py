"""Benchmark: transfers of chunks between the memory of vLLM's tiering manager and a node, compared with copies.

Run it with the Python, `HEARTHD` and `PYTHONPATH` of `make test SUITE=vllm`. Add the folder `without_engine` to that path.

One engine loads the chunks that another one has stored. Every byte is verified. The output has the medians and their
ratio.
"""

import os
import statistics
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import test_tier
from vllm.v1.kv_offload.base import ReqContext

from hearth_testkit import start_node

CHUNK_BYTES = 1 << 20
CHUNKS = 64
ROUNDS = 9


def measure(addr: str) -> int:
    """Prints the rates. Returns the number of missing or wrong chunks."""
    rates: dict[str, list[float]] = {"store": [], "load": [], "copy": []}
    wrong = 0
    gigabytes = CHUNKS * CHUNK_BYTES / 1e9
    for _ in range(ROUNDS):
        stored = test_tier.chunks(CHUNKS)
        writer = test_tier.Memory([addr], load_timeout_ms=20_000, save_timeout_ms=20_000)
        reader = test_tier.Memory([addr], load_timeout_ms=20_000, save_timeout_ms=20_000)
        began = time.perf_counter()
        writer.store(ReqContext("first"), stored)
        rates["store"].append(gigabytes / (time.perf_counter() - began))

        request = ReqContext("second")
        reader.add(request)
        began = time.perf_counter()
        reader.lookup(request, list(stored))
        rates["load"].append(gigabytes / (time.perf_counter() - began))
        spec = reader.manager.prepare_load(list(stored), request)
        for row, chunk in zip(spec.chunk_ids, stored.values(), strict=True):
            if (reader.rows[row] != chunk).any():
                wrong += 1

        began = time.perf_counter()
        np.copyto(reader.rows, writer.rows)
        rates["copy"].append(gigabytes / (time.perf_counter() - began))
        writer.close()
        reader.close()

    copy = statistics.median(rates["copy"])
    for name in ("store", "load"):
        rate = statistics.median(rates[name])
        print(f"{name}: {rate:5.2f} GB/s, copy {copy:5.2f}, ratio {rate / copy:.2f}")
    return wrong


def main() -> int:
    test_tier.CHUNK_BYTES = CHUNK_BYTES
    test_tier.CHUNKS = CHUNKS
    with tempfile.TemporaryDirectory() as folder:
        os.environ["HEARTH_SOCKET_DIR"] = folder
        node = start_node(
            Path(os.environ["HEARTHD"]).resolve(), Path(folder) / "node", host_capacity="2GiB", nvme_capacity="2GiB"
        )
        try:
            wrong = measure(node.addr)
        finally:
            node.kill()
    print(f"{wrong} chunks were wrong")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
