"""A worker's GPU transport: startup, the self-test, and reports on the paths in use."""

import fcntl
import json
import logging
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, TextIO

import torch

from ... import Error, Gpu
from ..._hearth import socket_dir
from ...client import AdapterClient
from ..reports.causes import EngineProblem
from ..settings import EngineSettings
from . import self_test
from .pages import CachePages
from .path_in_use import LOCAL_PATHS, REMOTE_PATHS, PathInUse

log = logging.getLogger("hearth")


class StatusFile(NamedTuple):
    """A worker's report for `hearth doctor`. It is locked as long as `file` is open."""

    path: Path
    file: TextIO


class DeviceTransport:
    """Selects how blocks move between a worker's device and Hearth, and reports the paths in use.

    The fast path is the GPU transport, `hearth.Gpu`. The alternative is the *portable path*, on which PyTorch copies blocks
    through staging memory. If the GPU transport fails at startup, the worker falls back to the portable path without raising.
    """

    def __init__(self, device: torch.device, settings: EngineSettings, sizes: dict[str, int] | None) -> None:
        """Opens the GPU transport on an NVIDIA GPU. This blocks until the self-test has run, also in a child process.

        `sizes` are the keyword arguments of `hearth.Gpu`, from `transport_sizes`. `None` selects the portable path.
        """
        self.gpu: Gpu | None = None
        """`None` on the portable path."""
        self.problem: EngineProblem | None = None
        """Why blocks take a slower path than they could, for the engine's reports."""
        self._device = device
        self._settings = settings
        self._test_result = self_test.SelfTestResult()
        # The GPU's totals of loaded bytes by path, as far as they are already in the metrics.
        self._counted_bytes: dict[str, int] = {}
        # The paths of loads from this host and from other hosts. `register` sets them.
        self._local_path: PathInUse | None = None
        self._remote_path: PathInUse | None = None
        self._reported_paths: list[str] | None = None
        self._reported_problems: list[str] = []
        self._status: StatusFile | None = None
        # The client of the self-test, until `connect` returns it.
        self._first_client: AdapterClient | None = None

        # The operator has chosen the portable path, so no warning is logged. A CPU gets none either: it has no other path.
        if not sizes:
            return
        if is_nvidia(device):
            try:
                self._open(sizes)
            except (Error, RuntimeError) as error:
                self._use_portable_path(str(error))
        elif device.type != "cpu":
            self._use_portable_path('only NVIDIA GPUs have a faster path; "gpu_transport": "portable" removes this message')

    def connect(self) -> AdapterClient:
        """Returns a client with its own connections, which the caller closes. The first call reuses the self-test's client."""
        if self._first_client is None:
            return AdapterClient(self._settings.addr, tls_dir=self._settings.tls_dir, gpu=self.gpu)
        client = self._first_client
        self._first_client = None
        return client

    def register(self, caches: Sequence[tuple[CachePages, int]], page_count: int) -> None:
        """Registers the engine's caches with the GPU transport, tests them, and reports the paths. A failure selects the
        portable path.

        Each cache comes with its maximum block count per key. `page_count` is the number of pages in a cache.
        """
        for cache, _ in caches:
            cache.upload_tables()
        if self.gpu is None:
            return
        try:
            for cache, key_blocks in caches:
                cache.use_gpu(self.gpu)
                _check_fits_into_ring(cache, key_blocks, page_count)
                self_test.check_cache(self.gpu, cache, page_count)
        except (Error, RuntimeError) as error:
            # The caches would keep the ring allocated, and the portable path needs that memory for its own buffers.
            for cache, _ in caches:
                cache.use_gpu(None)
            self._use_portable_path(str(error))
            return

        # The loads of the self-test do not count.
        self._counted_bytes = self.gpu.loaded_bytes
        self._local_path = PathInUse(LOCAL_PATHS, self._test_result.paths, self._counted_bytes, time.monotonic())
        self._remote_path = PathInUse(REMOTE_PATHS, self._test_result.paths, self._counted_bytes, time.monotonic())
        self.report_changes()

    def take_loaded_bytes(self, total_bytes: int) -> dict[str, int]:
        """Returns the bytes that each path has loaded since the last call, and reports any path change.

        `total_bytes` is the size of the loads that have finished meanwhile. Only the portable path uses it, because that path
        has no counters.
        """
        if self.gpu is None:
            return {"portable": total_bytes}
        self.report_changes()
        previous_bytes = self._counted_bytes
        self._counted_bytes = self.gpu.loaded_bytes
        return {path: size - previous_bytes[path] for path, size in self._counted_bytes.items()}

    def report_changes(self) -> None:
        """Determines which paths the loads now take, and why any is slower than it could be.

        If either has changed since the last report, this logs both and rewrites the file for `hearth doctor`.
        """
        # The portable path was reported when it was selected. The other paths are unknown until `register`.
        if self.gpu is None or self._local_path is None or self._remote_path is None:
            return
        loaded_bytes = self.gpu.loaded_bytes
        self._local_path.update(loaded_bytes, time.monotonic())
        self._remote_path.update(loaded_bytes, time.monotonic())
        gpudirect_problem = self.gpu.gpudirect_problem
        # The native library has disabled or resumed GPUDirect since the last call.
        if gpudirect_problem != self._test_result.gpudirect_problem:
            self._test_result.gpudirect_problem = gpudirect_problem
            self._remote_path.follow_gpudirect(is_working=gpudirect_problem is None)

        paths = [path for path in (self._local_path.current, self._remote_path.current) if path]
        # TCP is listed even while faster paths carry the loads, because it remains their fallback.
        if "tcp" in self._test_result.paths and "tcp" not in paths:
            paths.append("tcp")

        problems = [*self._test_result.problems, *self._remote_problems(self._remote_path)]
        if self._local_path.current != self._local_path.fastest:
            problems.append("CPUs now copy the local node's blocks; check the link of the GPU's NIC (`rdma link`)")
        if not paths and not problems:
            problems = ["No node has responded, so only the checksums verify its paths; start Hearth before the engine"]

        if paths != self._reported_paths or problems != self._reported_problems:
            self._report(paths, problems)

    def release_gpu(self) -> None:
        """Drops the GPU transport, which frees its ring and its pinned memory unless a cache or a client still uses it."""
        if self._first_client:
            self._first_client.close()
        self.gpu = None
        self._first_client = None

    def close(self) -> None:
        """Removes the report for `hearth doctor`."""
        status = self._status
        if status is None:
            return
        self._status = None
        status.path.unlink(missing_ok=True)
        status.file.close()

    def _open(self, sizes: dict[str, int]) -> None:
        """Opens the GPU and runs the self-test: first in a child process, because a fault would ruin the CUDA context."""
        addr = self._settings.addr
        addresses = [addr] if isinstance(addr, str) else addr
        child_result = self_test.check_in_child(addresses, self._settings.tls_dir, self._device)

        self.gpu = Gpu(self._device.index or 0, **sizes)
        # The worker does not try a path again that has failed in the child.
        if child_result.gpudirect_problem:
            self.gpu.disable_gpudirect(child_result.gpudirect_problem)
        # The connections of this client register the ring with the RDMA devices.
        self._first_client = self.connect()
        self._test_result = self_test.check_paths(self.gpu, self._first_client, self._device)

    def _use_portable_path(self, reason: str) -> None:
        """Releases the GPU transport, so that PyTorch copies the blocks from now on. Logs `reason` as a warning."""
        self.release_gpu()
        self._report(["the portable path"], [reason])

    def _remote_problems(self, remote: PathInUse) -> list[str]:
        """Returns a message on why loads from other hosts take a slower path than they could; an empty list if they do not."""
        result = self._test_result
        # A failure in the self-test is outdated once RDMA has carried loads.
        if result.rdma_problem and remote.fastest in (None, "tcp"):
            return [result.rdma_problem]
        # While loads use TCP, the state of GPUDirect is not what slows them.
        if result.gpudirect_problem and remote.current != "tcp":
            return [f"RDMA passes through host memory: {result.gpudirect_problem}"]
        if remote.current != remote.fastest:
            return [
                f"Loads from other hosts have changed from {remote.fastest} to {remote.current}; "
                "`hearth fabric probe` tests the path to each node"
            ]
        return []

    def _report(self, paths: list[str], problems: list[str]) -> None:
        """Logs the paths, and writes them to a file for `hearth doctor`, which is locked as long as the worker runs."""
        self._reported_paths = paths
        self._reported_problems = problems
        rates = self.gpu.path_rates if self.gpu else {}

        used_paths = ", ".join(_describe_path(path, rates) for path in paths) or "the GPU transport"
        level = logging.WARNING if problems else logging.INFO
        log.log(level, "%s loads from Hearth through %s", self._device, ". ".join([used_paths, *problems]))

        # This removes the previous file.
        self.close()
        problem = ". ".join(problems) or None
        self.problem = None
        # No paths means that no node has responded yet, which slows nothing down.
        if problem and paths:
            fix = "remove that cause and restart the engine; `hearth doctor` on its host checks the GPUs and the NICs"
            self.problem = EngineProblem("sharing", f"a GPU loads through {', '.join(paths)}: {problem}", fix)
        status = {"device": str(self._device), "pid": os.getpid(), "paths": paths, "bytes_per_second": rates, "problem": problem}
        # The directory may be missing, or not writable by the engine.
        with suppress(OSError):
            if folder := socket_dir():
                _remove_unlocked_reports(Path(folder))
                self._status = _write_locked_report(Path(folder), json.dumps(status))


