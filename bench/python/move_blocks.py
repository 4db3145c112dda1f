"""Measures puts and gets through a node, next to Mooncake's store and copies to and from shared memory.

    make bench-python

The variable `MOONCAKE` is the Python of an environment with `mooncake-transfer-engine-non-cuda`. Without it, Mooncake is not
measured. All systems move the same bytes in turns, and every block is compared. The results are medians. The CPU time
is that of both ends, in seconds per GB.
"""

import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing import shared_memory
from pathlib import Path

import numpy as np
from mooncake import Mooncake, cpu_seconds

import hearth
from hearth_testkit import Node, start_node

BATCH = 64
"""Blocks in one call."""
ROUNDS = 9
SIZES = (1 << 20, 5 << 19)
"""Sizes of a block: 1 MiB and 2.5 MiB."""


@dataclass(frozen=True)
class Sample:
    """The cost of one call."""

    wall_s: float
    cpu_s: float


class Times:
    """Wall time and CPU time of each measured operation."""

    def __init__(self, batch_bytes: int) -> None:
        self._batch_bytes = batch_bytes
        self._samples: dict[str, list[Sample]] = {}

    @contextmanager
    def measure(self, name: str, processes: list[int]) -> Iterator[None]:
        """Measures the duration of a `with` block, and the CPU time of the given processes during it."""
        cpu_before_s = cpu_seconds(*processes)
        began = time.perf_counter()
        yield
        wall_s = time.perf_counter() - began
        self.record(name, wall_s, cpu_seconds(*processes) - cpu_before_s)

    def record(self, name: str, wall_s: float, cpu_s: float) -> None:
        """Records one call of the operation `name`."""
        self._samples.setdefault(name, []).append(Sample(wall_s, cpu_s))

    def print(self) -> None:
        """Prints the medians. The first round is left out, because it connects and touches new memory."""
        block_mib = self._batch_bytes / BATCH / 2**20
        for name, samples in self._samples.items():
            wall_s = statistics.median(sample.wall_s for sample in samples[1:])
            cpu_s = statistics.median(sample.cpu_s for sample in samples[1:])
            gb_per_s = self._batch_bytes / wall_s / 1e9
            cpu_s_per_gb = cpu_s / self._batch_bytes * 1e9
            print(f"{block_mib:4.1f} MiB x {BATCH}  {name:32} {gb_per_s:5.2f} GB/s  {cpu_s_per_gb:5.2f} CPU s/GB")


def measure(clients: dict[str, hearth.Client], node: Node, mooncake: Mooncake | None, block_bytes: int) -> int:
    """Prints the throughput for blocks of one size. Returns the number of wrong or missing blocks."""
    blocks = np.random.default_rng(block_bytes).integers(0, 255, (BATCH, block_bytes), np.uint8)
    received = np.zeros_like(blocks)
    shared = shared_memory.SharedMemory(create=True, size=blocks.nbytes)
    shared_blocks = np.ndarray(blocks.shape, np.uint8, buffer=shared.buf)
    times = Times(blocks.nbytes)
    both_ends = [os.getpid(), node.pid]
    wrong_blocks = 0
    if mooncake:
        mooncake.fill(BATCH, block_bytes)

    for _ in range(ROUNDS):
        for transport, client in clients.items():
            keys = [os.urandom(32) for _ in range(BATCH)]
            with times.measure(f"Hearth, {transport}, put_from", both_ends):
                client.put_from(keys, blocks)
            received[:] = 0
            with times.measure(f"Hearth, {transport}, get_into", both_ends):
                client.get_into(keys, received)
            is_block_wrong = (received != blocks).any(axis=1)
            wrong_blocks += int(is_block_wrong.sum())
        if mooncake:
            wrong_blocks += measure_mooncake(mooncake, times)
        with times.measure("shared memory, copy in", [os.getpid()]):
            np.copyto(shared_blocks, blocks)
        with times.measure("shared memory, copy out", [os.getpid()]):
            np.copyto(received, shared_blocks)

    # The array must not outlive the memory that it refers to.
    del shared_blocks
    shared.close()
    shared.unlink()
    times.print()
    return wrong_blocks


def measure_mooncake(mooncake: Mooncake, times: Times) -> int:
    """Measures one put and one get. Returns the number of wrong blocks."""
    put = mooncake.move(BATCH, gets=False)
    times.record("Mooncake, tcp, batch_put_from", put.wall_s, put.cpu_s)
    get = mooncake.move(BATCH, gets=True)
    times.record("Mooncake, tcp, batch_get_into", get.wall_s, get.cpu_s)
    return put.wrong_blocks + get.wrong_blocks + mooncake.check()


def main() -> int:
    """Returns the exit status: 0 if every block was read as it was put."""
    wrong_blocks = 0
    with tempfile.TemporaryDirectory() as folder:
        os.environ["HEARTH_SOCKET_DIR"] = folder
        node = start_node(Path(os.environ["HEARTHD"]), Path(folder) / "node", host_capacity="1GiB", nvme_capacity="0")
        mooncake = None
        try:
            if python := os.environ.get("MOONCAKE"):
                mooncake = Mooncake(Path(python), Path(folder))
            clients = {}
            for transport in ("shm", "tcp"):
                os.environ["HEARTH_SOCKET_DIR"] = folder if transport == "shm" else "off"
                clients[transport] = hearth.Client(node.addr, deadline_ms=20_000)
            for block_bytes in SIZES:
                wrong_blocks += measure(clients, node, mooncake, block_bytes)
        finally:
            node.kill()
            if mooncake:
                mooncake.close()
    print(f"{wrong_blocks} blocks were wrong or missing")
    return 1 if wrong_blocks else 0


if __name__ == "__main__":
    sys.exit(main())
