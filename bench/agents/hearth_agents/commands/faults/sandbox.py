"""Process and mount namespaces, in which the benchmark runs itself.

When the first process in such a namespace exits, for whatever reason, the kernel kills all others and removes their mounts.
So not even a frozen store, a mounted disk or a simulated host outlives the command.
"""

import os
import subprocess
import sys
from pathlib import Path

from ...processes import find_program

PRIVATE_FOLDERS = "mkdir -p /run/netns && mount -t tmpfs tmpfs /run/netns && mount -t tmpfs tmpfs /dev/shm"
"""Named network namespaces and shared memory are files in these directories, which would outlive their processes."""


def is_in_sandbox() -> bool:
    """Returns whether `run_in_sandbox` has started this process."""
    return "AGENTS_SANDBOX" in os.environ


def run_in_sandbox(folder: Path) -> int:
    """Re-executes this command in new namespaces, with its temporary files in `folder`. Returns its exit status."""
    command = [
        *(find_program("setpriv"), "--pdeathsig", "KILL"),
        *(find_program("unshare"), "--mount", "--pid", "--mount-proc", "--kill-child"),
        *("sh", "-c", f'{PRIVATE_FOLDERS} && exec "$@"', "sh"),
        *(sys.executable, "-m", "hearth_agents", *sys.argv[1:]),
    ]
    # After an exception, such as that of Ctrl-C, this call kills its child.
    return subprocess.run(command, env=os.environ | {"AGENTS_SANDBOX": "1", "TMPDIR": str(folder)}).returncode