def is_nvidia(device: torch.device) -> bool:
    """Returns whether a device has NVIDIA's driver. PyTorch names AMD's devices `cuda` too."""
    return device.type == "cuda" and torch.version.hip is None


def _check_fits_into_ring(cache: CachePages, key_blocks: int, page_count: int) -> None:
    """Raises `hearth.Error` unless `key_blocks` blocks of a cache, the most under one key, fit into the ring together.

    The ring is the GPU memory through which the GPU transport passes blocks.
    """
    # Only the size matters, so the pages of one block are repeated.
    pages = [group_pages * key_blocks for group_pages in cache.last_block(page_count)]
    cache.gpu_blocks(pages, 1)


def _describe_path(path: str, rates: dict[str, float]) -> str:
    """Returns the name of a path, with its rate if the self-test has measured that."""
    if path not in rates:
        return path
    return f"{path} ({rates[path] / 1e9:.1f} GB/s)"


def _remove_unlocked_reports(folder: Path) -> None:
    """Removes the files for `hearth doctor` that killed workers have left. A running worker holds a lock on its file."""
    for path in folder.glob("*.gpu"):
        # With `O_NONBLOCK`, a named pipe in the directory cannot block the worker.
        with suppress(OSError), open(os.open(path, os.O_RDONLY | os.O_NONBLOCK)) as file:
            # This raises an error as long as the worker runs.
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            path.unlink()


def _write_locked_report(folder: Path, text: str) -> StatusFile:
    """Writes a new file for `hearth doctor`, and returns it open and locked.

    The file gets its final name only then, so that other workers do not remove it, and no reader finds it incomplete.
    """
    # Process ids are not unique among containers.
    new_path = folder / f"{os.urandom(8).hex()}.new"
    file = new_path.open("x")
    fcntl.flock(file, fcntl.LOCK_EX)
    file.write(text)
    file.flush()
    path = new_path.rename(new_path.with_suffix(".gpu"))
    return StatusFile(path, file)
