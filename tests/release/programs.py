"""The programs of one build. A node can be restarted with another build."""

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self

from hearth_testkit import Node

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

    def with_variables(self, variables: dict[str, str]) -> Self:
        """Returns this build with further variables in its environment."""
        return replace(self, variables=self.variables | variables)

    def with_certificate(self, tls_dir: Path) -> Self:
        """Returns this build for a client that has the certificate in `tls_dir`."""
        return self.with_variables({"HEARTH_TLS_DIR": str(tls_dir)})

    def issue_certificates(self, folder: Path, tenants: Sequence[str]) -> None:
        """Creates an authority in `folder`, with the subfolders `node`, `operator`, `default` and one for each tenant."""
        folder.mkdir()
        self.cli("certs", "init", f"--authority={folder}")
        for role in ("node", "operator", *(f"namespace/{name}" for name in ("default", *tenants))):
            self.cli("certs", "issue", f"--authority={folder}", role, folder / role.removeprefix("namespace/"))

    def count_replicas(self, node: Node, *chain: str) -> int:
        """Returns on how many disks the directory lists the least replicated block. `chain` is for `hearth locate`."""
        located = self.run_cli(node.addr_flag, "locate", "--linearizable", *chain)
        # The command fails while a block has no replica.
        if located.returncode != 0:
            return 0
        counts = []
        for block in json.loads(located.stdout)["blocks"]:
            counts.append(sum(replica["tier"] == "nvme" for replica in block["replicas"]))
        return min(counts)

    def run_cli(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        """Runs `hearth` with JSON as its output. The command may fail."""
        command = [self.programs / "hearth", "--output=json", f"--deadline-ms={DEADLINE_MS}", *arguments]
        return subprocess.run(command, env=os.environ | self.variables, capture_output=True, text=True)

    def cli(self, *arguments: str | Path) -> Any:
        """Returns the output of a command of `hearth`, which must succeed."""
        result = self.run_cli(*arguments)
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)

    def help_of(self, program: str) -> str:
        return subprocess.run([self.programs / program, "--help"], check=True, capture_output=True, text=True).stdout

    def create_node(self, folder: Path, name: str, ports: Sequence[int] = (), drives: int = 0) -> Node:
        """Returns a node that does not run yet. Its data folder in `folder` has its name, and `drives` are slabs beside that."""
        capacity = None if drives else "512MiB"
        node = Node(self.programs / "hearthd", folder / name, host_capacity="128MiB", nvme_capacity=capacity, ports=ports)
        node.flags.append(f"--name={name}")
        node.flags += [f"--nvme-slab={folder}/{name}-{drive}.slab:256MiB" for drive in range(drives)]
        return node

    def begin(self, node: Node) -> None:
        """Starts a node with this build, and does not wait for it."""
        node.program = self.programs / "hearthd"
        node.environment = os.environ | self.variables
        node.begin()

    def start(self, node: Node) -> None:
        """Starts a node with this build, and waits until it is ready."""
        self.begin(node)
        node.wait()

    def start_all(self, nodes: Sequence[Node]) -> None:
        """Starts nodes that need each other, and waits until all are ready."""
        for node in nodes:
            self.begin(node)
        for node in nodes:
            node.wait()

    def start_refused(self, node: Node) -> str:
        """Starts a node that this build must refuse to run, and returns the output."""
        earlier_bytes = node.log.stat().st_size if node.log.exists() else 0
        self.begin(node)
        node.expect_exit(1)
        return node.log.read_bytes()[earlier_bytes:].decode()
