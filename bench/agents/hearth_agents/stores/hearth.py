"""Hearth, with one node on each host."""

import json
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from hearth_testkit import free_port

from .. import RunError
from ..network import Host, Site
from ..processes import fetch, find_program, sum_metric
from . import DEFAULT_TENANT, OTHER_TENANT, OTHER_TENANT_SHARE, Connection, Deployment, Store, StoreSettings

NODE = "hearthd"
ROLES = {
    "node": "node",
    "operator": "operator",
    DEFAULT_TENANT: f"namespace/{DEFAULT_TENANT}",
    OTHER_TENANT: f"namespace/{OTHER_TENANT}",
}
"""Each certificate's role, keyed by directory name."""


@dataclass(frozen=True)
class NodePorts:
    """A node's ports, which it keeps across a restart."""

    control: int = field(default_factory=free_port)
    data: int = field(default_factory=free_port)
    http: int = field(default_factory=free_port)
    probe: int = field(default_factory=free_port)


class HearthStore(Store):
    """Hearth. Its tenants have certificates. Its safest settings are TLS, two replicas and a quota."""

    name = "Hearth"
    process_names = (NODE,)
    has_leader = True

    def __init__(self, site: Site, settings: StoreSettings) -> None:
        super().__init__(site, settings)
        self._ports = {host: NodePorts() for host in site.hosts}
        self._certificates = site.clients.processes.folder / "certificates"
        self._has_tls = settings.is_safest or settings.has_tenants

    def address_of(self, host: Host) -> str:
        """Returns the address at which clients call a host's node."""
        return f"{host.address}:{self._ports[host].control}"

    def url_of(self, host: Host) -> str:
        """Returns the HTTP address of a host's node, for a cluster without TLS."""
        return f"http://{host.address}:{self._ports[host].http}"

    def count_puts(self, host: Host) -> int:
        """Returns the number of blocks that a host's node has stored."""
        return int(sum_metric(fetch(f"{self.url_of(host)}/metrics"), "hearth_puts_total"))

    def start(self) -> None:
        if not self._has_tls:
            super().start()
            return
        create_certificates(self._certificates)
        super().start()
        first_host = self.site.hosts[0]
        if not self.settings.is_safest:
            self._run_cli(first_host, "operator", "namespace", "put", OTHER_TENANT)
            return
        quota_bytes = int(OTHER_TENANT_SHARE * self.settings.disk_bytes * len(self.site.hosts))
        self._run_cli(first_host, "operator", "policy", "set", "--replicas", "2")
        self._run_cli(first_host, "operator", "namespace", "put", OTHER_TENANT, "--quota", str(quota_bytes))

    def start_host(self, host: Host) -> None:
        ports = self._ports[host]
        seeds = ",".join(self.address_of(member) for member in self.site.hosts)
        options = [
            *("--name", host.address, "--data-dir", host.disk / "hearth", "--join", seeds, "--expect", len(self.site.hosts)),
            *("--listen", self.address_of(host), "--data-listen", f"{host.address}:{ports.data}"),
            *("--http-listen", f"{host.address}:{ports.http}", "--probe-listen", f"{host.address}:{ports.probe}"),
            *("--host-capacity", self.settings.memory_bytes, "--nvme-capacity", self.settings.disk_bytes),
        ]
        if self._has_tls:
            options += ["--tls-dir", self._certificates / "node"]
        else:
            options += ["--insecure"]
        host.processes.start(NODE, "hearthd", *options)

    def wait_for_host(self, host: Host) -> None:
        host.processes.wait_for_url(NODE, f"http://{host.address}:{self._ports[host].probe}/readyz")

    def connect(self, host: Host, engine_name: str, deployment: Deployment) -> Connection:
        """Returns the flags and the variables that `hearth run` adds, so that a meter can wrap the connector."""
        run = ["--run", deployment.run] if deployment.run else []
        engine = ["vllm", "serve", "MODEL"]
        launch = self._run_cli(host, deployment.tenant, "run", "--dry-run", *run, "--", *engine)
        options = launch["command"][len(engine) :]
        position = options.index("--kv-transfer-config")
        transfer_config = json.loads(options[position + 1])
        del options[position : position + 2]
        return Connection(transfer_config, options, launch["variables"])

    def find_leader(self) -> tuple[Host, str]:
        """Returns the control group's leader. The directory groups may have other leaders."""
        nodes = self._read_nodes()
        control_group = nodes[0]["groups"][0]
        addresses = {node["node"]["node_id"]: node["node"]["name"] for node in nodes}
        leader_address = addresses[control_group["leader"]]
        return next(host for host in self.site.hosts if host.address == leader_address), NODE

    def read_write_progress(self) -> object:
        stores = [node["store"] for node in self._read_nodes()]
        if any(store["pending_writes"] for store in stores):
            return None
        return sum(store["puts"] for store in stores)

    def _read_nodes(self) -> list[dict[str, Any]]:
        return self._run_cli(self.site.hosts[0], "operator", "status")["nodes"]

    def _run_cli(self, host: Host, certificate: str, *arguments: str) -> Any:
        """Runs `hearth` against the node of a host, and returns its output. Without TLS, the certificate is not used."""
        command = [find_program("hearth"), "--addr", self.address_of(host), "--output", "json"]
        if self._has_tls:
            command += ["--tls-dir", str(self._certificates / certificate)]
        return json.loads(run_checked([*command, *arguments]))


def create_certificates(folder: Path) -> None:
    """Creates an authority, and a directory for each of `ROLES`, as docs/operations/security.md describes."""
    certs = [find_program("hearth"), "certs"]
    run_checked([*certs, "init", "--authority", folder])
    for name, role in ROLES.items():
        run_checked([*certs, "issue", "--authority", folder, role, folder / name])


def run_checked(command: list[Any]) -> str:
    """Returns the output of a command, or raises `RunError`."""
    ran = subprocess.run(command, capture_output=True, text=True)
    if ran.returncode != 0:
        raise RunError(f"`{' '.join(map(str, command))}` failed: {ran.stderr}")
    return ran.stdout
