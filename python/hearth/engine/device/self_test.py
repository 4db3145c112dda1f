"""The GPU transport's self-test: a pattern passes through each path, and is compared with PyTorch's indexing.

"The kernel" is the transport's CUDA kernel, which copies blocks to and from cache pages and checksums them.

A worker runs the test in a child process first, because a kernel that faults corrupts the process's CUDA context. Run as a
command, the test checks a host without an engine:

    python -m hearth.engine.device.self_test 127.0.0.1:7400 --device cuda:0
"""

import argparse
import json
import logging
import os
import signal
import sys
import zlib
from dataclasses import asdict, dataclass, field
from subprocess import DEVNULL, PIPE, Popen, TimeoutExpired

import torch

from ... import ConfigError, DeviceError, Error, Gpu
from ...client import AdapterClient
from .pages import CachePages, wait_for_device

CHILD_COMMAND = [sys.executable, "-m", "hearth.engine.device.self_test"]
CHILD_SECONDS_MAX = 120
"""Limit of the child process, which imports PyTorch and opens a context while all other workers do the same."""
PROBE_TIMEOUT_MS = 5_000
"""Timeout for each node connection and each pattern transfer."""
PATTERN_LAYERS = 3
"""Number of layers in the pattern cache."""
PATTERN_PAGES = 4
"""Pages per layer: two that are sent, one that is loaded, and page 0."""
PAGE_BYTES = 256 << 10
"""A pattern page size at which the kernel splits a block across its thread groups."""
ODD_PAGE_BYTES = 1_001
"""A size of the pattern's pages with which the kernel copies byte by byte."""
CHILD_RING_BYTES = 8 << 20
"""Size of the GPU transport's ring in the child process. A quarter of the ring is for saves, and holds two pattern blocks.
The kernel therefore writes a third block directly to host memory, which tests that case too.
"""
PORTABLE_FIX = "report this with the output of `nvidia-smi`"


@dataclass
class SelfTestResult:
    """What works on this host."""

    paths: list[str] = field(default_factory=list)
    """The paths that delivered the pattern. Empty if no node responded."""
    problems: list[str] = field(default_factory=list)
    """The failures of shared memory and TCP, with nodes that offer these transports."""
    rdma_problem: str | None = None
    """The failure of RDMA, with a node that offers it."""
    gpudirect_problem: str | None = None
    """Why GPUDirect is disabled, if it is."""


def check_in_child(addr: list[str], tls_dir: str | None, device: torch.device) -> SelfTestResult:
    """Runs `check_paths` in a new process, and waits for its result.

    A CUDA kernel that faults corrupts the process's context, so the worker runs the test itself only after the child has
    passed.

    Raises:
        DeviceError: The test has failed, crashed or taken too long.
    """
    command = [*CHILD_COMMAND, *addr, f"--device={device}"]
    if tls_dir:
        command.append(f"--tls-dir={tls_dir}")
    # Ray and other launchers extend the path within the process.
    python_path = os.pathsep.join(folder for folder in sys.path if folder)
    environment = {**os.environ, "PYTHONPATH": python_path}
    try:
        child = Popen(command, env=environment, stdin=DEVNULL, stdout=PIPE, stderr=PIPE)
    except OSError as error:
        raise DeviceError(f"the self-test process does not start: {error}") from error
    try:
        output, errors = child.communicate(timeout=CHILD_SECONDS_MAX)
    except TimeoutExpired:
        # Nothing waits for the process, because one that hangs in the driver does not end.
        child.kill()
        raise DeviceError(f"the self-test did not finish within {CHILD_SECONDS_MAX} s; check the GPU with `nvidia-smi`") from None

    if child.returncode < 0:
        raise DeviceError(f"the self-test was terminated by the signal {signal.strsignal(-child.returncode)}; {PORTABLE_FIX}")
    # This is CUDA's error if the GPU admits only one process, which is the worker.
    if b"busy or unavailable" in errors:
        raise DeviceError("the GPU admits no process for the self-test; set its compute mode with `nvidia-smi -c DEFAULT`")
    # Libraries may print other lines to the standard output.
    results = [line for line in output.splitlines() if line.startswith(b'{"paths"')]
    if child.returncode != 0 or not results:
        # `main` prints the reason as the last line.
        error_lines = errors.decode(errors="replace").strip().split("\n")
        raise DeviceError(error_lines[-1])
    return SelfTestResult(**json.loads(results[-1]))


def check_paths(gpu: Gpu, client: AdapterClient, device: torch.device) -> SelfTestResult:
    """Checks the CUDA kernel, and then checks and measures each transport that a node offers.

    RDMA and TCP are tested with a node on another host, if there is one. GPUDirect is disabled in `gpu` if it delivers wrong
    bytes, or is much slower than the path through host memory.

    Raises:
        DeviceError: The GPU has failed, or a path without a replacement delivers wrong bytes.
    """
    # The kernel copies pages of an odd size byte by byte, and divides large ones among its threads. Both ways are tested.
    _, cache = _pattern_cache(gpu, ODD_PAGE_BYTES, device)
    check_cache(gpu, cache, PATTERN_PAGES)

    memory, cache = _pattern_cache(gpu, PAGE_BYTES, device)
    check_cache(gpu, cache, PATTERN_PAGES)

    result = SelfTestResult()
    for transport in ("shm", "rdma", "tcp"):
        try:
            path = _check_transport(gpu, client, transport, memory, cache)
            if path:
                result.paths.append(path)
        except ConfigError as error:
            problem = f"{transport} does not work: {error}; `hearth fabric probe` tests the path to each node"
            # This problem is kept apart, because the worker stops reporting it once RDMA has carried loads.
            if transport == "rdma":
                result.rdma_problem = problem
            else:
                result.problems.append(problem)
    result.gpudirect_problem = gpu.gpudirect_problem
    return result


