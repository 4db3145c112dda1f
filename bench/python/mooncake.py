"""A Mooncake store for comparison: a master, a storage node, and a client that transfers blocks over TCP."""

import json
import os
import signal
import subprocess
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from hearth_testkit import free_port, until

WORKER = Path(__file__).with_name("mooncake_worker.py")
"""The script that runs one client or node, and reads commands as JSON lines."""
SEGMENT_BYTES = 1 << 30
"""The capacity of the storage node."""


@dataclass(frozen=True)
class Transfer:
    """The result of one call that gets or puts blocks."""

    wall_s: float
    cpu_s: float
    """CPU time of the client and the storage node together. Mooncake's master is excluded."""
    wrong_blocks: int


class Worker:
    """One Mooncake process, with a client or a storage node."""

    def __init__(self, python: Path, log: Path) -> None:
        with log.open("ab") as errors:
            self.process = subprocess.Popen(
                # With the script's path, its directory would be on the import path and this file would hide Mooncake's
                # package.
                [python, "-c", WORKER.read_text()],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            )

    def call(self, operation: str, **arguments: object) -> dict[str, Any]:
        """Sends a command and returns the response."""
        print(json.dumps({"operation": operation, **arguments}), file=self.process.stdin, flush=True)
        answer = json.loads(self.process.stdout.readline())
        assert "error" not in answer, answer
        return answer

    def connect(self, master: str, segment_bytes: int) -> None:
        """Connects to the master as soon as it is ready. With a segment of 0 bytes, the process is only a client."""
        settings = {"segment_bytes": segment_bytes, "buffer_bytes": 512 << 20, "master": master}
        until(lambda: self.call("setup", **settings)["code"] == 0)


class Mooncake:
    """A Mooncake cluster with one storage node, and a client."""

    def __init__(self, python: Path, folder: Path) -> None:
        self._log = folder / "mooncake.log"
        master_port = free_port()
        with self._log.open("ab") as log:
            command = [python, "-m", "mooncake.cli", f"--rpc_port={master_port}", "--rpc_address=127.0.0.1"]
            command += [f"--metrics_port={free_port()}", "--metrics_host=127.0.0.1", "--logtostderr"]
            # The master is a child of this process, so both need a process group of their own.
            self._master = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)

        self.node = Worker(python, self._log)
        self.client = Worker(python, self._log)
        master = f"127.0.0.1:{master_port}"
        self.node.connect(master, segment_bytes=SEGMENT_BYTES)
        self.client.connect(master, segment_bytes=0)
        # Hearth allocates its memory at the start, so Mooncake's puts should not wait for new pages either.
        self.client.call("touch", total_bytes=SEGMENT_BYTES * 7 // 8)

    def fill(self, count: int, block_bytes: int) -> None:
        """Stores blocks of one size, in place of the previous ones."""
        stored = self.client.call("fill", count=count, block_bytes=block_bytes)["stored"]
        assert stored == count, f"{stored} of {count} are stored"

    def look_up(self) -> float:
        """Returns the seconds of `batch_is_exist` for the stored blocks."""
        return self.client.call("look_up")["wall_s"]

    def get(self) -> Transfer:
        """Calls `batch_get_into` for the stored blocks."""
        return self._move(gets=True)

    def put(self) -> Transfer:
        """Calls `batch_put_from` for as many new blocks, and reads them back afterwards."""
        return replace(self._move(gets=False), wrong_blocks=self.client.call("verify_puts")["wrong"])

    def _move(self, *, gets: bool) -> Transfer:
        cpu_before_s = cpu_seconds(self.node.process.pid)
        answer = self.client.call("transfer", gets=gets)
        node_cpu_s = cpu_seconds(self.node.process.pid) - cpu_before_s
        return Transfer(answer["wall_s"], node_cpu_s + answer["cpu_s"], answer["wrong"])

    def close(self) -> None:
        """Stops all processes."""
        for worker in (self.client, self.node):
            worker.process.kill()
            worker.process.wait()
        os.killpg(self._master.pid, signal.SIGKILL)
        self._master.wait()


def cpu_seconds(*processes: int) -> float:
    """Returns the CPU time used by all threads in the given processes."""
    # This is the clock that clock_getcpuclockid(3) returns on Linux.
    return sum(time.clock_gettime(~process << 3 | 2) for process in processes)
