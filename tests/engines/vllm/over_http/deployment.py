"""A small deployment as its users set it up: one node with TLS, and a tenant's two vLLM servers that the router follows."""

import json
import os
import subprocess
from collections import Counter
from pathlib import Path
from typing import Any

from conftest import print_engine_flags
from served_model import write_model
from server import Server

from hearth_testkit import Certificates, Node, start_node, until

MODEL = "served"
INSTANCES = ("first", "second")
BLOCK_TOKENS = 32
SEGMENT_TOKENS = 256
CONTEXT_TOKENS = 2_560
CACHE_TOKENS = 4_096
"""Capacity of the own cache of each engine."""
NODE_CAPACITY = "128MiB"
"""Space for about 16,000 tokens of the model."""
SOURCES = {"engine_tokens": "local_cache_hit", "hearth_tokens": "external_kv_transfer", "computed_tokens": "local_compute"}
"""The fields of `hearth status`, with vLLM's names for the same sources of prompt tokens."""
ONE_THREAD = {"VLLM_CPU_OMP_THREADS_BIND": "nobind", "OMP_NUM_THREADS": "1", "VLLM_ENABLE_V1_MULTIPROCESSING": "0"}
"""Each engine computes in the thread of its scheduler, so that it starts sooner and leaves a processor to the node."""
COMMAND_SECONDS_MAX = 300


class Deployment:
    """Owns the node and the servers. Only the first server has vLLM's routes for development, such as that for a reset."""

    def __init__(self, folder: Path, certificates: Certificates) -> None:
        """The caller sets `HEARTH_TLS_DIR` to the folder of the tenant's engines."""
        self._folder = folder
        self._started_count = 0
        self._ended_tokens = Counter[str]()
        self.servers: dict[str, Server] = {}
        """The running servers, by their instance names."""
        write_model(folder / "model")
        options = {"host_capacity": NODE_CAPACITY, "nvme_capacity": "0", "certificates": certificates}
        self.node = start_node(Path(os.environ["HEARTHD"]), folder / "node", **options)

    def start(self, *instances: str) -> None:
        """Starts servers, and waits until they are ready and the router receives their events."""
        for instance in instances:
            self.servers[instance] = self._start_server(instance)
        for instance in instances:
            self.servers[instance].wait()
        statuses = len(self.servers) * ["active"]
        until(lambda: [worker["status"] for worker in self.node.call("/workers")] == statuses)

    def end(self, instance: str) -> None:
        """Stops a server normally."""
        self._ended_tokens.update(count_prompt_tokens(self.servers[instance]))
        self.servers[instance].end()
        del self.servers[instance]

    def kill(self) -> None:
        """Kills all processes."""
        for server in self.servers.values():
            server.kill()
        self.node.kill()

    def counted_tokens(self) -> Counter[str]:
        """Returns the prompt tokens in vLLM's own counters by their source, including those of the servers that have ended."""
        tokens = self._ended_tokens.copy()
        for server in self.servers.values():
            tokens.update(count_prompt_tokens(server))
        return tokens

    def model_status(self) -> dict[str, Any]:
        """Returns the figures of the model in `hearth status`."""
        (model,) = json.loads(run_hearth(self.node, "status", "-o", "json"))["models"]
        assert model["name"] == MODEL
        return model

    def post(self, path: str, **body: Any) -> Any:
        """Sends a request that must succeed to the node, and returns the JSON of its response."""
        return self.node.call(f"/{path}", body)

    def _start_server(self, instance: str) -> Server:
        flags = print_engine_flags([self.node], "--instance", instance)
        options = ["--served-model-name", MODEL, "--max-model-len", str(CONTEXT_TOKENS)]
        options += ["--num-gpu-blocks-override", str(CACHE_TOKENS // BLOCK_TOKENS)]
        # Without this time, vLLM kills its scheduler at once, and the tokens since its last report are never counted.
        options += ["--shutdown-timeout", "30"]
        variables = ONE_THREAD | {"VLLM_SERVER_DEV_MODE": "1" if instance == INSTANCES[0] else "0"}
        self._started_count += 1
        log = self._folder / f"{self._started_count}-{instance}.log"
        return Server(self._folder / "model", log, flags.replace("\\\n", " "), *options, **variables)


def run_hearth(node: Node, *arguments: str | Path, status: int = 0) -> str:
    """Runs `hearth`, checks its exit status, and returns its output. For an invalid request, that is the error message."""
    command = [Path(os.environ["HEARTHD"]).with_name("hearth"), "--addr", node.addr, *arguments]
    result = subprocess.run(command, check=False, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX)
    assert result.returncode == status, result.stdout + result.stderr
    return result.stdout or result.stderr


def count_prompt_tokens(server: Server) -> dict[str, int]:
    """Returns the prompt tokens that a server has counted, for each field of `SOURCES`."""
    return {field: count_tokens_from(server, field) for field in SOURCES}


def count_tokens_from(server: Server, field: str) -> int:
    """Returns the prompt tokens that a server has counted for one field of `SOURCES`."""
    return int(server.counter("prompt_tokens_by_source_total", f'source="{SOURCES[field]}"'))