def check_cache(gpu: Gpu, cache: CachePages, page_count: int) -> None:
    """Checks that the GPU transport's CUDA kernel reads and writes the same bytes of a cache as PyTorch does.

    The test uses the last of the cache's `page_count` pages, and restores their content.

    Raises:
        DeviceError: The GPU has failed, or the bytes differ.
    """
    # The last pages have the greatest offsets.
    pages = cache.last_block(page_count)
    (block,) = cache.gpu_blocks(pages, 1)
    original, written = torch.empty((2, cache.block_bytes), dtype=torch.uint8, device=cache.device)
    read_pattern, write_pattern = _pattern(2 * cache.block_bytes, cache.device).view(2, -1)
    read_bytes = read_pattern.cpu().numpy().tobytes()
    write_bytes = write_pattern.cpu().numpy().tobytes()

    cache.gather(pages, original)
    try:
        # PyTorch writes, and the kernel reads. It reads three times for the reason given at `CHILD_RING_BYTES`.
        cache.scatter(read_pattern, pages)
        snapshots = gpu.snapshot([block] * 3, cache.current_stream())
        contents_with_crc32 = {snapshot.read() for snapshot in snapshots}
        if contents_with_crc32 != {(read_bytes, zlib.crc32(read_bytes))}:
            raise DeviceError(f"the kernel reads different bytes from the cache than PyTorch; {PORTABLE_FIX}")

        # The kernel writes, and PyTorch reads.
        crc32 = gpu.write(block, write_bytes)
        cache.gather(pages, written)
        if crc32 != zlib.crc32(write_bytes) or not torch.equal(written, write_pattern):
            raise DeviceError(f"the kernel writes different bytes to the cache than PyTorch; {PORTABLE_FIX}")
    finally:
        cache.scatter(original, pages)
        wait_for_device(cache.device)


def _check_transport(gpu: Gpu, client: AdapterClient, transport: str, memory: torch.Tensor, cache: CachePages) -> str | None:
    """Checks that random bytes arrive unchanged after a round trip from `cache` to a node by `transport`.

    `memory` backs `cache`. Each layer's pages 3 and 2 are sent, and loaded into pages 1 and 0. Returns the path that the load
    has taken; `None` if no responding node supports the transport. Wrong bytes through GPUDirect disable GPUDirect and repeat
    the test. On any other path they raise `DeviceError`.
    """
    memory.copy_(_pattern(memory.numel(), memory.device).view_as(memory))
    expected = memory.clone()
    # Page 0 is a placeholder, which must not be written.
    expected[:, 1] = memory[:, 3]
    wait_for_device(memory.device)

    source, target = cache.gpu_blocks([[3, 2, 1, 0]], 2)
    path = client.probe_gpu(transport, source, target, deadline_ms=PROBE_TIMEOUT_MS)
    if path is None or torch.equal(memory, expected):
        return path
    if path != "gpudirect":
        raise DeviceError(f"the path {path} delivers wrong bytes; {PORTABLE_FIX}")

    # The second attempt passes through host memory.
    gpu.disable_gpudirect("the self-test has received wrong bytes; turn off ACS and set iommu=pt between the NIC and the GPU")
    return _check_transport(gpu, client, transport, memory, cache)


def _pattern_cache(gpu: Gpu, page_bytes: int, device: torch.device) -> tuple[torch.Tensor, CachePages]:
    """Returns random memory, and a cache in it that is registered with `gpu`. *Shape* of the memory: layers, pages, bytes."""
    pattern = _pattern(PATTERN_LAYERS * PATTERN_PAGES * page_bytes, device)
    memory = pattern.view(PATTERN_LAYERS, PATTERN_PAGES, page_bytes)
    cache = CachePages(groups=[list(memory)], pages_per_block=[1])
    cache.use_gpu(gpu)
    return memory, cache


def _pattern(size_bytes: int, device: torch.device) -> torch.Tensor:
    """Returns random bytes. PyTorch's generators are not used, because the engine's sampling depends on them."""
    return torch.frombuffer(bytearray(os.urandom(size_bytes)), dtype=torch.uint8).to(device)


def main() -> None:
    """Runs the self-test as a command.

    Prints the result as JSON, or the reason for a failure as the last line of standard error.
    """
    parser = argparse.ArgumentParser(description="Checks the paths between Hearth's nodes and a GPU.")
    parser.add_argument("addr", nargs="+", help="HOST:PORT of nodes, the local node first")
    parser.add_argument("--device", type=torch.device, default="cuda:0")
    parser.add_argument("--tls-dir")
    arguments = parser.parse_args()
    try:
        if arguments.device.type == "cuda":
            torch.cuda.set_device(arguments.device)
        gpu = Gpu(arguments.device.index or 0, ring_bytes=CHILD_RING_BYTES)
        client = AdapterClient(arguments.addr, tls_dir=arguments.tls_dir, gpu=gpu)
        result = check_paths(gpu, client, arguments.device)
        print(json.dumps(asdict(result)), flush=True)
    except (Error, RuntimeError) as error:
        # No warning of the native library may follow the reason.
        logging.disable()
        first_line = str(error).partition("\n")[0]
        print(first_line, file=sys.stderr, flush=True)
        os._exit(1)
    # A graceful shutdown would only delay the worker, which waits for this process.
    os._exit(0)


if __name__ == "__main__":
    main()
