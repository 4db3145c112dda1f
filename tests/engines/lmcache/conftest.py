"""Fixtures: two nodes, and LMCache adapters that use them."""

import logging
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from adapters import Adapter, adapter_config

from hearth_testkit import RARE_HEARTBEATS, Node, running_cluster, start_node

CAPACITIES = {"host_capacity": "1GiB", "nvme_capacity": "1GiB"}


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> pytest.LogCaptureFixture:
    """pytest's fixture reads the root logger, so LMCache's logger must pass Hearth's records on to it."""
    monkeypatch.setattr(logging.getLogger("lmcache"), "propagate", True)
    return caplog


@pytest.fixture(scope="session")
def hearthd(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The hearthd binary at the path in `HEARTHD`."""
    os.environ["HEARTH_SOCKET_DIR"] = str(tmp_path_factory.mktemp("sockets"))
    return Path(os.environ["HEARTHD"]).resolve()


@pytest.fixture(scope="session")
def cluster(hearthd: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    """Two nodes that all tests share and no test stops."""
    with running_cluster(2, hearthd, tmp_path_factory.mktemp("cluster"), flags=RARE_HEARTBEATS, **CAPACITIES) as nodes:
        yield nodes


@pytest.fixture
def node(hearthd: Path, tmp_path: Path) -> Iterator[Node]:
    """A separate node for one test."""
    node = start_node(hearthd, tmp_path / "node")
    yield node
    node.kill()


@pytest.fixture
def adapter(cluster: list[Node]) -> Iterator[Callable[..., Adapter]]:
    """Returns a function that creates adapters. By default they use the shared cluster."""
    adapters: list[Adapter] = []

    def make(addr: list[str] | None = None, **params: Any) -> Adapter:
        if addr is None:
            # A late answer is a miss, so the defaults would make results depend on the machine's load.
            params.setdefault("lookup_timeout_ms", 10_000)
            params.setdefault("load_timeout_ms", 10_000)
        adapters.append(Adapter(adapter_config(addr or [node.addr for node in cluster], **params)))
        return adapters[-1]

    yield make
    for adapter in adapters:
        adapter.close()
