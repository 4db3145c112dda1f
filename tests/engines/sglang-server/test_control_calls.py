"""The scenarios of `control_scenarios.py` for the storage backend and the linker."""

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from control_scenarios import SETTINGS, Scenarios, for_each_scenario, write_checkpoints
from controlled_servers import Call, ControlledSglang
from deployment import STORED_TOKENS, new_prompt
from server import ADMIN_KEY, Server
from sglang_releases import needs_1_0

from hearth_testkit import Node, running_cluster

PARALLEL_FLAGS = os.environ.get("PARALLEL_FLAGS", "").split()
"""Further flags of the server with Hearth, such as `--tp-size 2`."""


@pytest.fixture(scope="module")
def checkpoints(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    return write_checkpoints(tmp_path_factory.mktemp("checkpoints"))


@pytest.fixture(scope="module")
def control(checkpoints: list[Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A server without Hearth and without HiCache, which may still be starting."""
    server = Server(checkpoints[0], tmp_path_factory.mktemp("control") / "server.log")
    server.start()
    yield server
    server.kill()


def flags_of(adapter: str, node: Node, **own_settings: object) -> list[str]:
    settings = {"addr": node.addr, **SETTINGS, **own_settings}
    if adapter == "linker":
        settings["staging_bytes"] = 64 << 20
        config = {"linker": "HearthLinker", "linker_module_path": "hearth.sglang", "linker_extra_config": settings}
        return [
            *("--enable-unified-cache-external-linker", "--unified-cache-external-linker-backend", "dynamic"),
            *("--unified-cache-external-linker-config", json.dumps(config | {"prefetch_policy": "wait_complete"})),
        ]
    settings |= {"backend_name": "hearth", "module_path": "hearth.sglang", "class_name": "HearthHiCache"}
    settings |= {"interface_v1": 1, "hicache_storage_pass_prefix_keys": True}
    return [
        *("--enable-hierarchical-cache", "--hicache-write-policy", "write_through", "--hicache-storage-backend", "dynamic"),
        *("--hicache-storage-prefetch-policy", "wait_complete", "--hicache-storage-backend-extra-config", json.dumps(settings)),
    ]


@pytest.fixture(scope="module", params=["hicache", pytest.param("linker", marks=needs_1_0("linkers from other packages"))])
def scenarios(
    request: pytest.FixtureRequest, control: Server, checkpoints: list[Path], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Scenarios]:
    folder = tmp_path_factory.mktemp(request.param)
    with running_cluster(1, Path(os.environ["HEARTHD"]), folder, nvme_capacity="0") as (node,):
        server = Server(checkpoints[0], folder / "server.log", *PARALLEL_FLAGS, *flags_of(request.param, node))
        try:
            server.start()
            server.wait()
            control.wait()
            yield Scenarios(ControlledSglang(server.url, ADMIN_KEY), ControlledSglang(control.url, ADMIN_KEY), node, checkpoints)
        finally:
            server.kill()


@for_each_scenario(ControlledSglang)
def test_a_control_call_works_as_without_hearth(scenarios: Scenarios, call: Call, node_state: str):
    scenarios.check_call(call, node_state)


def test_twenty_updates_work_as_without_hearth(scenarios: Scenarios):
    scenarios.check_updates()


def test_an_engine_loads_its_pages_after_a_flush_but_not_after_a_version(checkpoints: list[Path], tmp_path: Path):
    """The id of weights that only a revision names has the checksums of all ranks, which they exchange after every flush."""
    with running_cluster(1, Path(os.environ["HEARTHD"]), tmp_path, nvme_capacity="0") as (node,):
        flags = flags_of("hicache", node, run="run", revision="generated", lookup_timeout_ms=10_000, load_timeout_ms=10_000)
        server = Server(checkpoints[0], tmp_path / "server.log", *PARALLEL_FLAGS, "--load-format", "dummy", *flags)
        try:
            server.start()
            server.wait()
            prompt = new_prompt()
            for version in "12":
                server.post("update_weight_version", new_version=version)
                server.flush()
                assert server.complete(prompt).loaded_tokens == 0
                server.flush()
                assert server.complete(prompt).loaded_tokens == STORED_TOKENS
        finally:
            server.kill()
