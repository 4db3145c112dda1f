"""The output of a process in which an engine has configured Python's logging, and a client of Hearth then logs."""

import subprocess
import sys

from hearth_testkit import Node

CLIENT = """
import sys, hearth
assert all(hearth.Client(["127.0.0.1:1", sys.argv[1]], deadline_ms=30_000).put_from([b"k" * 32], [b"block"]))
"""


def client_lines(setup: str, node: Node) -> tuple[str, str]:
    """Runs the code `setup`, then a client with a dead seed. Returns the one line about that seed, and the one about
    the connection.
    """
    command = [sys.executable, "-c", setup + CLIENT, node.addr]
    output = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=True).stdout
    (failure,) = [line for line in output.splitlines() if "cannot use 127.0.0.1:1: connection refused" in line]
    (connection,) = [line for line in output.splitlines() if "connected to Hearth cluster" in line]
    return failure, connection
