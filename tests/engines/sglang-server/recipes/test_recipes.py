"""With each published recipe, another engine loads what the first one reuses of a conversation (INV-REUSE)."""

import json
import multiprocessing
import os
import random
import shlex
import subprocess
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from deployment import with_long_deadlines
from safetensors.numpy import save_file
from server import MODEL, START_SECONDS_MAX

from hearth_testkit import Node, start_node, until

from .rows import RECIPES, Recipe

PAGE = Path(__file__).parents[4] / "docs/integrations/compatibility.md"
TURNS = 4
SMALL_ENGINE = """--device cpu --skip-tokenizer-init --disable-overlap-schedule --disable-custom-all-reduce --context-length 4096
    --max-total-tokens 4096 --max-running-requests 8 --max-mamba-cache-size 6 --swa-full-tokens-ratio 0.75 --hicache-ratio 1.5
    --chunked-prefill-size 2048 --log-level warning"""

# SGLang's settings are global, so each engine needs a process. All are forks of one that has imported SGLang.
PROCESSES = multiprocessing.get_context("forkserver")
PROCESSES.set_forkserver_preload(["recipes.engine", __name__])
_engine: Any = None


class EngineProcess:
    """A process with a `RecipeEngine`."""

    def __init__(self, flags: list[str]) -> None:
        self._process = ProcessPoolExecutor(1, PROCESSES)
        self._started = self._process.submit(_start_engine, flags, dict(os.environ))

    def call(self, method: str, *arguments: Any) -> Any:
        self._started.result(START_SECONDS_MAX)
        return self._process.submit(_call_engine, method, *arguments).result()

    def close(self) -> None:
        self._process.shutdown()


def _start_engine(flags: list[str], variables: dict[str, str]) -> None:
    from .engine import RecipeEngine

    global _engine
    os.environ.update(variables)
    _engine = RecipeEngine(flags)


def _call_engine(method: str, *arguments: Any) -> Any:
    return getattr(_engine, method)(*arguments)


@pytest.fixture
def node(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    folder = tmp_path_factory.mktemp("node")
    monkeypatch.setenv("HEARTH_SOCKET_DIR", str(folder))
    monkeypatch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
    options = {"host_capacity": "2GiB", "nvme_capacity": "0", "flags": ["--prefault-arena=false"]}
    node = start_node(Path(os.environ["HEARTHD"]), folder / "data", **options)
    yield node
    node.kill()


def flags_of(recipe: Recipe, node: Node, model: Path) -> list[str]:
    """Writes the model, and returns the flags of the recipe, followed by those of `hearth engine-config`."""
    (model / "config.json").write_text(json.dumps(recipe.config))
    save_file({"weight": np.zeros(1)}, model / "model.safetensors")
    printed = subprocess.check_output([node.program.with_name("hearth"), node.addr_flag, "engine-config", "sglang"], text=True)
    flags = f"--served-model-name {MODEL} {recipe.main_flags} {recipe.other_flags} {SMALL_ENGINE} {printed}"
    return with_long_deadlines(["--model-path", str(model), *shlex.split(flags.replace("\\\n", " "))])


@pytest.mark.parametrize("name", RECIPES)
def test_another_engine_loads_what_the_first_reuses(name: str, node: Node, tmp_path: Path):
    seed = int(os.environ.get("SEED", random.randrange(1 << 32)))
    print(f"SEED={seed}")
    dice = random.Random(seed)
    flags = flags_of(RECIPES[name], node, tmp_path)
    with closing(EngineProcess(flags)) as first, closing(EngineProcess(flags)) as second:
        # Each turn completes at least one page of any model.
        turns = [dice.choices(range(200, 1_000), k=dice.randint(257, 700)) for _ in range(TURNS)]
        prompt = turns[0]
        assert first.call("serve", prompt) == (0, 0)
        for index, turn in enumerate(turns[1:]):
            # No turn has this token, so the second engine stores no page that could replace one of the first.
            continued = [*prompt, 5]
            _, loaded = second.call("serve", continued)
            second.call("forget")
            until(lambda prompt=prompt, loaded=loaded: node.stored_tokens(MODEL, [*prompt, 6]) == loaded)

            if index == 1:
                first.call("lose_first_page")
            prompt = prompt + turn
            reused, _ = first.call("serve", prompt)
            print(f"of {len(continued) - 1} earlier tokens, {reused} were reused and {loaded} loaded")
            assert loaded == reused > 0


def test_the_page_on_compatibility_has_the_recipes():
    rows = "".join(f"| {recipe.model} | `{recipe.main_flags}` |\n" for recipe in RECIPES.values())
    assert f"| model | flags |\n|---|---|\n{rows}\n" in PAGE.read_text(), f"the table must have these rows:\n{rows}"
