"""Concurrent loads on all a host's GPUs, as an engine's workers issue them: from the local node, through the host's own NICs,
and from a second host. Each case runs on idle GPUs and alongside matrix multiplications.

A case fails if a byte is wrong, if a block is missing, if a load takes a slower path than the host should have, or if a NIC
has registered staging memory in small pages. Rates are reported next to the link rate, and have no target. `run.sh` starts
this script with `hearth_testkit` on its path.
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

from hardware import HUGE_PAGE_SHARE_MIN, RDMA_DEVICES, Port, huge_page_share, read_rails

import hearth
from hearth.client import AdapterClient
from hearth_testkit import free_port, start_node
from hearth_testkit.cuda import Driver, Memory

BLOCK_COUNT = 12
ROUNDS = 5
"""The median of the rounds counts."""
TIMEOUT_SECONDS = 120
"""The deadline of a put or a load, and the longest wait for the other GPUs."""
PROBE_DEADLINE_MS = 10_000
"""The deadline of the self-test's probe. It must be shorter than `TIMEOUT_SECONDS`: the other GPUs wait meanwhile."""
CONNECT_SECONDS_MAX = 20
"""Loads use TCP until RDMA has connected."""
FASTER_PATH_SECONDS_MAX = 5
"""A host whose NICs are slow or distant never takes the faster path. The report names the path."""
RETRY_SECONDS = 0.1
"""The pause between two loads, while a worker waits for a path."""
WITHOUT_SOCKET = {"HEARTH_SOCKET_DIR": "off"}
"""The environment of a client that must not use shared memory."""


@dataclass(frozen=True)
class Case:
    """A node, and the transport and the path that loads from it must use."""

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
    """One GPU's measurements in one case. *Units*: bytes per second."""

    gpu: int
    self_test_rates: dict[str, float] = field(default_factory=dict)
    paths: list[str] = field(default_factory=list)
    """The paths of the last load."""
    idle_rate: float | None = None
    busy_rate: float | None = None
    link_rate: float | None = None
    """The limit of a path through NICs."""
    staging_huge_page_share: float | None = None
    failure: str | None = None


class CheckFailedError(Exception):
    """A load did not meet expectations."""


class Worker:
    """Blocks in one GPU's memory, and their client."""

    def __init__(self, ordinal: int, case: Case, block_bytes: int) -> None:
        self._case = case
        self.paths: list[str] = []
        """The paths of the last load."""
        driver = Driver(os.environ["HEARTH_CUDA"], ordinal)
        self.gpu = hearth.Gpu(ordinal, staging_bytes=2 * BLOCK_COUNT * block_bytes)
        self._client = AdapterClient(case.addr, gpu=self.gpu, deadline_ms=1_000 * TIMEOUT_SECONDS)

        self._content = os.urandom(BLOCK_COUNT * block_bytes)
        self._memory = Memory(driver, self._content)
        self._memory.wait()
        allocation = (self._memory.address, self._memory.length, self._memory)
        cache = hearth.GpuCache(self.gpu, [allocation], [(0, 0, 0, block_bytes, block_bytes)])
        self._blocks = cache.blocks(list(range(BLOCK_COUNT)), BLOCK_COUNT)
        self._keys = [os.urandom(32) for _ in self._blocks]

    def prepare(self) -> None:
        """Stores the blocks, runs the self-test probe, and waits for the connection that loads will use."""
        result = self._client.put_from(self._keys, self._blocks)
        if result.prefix != BLOCK_COUNT:
            raise CheckFailedError(f"the node {self._case.addr} has not stored the blocks")

        path = self._client.probe_gpu(self._case.transport, self._blocks[0], self._blocks[1], deadline_ms=PROBE_DEADLINE_MS)
        if path != self._case.path:
            cause = self.gpu.gpudirect_problem or f"the node or this host has no {self._case.transport}"
            raise CheckFailedError(f"the self-test has selected {path} instead of {self._case.path}: {cause}")

        self._wait_for_expected_path()
        if self._case.faster_path:
            self._wait_for_faster_path()

    def measure(self, barrier: threading.Barrier) -> float:
        """Returns the load throughput. Loads start on all GPUs together."""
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

    def _wait_for_expected_path(self) -> None:
        """Repeats loads until one takes only paths that the case allows, or until `CONNECT_SECONDS_MAX` have passed."""
        deadline = time.monotonic() + CONNECT_SECONDS_MAX
        self._load()
        while not self._has_expected_path() and time.monotonic() < deadline:
            time.sleep(RETRY_SECONDS)
            self._load()

    def _wait_for_faster_path(self) -> None:
        """Repeats loads until one takes only the faster path, or until `FASTER_PATH_SECONDS_MAX` have passed."""
        deadline = time.monotonic() + FASTER_PATH_SECONDS_MAX
        while self.paths != [self._case.faster_path] and time.monotonic() < deadline:
            time.sleep(RETRY_SECONDS)
            self._load()

    def _has_expected_path(self) -> bool:
        allowed_paths = {self._case.path, self._case.faster_path}
        return len(self.paths) > 0 and allowed_paths.issuperset(self.paths)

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
    """Saturates a device with matrix multiplications, as an engine's prefill does."""
    import torch

    device = torch.device(device_name)
    size = 8_192 if device.type == "cuda" else 8
    matrix = torch.ones((size, size), dtype=torch.float16, device=device)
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
    """Runs a case on one GPU, in a separate process."""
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
        if {"gpudirect", "loopback"}.intersection(worker.paths):
            result.link_rate = link_rate(options)
            share = result.staging_huge_page_share = huge_page_share(os.getpid(), "hearth-staging")
            if share is not None and share < HUGE_PAGE_SHARE_MIN:
                result.failure = f"only {share:.0%} of the staging memory are in huge pages"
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
    """Runs a case on all GPUs concurrently, and prints a line for each."""
    context = multiprocessing.get_context("spawn")
    with context.Manager() as shared, ProcessPoolExecutor(options.gpus, context, max_tasks_per_child=1) as pool:
        barrier = shared.Barrier(options.gpus, timeout=TIMEOUT_SECONDS)
        futures = [pool.submit(check_gpu, ordinal, case, options, barrier) for ordinal in range(options.gpus)]
        results = [future.result() for future in futures]
    for result in results:
        print(f"{case.name}, GPU {result.gpu}: {describe_result(result)}", flush=True)
    return results


