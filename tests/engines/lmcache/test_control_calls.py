"""The scenarios of `control_scenarios.py` for a vLLM engine with an LMCache server."""

import json
import shlex
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from adapters import adapter_config
from control_scenarios import SETTINGS, Scenarios, for_each_scenario, write_checkpoints
from controlled_servers import Call, ControlledLmcache
from server import Server as VllmServer
from test_servers import Server

from hearth_testkit import running_cluster, until

VARIABLES = {"VLLM_SERVER_DEV_MODE": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind", "OMP_NUM_THREADS": "1"}


@pytest.fixture(scope="module")
def scenarios(hearthd: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scenarios]:
    folder = tmp_path_factory.mktemp("control")
    checkpoints = write_checkpoints(folder / "checkpoints")
    with running_cluster(1, hearthd, folder, nvme_capacity="0") as (node,), ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("HEARTH_ADDR", node.addr)
        cache = Server({"l2_adapter": adapter_config([node.addr], **SETTINGS)}, folder / "lmcache.log")
        stack.callback(cache.end)
        control = VllmServer(checkpoints[0], folder / "control.log", "", **VARIABLES)
        stack.callback(control.end)
        until(cache.is_ready, 300)
        flags = shlex.join(["--kv-transfer-config", json.dumps(cache.engine_flags()["kv_transfer_config"])])
        engine = VllmServer(checkpoints[0], folder / "engine.log", flags, **VARIABLES)
        stack.callback(engine.end)
        engine.wait()
        control.wait()
        yield Scenarios(ControlledLmcache(engine.url), ControlledLmcache(control.url), node, checkpoints)


@for_each_scenario(ControlledLmcache)
def test_a_control_call_works_as_without_hearth(scenarios: Scenarios, call: Call, node_state: str):
    scenarios.check_call(call, node_state)
