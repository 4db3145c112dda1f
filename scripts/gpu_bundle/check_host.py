"""Loads by all GPUs of a host at once, as the workers of an engine make them: from the local node, through the host's own
NICs, and from a second host. Each case runs on idle GPUs and beside matrix multiplications.

A case fails if a byte is wrong, if a block is missing, or if a load takes a slower path than the host should have. Rates are
reported and have no limit. `run.sh` starts this program with the modules of `client/python/tests` on its path.
"""

import argparse
import json
import multiprocessing
import os
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from importlib.util import find_spec
from pathlib import Path

from cuda import Driver, Memory
from nodes import Node, free_port

import hearth

RDMA_DEVICES = Path("/sys/class/infiniband")
BLOCK_COUNT = 12
ROUNDS = 5
"""The median of the rounds counts."""
TIMEOUT_SECONDS = 120
CONNECT_SECONDS_MAX = 20
"""Loads use TCP until RDMA has connected."""
FASTER_PATH_SECONDS_MAX = 5
"""A host whose NICs are slow or distant never takes the faster path. The report names the path."""
WITHOUT_SOCKET = {"HEARTH_SOCKET_DIR": "off"}


@dataclass(frozen=True)
class Case:
    """One way to a node."""

    name: str
    addr: str
    transport: str
    path: str
    """The path that the self-test must select, and that all loads must take."""
    faster_path: str | None = None
    """A path that loads may take instead, if the host has it."""
    environment: dict[str, str] = field(default_factory=dict)


@dataclass
class GpuResult:
    """The measurements of one GPU in one case. *Units*: bytes per second."""

    gpu: int
    self_test_rates: dict[str, float] = field(default_factory=dict)
    paths: list[str] = field(default_factory=list)
    """The paths of the last load."""
    idle_rate: float | None = None
    busy_rate: float | None = None
    failure: str | None = None


class CheckFailedError(Exception):
    """A load has not met the expectation."""


