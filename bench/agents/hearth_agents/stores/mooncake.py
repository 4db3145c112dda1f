"""Mooncake Store over TCP, with one node on each host. On three hosts, each also has a master, and etcd elects the leader.

Source: `docs/source/deployment` of github.com/kvcache-ai/Mooncake, and vLLM's guide to `MooncakeStoreConnector`.
"""

import json
import socket
import time
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from hearth_testkit import free_port

from ..network import Host, Site
from ..processes import fetch, is_cpu, sum_metric
from . import DEFAULT_TENANT, MIB, OTHER_TENANT, OTHER_TENANT_SHARE, Connection, Deployment, Store, StoreSettings

MASTER = "master"
NODE = "node"
STANDBY_HOSTS_MIN = 3
SCALED_VARIABLES = {
    # By default a node writes buckets of 256 MB every ten seconds. A memory of this benchmark's size is replaced sooner, and
    # nothing would reach the disk. With buckets of 32 blocks, only a quarter of the blocks got there.
    "MOONCAKE_OFFLOAD_BUCKET_KEYS_LIMIT": "1",
    "MOONCAKE_OFFLOAD_HEARTBEAT_INTERVAL_SECONDS": "1",
    "MOONCAKE_OFFLOAD_LOCAL_BUFFER_SIZE_BYTES": str(256 * MIB),
}
SAFEST_VARIABLES = {
    "MOONCAKE_STORE_CHECKSUM": "1",
    # The defaults are 30 seconds, and 5 for the handshake.
    "MC_RPC_TIMEOUT_MS": "2000",
    "MC_RPC_CONNECT_TIMEOUT_MS": "1000",
    "MC_TCP_STATUS_TIMEOUT_SEC": "2",
    "MC_TCP_PROGRESS_TIMEOUT_SEC": "2",
    "MC_HANDSHAKE_CONNECT_TIMEOUT": "1",
}
SAFEST_DISK_VARIABLES = {
    # This format reserves its space, and verifies its records when a node starts.
    "MOONCAKE_OFFLOAD_STORAGE_BACKEND_DESCRIPTOR": "offset_allocator_storage_backend",
    "MOONCAKE_OFFSET_PERSIST_MODE": "strict",
    "MOONCAKE_OFFSET_EVICTION_POLICY": "fifo",
}


@dataclass(frozen=True)
class HostPorts:
    """The ports of a host's master and node, which they keep over a restart."""

    master: int = field(default_factory=free_port)
    metrics: int = field(default_factory=free_port)
    node: int = field(default_factory=free_port)
    node_health: int = field(default_factory=free_port)


