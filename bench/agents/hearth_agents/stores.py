"""The compared stores. Each one keeps its blocks in the memory of one process, which outlives the engines."""

import json
import socket
from contextlib import suppress
from multiprocessing.shared_memory import SharedMemory
from typing import Any

from .processes import Processes, fetch, free_port, is_cpu, sum_metric


class Store:
    """No store, and the interface of all stores. A constructor returns when its store is ready."""

    name = "no store"
    engine_options: tuple[str, ...] = ()
    """Options of `vllm serve` that the store needs beside its connector."""

    def __init__(self, processes: Processes, capacity_gib: int, segment_tokens: int) -> None:
        """`segment_tokens` is the number of tokens that the store keeps as one unit, if it has such a setting."""
        self.variables: dict[str, str] = {}
        self._segment_tokens = segment_tokens
        self._start(processes, capacity_gib)

    def connector(self, engine: str) -> dict[str, Any]:
        """Returns the `--kv-transfer-config` of an engine, which also needs the environment `variables`."""
        return {}

    def _start(self, processes: Processes, capacity_gib: int) -> None:
        """Starts the processes of the store, and waits until they are ready."""


class HearthStore(Store):
    """One node of Hearth."""

    name = "Hearth"
    engine_options = ("--prefix-caching-hash-algo", "sha256_cbor")

    def connector(self, engine: str) -> dict[str, Any]:
        settings = {"addr": self.addr, "instance": engine, "segment_tokens": self._segment_tokens}
        return {
            "kv_connector": "HearthConnector",
            "kv_connector_module_path": "hearth.vllm",
            "kv_connector_extra_config": settings,
        }

    def _start(self, processes: Processes, capacity_gib: int) -> None:
        self.addr = f"127.0.0.1:{free_port()}"
        data_addr = f"127.0.0.1:{free_port()}"
        http_addr = f"127.0.0.1:{free_port()}"
        self.url = f"http://{http_addr}"
        addresses = ("--listen", self.addr, "--data-listen", data_addr, "--http-listen", http_addr)
        capacities = ("--host-capacity", f"{capacity_gib}GiB", "--nvme-capacity", 0)
        processes.start("hearthd", "hearthd", "--data-dir", processes.folder / "data", *addresses, *capacities)
        processes.wait_for_url("hearthd", f"{self.url}/readyz")


class LmcacheStore(Store):
    """LMCache's server for several engines."""

    name = "LMCache"

    def connector(self, engine: str) -> dict[str, Any]:
        return {"kv_connector": "LMCacheMPConnector", "kv_connector_extra_config": {"lmcache.mp.port": self._port}}

    def _start(self, processes: Processes, capacity_gib: int) -> None:
        self._port = free_port()
        http_port = free_port()
        addresses = ("--port", self._port, "--http-host", "127.0.0.1", "--http-port", http_port)
        memory = ("--l1-size-gb", capacity_gib, "--eviction-policy", "LRU", "--chunk-size", self._segment_tokens)
        # Without a name for its shared memory, LMCache would pickle the blocks of engines on a CPU.
        shared = ("--shm-name", processes.folder.name, "--no-l1-use-lazy")
        processes.callback(remove_shared_memory, f"lmcache_l1_pool_{processes.folder.name}")
        options = ("--supported-transfer-mode", "auto", "--max-workers", 4, "--disable-metrics", *shared)
        processes.start("lmcache", "lmcache", "server", *addresses, *memory, *options)
        processes.wait_for_url("lmcache", f"http://127.0.0.1:{http_port}/healthcheck")


class MooncakeStore(Store):
    """Mooncake's master and a standalone store, over TCP. Its unit is always one block of the engine."""

    name = "Mooncake"

    def connector(self, engine: str) -> dict[str, Any]:
        connector = {"kv_connector": "MooncakeStoreConnector", "kv_connector_extra_config": {"lookup_rpc_port": free_port()}}
        if is_cpu():
            connector["kv_connector_module_path"] = "hearth_agents.mooncake_shim"
        return connector

    def _start(self, processes: Processes, capacity_gib: int) -> None:
        port = free_port()
        metrics_port = free_port()
        addresses = (
            f"--rpc_port={port}",
            f"--metrics_port={metrics_port}",
            "--rpc_address=127.0.0.1",
            "--metrics_host=127.0.0.1",
        )
        processes.start("master", "mooncake_master", *addresses, "--logtostderr")
        processes.wait_until("master", lambda: accepts_connections(port))

        # The engines read their settings from a file, and contribute no memory to the store.
        common_settings = {"metadata_server": "P2PHANDSHAKE", "master_server_address": f"127.0.0.1:{port}", "protocol": "tcp"}
        engine_settings = common_settings | {"mode": "standalone-store", "global_segment_size": 0, "local_buffer_size": "64MB"}
        config = processes.folder / "mooncake.json"
        config.write_text(json.dumps(engine_settings))
        # Without the pool, each transfer opens a connection.
        self.variables = {"MOONCAKE_CONFIG_PATH": str(config), "MC_TCP_ENABLE_CONNECTION_POOL": "1"}

        store_settings = common_settings | {
            "host": "127.0.0.1",
            "port": free_port(),
            "global_segment_size": f"{capacity_gib}GB",
            "logtostderr": "true",
        }
        store_options = [f"--{name}={value}" for name, value in store_settings.items()]
        processes.start("store", "mooncake_client", *store_options, **self.variables)
        metrics_url = f"http://127.0.0.1:{metrics_port}/metrics"
        processes.wait_until("store", lambda: sum_metric(fetch(metrics_url), "master_total_capacity_bytes") > 0)


def accepts_connections(port: int) -> bool:
    """Returns whether a server listens on a loopback port."""
    try:
        socket.create_connection(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True


def remove_shared_memory(name: str) -> None:
    """Removes the shared memory of a killed process, if it has created any."""
    with suppress(FileNotFoundError):
        SharedMemory(name).unlink()
