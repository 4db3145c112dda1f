"""Fixtures for the tests of packages and of the tools that operators use. `make test SUITE=deploy` runs them."""

import os
from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def binaries() -> Path:
    """The folder with `hearthd`, `hearth`, `hearth-gateway` and `hearth-bench`."""
    return Path(os.environ["BINARIES"]).resolve()


@pytest.fixture(scope="session")
def hearthd(binaries: Path) -> Path:
    """The program of a node."""
    return binaries / "hearthd"


@pytest.fixture(scope="session", autouse=True)
def sockets(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Sets a socket folder for the tests, so that nodes and clients do not use that of other processes."""
    os.environ["HEARTH_SOCKET_DIR"] = str(tmp_path_factory.mktemp("sockets"))
