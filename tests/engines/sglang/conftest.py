"""Fixtures: three nodes, and SGLang caches that use them."""

import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from engine import Engine
from listed import patched_functions, without_patches
from models import write_checkpoint
from sglang_releases import IS_OLDEST

from hearth.sglang import nan_check
from hearth.sglang.weights import changes as weight_changes
from hearth_testkit import RARE_HEARTBEATS, Node, running_cluster, start_node

# SGLang 0.5.21 cannot load a linker from another package.
collect_ignore = ["test_linker.py"] if IS_OLDEST else []

CAPACITIES = {"host_capacity": "512MiB", "nvme_capacity": "1GiB"}
"""Capacity for all block sizes of the tests, each of which needs its own extents."""

# The tensors are small, and on a busy machine the threads of an operation wait for each other.
torch.set_num_threads(1)


@pytest.fixture(scope="session")
def hearthd(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The hearthd binary at the path in `HEARTHD`."""
    os.environ["HEARTH_SOCKET_DIR"] = str(tmp_path_factory.mktemp("sockets"))
    os.environ["XDG_CACHE_HOME"] = str(tmp_path_factory.mktemp("cache"))
    return Path(os.environ["HEARTHD"]).resolve()


@pytest.fixture(scope="session")
def cluster(hearthd: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    """Three nodes that all tests share. A test may pause them for a short time."""
    with running_cluster(3, hearthd, tmp_path_factory.mktemp("cluster"), flags=RARE_HEARTBEATS, **CAPACITIES) as nodes:
        yield nodes


@pytest.fixture
def node(hearthd: Path, tmp_path: Path) -> Iterator[Node]:
    """A separate node for one test."""
    # A test uses only a small part of the arena.
    node = start_node(hearthd, tmp_path / "node", flags=["--prefault-arena=false"])
    yield node
    node.kill()


@pytest.fixture
def own_hooks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets a copy of the adapter install its own hooks in the scheduler, and removes them after the test."""
    for owner, name in patched_functions():
        monkeypatch.setattr(owner, name, without_patches(getattr(owner, name)))


@pytest.fixture
def engine(cluster: list[Node], tmp_path: Path) -> Iterator[Callable[..., Engine]]:
    """Returns a function that creates engines. By default they use the shared cluster and the same checkpoint."""
    engines: list[Engine] = []
    model = write_checkpoint(tmp_path / "model")

    def make(*kind: str, addr: list[str] | None = None, **options: Any) -> Engine:
        # Each engine stands for a new process. Only the last one may receive requests, because SGLang's settings are global.
        weight_changes.STARTED_NS = options.pop("started_ns", time.time_ns())
        weight_changes._observers.clear()
        nan_check._checks.clear()
        options.setdefault("model", model)
        if addr is None:
            # A late answer is a miss, so the defaults would make results depend on the machine's load.
            options.setdefault("lookup_timeout_ms", 10_000)
            options.setdefault("load_timeout_ms", 10_000)
        engines.append(Engine(addr or [node.addr for node in cluster], *kind, **options))
        return engines[-1]

    yield make
    for engine in engines:
        engine.close()
