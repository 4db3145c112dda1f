"""vLLM's own offloading, with a file tier in the shared directory. It runs within the engines, and has no processes.

Source: vLLM's guide to KV offloading, and `vllm/v1/kv_offload/tiering`.
"""

import uuid
from pathlib import Path
from typing import Any

from ..network import Host
from ..processes import is_cpu
from . import Connection, Deployment, Store


class FileTierStore(Store):
    """vLLM's file tier, which never evicts. Its only safer setting is a `cache_salt` in the requests."""

    name = "vLLM's file tier"
    uses_shared_folder = True

    def connect(self, host: Host, engine_name: str, deployment: Deployment) -> Connection:
        tier: dict[str, Any] = {"type": "fs", "root_dir": str(host.shared_folder)}
        settings = {
            "spec_name": "TieringOffloadingSpec",
            "cpu_bytes_to_use": int(self.settings.memory_bytes / self.settings.engines_per_host),
            "secondary_tiers": [tier],
        }
        if is_cpu():
            settings |= {"spec_name": "CpuTieringSpec", "spec_module_path": "hearth_agents.connectors.offloading_shim"}

        # A killed engine leaves the file of its memory tier.
        engine_id = uuid.uuid4().hex
        host.processes.callback(Path(f"/dev/shm/vllm_offload_{engine_id}.mmap").unlink, missing_ok=True)
        transfer_config = {
            "kv_connector": "OffloadingConnector",
            "engine_id": engine_id,
            "kv_connector_extra_config": settings,
        }
        return Connection(transfer_config)

    def request_fields(self, deployment: Deployment) -> dict[str, Any]:
        if not self.settings.is_safest:
            return {}
        return {"cache_salt": f"{deployment.tenant}-{deployment.label}"}

    def read_write_progress(self) -> object:
        return sum(1 for _ in self.site.clients.shared_folder.rglob("*.bin"))
