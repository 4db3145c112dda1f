"""Fixtures: a node for each test, and engines on the fake driver that use it."""

import json
import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from fake_gpu.launcher import EngineLauncher, EngineProcess
from models import write_model
from recipes import Recipe

from hearth_testkit import RARE_HEARTBEATS, Node, running_cluster

HEARTHD = Path(os.environ["HEARTHD"])
TIMEOUTS = {"lookup_timeout_ms": 30_000, "load_timeout_ms": 60_000, "save_timeout_ms": 60_000}
"""A busy CPU does the work of the GPU here."""


@pytest.fixture(scope="session")
def launcher(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EngineLauncher]:
    folder = tmp_path_factory.mktemp("sockets")
    os.environ["HEARTH_SOCKET_DIR"] = str(folder)
    with closing(EngineLauncher(folder)) as launcher:
        yield launcher


@pytest.fixture
def node(launcher: EngineLauncher, tmp_path: Path) -> Iterator[Node]:
    flags = *RARE_HEARTBEATS, "--prefault-arena=false"
    with running_cluster(1, HEARTHD, tmp_path, host_capacity="3GiB", nvme_capacity="0", flags=flags) as (node,):
        yield node


@pytest.fixture
def start_engine(launcher: EngineLauncher, node: Node, tmp_path: Path) -> Iterator[Callable[..., EngineProcess]]:
    """Returns a function that starts an engine with a recipe and a `kv_role`."""
    engines: list[EngineProcess] = []

    def start(recipe: Recipe, kv_role: str = "kv_both") -> EngineProcess:
        flags = [*recipe_flags(recipe, tmp_path), *hearth_flags(recipe, kv_role, node)]
        engines.append(launcher.start(recipe.gpu, flags, tmp_path / f"engine-{len(engines)}.log"))
        return engines[-1]

    yield start
    for engine in engines:
        engine.close()


def recipe_flags(recipe: Recipe, folder: Path) -> list[str]:
    """Writes the models of a recipe to `folder`, and returns the recipe's flags for `vllm serve`."""
    flags = [f"--model={write_model(recipe.model, folder)}", "--language-model-only"]
    flags += recipe.parallelism.split() + recipe.flags.split()
    if recipe.backend:
        flags.append(f"--attention-backend={recipe.backend}")
    if recipe.speculation:
        speculation = {"method": recipe.speculation, "num_speculative_tokens": recipe.draft_tokens}
        if recipe.draft_model:
            speculation["model"] = str(write_model(recipe.draft_model, folder))
        flags += ["--speculative-config", json.dumps(speculation)]
    return flags


def hearth_flags(recipe: Recipe, kv_role: str, node: Node) -> list[str]:
    """Returns the flags that `hearth engine-config vllm` recommends, with longer timeouts."""
    command = [HEARTHD.with_name("hearth"), node.addr_flag, "engine-config", "vllm", "-o", "json"]
    options = json.loads(subprocess.check_output(command))
    transfer = options["kv_transfer_config"]
    transfer["kv_role"] = kv_role
    transfer["kv_connector_extra_config"] |= TIMEOUTS | {"gpu_transport": recipe.gpu_transport}
    flags = []
    for name, value in options.items():
        flags.append(f"--{name.replace('_', '-')}")
        if value is not True:
            flags.append(value if isinstance(value, str) else json.dumps(value))
    return flags
