"""Fixtures: three nodes, and vLLM engines that use them."""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from hearth import logs
from hearth.engine.settings import EngineSettings
from hearth_testkit import RARE_HEARTBEATS, Node, running_cluster

# `caplog` reads the root logger, which receives nothing from vLLM's logger. Engines in other processes are not affected.
logs.join_logger = lambda name: None

ENGINE = Path(__file__).parent / "support" / "engine.py"
HASH_SEED = "7"
LOAD_TIMEOUT_MS = EngineSettings.load_timeout_ms
END_SECONDS_MAX = 300


class Engine:
    """A vLLM engine in a separate process, which logs to `log`. The option `variables` has its further environment."""

    def __init__(self, folder: Path, model: str, log: Path, flags: dict[str, Any], options: dict[str, Any]) -> None:
        options = flags | options
        variables = options.pop("variables", {})
        environment = os.environ | {
            "HF_HUB_OFFLINE": "1",
            "LOADING_FILE": str(log.with_suffix(".loading")),
            "PYTHONHASHSEED": HASH_SEED,
            "VLLM_CPU_KVCACHE_SPACE": "1",
            # Each worker of an engine with two workers has its own processor.
            "VLLM_CPU_OMP_THREADS_BIND": "|".join(map(str, sorted(os.sched_getaffinity(0))[:2])),
            "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
            "VLLM_NO_USAGE_STATS": "1",
        }
        self.log = log
        self.model = str(folder / model)
        """The name of the served model."""
        with log.open("wb") as file:
            self._process = subprocess.Popen(
                [sys.executable, str(ENGINE), str(folder), model, json.dumps(options)],
                env=environment | variables,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=file,
                text=True,
            )

    def _answer(self) -> Any:
        line = self._process.stdout.readline()
        assert line, f"the engine ended: {self.log.read_text()[-4_000:]}"
        return json.loads(line)

    def wait(self) -> None:
        """Waits until the engine is ready."""
        assert self._answer() == "ready"

    def ask(self, prompt: list[int] | dict[str, Any]) -> None:
        """Starts a request with a prompt."""
        self._process.stdin.write(json.dumps(prompt) + "\n")
        self._process.stdin.flush()

    def answer(self) -> dict[str, Any]:
        """Returns the result of the request: the tokens, the seconds it took, and the engine's counters."""
        return self._answer()

    def serve(self, prompt: list[int]) -> dict[str, Any]:
        """Serves a prompt and returns the result."""
        self.ask(prompt)
        return self.answer()

    def ask_batch(
        self, prompts: list[list[int]], aborts: dict[int, int] | None = None, new_tokens: int = 16, salt: str | None = None
    ) -> None:
        """Starts requests at the same time. `serve_batch` in `engine.py` describes the arguments and the answer."""
        self.ask({"prompts": prompts, "aborts": aborts or {}, "new_tokens": new_tokens, "salt": salt})

    def clear_cache(self) -> None:
        """Clears the engine's own cache."""
        assert self.serve([]), "blocks of the cache are still in use"

    def hold(self, *, is_held: bool) -> None:
        """Makes the engine's loads pause before their next get, or continue."""
        held = self.log.with_suffix(".held")
        if is_held:
            held.touch()
        else:
            held.unlink()

    @property
    def is_loading(self) -> bool:
        """Whether the engine has started to load blocks."""
        return self.log.with_suffix(".loading").exists()

    def end(self) -> None:
        """Stops the engine normally, so that it saves its blocks."""
        self._process.stdin.close()
        assert self._process.wait(END_SECONDS_MAX) == 0, self.log.read_text()[-4_000:]

    def kill(self) -> None:
        """Kills the engine."""
        self._process.kill()
        self._process.wait()


@pytest.fixture(autouse=True)
def _restore_engine_arguments(monkeypatch: pytest.MonkeyPatch) -> None:
    """Removes the plugin's check of configurations after each test, because it would hide the connector from later ones."""
    if module := sys.modules.get("vllm.engine.arg_utils"):
        monkeypatch.setattr(module.EngineArgs, "create_engine_config", module.EngineArgs.create_engine_config)


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    """Three nodes with the hearthd binary at the path in `HEARTHD`."""
    folder = tmp_path_factory.mktemp("cluster")
    hearthd = Path(os.environ["HEARTHD"]).resolve()
    os.environ["HEARTH_SOCKET_DIR"] = str(folder)
    with running_cluster(3, hearthd, folder, host_capacity="1GiB", nvme_capacity="1GiB", flags=RARE_HEARTBEATS) as nodes:
        yield nodes


def print_engine_flags(cluster: list[Node], *options: str) -> str:
    """Returns what `hearth engine-config vllm` prints."""
    command = [Path(os.environ["HEARTHD"]).with_name("hearth"), "--addr", cluster[0].addr, "engine-config", "vllm"]
    return subprocess.run([*command, *options], check=True, stdout=subprocess.PIPE, text=True).stdout


@pytest.fixture(scope="session")
def engine(cluster: list[Node], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., Engine]]:
    """Returns a function that creates engines. By default they use Hearth and its recommended settings."""
    folder = tmp_path_factory.mktemp("engines")
    engines: list[Engine] = []

    def make(
        *,
        with_hearth: bool = True,
        settings: dict[str, Any] | None = None,
        model: str = "llama",
        role: str = "kv_both",
        **options: Any,
    ) -> Engine:
        flags = {}
        if with_hearth:
            flags = json.loads(print_engine_flags(cluster, "-o", "json"))
            transfer = flags["kv_transfer_config"]
            transfer |= {"kv_connector": "WatchedConnector", "kv_connector_module_path": "watched", "kv_role": role}
            transfer["kv_connector_extra_config"] |= settings or {}
        log = folder / f"engine-{len(engines)}.log"
        engines.append(Engine(folder / "models", model, log, flags, options))
        return engines[-1]

    yield make
    for engine in engines:
        engine.kill()
