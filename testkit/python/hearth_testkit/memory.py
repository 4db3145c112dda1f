"""Process memory information from the kernel, and forked children that run a check."""

import os
import re
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class MappedRange:
    """An entry of `/proc/PID/smaps`."""

    addresses: range
    name: str
    flags: frozenset[str]
    """With `dd` the range is in no core file, and with `dc` in no child."""


def read_mappings(process_id: int) -> list[MappedRange]:
    """Returns the mappings of a process."""
    entry = r"^([0-9a-f]+)-([0-9a-f]+) (?:\S+ +){4}([^\n]*).*?^VmFlags:([^\n]*)"
    entries = re.findall(entry, Path(f"/proc/{process_id}/smaps").read_text(), re.MULTILINE | re.DOTALL)
    return [
        MappedRange(range(int(start, 16), int(end, 16)), name, frozenset(flags.split())) for start, end, name, flags in entries
    ]


def check_in_fork(check: Callable[[], None]) -> None:
    """Runs a function in a forked child. Fails if it raises an exception, or if the child crashes."""
    child = os.fork()
    if child == 0:
        try:
            check()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert status == 0, f"the child has ended with status {status}"
