"""The programs of one build. A node can be restarted with another build."""

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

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

    def run_cli(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        """Runs `hearth` with JSON as its output. The command may fail."""
        command = [self.programs / "hearth", "--output=json", f"--deadline-ms={DEADLINE_MS}", *arguments]
        return subprocess.run(command, env=os.environ | self.variables, capture_output=True, text=True)

    def cli(self, *arguments: str | Path) -> Any:
        """Returns the output of a command of `hearth`, which must succeed."""
        result = self.run_cli(*arguments)
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)

    def create_node(self, folder: Path, name: str, ports: Sequence[int] = ()) -> Node:
        """Returns a node that does not run yet. Its data folder in `folder` has the node's name."""
        node = Node(self.programs / "hearthd", folder / name, host_capacity="128MiB", nvme_capacity="512MiB", ports=ports)
        node.flags.append(f"--name={name}")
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

    def start_refused(self, node: Node) -> str:
        """Starts a node that this build must refuse to run, and returns the output."""
        earlier_bytes = node.log.stat().st_size if node.log.exists() else 0
        self.begin(node)
        node.expect_exit(1)
        return node.log.read_bytes()[earlier_bytes:].decode()
