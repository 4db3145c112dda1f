"""The processes of one run, with their logs."""

import json
import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import cache
from importlib.metadata import entry_points, version
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil

from .. import RunError
from .namespaces import enter_namespace, inside_namespace

START_SECONDS_MAX = 1_800
"""Large models take many minutes to load and to compile."""
POLL_SECONDS = 0.1
"""Time between two checks of a condition that a run waits for."""
STOP_SECONDS_MAX = 30
"""Time after SIGTERM until a process is killed, as in Kubernetes."""
KILL_SECONDS_MAX = 2
"""Longest wait for the children of a killed process. One that has left its process group is not killed."""
PACKAGES = {
    "aiperf": "aiperf==0.13.0",
    "hearth": "hearth_kv-*.whl",
    "hearth-gateway": "hearth_kv-*.whl",
    "hearthd": "hearth_kv-*.whl",
    "mooncake_master": "mooncake-transfer-engine",
}
"""The packages for binaries whose package name cannot be derived from their own."""


class Processes(ExitStack):
    """A temporary directory, and processes that are killed with their children when the `with` block exits."""

    def __init__(self, namespace: str | None = None) -> None:
        """`namespace` is the network namespace in which `start` runs commands, if it differs from the caller's."""
        super().__init__()
        self.namespace = namespace
        self.folder = Path(self.enter_context(TemporaryDirectory(prefix="hearth-agents-")))
        self._running: dict[str, psutil.Process] = {}

    def start(self, name: str, program: str, *arguments: object, **variables: str) -> None:
        """Starts a command with additional environment variables."""
        command = [find_program(program), *map(str, arguments)]
        log = self.folder / f"{name}.log"
        variables |= {"HEARTH_SOCKET_DIR": str(self.folder), "TMPDIR": str(self.folder), "VLLM_RPC_BASE_PATH": str(self.folder)}

        if program in ("vllm", "lmcache") and is_cpu():
            # A small engine spends most of its start on imports, and a comparison starts hundreds of engines.
            context = multiprocessing.get_context("forkserver")
            context.set_forkserver_preload(["hearth_agents.processes.preload"])
            process = context.Process(target=run_forked, args=(command, variables, log, self.namespace))
            process.start()
            self._running[name] = psutil.Process(process.pid)
        else:
            with log.open("a") as file, inside_namespace(self.namespace):
                self._running[name] = psutil.Popen(
                    command,
                    env=os.environ | variables,
                    start_new_session=True,
                    stdin=subprocess.DEVNULL,
                    stdout=file,
                    stderr=file,
                )
        self.callback(self.kill, name)

    def run(self, program: str, *arguments: object) -> int:
        """Runs a command with this process's output, and returns its exit status."""
        self._running[program] = psutil.Popen([find_program(program), *map(str, arguments)], start_new_session=True)
        self.callback(self.kill, program)
        return self._running[program].wait()

    def kill(self, name: str) -> None:
        """Sends SIGKILL to a process and its children, unless they were killed before."""
        process = self._running.pop(name, None)
        if process is None:
            return
        children = []
        with suppress(psutil.NoSuchProcess):
            children = process.children(recursive=True)
            # The process may not have its own process group yet.
            process.kill()
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

        # The children still hold their memory and files for a moment.
        deadline = time.monotonic() + KILL_SECONDS_MAX
        while any(is_alive(child.pid) for child in children) and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)

    def stop(self, name: str) -> None:
        """Sends SIGTERM to a process and its children, and kills them when it has exited or `STOP_SECONDS_MAX` have passed."""
        if not self.is_running(name):
            return
        self.send_signal(name, signal.SIGTERM)
        with suppress(psutil.TimeoutExpired):
            self._running[name].wait(STOP_SECONDS_MAX)
        self.kill(name)

    def freeze(self, name: str) -> None:
        """Stops a process and its children with SIGSTOP. Their connections stay open."""
        self.send_signal(name, signal.SIGSTOP)

    def send_signal(self, name: str, number: signal.Signals) -> None:
        """Sends a signal to a process and its children, unless they have exited."""
        if self.is_running(name):
            os.killpg(self._running[name].pid, number)

    def is_running(self, name: str) -> bool:
        """Returns whether a process has started and has not exited."""
        process = self._running.get(name)
        return process is not None and is_alive(process.pid)

    def read_cpu_seconds(self, name: str) -> float:
        """Returns the CPU time used by a process and its running children; 0 if it is not running."""
        if not self.is_running(name):
            return 0.0
        process = self._running[name]
        times = [member.cpu_times() for member in [process, *process.children(recursive=True)]]
        return sum(used.user + used.system for used in times)

    def wait_until(self, name: str, condition: Callable[[], object]) -> None:
        """Waits until a condition on a process is true and raises no `OSError`.

        Raises:
            RunError: The process has exited, or is not ready in time.
        """
        deadline = time.monotonic() + START_SECONDS_MAX
        while self.is_running(name) and time.monotonic() < deadline:
            with suppress(OSError):
                if condition():
                    return
            time.sleep(POLL_SECONDS)
        raise RunError("\n".join([f"{name} did not start. Its log has:", *self._read_log_excerpt(name)]))

    def wait_for_url(self, name: str, url: str) -> None:
        """Waits until a process responds at an address without an error."""
        self.wait_until(name, lambda: fetch(url) is not None)

    def _read_log_excerpt(self, name: str) -> list[str]:
        """Returns the last ten lines of a process's log, after up to five earlier lines that report an error."""
        lines = (self.folder / f"{name}.log").read_text(errors="replace").splitlines()
        earlier_errors = [line for line in lines[:-10] if "Error: " in line]
        return earlier_errors[:5] + lines[-10:]


