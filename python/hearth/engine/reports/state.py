"""The load of an engine and the ports of its KV events, which each report repeats. Pure.

The fields are those of `WorkerLoad` and `EventPorts` in the router's protocol, which documents them.
"""

import re
from dataclasses import dataclass

TCP_ADDRESS = re.compile(r"tcp://(?P<host>.+):(?P<port>\d+)")
WILDCARD_HOSTS = {"*", "0.0.0.0", "::", "[::]"}


@dataclass(frozen=True)
class EngineLoad:
    """The requests in one data-parallel rank."""

    waiting_requests: int
    waiting_tokens: int
    running_sequences: int
    blocks: int


@dataclass(frozen=True)
class EventPorts:
    """Where one data-parallel rank publishes its KV events."""

    port: int
    replay_port: int
    block_tokens: int


def is_wildcard(address: str | None) -> bool:
    """Returns whether a publisher accepts connections at a TCP address. At others, it connects to a subscriber."""
    match = TCP_ADDRESS.fullmatch(address or "")
    return match is not None and match["host"] in WILDCARD_HOSTS


def port_of(address: str | None, offset: int = 0) -> int:
    """Returns the port of a TCP address plus `offset`; 0 for any other address."""
    match = TCP_ADDRESS.fullmatch(address or "")
    return 0 if match is None else int(match["port"]) + offset
