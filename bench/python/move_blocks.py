"""Measures lookups, gets and puts from Rust and from Python on each path, compared with its limit and Mooncake's store.

    make bench-python

For each block size, `hearth-bench fabric` first measures the Rust client and the limits. Then the Python client and Mooncake
alternate. Every call moves about 64 MiB, Hearth's nodes are full, and every block is compared. Rates are medians, and the CPU
time covers both ends. The variable `MOONCAKE` is the Python interpreter in an environment with Mooncake.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from mooncake import Mooncake, Transfer, cpu_seconds

import hearth
from hearth_testkit import Certificates, Node, start_node

BATCH_BYTES = 64 << 20
NODE_BYTES = 1 << 30
ROUNDS = 9
ROUND_LOOKUPS = 10
REPORT_SECONDS = 0.02
"""Time in which a node reports its new blocks to the directory, which counts as CPU time of the call."""
SIZES_KIB = (64, 256, 1_024, 10_240, 32_768)
HEARTHD = Path(os.environ["HEARTHD"])


class HearthStore:
    """A client and its node, with the methods of `Mooncake`."""

    def __init__(self, node: Node, socket_dir: str) -> None:
        os.environ["HEARTH_SOCKET_DIR"] = socket_dir
        self._client = hearth.Client(node.addr, deadline_ms=20_000, tls_dir=node.certificates and node.certificates.engine)
        self._node_pid = node.pid

    def fill(self, count: int, block_bytes: int) -> None:
        """Stores the blocks that gets and lookups use."""
        self._blocks = np.random.default_rng(block_bytes).integers(0, 2**64, (count, block_bytes // 8), np.uint64)
        self._received = np.zeros_like(self._blocks)
        self._stored_keys = [os.urandom(32) for _ in range(count)]
        assert self._client.put_from(self._stored_keys, self._blocks).prefix == count

    def look_up(self) -> float:
        """Looks up the stored blocks, and returns the duration in seconds."""
        started = time.perf_counter()
        prefix = self._client.lookup(self._stored_keys).prefix
        wall_s = time.perf_counter() - started
        assert prefix == len(self._stored_keys)
        return wall_s

    def get(self) -> Transfer:
        """Gets the stored blocks."""
        return self._get(self._stored_keys)

    def put(self) -> Transfer:
        """Puts new blocks, and reads them back afterwards."""
        keys = [os.urandom(32) for _ in self._stored_keys]
        wall_s, cpu_s = self._measure(lambda: self._client.put_from(keys, self._blocks))
        return Transfer(wall_s, cpu_s, self._get(keys).wrong_blocks)

    def _get(self, keys: list[bytes]) -> Transfer:
        self._received[:] = 0
        wall_s, cpu_s = self._measure(lambda: self._client.get_into(keys, self._received))
        return Transfer(wall_s, cpu_s, int((self._received != self._blocks).any(axis=1).sum()))

    def _measure(self, call: Callable[[], object]) -> tuple[float, float]:
        cpu_before_s = cpu_seconds(os.getpid(), self._node_pid)
        started = time.perf_counter()
        call()
        wall_s = time.perf_counter() - started
        time.sleep(REPORT_SECONDS)
        return wall_s, cpu_seconds(os.getpid(), self._node_pid) - cpu_before_s


@dataclass
class Samples:
    """The calls of one system with one block size."""

    lookups_s: list[float] = field(default_factory=list)
    gets: list[Transfer] = field(default_factory=list)
    puts: list[Transfer] = field(default_factory=list)

    def add_round(self, store: HearthStore | Mooncake) -> None:
        self.lookups_s += [store.look_up() for _ in range(ROUND_LOOKUPS)]
        self.gets.append(store.get())
        self.puts.append(store.put())

    def summarize(self, batch_bytes: int) -> dict[str, Any]:
        """Returns the results in the format of `hearth-bench fabric`."""
        summary: dict[str, Any] = {"lookup_us": statistics.median(self.lookups_s) * 1e6}
        for operation, transfers in (("get", self.gets), ("put", self.puts)):
            summary[operation] = {
                "gb_per_s": batch_bytes / 1e9 / statistics.median(transfer.wall_s for transfer in transfers),
                "gb_per_cpu_s": batch_bytes / 1e9 / statistics.mean(transfer.cpu_s for transfer in transfers),
            }
        summary["wrong_blocks"] = sum(transfer.wrong_blocks for transfer in self.gets + self.puts)
        return summary


@contextmanager
def start_stores(folder: Path) -> Iterator[dict[str, HearthStore | Mooncake]]:
    """Yields Mooncake, and a client for each path under the name that `hearth-bench fabric` gives that path."""
    with ExitStack() as stack:
        mooncake = Mooncake(Path(os.environ["MOONCAKE"]), folder)
        stack.callback(mooncake.close)
        stores: dict[str, HearthStore | Mooncake] = {"Mooncake": mooncake}
        for suffix, certificates in (("", None), (" with TLS", Certificates(HEARTHD.with_name("hearth"), folder / "tls"))):
            options = {"host_capacity": f"{NODE_BYTES >> 20}MiB", "nvme_capacity": "0", "flags": [f"--socket-dir={folder}"]}
            node = start_node(HEARTHD, folder / f"node{suffix}", certificates=certificates, **options)
            stack.callback(node.kill)
            stores[f"shm{suffix}"] = HearthStore(node, str(folder))
            stores[f"tcp{suffix}"] = HearthStore(node, "off")
        yield stores


def measure_rust(block_bytes: int, folder: Path) -> list[dict[str, Any]]:
    """Returns the Rust client's results and the limit for each path. Fails if a block is wrong."""
    report = folder / "fabric.json"
    command = [HEARTHD.with_name("hearth-bench"), "fabric", f"--block-bytes={block_bytes}", f"--json={report}"]
    command += [f"--batch-bytes={BATCH_BYTES}", f"--rounds={ROUNDS}"]
    subprocess.run(command, env=os.environ | {"HEARTH_SOCKET_DIR": str(folder)}, check=True, stdout=subprocess.DEVNULL)
    return json.loads(report.read_text())["detail"]["paths"]


