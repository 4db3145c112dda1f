"""The GPU transport of one worker: its start with the self-test, and the report of the paths that it uses."""

import fcntl
import json
import logging
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TextIO

import torch

from ... import Client, Error, Gpu
from ..._hearth import socket_dir
from ..settings import EngineSettings
from . import self_test
from .pages import CachePages
from .path_in_use import LOCAL_PATHS, REMOTE_PATHS, PathInUse

log = logging.getLogger("hearth")


class DeviceTransport:
    """The way of blocks between a worker's device and Hearth. Failures select the portable path, and are not raised."""

    def __init__(self, device: torch.device, settings: EngineSettings, sizes: dict[str, int] | None) -> None:
        """Opens the GPU transport if the device has one, which takes the time of a child process. `sizes` are the arguments of
        `hearth.Gpu`, and `None` selects the portable path.
        """
        self.gpu: Gpu | None = None
        """`None` on the portable path."""
        self._device, self._settings = device, settings
        self._result = self_test.SelfTestResult()
        self._counted_bytes: dict[str, int] = {}
        self._local: PathInUse | None = None
        self._remote: PathInUse | None = None
        self._reported: tuple[list[str], list[str]] | None = None
        self._status: tuple[Path, TextIO] | None = None
        self._first_client: Client | None = None
        if sizes and is_nvidia(device):
            try:
                self._open(sizes)
            except (Error, RuntimeError) as error:
                self._use_portable_path(str(error))
        elif sizes and device.type != "cpu":
            self._use_portable_path('only NVIDIA GPUs have a faster path; "gpu_transport": "portable" removes this message')

    def connect(self) -> Client:
        """Returns a client with connections of its own, which the caller closes."""
        client, self._first_client = self._first_client, None
        return client or Client(self._settings.addr, tls_dir=self._settings.tls_dir, gpu=self.gpu)

    def register(self, caches: Sequence[tuple[CachePages, int]], page_count: int) -> None:
        """Checks the engine's caches before their first use, and reports the paths. Each cache comes with the number of the
        engine's blocks in a segment.
        """
        if self.gpu is None:
            return
        try:
            for cache, blocks in caches:
                cache.use_gpu(self.gpu)
                # A segment must fit into the ring.
                cache.gpu_blocks([numbers * blocks for numbers in cache.last_block(page_count)], 1)
                self_test.check_cache(self.gpu, cache, page_count)
        except (Error, RuntimeError) as error:
            # The ring is freed, because the portable path needs buffers of its own.
            for cache, _ in caches:
                cache.use_gpu(None)
            return self._use_portable_path(str(error))
        self._counted_bytes = self.gpu.loaded_bytes
        self._local = PathInUse(LOCAL_PATHS, self._result.paths, self._counted_bytes, time.monotonic())
        self._remote = PathInUse(REMOTE_PATHS, self._result.paths, self._counted_bytes, time.monotonic())
        self.report_changes()

    def take_loaded_bytes(self, total_bytes: int) -> dict[str, int]:
        """Returns the bytes that each path has loaded since the last call, if finished loads have `total_bytes`."""
        if self.gpu is None:
            return {"portable": total_bytes}
        self.report_changes()
        before, self._counted_bytes = self._counted_bytes, self.gpu.loaded_bytes
        return {path: size - before[path] for path, size in self._counted_bytes.items()}

    def report_changes(self) -> None:
        """Reports the paths again if loads take other paths than at the last report."""
        if self.gpu is None or self._local is None or self._remote is None:
            return
        loaded_bytes = self.gpu.loaded_bytes
        self._local.update(loaded_bytes, time.monotonic())
        self._remote.update(loaded_bytes, time.monotonic())
        gpudirect_problem = self.gpu.gpudirect_problem
        if gpudirect_problem != self._result.gpudirect_problem:
            self._result.gpudirect_problem = gpudirect_problem
            self._remote.follow_gpudirect(is_working=gpudirect_problem is None)
        paths = [path for path in (self._local.current, self._remote.current) if path]
        if "tcp" in self._result.paths and "tcp" not in paths:
            paths.append("tcp")
        problems = [*self._result.problems, *self._remote_problems(self._remote)]
        if self._local.current != self._local.fastest:
            problems.append("CPUs now copy the blocks of the node on this host; check the link of the GPU's NIC (`rdma link`)")
        if not paths and not problems:
            problems = ["No node has answered, so only the checksums verify its paths; start Hearth before the engine"]
        if (paths, problems) != self._reported:
            self._report(paths, problems)

    def close(self) -> None:
        """Removes the report for `hearth doctor`."""
        if self._status:
            (path, file), self._status = self._status, None
            path.unlink(missing_ok=True)
            file.close()

    def _open(self, sizes: dict[str, int]) -> None:
        addr = self._settings.addr
        in_child = self_test.check_in_child([addr] if isinstance(addr, str) else addr, self._settings.tls_dir, self._device)
        self.gpu = Gpu(self._device.index or 0, **sizes)
        if in_child.gpudirect_problem:
            self.gpu.disable_gpudirect(in_child.gpudirect_problem)
        # The connections of this client register the ring with the RDMA devices.
        self._first_client = self.connect()
        self._result = self_test.check_paths(self.gpu, self._first_client, self._device)

    def _use_portable_path(self, reason: str) -> None:
        if self._first_client:
            self._first_client.close()
        self.gpu = self._first_client = None
        self._report(["the portable path"], [reason])

    def _remote_problems(self, remote: PathInUse) -> list[str]:
        """Returns why loads from other hosts take a slower path than they could."""
        result = self._result
        if result.rdma_problem and remote.fastest in (None, "tcp"):
            return [result.rdma_problem]
        if result.gpudirect_problem and remote.current != "tcp":
            return [f"RDMA passes through host memory: {result.gpudirect_problem}"]
        if remote.current != remote.fastest:
            return [
                f"Loads from other hosts have changed from {remote.fastest} to {remote.current}; "
                "`hearth fabric probe` tests the way to each node"
            ]
        return []

    def _report(self, paths: list[str], problems: list[str]) -> None:
        """Logs the paths, and writes them to a file for `hearth doctor`, which is locked as long as the worker runs."""
        self._reported = paths, problems
        rates = self.gpu.path_rates if self.gpu else {}
        names = [f"{path} ({rates[path] / 1e9:.1f} GB/s)" if path in rates else path for path in paths]
        used = ", ".join(names) or "the GPU transport"
        level = logging.WARNING if problems else logging.INFO
        log.log(level, "%s loads from Hearth through %s", self._device, ". ".join([used, *problems]))
        self.close()
        problem = ". ".join(problems) or None
        status = {"device": str(self._device), "pid": os.getpid(), "paths": paths, "bytes_per_second": rates, "problem": problem}
        # The folder need not exist, or be writable for an engine.
        with suppress(OSError):
            if folder := socket_dir():
                self._status = _write_locked(Path(folder), json.dumps(status))


def is_nvidia(device: torch.device) -> bool:
    """Returns whether a device has NVIDIA's driver. PyTorch names AMD's devices `cuda` too."""
    return device.type == "cuda" and torch.version.hip is None


def _write_locked(folder: Path, text: str) -> tuple[Path, TextIO]:
    """Writes a new report, and removes those of workers that were killed."""
    for other in folder.glob("*.gpu"):
        with suppress(OSError), open(os.open(other, os.O_RDONLY | os.O_NONBLOCK)) as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            other.unlink()
    # Process ids are not unique among containers.
    path = folder / f"{os.urandom(8).hex()}.new"
    file = path.open("x")
    fcntl.flock(file, fcntl.LOCK_EX)
    file.write(text)
    file.flush()
    return path.rename(path.with_suffix(".gpu")), file
