"""The demonstration and the benchmarks that need real vLLM engines. `python -m hearth_agents --help` lists them.

Each command starts its own engines, store and router on this host, and stops them when it exits.
"""

import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager


class RunError(Exception):
    """An invalid option, or a failed process or request. The message is for the user."""


def log(step: str) -> None:
    """Shows the progress on standard error."""
    print(f"{time.strftime('%H:%M:%S')} {step}", file=sys.stderr)


@contextmanager
def time_limit(seconds: int) -> Iterator[None]:
    """Interrupts a `with` block in the main thread with `RunError` after `seconds` seconds."""

    def interrupt(*_: object) -> None:
        raise RunError(f"no end within {seconds} s")

    signal.signal(signal.SIGALRM, interrupt)
    signal.alarm(seconds)
    try:
        yield
    finally:
        signal.alarm(0)