def is_alive(process_id: int) -> bool:
    """Returns whether a process exists and has not exited."""
    try:
        return psutil.Process(process_id).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def run_forked(command: Sequence[str], variables: Mapping[str, str], log: Path, namespace: str | None) -> None:
    """Runs a Python program in this process, which has imported vLLM already. Its children inherit the imports too."""
    os.setsid()
    if namespace is not None:
        enter_namespace(namespace)
    with log.open("a") as file:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(file.fileno(), stream.fileno())
    os.environ.update(variables)

    # The program must fork its children, whichever method it asks for. Otherwise they would import vLLM again.
    fork = multiprocessing.get_context("fork")
    multiprocessing.get_context = lambda _method=None: fork

    sys.argv = list(command)
    script = entry_points(group="console_scripts")[Path(command[0]).name]
    main = script.load()
    main()


@cache
def is_cpu() -> bool:
    """Returns whether the installed vLLM computes on the CPU."""
    return version("vllm").endswith("+cpu")


def find_program(name: str) -> str:
    """Returns the path to a binary next to Python or on `PATH`, or raises `RunError`."""
    folders = [str(Path(sys.executable).parent), *os.get_exec_path()]
    path = shutil.which(name, path=os.pathsep.join(folders))
    if path is None:
        raise RunError(f"the program {name} is missing: add its folder to PATH, or run `pip install {PACKAGES.get(name, name)}`")
    return path


def fetch(url: str, body: Any = None, method: str | None = None, timeout_s: float = START_SECONDS_MAX) -> str:
    """Gets an address, or posts `body` to it as JSON. Raises `OSError` unless that succeeds."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"content-type": "application/json"}, method=method)
    with local_opener().open(request, timeout=timeout_s) as answer:
        return answer.read().decode()


@cache
def local_opener() -> urllib.request.OpenerDirector:
    """Returns an HTTP client that ignores proxies."""
    return urllib.request.build_opener(urllib.request.ProxyHandler({}))


def sum_metric(metrics: str, name: str) -> float:
    """Returns the sum of the series that start with `name`, from metrics in the Prometheus text format."""
    series = [line for line in metrics.splitlines() if line.startswith(name)]
    return sum(float(line.split()[-1]) for line in series)
