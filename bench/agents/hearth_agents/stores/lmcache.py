"""LMCache, with one server on each host and their disk tier in the shared directory.

Its servers can also read from each other, but only from memory. With a working set beyond memory, the shared directory finds
more.

Source: `docs/source/mp` of github.com/LMCache/LMCache, the pages on deployment, serde and the HTTP API.
"""

import json
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from hearth_testkit import free_port

from ..network import Host, Site
from ..processes import fetch, is_alive
from . import GIB, OTHER_TENANT, OTHER_TENANT_SHARE, Connection, Deployment, Store, StoreSettings

SERVER = "lmcache"
SAFEST_TIMEOUTS = {"lmcache.mp.mq_timeout": 10, "lmcache.mp.heartbeat_interval": 2}
"""In seconds. The defaults are 300 and 10."""
DEFAULT_WATERMARK = 0.8
"""The share of its memory from which a server evicts."""


@dataclass(frozen=True)
class ServerPorts:
    """A server's ports, which it keeps across a restart."""

    engines: int = field(default_factory=free_port)
    http: int = field(default_factory=free_port)


class LmcacheStore(Store):
    """LMCache. Its safest settings authenticate the files, shorten the timeouts, and separate blocks by `cache_salt`."""

    name = "LMCache"
    packages = ("lmcache",)
    process_names = (SERVER,)
    uses_shared_folder = True

    def __init__(self, site: Site, settings: StoreSettings) -> None:
        super().__init__(site, settings)
        self._ports = {host: ServerPorts() for host in site.hosts}
        self._key_file = site.clients.processes.folder / "lmcache.key"
        self._key_file.write_bytes(os.urandom(32))
        self._deployments: set[Deployment] = set()
        """The deployments that have a quota."""
        # The clients' processes are terminated after all hosts' processes.
        site.clients.processes.callback(remove_shared_caches, kept=list_shared_caches())

    def start_host(self, host: Host) -> None:
        ports = self._ports[host]
        options = [
            *("--port", ports.engines, "--http-host", host.address, "--http-port", ports.http),
            *("--eviction-policy", "LRU", "--no-l1-use-lazy", "--max-workers", 4, "--disable-metrics"),
        ]
        memory_gib = self.settings.memory_bytes / GIB
        if self.settings.is_safest:
            # The serde takes its buffers from this memory, and drops a transfer without them. They get memory on top.
            options += ["--l1-size-gb", 2 * memory_gib, "--eviction-trigger-watermark", DEFAULT_WATERMARK / 2]
        else:
            options += ["--l1-size-gb", memory_gib]
        if self.settings.disk_bytes:
            options += ["--l2-adapter", json.dumps(self._describe_disk_tier(host))]
        host.processes.start(SERVER, "lmcache", "server", *options)

    def wait_for_host(self, host: Host) -> None:
        host.processes.wait_for_url(SERVER, f"{self._url_of(host)}/healthcheck")
        # A server keeps its quotas only in memory.
        for deployment in self._deployments:
            self._set_quota(host, deployment)

    def connect(self, host: Host, engine_name: str, deployment: Deployment) -> Connection:
        # In this mode the server copies the blocks, as it does with a GPU. On a CPU the default lets the engine wait for them.
        settings: dict[str, Any] = {"lmcache.mp.port": self._ports[host].engines, "lmcache.mp.mp_transfer_mode": "lmcache_driven"}
        transfer_config = {"kv_connector": "LMCacheMPConnector", "kv_connector_extra_config": settings}
        if self.settings.is_safest:
            settings |= SAFEST_TIMEOUTS
        return Connection(transfer_config)

    def request_fields(self, deployment: Deployment) -> dict[str, Any]:
        if not self.settings.is_safest:
            return {}
        # A server erases the files of a salt that has no quota.
        if deployment not in self._deployments:
            self._deployments.add(deployment)
            for host in self.site.hosts:
                self._set_quota(host, deployment)
        return {"cache_salt": salt_of(deployment)}

    def read_write_progress(self) -> object:
        for host in self.site.hosts:
            writer = json.loads(fetch(f"{self._url_of(host)}/status"))["storage_manager"]["store_controller"]
            if writer["pending_keys_count"] or writer["in_flight_task_count"]:
                return None
        return len(os.listdir(self.site.clients.shared_folder))

    def _describe_disk_tier(self, host: Host) -> dict[str, Any]:
        """Returns the configuration of the disk tier. A server counts only its own files, so each has a host's capacity."""
        tier = {
            "type": "fs_native",
            "base_path": str(host.shared_folder),
            "max_capacity_gb": self.settings.disk_bytes / GIB,
            "eviction": {"eviction_policy": "LRU"},
        }
        if self.settings.is_safest:
            tier["eviction"] = {"eviction_policy": "IsolatedLRU"}
            tier["serde"] = {"type": "aesgcm", "key_provider": "hkdf", "master_key_path": str(self._key_file)}
        return tier

    def _set_quota(self, host: Host, deployment: Deployment) -> None:
        share = OTHER_TENANT_SHARE if deployment.tenant == OTHER_TENANT else 1 - OTHER_TENANT_SHARE
        quota = {"limit_gb": share * self.settings.disk_bytes / GIB}
        fetch(f"{self._url_of(host)}/quota/{salt_of(deployment)}", quota, method="PUT")

    def _url_of(self, host: Host) -> str:
        return f"http://{host.address}:{self._ports[host].http}"


def list_shared_caches() -> set[Path]:
    """Returns the files through which engines on a CPU share their KV cache with a server."""
    return set(Path("/dev/shm").glob("lmcache_kv_*"))


def remove_shared_caches(kept: set[Path]) -> None:
    """Removes the shared caches of killed engines. A file's name has the id of its process."""
    for path in list_shared_caches() - kept:
        process_id = int(path.name.split("_")[2])
        if not is_alive(process_id):
            path.unlink(missing_ok=True)


def salt_of(deployment: Deployment) -> str:
    """Returns the `cache_salt` of a deployment's requests."""
    return f"{deployment.tenant}-{deployment.label}"
