"""Real `hearthd` processes with temporary data."""

import json
import os
import signal
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from .ports import free_port, free_ports
from .tenants import NEIGHBOUR, TENANT, Certificates, client_context

WAIT_SECONDS_MAX = 120
"""Timeout for node startup and shutdown. It allows for emulated binaries on a busy machine."""
METRICS_AGE_SECONDS_MAX = 0.1
"""How long a node caches its last metrics response."""
RARE_HEARTBEATS = ("--election-timeout-ms=2000",)
"""Flags for a cluster whose tests need no failover. Without optimisation, the default heartbeats take a third of a core."""


class Node:
    """One `hearthd`, which keeps its ports and its data over restarts.

    A test may change `program`, `flags` and `environment` before each start.
    """

    def __init__(
        self,
        program: Path,
        data_dir: Path,
        *,
        join: str | None = None,
        host_capacity: str = "256MiB",
        nvme_capacity: str | None = "256MiB",
        data_host: str = "127.0.0.1",
        ports: Sequence[int] = (),
        flags: Sequence[str] = (),
        certificates: Certificates | None = None,
    ) -> None:
        """Describes a node, and does not start it. The log is beside `data_dir`.

        `nvme_capacity` must be `None` if other flags name the slabs. `ports` are those for gRPC, blocks and HTTP; by default they
        are free ones. `flags` are added to the command. With `certificates`, the node uses TLS and has two tenants, and the
        methods work in the namespace of the first one.
        """
        control_port, self.data_port, self.http_port = ports or free_ports(3)
        self.addr = f"127.0.0.1:{control_port}"
        self.addr_flag = f"--addr={self.addr}"
        self.http = f"127.0.0.1:{self.http_port}"
        self._probe: str | None = None
        self.data_dir = data_dir
        self.log = Path(f"{data_dir}.log")
        self.program = program
        self.flags = [
            f"--data-dir={data_dir}",
            f"--listen={self.addr}",
            f"--data-listen={data_host}:{self.data_port}",
            f"--http-listen={self.http}",
            f"--host-capacity={host_capacity}",
            *flags,
        ]
        if nvme_capacity is not None:
            self.flags.append(f"--nvme-capacity={nvme_capacity}")
        if join:
            self.flags.append(f"--join={join}")
        self.environment: Mapping[str, str] = os.environ
        self._process: subprocess.Popen[bytes] | None = None

        self.certificates = certificates
        self.operator_flags = [self.addr_flag, "--deadline-ms=30000"]
        """The flags with which `hearth` may do everything."""
        if certificates:
            self.use_tls(certificates.node)
            self.operator_flags.append(f"--tls-dir={certificates.operator}")

    def use_tls(self, tls_dir: Path) -> None:
        """Gives the node a certificate directory for its next start. Methods that call the node then need `certificates`."""
        self._probe = f"127.0.0.1:{free_port()}"
        self.flags += [f"--tls-dir={tls_dir}", f"--probe-listen={self._probe}"]

    def start(self) -> None:
        """Starts the node, and waits until it is ready. Kills a node that does not become ready."""
        self.begin()
        try:
            self.wait()
            if self.certificates:
                for namespace in (TENANT, NEIGHBOUR):
                    self._run_as_operator("namespace", "put", namespace)
        except BaseException:
            self.kill()
            raise

    def begin(self, *extra_flags: str) -> None:
        """Starts the node without waiting. `extra_flags` apply only to this start."""
        assert self._process is None or self._process.poll() is not None, f"the node at {self.addr} still runs"
        command = [str(self.program), *self.flags, *extra_flags]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)

    def wait(self) -> None:
        """Waits until the node is ready, which needs a majority of its cluster. Fails immediately if the process exits."""
        assert self._process is not None
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while not self._is_ready():
            assert self._process.poll() is None, f"hearthd has ended; {self._end_of_log()}"
            assert time.monotonic() < deadline, f"hearthd is not ready; {self._end_of_log()}"
            time.sleep(0.05)

    def stop(self, timeout_s: float = WAIT_SECONDS_MAX) -> None:
        """Shuts the node down gracefully as systemd and Kubernetes do, and checks that it exits without an error."""
        self.terminate(timeout_s)
        self.expect_exit(0)

    def terminate(self, timeout_s: float = WAIT_SECONDS_MAX) -> None:
        """Sends SIGTERM, and waits until the process has exited with any status."""
        assert self._process is not None
        self._process.terminate()
        self._process.wait(timeout_s)

    def expect_exit(self, status: int) -> None:
        """Waits until the process has exited, and checks its exit status."""
        assert self._process is not None
        actual_status = self._process.wait(WAIT_SECONDS_MAX)
        assert actual_status == status, f"hearthd has ended with {actual_status}; {self._end_of_log()}"

    def call(self, path: str, body: object = None, tls_dir: Path | None = None) -> Any:
        """Sends a GET request, or a POST request if there is a `body`, and returns the JSON response.

        `tls_dir` has the caller's certificate, by default that of the tenant's engines. Raises `HTTPError` for a refusal.
        """
        return json.loads(self._read(path, body, tls_dir or (self.certificates and self.certificates.engine)))

    def lookup(self, model: str, tokens: list[int], **fields: str) -> dict[str, Any]:
        """Returns the router's response to `/v1/lookup`; empty if the model is unknown. `fields` are added to the chain."""
        try:
            return self.call("/v1/lookup", {"chain": {"model": model, "token_ids": tokens, **fields}})
        except urllib.error.HTTPError as error:
            assert error.code == 404, error.read()
            return {}

    def stored_tokens(self, model: str, tokens: list[int], **fields: str) -> int | None:
        """Returns how many tokens of a prompt the router finds in the store; `None` if it cannot compute their keys."""
        found = self.lookup(model, tokens, **fields)
        return found["cluster"]["disk_blocks"] * found["block_size"] if found.get("cluster") else None

    def cached_tokens(self, model: str, tokens: list[int], tier: str = "gpu") -> dict[tuple[str, int], int]:
        """Returns how many prompt tokens the router finds in each engine's prefix cache, by instance name and rank."""
        found = self.lookup(model, tokens)
        workers = found.get("workers", [])
        return {(each["instance"], each["dp_rank"]): each[f"{tier}_blocks"] * found["block_size"] for each in workers}

    def models(self) -> dict[str, dict[str, Any]]:
        """Returns the served models with their engines and tokens, by their first names. The node must be the router."""
        models = self.call("/console/router", tls_dir=self.certificates and self.certificates.operator)["models"]
        return {model["name"]: model for model in models if not model["is_alias"]}

    def read_metrics(self) -> list[str]:
        """Returns the lines of `/metrics`, which include everything that has happened before the call."""
        time.sleep(METRICS_AGE_SECONDS_MAX)
        return self._read("/metrics", None, self.certificates and self.certificates.operator).splitlines()

    def count_lookups(self, index: str = "directory") -> int:
        """Returns how many block lookups the node has served. Lookups for puts have the `index` "put"."""
        lines = self.read_metrics()
        return sum(int(line.split()[-1]) for line in lines if line.startswith(f'hearth_lookup_seconds_count{{index="{index}"'))

    def findings(self) -> dict[str, str]:
        """Returns the facts and the fix for each `hearth status` finding, keyed by its code."""
        status = json.loads(self._run_as_operator("status", "-o", "json"))
        return {finding["code"]: f"{finding['facts']}; {finding['fix']}" for finding in status["findings"]}

    def purge(self, model: str) -> None:
        """Purges a served name, and waits until its blocks are revoked."""
        self._run_as_operator("purge", "--model", model, "--namespace", TENANT if self.certificates else "default")

    def engines_to_empty(self, model: str) -> list[str]:
        """Returns the engines serving a name whose prefix caches may have blocks from before a purge."""
        # The exit status is 1 while the nodes write zeros.
        status = json.loads(self._run_as_operator("purge", "--status", "-o", "json", check=False))
        return [engine["name"] for engine in status["engines_to_empty"] if engine["model"] == model]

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

    def _read(self, path: str, body: object, tls_dir: Path | None) -> str:
        data = None if body is None else json.dumps(body).encode()
        url = f"{'https' if tls_dir else 'http'}://{self.http}{path}"
        request = urllib.request.Request(url, data, {"content-type": "application/json"})
        with urllib.request.urlopen(request, timeout=30, context=tls_dir and client_context(tls_dir)) as response:
            return response.read().decode()

    def _run_as_operator(self, *arguments: str, check: bool = True) -> bytes:
        command = [str(self.program.with_name("hearth")), *arguments, *self.operator_flags]
        return subprocess.run(command, stdout=subprocess.PIPE, check=check).stdout

    def _is_ready(self) -> bool:
        try:
            with urllib.request.urlopen(f"http://{self._probe or self.http}/readyz", timeout=5) as answer:
                return answer.status == 200
        except OSError:
            return False

    def _end_of_log(self) -> str:
        return f"{self.log} ends with: {self.log.read_text()[-2_000:]}"


def start_node(program: Path, data_dir: Path, **options: Any) -> Node:
    """Starts a new node, and returns it once it is ready. `options` are passed to `Node`."""
    node = Node(program, data_dir, **options)
    node.start()
    return node


@contextmanager
def running_cluster(node_count: int, program: Path, folder: Path, **options: Any) -> Iterator[list[Node]]:
    """Starts a cluster with its data in `folder`, and kills it on exit. `options` are passed to `Node`."""
    nodes: list[Node] = []
    try:
        for index in range(node_count):
            seed = nodes[0].addr if nodes else None
            nodes.append(start_node(program, folder / str(index), join=seed, **options))
        yield nodes
    finally:
        for node in nodes:
            node.kill()


def until(condition: Callable[[], object], seconds: float = 30) -> None:
    """Waits until the condition is true."""
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "the condition is still false at the timeout"
        time.sleep(0.02)
