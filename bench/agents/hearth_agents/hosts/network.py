"""The network of the benchmark: two hosts with a limited link between them, and a third namespace for clients and routers.

The clients have an unlimited link of their own to each host, so the limited link carries only what the hosts send to each other.
The network of the machine itself does not change.
"""

import json
import os
import subprocess
from contextlib import ExitStack
from dataclasses import dataclass

from .. import RunError

CLIENT_ADDRESS = "10.0.0.100"
LINK_DEVICE = "limited"
QUEUE_MS = 100
"""Longest wait of a packet before the limited link. Later packets are dropped."""
BURST_BYTES = 256 << 10
"""Bytes that pass the link without delay after a pause. With fewer, the rate would depend on the kernel's timers."""


@dataclass(frozen=True)
class Host:
    """A simulated host."""

    namespace: str
    address: str


@dataclass(frozen=True)
class Network:
    """The namespaces and the links between them."""

    client_namespace: str
    hosts: list[Host]

    def read_link_bytes(self) -> int:
        """Returns the bytes that have passed the limited link in both directions, with the headers of their packets."""
        total_bytes = 0
        for host in self.hosts:
            statistics = run_command(f"tc -n {host.namespace} -s -j qdisc show dev {LINK_DEVICE}")
            (queue,) = json.loads(statistics)
            total_bytes += queue["bytes"]
        return total_bytes


def create_network(cleanup: ExitStack, link_mbit: int) -> Network:
    """Creates the network, which exists until `cleanup` closes.

    Raises:
        RunError: The process is not root, or the kernel lacks veth devices or the token bucket filter.
    """
    prefix = f"hearth-agents-{os.getpid()}"
    clients = f"{prefix}-clients"
    hosts = [Host(f"{prefix}-{index}", f"10.0.0.{index + 1}") for index in range(2)]
    for namespace in [clients, *(host.namespace for host in hosts)]:
        run_command(f"ip netns add {namespace}")
        cleanup.callback(run_command, f"ip netns delete {namespace}")
        run_command(f"ip -n {namespace} link set dev lo up")

    for index, host in enumerate(hosts):
        connect(Host(clients, CLIENT_ADDRESS), host, f"clients{index}")
    connect(hosts[0], hosts[1], LINK_DEVICE)
    limit = f"tbf rate {link_mbit}mbit burst {BURST_BYTES} latency {QUEUE_MS}ms"
    for host in hosts:
        run_command(f"tc -n {host.namespace} qdisc add dev {LINK_DEVICE} root {limit}")
    return Network(clients, hosts)


def connect(first: Host, second: Host, device: str) -> None:
    """Creates a link whose ends both have the name `device`."""
    run_command(f"ip -n {first.namespace} link add name {device} type veth peer name {device} netns {second.namespace}")
    for host, peer in [(first, second), (second, first)]:
        run_command(f"ip -n {host.namespace} address add {host.address} peer {peer.address} dev {device}")
        run_command(f"ip -n {host.namespace} link set dev {device} up")


def run_command(command: str) -> str:
    """Returns the output of a command of iproute2, or raises `RunError`."""
    advice = "This benchmark needs root and the package iproute2."
    try:
        return subprocess.run(command.split(), capture_output=True, text=True, check=True).stdout
    except subprocess.CalledProcessError as error:
        raise RunError(f"`{command}` failed: {error.stderr.strip()}\n{advice}") from error
    except FileNotFoundError as error:
        raise RunError(f"the program {error.filename} is missing. {advice}") from error
