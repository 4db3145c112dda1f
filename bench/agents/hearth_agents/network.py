"""Simulated hosts on one machine, and the network between them.

Hosts on loopback addresses need no privileges. Hosts in network namespaces need root, and their links can be limited. The network
of the machine itself never changes.
"""

import json
import os
import subprocess
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from . import RunError
from .processes import Processes
from .processes.namespaces import inside_namespace

CLIENT_ADDRESS = "10.0.0.100"
SWITCH_DEVICE = "switch"
LINK_DEVICE = "uplink"
"""The device through which a host reaches the other hosts."""
QUEUE_MS = 100
"""Longest wait of a packet before a limited link. Later packets are dropped."""
BURST_BYTES = 256 << 10
"""Bytes that pass a limited link without delay after a pause. With fewer, the rate would depend on the kernel's timers."""


@dataclass(eq=False)
class Host:
    """A simulated host. Its shared-memory sockets are in the `processes` directory, which no other host uses."""

    address: str
    processes: Processes
    disk: Path = field(init=False)
    """The directory for a store's files."""
    shared_folder: Path = field(init=False)
    """The directory that has the same files on all hosts, for stores that share blocks through a file system."""

    def __post_init__(self) -> None:
        self.disk = self.processes.folder / "disk"
        self.disk.mkdir()
        self.shared_folder = self.processes.folder / "shared"


@dataclass
class Site:
    """The hosts of one run."""

    hosts: list[Host]
    """The hosts of the engines and the store."""
    clients: Host
    """The host for this process, for routers, and for services that no fault affects."""


def create_loopback_site(cleanup: ExitStack, host_count: int) -> Site:
    """Creates hosts that differ in their loopback address. `cleanup` terminates their processes."""
    clients = Host("127.0.0.1", cleanup.enter_context(Processes()))
    hosts = [Host(f"127.0.0.{index + 1}", cleanup.enter_context(Processes())) for index in range(host_count)]
    return Site(hosts, clients)


class Network:
    """Hosts in network namespaces, which a switch connects.

    The clients have a dedicated link to each host, so the switch carries only what the hosts send to each other.
    """

    def __init__(self, cleanup: ExitStack) -> None:
        """Moves this thread into the clients' namespace, until `cleanup` closes and removes the network.

        Raises:
            RunError: The process is not root, or the kernel is missing a required device.
        """
        self._cleanup = cleanup
        self._hosts: list[Host] = []
        self.clients = self._create_host("clients", CLIENT_ADDRESS)
        run_ip(self.clients, f"link add name {SWITCH_DEVICE} up type bridge")
        cleanup.enter_context(inside_namespace(self.clients.processes.namespace))

    def add_host(self) -> Host:
        """Creates a host, and connects it to the switch and to the clients."""
        index = len(self._hosts)
        host = self._create_host(str(index), f"10.0.0.{index + 1}")
        namespace = host.processes.namespace

        run_ip(
            self.clients, f"link add name port{index} up master {SWITCH_DEVICE} type veth peer {LINK_DEVICE} netns {namespace}"
        )
        run_ip(host, f"address add {host.address}/24 dev {LINK_DEVICE}")
        run_ip(host, f"link set dev {LINK_DEVICE} up")

        # The route to a peer is more specific than that of the switch.
        run_ip(self.clients, f"link add name host{index} up type veth peer clients netns {namespace}")
        run_ip(self.clients, f"address add {CLIENT_ADDRESS} peer {host.address} dev host{index}")
        run_ip(host, f"address add {host.address} peer {CLIENT_ADDRESS} dev clients")
        run_ip(host, "link set dev clients up")
        self._hosts.append(host)
        return host

    def read_link_bytes(self) -> int:
        """Returns the bytes that have crossed the rate-limited links, including packet headers."""
        total_bytes = 0
        for host in self._hosts:
            statistics = run_command(f"tc -n {host.processes.namespace} -s -j qdisc show dev {LINK_DEVICE}")
            (queue,) = json.loads(statistics)
            total_bytes += queue["bytes"]
        return total_bytes

    def _create_host(self, name: str, address: str) -> Host:
        namespace = f"hearth-agents-{os.getpid()}-{name}"
        run_command(f"ip netns add {namespace}")
        self._cleanup.callback(run_command, f"ip netns delete {namespace}")
        host = Host(address, self._cleanup.enter_context(Processes(namespace)))
        run_ip(host, "link set dev lo up")
        return host


def limit_link(host: Host, rate_mbit: int) -> None:
    """Limits the rate at which a host of a `Network` sends to the other hosts."""
    limit = f"tbf rate {rate_mbit}mbit burst {BURST_BYTES} latency {QUEUE_MS}ms"
    run_command(f"tc -n {host.processes.namespace} qdisc add dev {LINK_DEVICE} root {limit}")


def run_ip(host: Host, arguments: str) -> None:
    """Runs `ip` in the namespace of a host."""
    run_command(f"ip -n {host.processes.namespace} {arguments}")


def run_command(command: str) -> str:
    """Returns the output of a command that administers the system, or raises `RunError`."""
    try:
        return subprocess.run(command.split(), capture_output=True, text=True, check=True).stdout
    except subprocess.CalledProcessError as error:
        raise RunError(f"`{command}` failed: {error.stderr.strip()}\nThis benchmark needs root.") from error
    except FileNotFoundError as error:
        raise RunError(f"the program {error.filename} is missing: install iproute2, mount and e2fsprogs") from error
