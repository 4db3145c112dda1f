"""Processes of hearthd and of Dynamo's indexer with temporary data, and an HTTP client for both."""

import http.client
import json
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any

from hearth_testkit import Node, free_port, start_node

CALL_S = 20.0
READY_S = 60.0
END_S = 20.0
JSON = {"Content-Type": "application/json"}


@dataclass(frozen=True)
class Reply:
    """The status and the body of a response. The body is parsed if it is JSON, and text otherwise."""

    status: int
    body: Any


class Indexer:
    """A client for one server, with a persistent connection. Reports contain its name."""

    def __init__(self, name: str, port: int) -> None:
        self.name = name
        self._port = port
        self._connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=CALL_S)

    def is_ready(self, path: str) -> bool:
        """Whether a GET of `path` returns 200."""
        try:
            return self.get(path).status == 200
        except OSError:
            return False

    def get(self, path: str) -> Reply:
        """Sends a GET request."""
        return self._call("GET", path, None, {})

    def post(self, path: str, request: Any) -> Reply:
        """Sends a POST request with a JSON body."""
        return self._call("POST", path, json.dumps(request).encode(), JSON)

    def post_bytes(self, path: str, body: bytes, headers: dict[str, str]) -> Reply:
        """Sends a POST request with any body."""
        return self._call("POST", path, body, headers)

    def _call(self, method: str, path: str, body: bytes | None, headers: dict[str, str]) -> Reply:
        # An idle connection is readable only if the server has closed it.
        if self._connection.sock is not None and select.select([self._connection.sock], [], [], 0)[0]:
            self._connection.close()
        try:
            # A closed connection opens again.
            self._connection.request(method, path, body, headers)
            response = self._connection.getresponse()
            return Reply(response.status, _content(response.read()))
        except (http.client.HTTPException, OSError):
            self._connection.close()
            raise


class Servers:
    """Starts hearthd and Dynamo's indexers. The end of the `with` block stops all of them."""

    def __init__(self, hearthd: Path) -> None:
        self._hearthd = hearthd
        self._folder = tempfile.TemporaryDirectory(prefix="hearth-engines-")
        self._nodes: list[Node] = []
        self._running: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> "Servers":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for process in self._running:
            process.send_signal(signal.SIGINT)
        for process in self._running:
            try:
                process.wait(END_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        for node in self._nodes:
            node.kill()
        self._folder.cleanup()

    def hearth(self) -> Indexer:
        """Starts a cluster of one node and waits until it is ready."""
        node = start_node(self._hearthd, Path(self._folder.name, "hearth"), host_capacity="128MiB", nvme_capacity="0")
        self._nodes.append(node)
        return Indexer("hearth", node.http_port)

    def dynamo(self, threads: int) -> Indexer:
        """Starts Dynamo's standalone indexer. With one thread it uses a RadixTree, with several a concurrent index."""
        port = free_port()
        command = [sys.executable, "-m", "dynamo.indexer", "--port", str(port), "--threads", str(threads)]
        name = f"dynamo with {threads} threads"
        log = Path(self._folder.name) / f"{name}.log"
        environment = os.environ | {"DYN_LOG": "warn"}
        with log.open("wb") as output:
            process = subprocess.Popen(command, stdout=output, stderr=output, env=environment)
        self._running.append(process)
        indexer = Indexer(name, port)
        deadline = time.monotonic() + READY_S
        while not indexer.is_ready("/health"):
            if process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{name} does not start:\n{log.read_text(errors='replace')[-4000:]}")
            time.sleep(0.05)
        return indexer


def _content(body: bytes) -> Any:
    try:
        return json.loads(body)
    except ValueError:
        return body.decode(errors="replace")
