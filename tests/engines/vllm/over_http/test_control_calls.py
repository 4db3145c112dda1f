"""The scenarios of `control_scenarios.py` for the connector and the tier. Runs with both releases."""

import json
import os
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest
from conftest import print_engine_flags
from control_scenarios import SETTINGS, Scenarios, for_each_scenario, write_checkpoints
from controlled_servers import Call, ControlledVllm
from server import Server

from hearth_testkit import Node, running_cluster

VARIABLES = {
    "VLLM_SERVER_DEV_MODE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "OMP_NUM_THREADS": "1",
    "PYTHONPATH": f"{Path(__file__).parents[1] / 'support'}:{os.environ['PYTHONPATH']}",
}
EXTENSION_FLAG = "--worker-extension-cls=offloading_on_cpu.Extension"
PARALLEL_FLAGS = os.environ.get("PARALLEL_FLAGS", "").split()
"""Further flags of the server with Hearth, such as `--tensor-parallel-size 2`."""


@pytest.fixture(scope="module")
def checkpoints(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    return write_checkpoints(tmp_path_factory.mktemp("checkpoints"))


@pytest.fixture(scope="module")
def control(checkpoints: list[Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A server without Hearth, which may still be starting."""
    server = Server(checkpoints[0], tmp_path_factory.mktemp("control") / "server.log", EXTENSION_FLAG, **VARIABLES)
    yield server
    server.end()


def flags_of(adapter: str, nodes: list[Node]) -> str:
    """Returns the flags of `hearth engine-config`, with the settings of the scenarios."""
    options = ["--host-memory", "128MiB"] if adapter == "tier" else []
    flags = shlex.split(print_engine_flags(nodes, *options).replace("\\\n", " "))
    index = flags.index("--kv-transfer-config") + 1
    transfer = json.loads(flags[index])
    settings = transfer["kv_connector_extra_config"]
    if adapter == "tier":
        settings = settings["secondary_tiers"][0]
    settings.update(SETTINGS)
    flags[index] = json.dumps(transfer)
    return shlex.join(flags)


@pytest.fixture(scope="module", params=["connector", "tier"])
def scenarios(
    request: pytest.FixtureRequest, control: Server, checkpoints: list[Path], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Scenarios]:
    folder = tmp_path_factory.mktemp(request.param)
    with running_cluster(1, Path(os.environ["HEARTHD"]), folder, nvme_capacity="0") as nodes:
        flags = flags_of(request.param, nodes)
        server = Server(checkpoints[0], folder / "server.log", flags, EXTENSION_FLAG, *PARALLEL_FLAGS, **VARIABLES)
        try:
            server.wait()
            control.wait()
            yield Scenarios(ControlledVllm(server.url), ControlledVllm(control.url), nodes[0], checkpoints)
        finally:
            server.end()


@for_each_scenario(ControlledVllm)
def test_a_control_call_works_as_without_hearth(scenarios: Scenarios, call: Call, node_state: str):
    scenarios.check_call(call, node_state)


def test_twenty_updates_work_as_without_hearth(scenarios: Scenarios):
    scenarios.check_updates()
