"""The start and the control of engines on the fake driver, for a test that itself imports neither PyTorch nor vLLM."""

import os
import signal
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass
from multiprocessing.connection import Client
from pathlib import Path
from typing import Any

from hearth_testkit import until

SAMPLED_TOKEN = 100
"""The only token that the engines generate."""
ANSWER_SECONDS_MAX = 900
"""Limit of each call. The first one also waits until vLLM is compiled and imported."""


@dataclass(frozen=True)
class Gpu:
    """A kind of GPU."""

    name: str
    compute_capability: int
    memory_bytes: int


@dataclass(frozen=True)
class ServedPrompts:
    """The result of `Engine.serve`."""

    reused_tokens: list[int]
    """For each prompt, the tokens that the worker has not computed."""
    own_tokens: list[int]
    """For each prompt, the tokens that the engine had in its own cache at the prompt's arrival."""
    reused_bytes: list[int]
    """For each prompt, the size of the pages that the worker has read in the first step."""
    wrong_layers: list[str]
    counters: Counter[str]
    """The increase of the connector's metrics."""


class EngineProcess:
    """An `Engine` in another process, which logs to `log`."""

    def __init__(self, socket: Path, flags: list[str], log: Path) -> None:
        self._log = log
        log.touch()
        self._connection = Client(str(socket))
        self._pid = self._receive()
        self._connection.send((log, flags))

    def call(self, method: str, *arguments: Any) -> Any:
        """Returns the result of a method of `Engine`."""
        self._connection.send((method, arguments))
        return self._receive()

    def close(self) -> None:
        """Kills the engine."""
        os.kill(self._pid, signal.SIGKILL)
        self._connection.close()

    def _receive(self) -> Any:
        assert self._connection.poll(ANSWER_SECONDS_MAX), f"the engine does not answer; see {self._log}"
        try:
            return self._connection.recv()
        except (EOFError, ConnectionError):
            raise AssertionError(f"the engine has ended; {self._log} ends with:\n{self._log.read_text()[-2_500:]}") from None


class EngineLauncher:
    """The servers of `__main__.py`, with their sockets in `folder`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._servers: list[subprocess.Popen[bytes]] = []

    def start(self, gpu: Gpu, flags: list[str], log: Path) -> EngineProcess:
        """Starts an engine with the flags of `vllm serve`."""
        socket = self._folder / gpu.name
        if not socket.exists():
            self._start_server(gpu, socket)
        return EngineProcess(socket, flags, log)

    def close(self) -> None:
        """Kills the servers."""
        for server in self._servers:
            server.kill()
            server.wait()

    def _start_server(self, gpu: Gpu, socket: Path) -> None:
        environment = os.environ | {
            "HF_HUB_OFFLINE": "1",
            "LD_PRELOAD": str(Path(os.environ["HEARTHD"]).with_name("libhearth_fake_cuda.so")),
            "OMP_NUM_THREADS": "1",
            "PYTHONUNBUFFERED": "1",
            "TVM_FFI_DISABLE_TORCH_C_DLPACK": "1",
            "VLLM_HOST_IP": "127.0.0.1",
            "VLLM_NO_USAGE_STATS": "1",
        }
        command = [sys.executable, "-m", __package__, str(socket), str(gpu.compute_capability), str(gpu.memory_bytes)]
        self._servers.append(subprocess.Popen(command, env=environment, cwd=Path(__file__).parents[1]))
        until(socket.exists)
