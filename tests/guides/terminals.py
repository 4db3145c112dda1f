"""The terminals in which a reader runs the commands of a guide."""

import json
import os
import signal
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

START_SECONDS_MAX = 600
STOP_SECONDS_MAX = 120
RUN_SECONDS_MAX = 3_600
"""Limit of a command that ends by itself. The longest one is `pip install .`, which compiles Hearth."""
POLL_SECONDS = 0.5
LOG_TAIL_CHARACTERS = 4_000


class Terminal:
    """A shell that runs one code block, with all processes that the block starts."""

    def __init__(self, block: str, folder: Path, variables: dict[str, str], number: int) -> None:
        self._block = block
        self._stdout = folder / f"terminal-{number}.stdout"
        self._stderr = folder / f"terminal-{number}.stderr"
        # With the trap, the shell outlives SIGTERM until its command has ended.
        command = ["bash", "-e", "-o", "pipefail", "-c", f"trap : TERM\n{block}"]
        with self._stdout.open("wb") as stdout, self._stderr.open("wb") as stderr:
            self._shell = subprocess.Popen(
                command, cwd=folder, env=variables, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr, process_group=0
            )

    def wait(self) -> str:
        """Waits until the block has succeeded, and returns its standard output."""
        assert self._shell.wait(RUN_SECONDS_MAX) == 0, self.describe()
        return self._stdout.read_text()

    def check_running(self) -> None:
        """Fails if the block has ended."""
        assert self._shell.poll() is None, self.describe()

    def stop(self) -> None:
        """Asks the processes to end, waits for the block's command, and kills the processes that remain."""
        self._send(signal.SIGTERM)
        with suppress(subprocess.TimeoutExpired):
            self._shell.wait(STOP_SECONDS_MAX)
        self._send(signal.SIGKILL)
        self._shell.wait()

    def describe(self) -> str:
        """Returns the block and the end of its output."""
        tails = [file.read_text(errors="replace")[-LOG_TAIL_CHARACTERS:] for file in (self._stdout, self._stderr)]
        return "\n".join([self._block, *tails])

    def _send(self, number: signal.Signals) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._shell.pid, number)


class Terminals:
    """The open terminals of one reader. They share a folder and a Python environment, but no shell variables."""

    def __init__(self, folder: Path, variables: dict[str, str]) -> None:
        """`variables` select the Python environment. Fails if the ports of the guides are in use."""
        for port in (7400, 8000):
            assert not is_listening(port), f"the guides need the port {port}; stop the program that uses it"
        self.folder = folder
        self._open: list[Terminal] = []
        self._count = 0
        # The settings of a developer's own cluster must not reach the commands.
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("HEARTH_")}
        self._variables = {**inherited, **variables, "HEARTH_DATA_DIR": str(folder / "node"), "HEARTH_SOCKET_DIR": str(folder)}
        self._status_flags = ""

    def use_certificates(self, client: Path, operator: Path) -> None:
        """Gives all later terminals the certificate in the folder `client`. `read_status` uses that of the operator."""
        self._variables["HEARTH_TLS_DIR"] = str(client)
        self._status_flags = f"--tls-dir {operator}"

    def start(self, block: str) -> Terminal:
        """Runs a block that keeps running, in a new terminal."""
        self._count += 1
        terminal = Terminal(block, self.folder, self._variables, self._count)
        self._open.append(terminal)
        return terminal

    def run(self, block: str) -> str:
        """Runs a block that must succeed, and returns its standard output."""
        terminal = self.start(block)
        output = terminal.wait()
        self._open.remove(terminal)
        return output

    def stop(self, terminal: Terminal) -> None:
        """Stops a running block, as Ctrl-C would."""
        terminal.stop()
        self._open.remove(terminal)

    def close(self) -> None:
        """Stops all running blocks, the node last."""
        for terminal in reversed(self._open):
            terminal.stop()

    def wait_until(self, condition: Callable[[], object], seconds: float = 60) -> None:
        """Waits until a condition is true. Fails at once if a block that should keep running has ended."""
        deadline = time.monotonic() + seconds
        while not condition():
            for terminal in self._open:
                terminal.check_running()
            assert time.monotonic() < deadline, f"the condition is still false; the terminals' output is in {self.folder}"
            time.sleep(POLL_SECONDS)

    def wait_for_url(self, url: str, text: str = "") -> None:
        """Waits until a server answers with success, and with `text` in the body."""
        self.wait_until(lambda: answers_with(url, text), START_SECONDS_MAX)

    def read_status(self) -> dict[str, Any]:
        """Returns the output of `hearth status`."""
        return json.loads(self.run(f"hearth status -o json {self._status_flags}"))


def answers_with(url: str, text: str) -> bool:
    """Returns whether a server answers with success, and with `text` in the body."""
    try:
        with urllib.request.urlopen(url, timeout=60) as response:
            return text in response.read().decode()
    except OSError:
        return False


def is_listening(port: int) -> bool:
    """Returns whether a program accepts connections at a port of this host."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