class MooncakeStore(Store):
    """Mooncake. Its safest settings add checksums, short timeouts, a log for the standby masters, quotas and `cache_prefix`."""

    name = "Mooncake"
    packages = ("mooncake-transfer-engine-non-cuda",)
    process_names = (NODE, MASTER)
    has_leader = True

    def __init__(self, site: Site, settings: StoreSettings) -> None:
        super().__init__(site, settings)
        self._ports = {host: HostPorts() for host in site.hosts}
        self._has_standbys = len(site.hosts) >= STANDBY_HOSTS_MIN
        self._master_hosts = site.hosts if self._has_standbys else site.hosts[:1]
        self._etcd_address = f"{site.clients.address}:{free_port()}"
        # Without the pool, each transfer opens a connection.
        self._variables = {"MC_TCP_ENABLE_CONNECTION_POOL": "1"}
        if settings.is_safest:
            self._variables |= SAFEST_VARIABLES

    def start(self) -> None:
        if self._has_standbys:
            self._start_etcd()
        for host in self._master_hosts:
            self._start_master(host)
        # A node exits if no master is serving.
        self.site.hosts[0].processes.wait_until(MASTER, self._search_leader)
        for host in self.site.hosts:
            self._start_node(host)
        for host in self.site.hosts:
            self.wait_for_host(host)

    def restart_host(self, host: Host, down_s: float) -> None:
        """Restarts the node and then the master. A node loses its disk's blocks if it returns before a master has expired it."""
        host.processes.stop(NODE)
        time.sleep(down_s)
        self._start_node(host)
        self.wait_for_host(host)
        if host in self._master_hosts:
            host.processes.stop(MASTER)
            self._start_master(host)
            for member in self.site.hosts:
                self.wait_for_host(member)

    def wait_for_host(self, host: Host) -> None:
        host.processes.wait_for_url(NODE, f"http://{host.address}:{self._ports[host].node_health}/health")
        host.processes.wait_until(NODE, lambda: f"{host.address}:" in self._ask_leader("get_all_segments"))

    def connect(self, host: Host, engine_name: str, deployment: Deployment) -> Connection:
        # An engine reads its settings from a file, and contributes no memory to the store.
        file_settings = self._describe_masters() | {
            "mode": "standalone-store",
            "global_segment_size": 0,
            "local_buffer_size": "64MB",
            "enable_offload": self.settings.disk_bytes > 0,
        }
        settings: dict[str, Any] = {"lookup_rpc_port": free_port()}
        transfer_config = {"kv_connector": "MooncakeStoreConnector", "kv_connector_extra_config": settings}
        if is_cpu():
            transfer_config["kv_connector_module_path"] = "hearth_agents.connectors.mooncake_shim"
        if self.settings.is_safest:
            file_settings["tenant_id"] = deployment.tenant
            settings |= {"cache_prefix": deployment.label, "lookup_async": True}

        config = host.processes.folder / f"{engine_name}.json"
        config.write_text(json.dumps(file_settings))
        variables = {"MOONCAKE_CONFIG_PATH": str(config), "MOONCAKE_REQUESTER_LOCAL_HOSTNAME": host.address}
        return Connection(transfer_config, variables=self._variables | variables)

    def find_leader(self) -> tuple[Host, str]:
        leader = self._search_leader()
        if leader is None:
            raise ConnectionError("no master of Mooncake serves")
        return leader, MASTER

    def read_write_progress(self) -> object:
        metrics = self._ask_leader("metrics")
        key_count = sum_metric(metrics, "master_key_count")
        if self.settings.disk_bytes and sum_metric(metrics, "file_cache_nums_") < key_count:
            return None
        return key_count

    def _start_etcd(self) -> None:
        """Starts one member of etcd beside the clients, where no fault reaches it."""
        clients = self.site.clients
        url = f"http://{self._etcd_address}"
        addresses = ("--listen-client-urls", url, "--advertise-client-urls", url)
        peer_address = ("--listen-peer-urls", f"http://127.0.0.1:{free_port()}")
        clients.processes.start("etcd", "etcd", "--data-dir", clients.disk / "etcd", *addresses, *peer_address)
        clients.processes.wait_for_url("etcd", f"{url}/health")

    def _start_master(self, host: Host) -> None:
        ports = self._ports[host]
        settings: dict[str, Any] = {
            "rpc_address": host.address,
            "rpc_port": ports.master,
            "metrics_host": host.address,
            "metrics_port": ports.metrics,
        }
        if self.settings.disk_bytes:
            settings["enable_offload"] = "true"
        if self._has_standbys:
            settings |= {"enable_ha": "true", "ha_backend_type": "etcd", "ha_backend_connstring": self._etcd_address}
        if self.settings.is_safest:
            quota_file = host.processes.folder / "quotas.yaml"
            quota_file.write_text(json.dumps(self._describe_quotas()))
            settings |= {
                "enable_oplog": "true",
                "enable_multi_tenants": "true",
                "tenant_quota_connector_type": "file",
                "tenant_quota_connector_uri": quota_file,
            }
        host.processes.start(MASTER, "mooncake_master", *format_flags(settings))

    def _start_node(self, host: Host) -> None:
        settings = self._describe_masters() | {
            "host": host.address,
            "port": self._ports[host].node,
            "enable_http_server": "true",
            "http_port": self._ports[host].node_health,
            "global_segment_size": f"{self.settings.memory_bytes // MIB}MB",
        }
        variables = dict(self._variables)
        if self.settings.disk_bytes:
            settings["enable_offload"] = "true"
            variables |= SCALED_VARIABLES
            variables["MOONCAKE_OFFLOAD_FILE_STORAGE_PATH"] = str(host.disk)
            variables["MOONCAKE_OFFLOAD_TOTAL_SIZE_LIMIT_BYTES"] = str(self.settings.disk_bytes)
        if self.settings.is_safest:
            variables |= SAFEST_DISK_VARIABLES
        host.processes.start(NODE, "mooncake_client", *format_flags(settings), **variables)

    def _describe_masters(self) -> dict[str, Any]:
        """Returns the settings with which nodes and engines reach the leading master."""
        first_host = self.site.hosts[0]
        if self._has_standbys:
            address = f"etcd://{self._etcd_address}"
        else:
            address = f"{first_host.address}:{self._ports[first_host].master}"
        return {"master_server_address": address, "metadata_server": "P2PHANDSHAKE", "protocol": "tcp"}

    def _describe_quotas(self) -> dict[str, Any]:
        """Returns the tenants' quotas, which limit only their memory."""
        total_mib = self.settings.memory_bytes * len(self.site.hosts) // MIB
        other_mib = int(OTHER_TENANT_SHARE * total_mib)
        quotas = {DEFAULT_TENANT: total_mib - other_mib, OTHER_TENANT: other_mib}
        return {"version": 1, "tenants": [{"name": name, "quota": f"{size_mib}MB"} for name, size_mib in quotas.items()]}

    def _search_leader(self) -> Host | None:
        """Returns the host whose master serves, or `None` during an election."""
        for host in self._master_hosts:
            with suppress(OSError):
                health = json.loads(fetch(f"http://{host.address}:{self._ports[host].metrics}/health"))
                if health["service_ready"]:
                    socket.create_connection((host.address, self._ports[host].master)).close()
                    return host
        return None

    def _ask_leader(self, path: str) -> str:
        host, _ = self.find_leader()
        return fetch(f"http://{host.address}:{self._ports[host].metrics}/{path}")


def format_flags(settings: dict[str, Any]) -> list[str]:
    """Formats settings as arguments for a Mooncake binary."""
    return ["--logtostderr", *(f"--{name}={value}" for name, value in settings.items())]