def describe_result(result: GpuResult) -> str:
    """Returns the outcome on one GPU, and the rates that were measured."""
    if result.failure:
        outcome = f"FAILED: {result.failure}"
    else:
        outcome = f"passed through {' and '.join(result.paths)}"

    rates: dict[str, float | None] = {f"self-test of {path}": rate for path, rate in result.self_test_rates.items()}
    rates["idle"] = result.idle_rate
    rates["busy"] = result.busy_rate
    rates["link"] = result.link_rate
    figures = [f"{name} {rate / 1e9:.2f} GB/s" for name, rate in rates.items() if rate]
    return f"{outcome}; {', '.join(figures)}"


def check_nics(before: list[Port], after: list[Port], options: argparse.Namespace) -> bool:
    """Returns whether the loads from the second host have used one NIC with all its planes for each GPU, as far as the host
    has NICs. `before` and `after` are the rails around these loads."""
    received_before = {rail.device: rail.received_bytes for rail in before}
    used = [rail for rail in after if rail.received_bytes - received_before.get(rail.device, 0) >= options.block_bytes]
    used_cards = {rail.card for rail in used}
    idle_planes = [rail.device for rail in after if rail.card in used_cards and rail not in used]
    has_passed = len(used_cards) >= min(options.gpus, len({rail.card for rail in before})) and not idle_planes

    outcome = "passed" if has_passed else "FAILED"
    print(f"NICs: {outcome}: {options.gpus} GPUs have loaded through {[rail.device for rail in used]} of {list(received_before)}")
    return has_passed


def link_rate(options: argparse.Namespace) -> float:
    """Returns one GPU's share of the host's NIC bandwidth in bytes per second, capped at one NIC's rate."""
    rails = read_rails(options.rdma_devices)
    return sum(rail.bytes_per_second for rail in rails) / max(options.gpus, len({rail.card for rail in rails}))


def check_local_node(options: argparse.Namespace, *, has_rdma: bool) -> dict[str, list[GpuResult]]:
    """Starts a node on this host, and runs the cases that load from it. Returns the results by case name."""
    results = {}
    with tempfile.TemporaryDirectory() as folder:
        os.environ["HEARTH_SOCKET_DIR"] = folder
        if has_rdma:
            os.environ |= {"HEARTH_RDMA_LISTEN": f"0.0.0.0:{free_port()}", "HEARTH_INSECURE": "true"}
        case_bytes = options.gpus * BLOCK_COUNT * options.block_bytes
        capacity_mib = 256 + 4 * case_bytes // 2**20
        node = start_node(
            Path(os.environ["HEARTHD"]), Path(folder) / "node", host_capacity=f"{capacity_mib}MiB", nvme_capacity="0"
        )
        try:
            cases = [Case("local node", node.addr, transport="shm", path="shm", environment={"HEARTH_RDMA": "off"})]
            if has_rdma:
                cases.append(Case("local node with NICs", node.addr, transport="shm", path="shm", faster_path="loopback"))
                cases.append(Case("own NICs", node.addr, transport="rdma", path="gpudirect", environment=WITHOUT_SOCKET))
            for case in cases:
                results[case.name] = check_case(case, options)
        finally:
            node.kill()
    return results


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gpus", type=int, required=True, help="the number of GPUs")
    parser.add_argument("--peer", help="HOST:PORT of a node on a second host")
    parser.add_argument("--block-bytes", type=int, default=10 << 20)
    parser.add_argument("--busy-device", default="cuda:{}" if find_spec("torch") else "", help="PyTorch's name of a GPU")
    parser.add_argument("--rdma-devices", type=Path, default=RDMA_DEVICES)
    parser.add_argument("--json", type=Path, default="host.json")
    return parser.parse_args()


def main() -> bool:
    """Returns whether all cases have passed."""
    options = parse_options()
    has_rdma = bool(read_rails(options.rdma_devices))
    results = check_local_node(options, has_rdma=has_rdma)

    has_passed = True
    if options.peer and has_rdma:
        # Port counters need not include the traffic within a host, so only this case shows the NICs.
        before = read_rails(options.rdma_devices)
        case = Case("second host", options.peer, transport="rdma", path="gpudirect", environment=WITHOUT_SOCKET)
        results[case.name] = check_case(case, options)
        has_passed = check_nics(before, read_rails(options.rdma_devices), options)
    elif options.peer:
        case = Case("second host", options.peer, transport="tcp", path="tcp", environment=WITHOUT_SOCKET)
        results[case.name] = check_case(case, options)

    report = {}
    for name, gpu_results in results.items():
        report[name] = [asdict(result) for result in gpu_results]
        if any(result.failure for result in gpu_results):
            has_passed = False
    options.json.write_text(json.dumps(report))
    return has_passed


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
