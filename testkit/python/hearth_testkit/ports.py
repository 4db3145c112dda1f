"""Loopback ports that other test processes do not use, even while a server restarts and does not listen.

A process reserves a range by listening on its first port until it exits, like `testkit/harness/src/ports.rs`.
"""

import socket
import threading
from collections.abc import Iterator
from itertools import cycle, islice

PORTS = range(20_000, 32_000)
"""Below the kernel's ephemeral ports, so that no connection takes a port before its server."""
PORTS_PER_RESERVATION = 100


def free_port() -> int:
    """Returns a free port that no recent call has returned."""
    return free_ports(1)[0]


def free_events_port() -> int:
    """Returns a port for `--kv-events-port`. The replay port, which is 16 higher, is free too."""
    return free_ports(17)[0]


def free_ports(count: int) -> list[int]:
    """Returns `count` consecutive free ports that no recent call has returned."""
    ports: list[int] = []
    with _candidates_lock:
        for port in islice(_candidates, len(PORTS)):
            if not _is_free(port):
                continue
            if ports and port != ports[-1] + 1:
                ports.clear()
            ports.append(port)
            if len(ports) == count:
                return ports
    raise RuntimeError(f"the ports from {PORTS[0]} to {PORTS[-1]} are in use")


def _is_free(port: int) -> bool:
    # Like a node, this probe accepts a port in the state TIME_WAIT.
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True


def _reserve_ports() -> Iterator[int]:
    """Reserves one range after the other, and yields their ports."""
    for first in PORTS[::PORTS_PER_RESERVATION]:
        try:
            _reservations.append(socket.create_server(("127.0.0.1", first)))
        except OSError:
            continue
        yield from range(first + 1, first + PORTS_PER_RESERVATION)


_reservations: list[socket.socket] = []
# A long benchmark uses its ports again when no range is left.
_candidates = cycle(_reserve_ports())
_candidates_lock = threading.Lock()
