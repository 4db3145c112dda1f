"""Linux network namespaces, in which processes run as if on separate hosts."""

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

CLONE_NEWNET = 0x4000_0000
NAMED_NAMESPACES = Path("/var/run/netns")
"""The directory in which `ip netns add` creates namespaces."""


def enter_namespace(name: str) -> None:
    """Moves this thread into a named namespace. The threads and processes that it starts afterwards inherit the namespace."""
    with (NAMED_NAMESPACES / name).open() as namespace:
        set_namespace(namespace.fileno())


@contextmanager
def inside_namespace(name: str | None) -> Iterator[None]:
    """Runs a `with` block in a named namespace. With `None`, the thread stays in its namespace."""
    if name is None:
        yield
        return
    with open("/proc/thread-self/ns/net") as previous:
        enter_namespace(name)
        try:
            yield
        finally:
            set_namespace(previous.fileno())


def set_namespace(descriptor: int) -> None:
    """Calls setns(2), which Python has only from 3.12 on."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.setns(descriptor, CLONE_NEWNET) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"cannot enter a network namespace: {os.strerror(number)}")
