"""Real `hearthd` processes with temporary data."""

import json
import os
import signal
import socket
import subprocess
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

READY_SECONDS_MAX = 60
# Outside the kernel's range of ephemeral ports.
FIRST_PORT, PORTS = 20_000, 12_000
PORTS_PER_RESERVATION = 100


def _reserved_ports() -> Iterator[int]:
    """Yields ports that other test programs do not use, even while a node restarts and does not listen.

    A program reserves a range by listening on its first port until the program ends, like `testkit/harness/src/ports.rs`.
    """
    reservations = []
    for first in range(FIRST_PORT, FIRST_PORT + PORTS, PORTS_PER_RESERVATION):
        try:
            reservations.append(socket.create_server(("127.0.0.1", first)))
        except OSError:
            continue
        yield from range(first + 1, first + PORTS_PER_RESERVATION)


_ports = _reserved_ports()
_ports_lock = threading.Lock()


def free_port() -> int:
    """Returns a free loopback port."""
    with _ports_lock:
        for port in _ports:
            # Like a node, this probe accepts a port in the state TIME_WAIT. So a node's ports are consecutive.
            try:
                socket.create_server(("127.0.0.1", port)).close()
            except OSError:
                continue
            return port
    raise AssertionError(f"all {PORTS} ports of the tests are in use")


def until(condition: Callable[[], object], seconds: float = 30) -> None:
    """Waits until the condition is true."""
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "the condition is still false at the timeout"
        time.sleep(0.02)


@contextmanager
def three_nodes(hearthd: Path, folder: Path, *capacities: str) -> Iterator[list["Node"]]:
    """Starts a cluster, and stops it at the end. `capacities` are those of memory and NVMe."""
    nodes: list[Node] = []
    try:
        for index in range(3):
            nodes.append(Node(hearthd, folder / str(index), nodes[0].addr if nodes else None, *capacities))
        yield nodes
    finally:
        for node in nodes:
            node.kill()


class Node:
    """One `hearthd`, which keeps its ports and its data over restarts."""

    def __init__(
        self,
        hearthd: Path,
        folder: Path,
        join: str | None = None,
        host_capacity: str = "256MiB",
        nvme_capacity: str = "256MiB",
        data_host: str = "127.0.0.1",
    ) -> None:
        folder.mkdir()
        self.addr = f"127.0.0.1:{free_port()}"
        self.data_port = free_port()
        self.http = f"127.0.0.1:{free_port()}"
        self._log = folder / "hearthd.log"
        self._command = [
            str(hearthd),
            *("--data-dir", str(folder / "data")),
            *("--listen", self.addr),
            *("--data-listen", f"{data_host}:{self.data_port}"),
            *("--http-listen", self.http),
            *("--host-capacity", host_capacity),
            *("--nvme-capacity", nvme_capacity),
            *(("--join", join) if join else ()),
        ]
        self._process: subprocess.Popen[bytes] | None = None
        self.start()

    def start(self) -> None:
        """Starts the node, and waits until it is ready."""
        self.begin()
        self.wait()

    def begin(self) -> None:
        """Starts the node without waiting. Without a majority of its cluster it does not become ready."""
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(self._command, stdout=log, stderr=log)

    def wait(self) -> None:
        """Waits until the node is ready."""
        until = time.monotonic() + READY_SECONDS_MAX
        while not self._is_ready():
            assert self._process.poll() is None, f"hearthd ended: {self._log.read_text()[-2_000:]}"
            assert time.monotonic() < until, f"hearthd is not ready: {self._log.read_text()[-2_000:]}"
            time.sleep(0.05)

    def lookup(self, model: str, tokens: list[int], **fields: str) -> dict[str, Any]:
        """Returns the router's answer to `/v1/lookup`; empty if it knows no such model. `fields` are those of the chain."""
        body = json.dumps({"chain": {"model": model, "token_ids": tokens, **fields}}).encode()
        request = urllib.request.Request(f"http://{self.http}/v1/lookup", body, {"content-type": "application/json"})
        try:
            with urllib.request.urlopen(request, timeout=30) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            assert error.code == 404, error.read()
            return {}

    def stored_tokens(self, model: str, tokens: list[int], **fields: str) -> int | None:
        """Returns how many tokens of a prompt the router finds in the store; `None` if it cannot compute their keys."""
        found = self.lookup(model, tokens, **fields)
        return found["cluster"]["disk_blocks"] * found["block_size"] if found.get("cluster") else None

    def models(self) -> dict[str, dict[str, Any]]:
        """Returns the served models with their engines and tokens, by their names. The node must be the router."""
        with urllib.request.urlopen(f"http://{self.http}/console/router", timeout=30) as response:
            return {model["name"]: model for model in json.load(response)["models"]}

    def _is_ready(self) -> bool:
        try:
            with urllib.request.urlopen(f"http://{self.http}/readyz", timeout=1) as answer:
                return answer.status == 200
        except (urllib.error.URLError, OSError):
            return False

    @property
    def pid(self) -> int:
        """The process id, while the node runs."""
        assert self._process is not None
        return self._process.pid

    def kill(self) -> None:
        """Kills the process."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def pause(self) -> None:
        """Suspends the process. Its sockets stay open."""
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)
        # Waits until all threads are suspended.
        os.waitid(os.P_PID, self._process.pid, os.WSTOPPED)

    def resume(self) -> None:
        """Resumes the process."""
        assert self._process is not None
        self._process.send_signal(signal.SIGCONT)
