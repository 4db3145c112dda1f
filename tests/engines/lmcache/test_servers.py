"""LMCache's servers on two nodes, configured with `hearth engine-config`, with vLLM engines and LMCache's benchmark."""

import json
import os
import re
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from hearth_testkit import Node, free_port, until

LMCACHE = Path(sys.executable).with_name("lmcache")
MEMORY = ("--l1-size-gb", "1", "--eviction-policy", "LRU", "--chunk-size", "64")
ANY_ENGINE = ("--supported-transfer-mode", "auto")
"""Engines on the CPU copy their blocks themselves, which the server must be configured for."""
ENGINE = Path(__file__).parents[1] / "vllm" / "support" / "engine.py"
CACHE = "(2,256,16,8,64):{}:4"
"""Shape of the cache: K and V, pages, tokens per page, heads, head size, type, layers."""
PROMPTS, CHUNKS = 3, 8


class Server:
    """An LMCache server."""

    def __init__(self, flags: dict[str, object], log: Path) -> None:
        self._port, self._http = free_port(), free_port()
        named = ((f"--{name.replace('_', '-')}", json.dumps(value)) for name, value in flags.items())
        server_flags = [text for flag in named for text in flag]
        ports = ("--port", str(self._port), "--http-port", str(self._http))
        with log.open("wb") as file:
            command = [LMCACHE, "server", *ports, *MEMORY, *ANY_ENGINE, "--disable-metrics", *server_flags]
            self._process = subprocess.Popen(command, stdout=file, stderr=file)

    def is_ready(self) -> bool:
        """Whether the server answers health checks."""
        assert self._process.poll() is None, "LMCache has ended"
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self._http}/healthcheck", timeout=1) as answer:
                return answer.status == 200
        except (urllib.error.URLError, OSError):
            return False

    def serve(self, dtype: str = "bfloat16") -> tuple[list[int], list[str], list[str]]:
        """Serves the same prompts on every server. Returns how many chunks of each were stored before, and the
        checksums of the computed chunks and of the chunks loaded afterwards.
        """
        server = ("--rpc-url", f"tcp://127.0.0.1:{self._port}", "--url", f"http://127.0.0.1:{self._http}")
        kind = ("--mode", "cpu", "--transfer-mode", "lmcache_driven", "--kvcache-shape-spec", CACHE.format(dtype))
        prompts = ("--num-blocks", "256", "--start", "0", "--end", str(PROMPTS), "--interval", "0")
        ran = subprocess.run([LMCACHE, "bench", "server", *server, *kind, *prompts], capture_output=True, text=True)
        assert ran.returncode == 0, ran.stdout + ran.stderr
        found = re.findall(r"cold\] LOOKUP: (\d+)/", ran.stdout)
        computed, loaded = (re.findall(rf"{when}\] CHECKSUM: (\w+)", ran.stdout) for when in ("cold", "warm"))
        return [int(count) for count in found], computed, loaded

    def engine_flags(self) -> dict[str, Any]:
        """Returns the options with which vLLM uses this server."""
        return read_engine_config("vllm", "--lmcache", str(self._port))

    def serve_engine(self, folder: Path, prompt: list[int]) -> dict[str, Any]:
        """Serves a prompt with a new vLLM engine."""
        flags = self.engine_flags()
        environment = os.environ | {"PYTHONHASHSEED": "7", "VLLM_CPU_KVCACHE_SPACE": "1", "VLLM_NO_USAGE_STATS": "1"}
        with (folder / "engine.log").open("a") as log:
            command = [sys.executable, ENGINE, folder / "models", "llama", json.dumps(flags)]
            ran = subprocess.run(
                command, env=environment, input=json.dumps(prompt) + "\n", stdout=subprocess.PIPE, stderr=log, text=True
            )
        _ready, answer = ran.stdout.splitlines()
        return json.loads(answer)

    def end(self) -> None:
        """Stops the server with SIGTERM."""
        self._process.terminate()
        self._process.wait(30)


def read_engine_config(*arguments: str) -> dict[str, Any]:
    """Returns the output of `hearth engine-config` for the cluster in `HEARTH_ADDR`."""
    command = [Path(os.environ["HEARTHD"]).with_name("hearth"), "engine-config", *arguments, "-o", "json"]
    return json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)


@pytest.fixture
def servers(cluster: list[Node], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Server]]:
    """Two independent servers."""
    monkeypatch.setenv("HEARTH_ADDR", cluster[0].addr)
    servers = [Server(read_engine_config("lmcache", "--revision", "tests"), tmp_path / f"{index}.log") for index in range(2)]
    try:
        until(lambda: all(server.is_ready() for server in servers), 120)
        yield servers
    finally:
        for server in servers:
            server.end()


def test_servers_serve_what_another_has_stored(servers: list[Server]) -> None:
    found, computed, _ = servers[0].serve()
    assert (found, len(computed)) == ([0] * PROMPTS, PROMPTS)
    found, _, loaded = servers[1].serve()
    assert (found, loaded) == ([CHUNKS] * PROMPTS, computed)
    assert servers[1].serve("float16")[0] == [0] * PROMPTS, "caches of different types share no chunks"


def test_a_server_that_lacks_a_required_name_serves_from_its_memory(
    cluster: list[Node], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "other_release.py").write_text(
        "from lmcache.v1.distributed.storage_manager import StorageManager\n"
        "del StorageManager.clear\n"
        "from hearth.lmcache import HearthL2Adapter\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("HEARTH_ADDR", cluster[0].addr)
    flags = read_engine_config("lmcache", "--revision", "other release")
    flags["l2_adapter"]["module_path"] = "other_release"
    server = Server(flags, tmp_path / "server.log")
    try:
        until(server.is_ready, 120)
        # LMCache makes a chunk readable shortly after it has answered the store, so the loads of the first pass may miss.
        found_first, computed, _ = server.serve()
        found_again, _, loaded = server.serve()
    finally:
        server.end()
    assert (found_first, len(computed)) == ([0] * PROMPTS, PROMPTS)
    assert (found_again, loaded) == ([CHUNKS] * PROMPTS, computed)
    assert "StorageManager.clear is missing" in (tmp_path / "server.log").read_text()


def test_a_new_engine_beside_a_new_server_loads_its_prompt(servers: list[Server], tmp_path: Path) -> None:
    prompt = [(7 * place) % 4_000 + 5 for place in range(1_000)]
    first, second = (server.serve_engine(tmp_path, prompt) for server in servers)
    assert second["tokens"] == first["tokens"]
    hits = [answer["counters"]["vllm:external_prefix_cache_hits"] for answer in (first, second)]
    assert hits[0] == 0 and hits[1] >= 0.9 * len(prompt)
