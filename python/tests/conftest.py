"""Fixtures: clusters, clients and blocks."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from hearth.client import AdapterClient
from hearth_testkit import RARE_HEARTBEATS, Node, running_cluster, start_node

BLOCK_BYTES = 256 << 10


@pytest.fixture(scope="session")
def hearthd() -> Path:
    """The binary that `HEARTHD` names."""
    return Path(os.environ["HEARTHD"]).resolve()


@pytest.fixture(scope="session", autouse=True)
def sockets(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Sets a socket folder for the tests, so that nodes and clients use shared memory, but not that of other processes."""
    os.environ["HEARTH_SOCKET_DIR"] = str(tmp_path_factory.mktemp("sockets"))


@pytest.fixture(scope="session")
def cluster(hearthd: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    """Three nodes that no test stops."""
    with running_cluster(3, hearthd, tmp_path_factory.mktemp("cluster"), flags=RARE_HEARTBEATS) as nodes:
        yield nodes


@pytest.fixture
def node(hearthd: Path, tmp_path: Path) -> Iterator[Node]:
    """A node for a single test."""
    node = start_node(hearthd, tmp_path / "node")
    yield node
    node.kill()


@pytest.fixture(params=["shm", "tcp"])
def client(request: pytest.FixtureRequest, cluster: list[Node], monkeypatch: pytest.MonkeyPatch) -> Iterator[AdapterClient]:
    """A client over shared memory, and one over TCP."""
    if request.param == "tcp":
        monkeypatch.setenv("HEARTH_SOCKET_DIR", "off")
    with AdapterClient([node.addr for node in cluster], deadline_ms=10_000) as client:
        yield client


@pytest.fixture
def blocks() -> Callable[[int], tuple[list[bytes], list[bytes]]]:
    """Creates new random keys, and a block for each."""

    def make(count: int) -> tuple[list[bytes], list[bytes]]:
        keys = [os.urandom(32) for _ in range(count)]
        return keys, [os.urandom(BLOCK_BYTES) for _ in range(count)]

    return make
