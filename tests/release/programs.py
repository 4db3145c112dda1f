"""The programs of one build, and nodes that can be restarted with another build."""

import json
import os
import subprocess
import sys
import urllib.request
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from nodes import free_port, until

TIMEOUT_SECONDS = 120
"""Limit of each wait. It allows for programs in an emulator on a busy machine."""
DEADLINE_MS = 30_000
"""Deadline of each call to a cluster."""


@dataclass(frozen=True)
class Build:
    """`hearthd`, `hearth` and the Python package of one version."""

    programs: Path
    python: str = sys.executable
    """The interpreter that can import the package."""
    variables: dict[str, str] = field(default_factory=dict)
    """What the programs and the interpreter need in addition to the environment of the tests."""

    def run_cli(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        """Runs `hearth` with JSON as its output. The command may fail."""
        command = [self.programs / "hearth", "--output=json", f"--deadline-ms={DEADLINE_MS}", *arguments]
        return subprocess.run(command, env=os.environ | self.variables, capture_output=True, text=True)

    def cli(self, *arguments: str | Path) -> Any:
        """Returns the output of a command of `hearth`, which must succeed."""
        result = self.run_cli(*arguments)
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)


class Node:
    """The ports, flags and data folder of a node, and its process while one runs."""

    def __init__(self, folder: Path, name: str, ports: Sequence[int] = ()) -> None:
        """Starts nothing. `ports` are those for gRPC, blocks and HTTP; by default they are free ones."""
        control_port, self.data_port, http_port = ports or [free_port() for _ in range(3)]
        self.name = name
        self.data_dir = folder / name
        self.addr = f"127.0.0.1:{control_port}"
        self.addr_flag = f"--addr={self.addr}"
        self.url = f"http://127.0.0.1:{http_port}"
        self.flags = [
            f"--name={name}",
            f"--data-dir={self.data_dir}",
            f"--listen={self.addr}",
            f"--data-listen=127.0.0.1:{self.data_port}",
            f"--http-listen=127.0.0.1:{http_port}",
            "--host-capacity=128MiB",
            "--nvme-capacity=512MiB",
        ]
        self._log = folder / f"{name}.log"
        self._process: subprocess.Popen[bytes] | None = None

    def begin(self, build: Build) -> None:
        """Starts the node, and does not wait for it."""
        assert self._process is None or self._process.poll() is not None, f"{self.name} still runs"
        with self._log.open("ab") as log:
            command = [build.programs / "hearthd", *self.flags]
            self._process = subprocess.Popen(command, env=os.environ | build.variables, stdout=log, stderr=log)

    def start(self, build: Build) -> None:
        """Starts the node, and waits until it is ready."""
        self.begin(build)
        self.wait_until_ready()

    def start_refused(self, build: Build) -> str:
        """Starts a build that must refuse to run, and returns its output."""
        earlier_bytes = self._log.stat().st_size if self._log.exists() else 0
        self.begin(build)
        assert self._process.wait(TIMEOUT_SECONDS) == 1, self._end_of_log()
        return self._log.read_bytes()[earlier_bytes:].decode()

    def wait_until_ready(self) -> None:
        """Waits until `/readyz` succeeds. Fails at once if the process ends."""
        until(self._is_ready, TIMEOUT_SECONDS)

    def stop(self) -> None:
        """Stops the node as systemd and Kubernetes do."""
        self._process.terminate()
        assert self._process.wait(TIMEOUT_SECONDS) == 0, self._end_of_log()

    def kill(self) -> None:
        """Kills the process, if one runs."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def _is_ready(self) -> bool:
        assert self._process.poll() is None, self._end_of_log()
        try:
            with urllib.request.urlopen(f"{self.url}/readyz", timeout=5):
                return True
        except OSError:
            return False

    def _end_of_log(self) -> str:
        return f"{self._log} ends with: {self._log.read_text()[-2_000:]}"
