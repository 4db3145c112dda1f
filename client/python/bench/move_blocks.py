"""Measures puts and gets through a node, next to Mooncake's store and copies to and from shared memory.

    HEARTHD=.../hearthd MOONCAKE=.../python python bench/move_blocks.py

`MOONCAKE` is the Python of an environment with `mooncake-transfer-engine-non-cuda`. Without it, Mooncake is not
measured. All systems move the same bytes in turns, and every block is compared. The results are medians. The CPU time
is that of both ends, in seconds per GB.
"""

import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from multiprocessing import shared_memory
from pathlib import Path

import numpy as np

import hearth

sys.path.append(str(Path(__file__).parents[1] / "tests"))

from mooncake import Mooncake, cpu_seconds
from nodes import Node

BATCH = 64
ROUNDS = 9
SIZES = (1 << 20, 5 << 19)


class Times:
    """Wall time and CPU time of each measured operation."""

    def __init__(self, moved_bytes: int) -> None:
        self._moved = moved_bytes
        self._taken: dict[str, list[tuple[float, float]]] = {}

    def measure(self, name: str, processes: list[int], call: Callable[[], object]) -> None:
        """Measures a call and the CPU time of the given processes."""
        spent, began = cpu_seconds(*processes), time.perf_counter()
        call()
        self.take(name, time.perf_counter() - began, cpu_seconds(*processes) - spent)

    def take(self, name: str, wall: float, spent: float) -> None:
        """Records a call that was measured elsewhere."""
        self._taken.setdefault(name, []).append((wall, spent))

    def print(self) -> None:
        """Prints the medians. The first round is left out, because it connects and touches new memory."""
        size = f"{self._moved / BATCH / 2**20:4.1f} MiB x {BATCH}"
        for name, taken in self._taken.items():
            wall, spent = (statistics.median(column) for column in zip(*taken[1:], strict=True))
            print(f"{size}  {name:32} {self._moved / wall / 1e9:5.2f} GB/s  {spent / self._moved * 1e9:5.2f} CPU s/GB")


def measure(clients: dict[str, hearth.Client], node: Node, mooncake: Mooncake | None, block_bytes: int) -> int:
    """Prints the throughput for blocks of one size. Returns the number of wrong or missing blocks."""
    blocks = np.random.default_rng(block_bytes).integers(0, 255, (BATCH, block_bytes), np.uint8)
    got = np.zeros_like(blocks)
    shared = shared_memory.SharedMemory(create=True, size=blocks.nbytes)
    copy = np.ndarray(blocks.shape, np.uint8, buffer=shared.buf)
    times, ours, wrong = Times(blocks.nbytes), [os.getpid(), node.pid], 0
    if mooncake:
        mooncake.fill(BATCH, block_bytes)
    for _ in range(ROUNDS):
        for transport, client in clients.items():
            keys = [os.urandom(32) for _ in range(BATCH)]
            times.measure(f"Hearth, {transport}, put_from", ours, lambda: client.put_from(keys, blocks))  # noqa: B023
            got[:] = 0
            times.measure(f"Hearth, {transport}, get_into", ours, lambda: client.get_into(keys, got))  # noqa: B023
            wrong += int((got != blocks).any(axis=1).sum())
        if mooncake:
            for name, gets in (("batch_put_from", False), ("batch_get_into", True)):
                wall, spent, lost = mooncake.move(BATCH, gets)
                times.take(f"Mooncake, tcp, {name}", wall, spent)
                wrong += lost
            wrong += mooncake.check()
        times.measure("shared memory, copy in", [os.getpid()], lambda: np.copyto(copy, blocks))
        times.measure("shared memory, copy out", [os.getpid()], lambda: np.copyto(got, copy))
    copy = None
    shared.close()
    shared.unlink()
    times.print()
    return wrong


def main() -> int:
    """Returns the exit status: 0 if every block was read as it was put."""
    wrong = 0
    with tempfile.TemporaryDirectory() as folder:
        os.environ["HEARTH_SOCKET_DIR"] = folder
        node = Node(Path(os.environ["HEARTHD"]), Path(folder) / "node", host_capacity="1GiB", nvme_capacity="0")
        mooncake = None
        try:
            if python := os.environ.get("MOONCAKE"):
                mooncake = Mooncake(Path(python), Path(folder))
            clients = {}
            for transport in ("shm", "tcp"):
                os.environ["HEARTH_SOCKET_DIR"] = folder if transport == "shm" else "off"
                clients[transport] = hearth.Client(node.addr, deadline_ms=20_000)
            wrong = sum(measure(clients, node, mooncake, size) for size in SIZES)
        finally:
            node.kill()
            if mooncake:
                mooncake.close()
    print(f"{wrong} blocks were wrong or missing")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
