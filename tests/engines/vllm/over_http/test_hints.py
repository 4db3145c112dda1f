"""The promises of agents' hints with vLLM, and the recovery of the router's index behind the gateway."""

import json
import os
import shlex
import subprocess
from contextlib import ExitStack
from pathlib import Path

from hint_scenarios import MODEL, TEMPLATE, HintScenarios, Site, continued, text, user
from server import Server
from text_model import write_model

from hearth_testkit import free_port, start_node, until

# A load that misses its deadline on a busy machine would look like an eviction.
LONG_DEADLINES = {"lookup_timeout_ms": 10_000, "load_timeout_ms": 10_000}


class TestHints(HintScenarios):
    engine_kind = "vllm"
    flush_path = "reset_prefix_cache"
    waits_for_other_engines = True
    requests_metric = "vllm:request_success_total"

    @staticmethod
    def start_engine(model: Path, log: Path, flags: list[str]) -> Server:
        index = flags.index("--kv-transfer-config") + 1
        config = json.loads(flags[index])
        config["kv_connector_extra_config"] |= LONG_DEADLINES
        flags[index] = json.dumps(config)
        options = ["--served-model-name", MODEL, "--max-num-seqs", "1"]
        # One thread suffices for the model, and several wait for each other on a busy machine.
        variables = {"VLLM_SERVER_DEV_MODE": "1", "OMP_NUM_THREADS": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind"}
        return Server(model, log, shlex.join(flags), *options, **variables)


def test_the_gateway_makes_an_engine_without_the_adapter_repeat_the_events_that_the_router_lacks(tmp_path: Path):
    write_model(tmp_path / "model")
    (tmp_path / "model" / "chat_template.jinja").write_text(TEMPLATE)
    hearthd = Path(os.environ["HEARTHD"])
    port = free_port()
    events = json.dumps({"enable_kv_cache_events": True, "publisher": "zmq", "endpoint": f"tcp://*:{port}"})
    with ExitStack() as cleanup:
        node = start_node(hearthd, tmp_path / "node")
        cleanup.callback(node.kill)
        server = Server(tmp_path / "model", tmp_path / "log", "", "--served-model-name", MODEL, "--kv-events-config", events)
        cleanup.callback(server.kill)
        server.wait()
        listen = f"127.0.0.1:{free_port()}"
        site = Site(node, f"http://{listen}", {"first": server.url}, "", "")

        # The engine has the prompt before the router follows its events.
        prompt = user(text(512))
        site.http.post(f"{server.url}/v1/chat/completions", json={"model": MODEL, "messages": prompt, "max_tokens": 1})
        worker = {"instance_id": "first", "model_name": MODEL, "block_size": 32, "endpoint": f"tcp://127.0.0.1:{port}"}
        site.http.post(f"http://{node.http}/register", json=worker).raise_for_status()
        until(lambda: site.http.get(f"http://{node.http}/workers").json()[0]["status"] == "active")
        command = [hearthd.with_name("hearth-gateway"), "--listen", listen, "--addr", node.addr, f"--engine=first={server.url}"]
        # On a busy machine, the router would miss its default timeout.
        gateway = subprocess.Popen([*command, "--router-timeout-ms=60000"])
        cleanup.callback(gateway.wait)
        cleanup.callback(gateway.kill)
        until(lambda: subprocess.call(["curl", "-sf", f"http://{listen}/ready"]) == 0)

        def count_on_gpu() -> int:
            return 32 * node.lookup(MODEL, site.tokens_of(prompt))["workers"][0]["gpu_blocks"]

        # The gateway places turns without the router until it knows the name under which the router follows the engine.
        while site.metric("hearth_gateway_placements_total", '"router"') < 2:
            assert count_on_gpu() == 0
            prompt = [*continued(prompt), *user(text(64))]
            site.ask(prompt, session_id="old")
        until(lambda: count_on_gpu() > 512)