def measure_python(block_bytes: int, folder: Path) -> dict[str, dict[str, Any]]:
    """Returns the Python client's results for each path, and Mooncake's results."""
    count = BATCH_BYTES // block_bytes
    with start_stores(folder) as stores:
        samples = {name: Samples() for name in stores}
        for _ in range(NODE_BYTES // (count * block_bytes)):
            stores["shm"].fill(count, block_bytes)
            stores["shm with TLS"].fill(count, block_bytes)
        for store in stores.values():
            store.fill(count, block_bytes)
            # The first round only connects and touches new memory.
            Samples().add_round(store)
        names = list(stores)
        for _ in range(ROUNDS):
            for name in names:
                samples[name].add_round(stores[name])
            names.reverse()
    return {name: each.summarize(count * block_bytes) for name, each in samples.items()}


def print_results(paths: list[dict[str, Any]], python: dict[str, dict[str, Any]]) -> None:
    """Prints a line for each operation and path."""
    mooncake = python["Mooncake"]
    print(f"\nBlocks of {paths[0]['block_bytes'] >> 10} KiB: GB/s (share of the limit, ratio to Mooncake per CPU second)")
    for operation in ("get", "put"):
        print(f"{operation} {'Mooncake':13} {mooncake[operation]['gb_per_s']:5.2f}")
        for path in paths:
            line = f"{operation} {path['path']:13} limit {path['limit_gb_per_s']:5.2f}"
            for language, result in (("Rust", path["hearth"]), ("Python", python[path["path"]])):
                rate = result[operation]["gb_per_s"]
                cpu_ratio = result[operation]["gb_per_cpu_s"] / mooncake[operation]["gb_per_cpu_s"]
                line += f"   {language} {rate:5.2f} ({rate / path['limit_gb_per_s']:.2f}, {cpu_ratio:4.1f})"
            print(line)

    print(f"lookup of {paths[0]['batch_blocks']} keys in microseconds: Mooncake {mooncake['lookup_us']:.0f}")
    for path in paths:
        if path["path"].startswith("tcp"):
            results = {"limit": path["limit"], "Rust": path["hearth"], "Python": python[path["path"]]}
            print(
                f"lookup {path['path']:13}",
                *(f"{name} {result['lookup_us']:.0f}" for name, result in results.items()),
                flush=True,
            )


def main() -> int:
    """Returns the exit status: 0 if every block was read as it was put."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sizes", type=int, nargs="*", default=SIZES_KIB, help="block sizes in KiB")
    wrong_blocks = 0
    for size_kib in parser.parse_args().sizes:
        with tempfile.TemporaryDirectory() as folder:
            paths = measure_rust(size_kib << 10, Path(folder))
            python = measure_python(size_kib << 10, Path(folder))
        print_results(paths, python)
        wrong_blocks += sum(result["wrong_blocks"] for result in python.values())
    print(f"\n{wrong_blocks} blocks were wrong or missing")
    return 1 if wrong_blocks else 0


if __name__ == "__main__":
    sys.exit(main())
