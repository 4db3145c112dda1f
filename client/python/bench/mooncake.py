"""A Mooncake store for comparison: a master, a storage node, and a client that transfers blocks over TCP."""

import json
import os
import signal
import subprocess
from pathlib import Path

from nodes import free_port, until

WORKER = Path(__file__).with_name("mooncake_worker.py")
"""The program that runs one client or node, and reads commands as lines of JSON."""
SEGMENT_BYTES = 2 << 30


class Worker:
    """One Mooncake process, with a client or a storage node."""

    def __init__(self, python: Path, log: Path) -> None:
        with log.open("ab") as errors:
            self.process = subprocess.Popen(
                # With the script's path, its folder would be on the import path and this file would hide Mooncake's
                # package.
                [python, "-c", WORKER.read_text()],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            )

    def call(self, operation: str, **arguments: object) -> dict[str, object]:
        """Sends a command and returns the response."""
        print(json.dumps({"operation": operation, **arguments}), file=self.process.stdin, flush=True)
        answer = json.loads(self.process.stdout.readline())
        assert "error" not in answer, answer
        return answer


class Mooncake:
    """A Mooncake cluster with one storage node, and a client."""

    def __init__(self, python: Path, folder: Path) -> None:
        self._log = folder / "mooncake.log"
        master = f"127.0.0.1:{free_port()}"
        with self._log.open("ab") as log:
            command = [python, "-m", "mooncake.cli", f"--rpc_port={master.split(':')[1]}", "--rpc_address=127.0.0.1"]
            command += [f"--metrics_port={free_port()}", "--metrics_host=127.0.0.1", "--logtostderr"]
            # The master is a child of this process, so both need a process group of their own.
            self._master = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
        self.node, self.client = (Worker(python, self._log) for _ in range(2))
        for worker, segment in ((self.node, SEGMENT_BYTES), (self.client, 0)):
            setup = {"segment_bytes": segment, "buffer_bytes": 512 << 20, "master": master}
            until(lambda: worker.call("setup", **setup)["code"] == 0)  # noqa: B023

    def fill(self, count: int, block_bytes: int) -> None:
        """Stores blocks of one size, in place of the previous ones."""
        stored = self.client.call("fill", count=count, block_bytes=block_bytes)["stored"]
        assert stored == count, f"{stored} of {count} are stored"

    def move(self, count: int, gets: bool) -> tuple[float, float, int]:
        """Calls `batch_get_into` or `batch_put_from` for `count` blocks.

        Returns the duration in seconds, the CPU time of both ends, and the number of wrong blocks.
        """
        before = cpu_seconds(self.node.process.pid)
        answer = self.client.call("transfer", first=0, end=count, gets=gets)
        spent = cpu_seconds(self.node.process.pid) - before + answer["cpu_s"]
        return answer["wall_s"], spent, answer["wrong"]

    def check(self) -> int:
        """Returns the number of wrong blocks among those of the last put."""
        return self.client.call("verify_puts")["wrong"]

    def close(self) -> None:
        """Stops all processes."""
        for worker in (self.client, self.node):
            worker.process.kill()
            worker.process.wait()
        os.killpg(self._master.pid, signal.SIGKILL)
        self._master.wait()


def cpu_seconds(*processes: int) -> float:
    """Returns the CPU time of all threads of the given processes."""
    spent = 0
    for process in processes:
        # The second field is the name in parentheses, which may have spaces.
        fields = Path(f"/proc/{process}/stat").read_text().rsplit(")", 1)[1].split()
        spent += int(fields[11]) + int(fields[12])
    return spent / os.sysconf("SC_CLK_TCK")
