"""The compared stores. Each runs on all hosts in a site, and has its own module."""

import time
from dataclasses import dataclass, field
from typing import Any

from ..network import Host, Site

MIB = 1 << 20
GIB = 1 << 30
DEFAULT_TENANT = "default"
OTHER_TENANT = "other"
"""With its safest settings, a store limits this tenant to `OTHER_TENANT_SHARE` of its capacity."""
OTHER_TENANT_SHARE = 0.125
STORED_SECONDS_MAX = 10
"""Longest wait until a store has written its blocks to disk. Some blocks may never get there."""
STORED_POLL_SECONDS = 0.25


@dataclass(frozen=True)
class StoreSettings:
    """What a benchmark chooses for a store."""

    memory_bytes: int
    """Memory for blocks on each host."""
    disk_bytes: int = 0
    """Disk space for blocks on each host."""
    is_safest: bool = False
    """Whether the store has the safest settings that its documents offer, instead of its defaults."""
    has_tenants: bool = False
    """Whether the engines belong to several tenants, which the store has to tell apart."""
    engines_per_host: float = 1
    """A store that runs within the engines divides the memory of a host among them."""


@dataclass(frozen=True)
class Deployment:
    """What an operator knows about an engine, and can pass on to a store."""

    tenant: str = DEFAULT_TENANT
    label: str = "first"
    """A name that the operator changes by hand whenever the weights or the settings of the model differ."""
    run: str = ""
    """The name of the training run that updates the weights, if there is one."""


@dataclass
class Connection:
    """The configuration with which an engine uses a store."""

    transfer_config: dict[str, Any] = field(default_factory=dict)
    """vLLM's `--kv-transfer-config`, or nothing without a store."""
    options: list[str] = field(default_factory=list)
    """Further options of `vllm serve`."""
    variables: dict[str, str] = field(default_factory=dict)


class Store:
    """The base class for all stores. Used directly, it means running without a store."""

    name = "no store"
    packages: tuple[str, ...] = ()
    """The Python distributions that the store needs beside vLLM."""
    process_names: tuple[str, ...] = ()
    """The store's processes on each host."""
    has_leader = False
    """Whether one of these processes leads the metadata of all hosts."""
    uses_shared_folder = False
    """Whether the store keeps its files in the hosts' shared directory, instead of on their disks."""

    def __init__(self, site: Site, settings: StoreSettings) -> None:
        self.site = site
        self.settings = settings

    def start(self) -> None:
        """Starts the store on all hosts, and waits until it is ready."""
        for host in self.site.hosts:
            self.start_host(host)
        for host in self.site.hosts:
            self.wait_for_host(host)

    def start_host(self, host: Host) -> None:
        """Starts or restarts one host's processes."""

    def wait_for_host(self, host: Host) -> None:
        """Waits until a host's processes are ready."""

    def restart_host(self, host: Host, down_s: float) -> None:
        """Stops a host's processes with SIGTERM, starts them again after `down_s`, and waits until they are ready."""
        for name in self.process_names:
            host.processes.stop(name)
        time.sleep(down_s)
        self.start_host(host)
        self.wait_for_host(host)

    def connect(self, host: Host, engine_name: str, deployment: Deployment) -> Connection:
        """Returns the configuration of an engine that starts on a host."""
        return Connection()

    def request_fields(self, deployment: Deployment) -> dict[str, Any]:
        """Returns the fields that clients must add to their requests."""
        return {}

    def find_leader(self) -> tuple[Host, str]:
        """Returns the host and the name of the process that leads the metadata, if the store `has_leader`."""
        raise NotImplementedError

    def read_write_progress(self) -> object:
        """Returns `None` while blocks wait for a disk, and otherwise a value that changes with each stored block."""
        return 0

    def wait_until_stored(self, timeout_s: float = STORED_SECONDS_MAX) -> None:
        """Waits until the store receives no more blocks and has written all to disk, for at most `timeout_s`."""
        deadline = time.monotonic() + timeout_s
        previous = None
        while time.monotonic() < deadline:
            progress = self.read_write_progress()
            if progress is not None and progress == previous:
                return
            previous = progress
            time.sleep(STORED_POLL_SECONDS)

    def read_cpu_seconds(self) -> float:
        """Returns the CPU time used by the store's running processes on all hosts."""
        return sum(host.processes.read_cpu_seconds(name) for host in self.site.hosts for name in self.process_names)