class Worker:
    """Blocks in the memory of one GPU, and their client."""

    def __init__(self, ordinal: int, case: Case, block_bytes: int) -> None:
        self._case = case
        self.paths: list[str] = []
        """The paths of the last load."""
        driver = Driver(os.environ["HEARTH_CUDA"], ordinal)
        self.gpu = hearth.Gpu(ordinal, staging_bytes=2 * BLOCK_COUNT * block_bytes)
        self._client = hearth.Client(case.addr, gpu=self.gpu, deadline_ms=1_000 * TIMEOUT_SECONDS)
        self._content = os.urandom(BLOCK_COUNT * block_bytes)
        self._memory = Memory(driver, self._content)
        self._memory.wait()
        allocation = (self._memory.address, self._memory.length, self._memory)
        cache = hearth.GpuCache(self.gpu, [allocation], [(0, 0, 0, block_bytes, block_bytes)])
        self._blocks = cache.blocks(list(range(BLOCK_COUNT)), BLOCK_COUNT)
        self._keys = [os.urandom(32) for _ in self._blocks]

    def prepare(self) -> None:
        """Stores the blocks, runs the probe of the self-test, and waits for the connection that loads will use."""
        if self._client.put_from(self._keys, self._blocks).prefix != BLOCK_COUNT:
            raise CheckFailedError(f"the node {self._case.addr} has not stored the blocks")
        path = self._client.probe_gpu(self._case.transport, self._blocks[0], self._blocks[1], deadline_ms=10_000)
        if path != self._case.path:
            cause = self.gpu.gpudirect_problem or f"the node or this host has no {self._case.transport}"
            raise CheckFailedError(f"the self-test has selected {path} instead of {self._case.path}: {cause}")
        end = time.monotonic() + CONNECT_SECONDS_MAX
        self._load()
        while not self._has_expected_path() and time.monotonic() < end:
            time.sleep(0.1)
            self._load()
        end = time.monotonic() + FASTER_PATH_SECONDS_MAX
        while self._case.faster_path and self.paths != [self._case.faster_path] and time.monotonic() < end:
            time.sleep(0.1)
            self._load()

    def measure(self, barrier: threading.Barrier) -> float:
        """Returns the rate of loads, which start together with those of the other GPUs."""
        rates = []
        for _ in range(ROUNDS):
            self._memory.write(bytes(self._memory.length))
            self._memory.wait()
            barrier.wait()
            seconds = self._load()
            if not self._has_expected_path():
                raise CheckFailedError(f"a load has used {' and '.join(self.paths)} instead of {self._case.path}")
            if bytes(self._memory) != self._content:
                raise CheckFailedError("a load has delivered wrong bytes")
            rates.append(self._memory.length / seconds)
        return sorted(rates)[ROUNDS // 2]

    def _has_expected_path(self) -> bool:
        return bool(self.paths) and set(self.paths) <= {self._case.path, self._case.faster_path}

    def _load(self) -> float:
        """Loads all blocks, records their paths, and returns the seconds."""
        before = self.gpu.loaded_bytes
        started = time.perf_counter()
        result = self._client.get_into(self._keys, self._blocks)
        seconds = time.perf_counter() - started
        if result.prefix != BLOCK_COUNT:
            raise CheckFailedError(f"blocks are missing: {result.statuses}")
        self.paths = [path for path, size in self.gpu.loaded_bytes.items() if size > before[path]]
        return seconds


@contextmanager
def keep_busy(device_name: str) -> Iterator[None]:
    """Occupies all processors of a device with matrix multiplications, as the prefill of an engine does."""
    import torch

    device = torch.device(device_name)
    matrix = torch.ones((8_192, 8_192) if device.type == "cuda" else (8, 8), dtype=torch.float16, device=device)
    should_stop = threading.Event()

    def multiply() -> None:
        while not should_stop.is_set():
            products = [matrix @ matrix for _ in range(8)]
            # This waits for the device, so that its queue stays short.
            products[-1][0, 0].item()

    # The first multiplication loads libraries, and its failure must not be lost in the thread.
    (matrix @ matrix)[0, 0].item()
    thread = threading.Thread(target=multiply)
    thread.start()
    try:
        yield
    finally:
        should_stop.set()
        thread.join()


def check_gpu(ordinal: int, case: Case, options: argparse.Namespace, barrier: threading.Barrier) -> GpuResult:
    """Runs a case on one GPU, in a process of its own."""
    os.environ |= case.environment
    result = GpuResult(ordinal)
    try:
        worker = Worker(ordinal, case, options.block_bytes)
        try:
            worker.prepare()
        finally:
            result.self_test_rates = worker.gpu.path_rates
        result.idle_rate = worker.measure(barrier)
        result.paths = worker.paths
        if options.busy_device:
            with keep_busy(options.busy_device.format(ordinal)):
                result.busy_rate = worker.measure(barrier)
    except threading.BrokenBarrierError:
        result.failure = "not measured, because another GPU has failed or is late"
    except (CheckFailedError, hearth.Error, RuntimeError) as error:
        result.failure = str(error)
        barrier.abort()
    return result


def check_case(case: Case, options: argparse.Namespace) -> list[GpuResult]:
    """Runs a case on all GPUs at once, and prints a line for each."""
    context = multiprocessing.get_context("spawn")
    with context.Manager() as shared, ProcessPoolExecutor(options.gpus, context, max_tasks_per_child=1) as pool:
        barrier = shared.Barrier(options.gpus, timeout=TIMEOUT_SECONDS)
        futures = [pool.submit(check_gpu, ordinal, case, options, barrier) for ordinal in range(options.gpus)]
        results = [future.result() for future in futures]
    for result in results:
        rates = {f"self-test of {path}": rate for path, rate in result.self_test_rates.items()}
        rates |= {"idle": result.idle_rate, "busy": result.busy_rate}
        figures = ", ".join(f"{name} {rate / 1e9:.2f} GB/s" for name, rate in rates.items() if rate)
        outcome = f"FAILED: {result.failure}" if result.failure else f"passed through {' and '.join(result.paths)}"
        print(f"{case.name}, GPU {result.gpu}: {outcome}; {figures}", flush=True)
    return results


def active_ports(devices: Path) -> list[Path]:
    return [port for port in sorted(devices.glob("*/ports/*")) if "ACTIVE" in (port / "state").read_text()]


def received_bytes(devices: Path) -> dict[str, int]:
    """Returns the bytes that each RDMA device with an active port has received."""
    totals: dict[str, int] = {}
    for port in active_ports(devices):
        counter = port / "counters" / "port_rcv_data"
        # The counter has units of four bytes.
        size = 4 * int(counter.read_text()) if counter.exists() else 0
        totals[port.parent.parent.name] = totals.get(port.parent.parent.name, 0) + size
    return totals


def count_rails(devices: Path) -> int:
    """Counts the active ports of the rate with the most bandwidth in total. Others serve management or storage."""
    rates = [float((port / "rate").read_text().split()[0]) for port in active_ports(devices)]
    return rates.count(max(rates, key=lambda rate: rate * rates.count(rate)))


def check_nics(before: dict[str, int], after: dict[str, int], options: argparse.Namespace) -> bool:
    """Returns whether the loads from the second host have used one NIC for each GPU, as far as the host has NICs."""
    used = [name for name in before if after.get(name, 0) - before[name] >= BLOCK_COUNT * options.block_bytes]
    has_passed = len(used) >= min(options.gpus, count_rails(options.rdma_devices))
    print(f"NICs: {'passed' if has_passed else 'FAILED'}: {options.gpus} GPUs have loaded through {used} of {list(before)}")
    return has_passed


def main() -> bool:
    """Returns whether all cases have passed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gpus", type=int, required=True, help="the number of GPUs")
    parser.add_argument("--peer", help="HOST:PORT of a node on a second host")
    parser.add_argument("--block-bytes", type=int, default=10 << 20)
    parser.add_argument("--busy-device", default="cuda:{}" if find_spec("torch") else "", help="PyTorch's name of a GPU")
    parser.add_argument("--rdma-devices", type=Path, default=RDMA_DEVICES)
    parser.add_argument("--json", type=Path, default="host.json")
    options = parser.parse_args()
    has_rdma = bool(received_bytes(options.rdma_devices))
    results: dict[str, list[GpuResult]] = {}
    has_used_nics = True
    with tempfile.TemporaryDirectory() as folder:
        os.environ["HEARTH_SOCKET_DIR"] = folder
        if has_rdma:
            os.environ |= {"HEARTH_RDMA_LISTEN": f"0.0.0.0:{free_port()}", "HEARTH_RDMA_TRUSTED": "true"}
        capacity_mib = 256 + (4 * options.gpus * BLOCK_COUNT * options.block_bytes >> 20)
        node = Node(Path(os.environ["HEARTHD"]), Path(folder) / "node", None, f"{capacity_mib}MiB", "0")
        try:
            cases = [Case("local node", node.addr, "shm", "shm", environment={"HEARTH_RDMA": "off"})]
            if has_rdma:
                cases.append(Case("local node with NICs", node.addr, "shm", "shm", faster_path="loopback"))
                cases.append(Case("own NICs", node.addr, "rdma", "gpudirect", environment=WITHOUT_SOCKET))
            for case in cases:
                results[case.name] = check_case(case, options)
        finally:
            node.kill()
    if options.peer:
        transport, path = ("rdma", "gpudirect") if has_rdma else ("tcp", "tcp")
        before = received_bytes(options.rdma_devices)
        case = Case("second host", options.peer, transport, path, environment=WITHOUT_SOCKET)
        results[case.name] = check_case(case, options)
        # Port counters need not include the traffic within a host, so only this case shows the NICs.
        has_used_nics = not has_rdma or check_nics(before, received_bytes(options.rdma_devices), options)
    options.json.write_text(json.dumps({name: [asdict(result) for result in gpus] for name, gpus in results.items()}))
    return has_used_nics and not any(result.failure for gpus in results.values() for result in gpus)


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
