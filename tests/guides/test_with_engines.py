"""The examples with real engines. Each test follows its page, and does what the text between the code blocks asks for.

An engine also reports hits in its own cache as cached tokens. So each test sends a prompt to a process that has never
computed it, and checks that the tokens came from Hearth.

The engines run in the namespace of a tenant, with TLS. Only the guide for routers has none, because it uses a plain `curl`.
"""

import json
import re
from typing import Any

import pytest
from substitutions import AGENTS, DYNAMO, MEASURE, MODEL_FOLDER, QUICKSTART, ROUTERS, SGLANG, VLLM
from terminals import Terminals, answers_with

SEGMENT_TOKENS = 256
VERIFY_TOKENS = 8 * SEGMENT_TOKENS
"""The complete segments in the prompt of `hearth verify`."""
SEQ_SEGMENTS = 7
"""The complete segments in the output of `seq 500`, which has 1,892 bytes."""
SEQ_PUTS = SEQ_SEGMENTS + 1
"""Hearth's connector also stores the end of the prompt."""
BLOCK_TOKENS = 32
OMITTED_TOKENS = 8
"""An end-of-prompt snapshot omits at least this many tokens (docs/internals/snapshots.md)."""
VERIFY_OUTPUT = ("loaded 2048 tokens", "the answers are equal")


@pytest.mark.environment("vllm")
@pytest.mark.usefixtures("tenant", "model")
def test_quickstart_an_engine_loads_a_prompt_after_a_reset_and_after_a_restart(terminals: Terminals):
    # These are the commands for a GPU. test_from_clone.py runs those for a CPU.
    *_, start_engine, _install_for_cpu, _start_on_cpu, verify, store, resume = QUICKSTART.read_blocks()
    engine = terminals.start(start_engine)
    terminals.wait_for_url("http://localhost:8000/health")
    QUICKSTART.check_output(terminals.run(verify), *VERIFY_OUTPUT)
    check_loaded_from_hearth(terminals, VERIFY_TOKENS)

    hits_after_reset = count_node_hits(terminals)
    (value,) = re.findall(r"--resume (\S+)", terminals.run(store))
    assert count_node_hits(terminals) == hits_after_reset

    terminals.stop(engine)
    terminals.start(start_engine)
    terminals.wait_for_url("http://localhost:8000/health")
    QUICKSTART.check_output(terminals.run(resume.replace("VALUE", value)), *VERIFY_OUTPUT)
    assert count_node_hits(terminals) > hits_after_reset


@pytest.mark.environment("vllm")
@pytest.mark.usefixtures("tenant", "model")
def test_vllm_the_second_engine_loads_what_the_first_has_computed(terminals: Terminals):
    start_first, start_second, verify = VLLM.read_blocks()
    terminals.start(start_first)
    terminals.start(start_second)
    terminals.wait_for_url("http://localhost:8000/health")
    terminals.wait_for_url("http://localhost:8001/health")

    VLLM.check_output(terminals.run(verify), *VERIFY_OUTPUT)
    check_loaded_from_hearth(terminals, VERIFY_TOKENS)


@pytest.mark.environment("sglang")
@pytest.mark.usefixtures("tenant", "model")
def test_sglang_the_second_engine_loads_what_the_first_has_computed(terminals: Terminals):
    start_first, start_second, verify = SGLANG.read_blocks()
    terminals.start(start_first)
    terminals.start(start_second)
    terminals.wait_for_url("http://localhost:30000/health")
    terminals.wait_for_url("http://localhost:30001/health")

    SGLANG.check_output(terminals.run(verify), *VERIFY_OUTPUT)
    check_loaded_from_hearth(terminals, VERIFY_TOKENS)


@pytest.mark.environment("dynamo")
@pytest.mark.usefixtures("tenant", "model")
def test_dynamo_a_restarted_worker_loads_the_prompt(terminals: Terminals):
    start_frontend, start_worker, send_prompt = DYNAMO.read_blocks()
    models_url = "http://localhost:8000/v1/models"
    terminals.start(start_frontend)
    worker = terminals.start(start_worker)
    terminals.wait_for_url(models_url, MODEL_FOLDER)
    usage = terminals.run(send_prompt)
    assert cached_tokens_of(usage) == 0
    stored_tokens = count_stored_tokens(json.loads(usage)["prompt_tokens"])
    wait_until_stored(terminals, SEQ_PUTS)

    terminals.stop(worker)
    terminals.wait_until(lambda: not answers_with(models_url, MODEL_FOLDER))
    terminals.start(start_worker)
    terminals.wait_for_url(models_url, MODEL_FOLDER)
    assert cached_tokens_of(terminals.run(send_prompt)) == stored_tokens
    check_loaded_from_hearth(terminals, stored_tokens)


@pytest.mark.environment("vllm")
@pytest.mark.usefixtures("tenant", "model")
def test_agents_a_request_through_the_gateway_loads_its_prompt_after_a_restart(terminals: Terminals):
    start_engine, start_gateway, send_request = AGENTS.read_blocks()
    ready_url = "http://localhost:7500/ready"
    engine = terminals.start(start_engine)
    terminals.start(f"export HEARTH_TLS_DIR=team-a-router\n{start_gateway}")
    terminals.wait_for_url(ready_url, "ready")
    usage = json.loads(terminals.run(send_request))
    assert usage["cache_read_input_tokens"] == 0
    stored_tokens = count_stored_tokens(usage["input_tokens"] + usage["cache_creation_input_tokens"])
    wait_until_stored(terminals, SEQ_PUTS)

    terminals.stop(engine)
    terminals.start(start_engine)
    terminals.wait_for_url("http://localhost:8000/health")
    terminals.wait_for_url(ready_url, "ready")
    assert json.loads(terminals.run(send_request))["cache_read_input_tokens"] == stored_tokens
    check_loaded_from_hearth(terminals, stored_tokens)


@pytest.mark.environment("vllm")
@pytest.mark.usefixtures("node", "model")
def test_routers_the_plans_name_the_engine_with_the_prompt_and_what_the_other_one_loads(terminals: Terminals):
    start_a, start_b, send_prompt, place = ROUTERS.read_blocks()
    stored_tokens = 1_088
    terminals.start(start_a)
    terminals.start(start_b)
    terminals.wait_for_url("http://localhost:8000/health")
    terminals.wait_for_url("http://localhost:8001/health")
    terminals.wait_until(lambda: terminals.run("curl -s localhost:7402/workers | jq -r '.[].status'").split() == 2 * ["active"])
    terminals.run(send_prompt)

    # The router learns of the engine's events and of the stored blocks after the engine's answer.
    terminals.wait_until(lambda: read_plans(terminals.run(place))["a"]["resident_blocks"] > 0)
    terminals.wait_until(lambda: read_plans(terminals.run(place))["b"]["cached_tokens"] == stored_tokens)
    plans = read_plans(terminals.run(place))
    assert plans["a"]["loads"] == []
    assert plans["b"]["resident_blocks"] == 0
    assert plans["b"]["loads"] != []

    terminals.run(send_prompt.replace(":8000", ":8001"))
    check_loaded_from_hearth(terminals, stored_tokens)


@pytest.mark.environment("peers")
def test_measure_the_demonstration_computes_fewer_tokens_with_hearth(terminals: Terminals):
    (run_demo,) = MEASURE.read_blocks()
    output = terminals.run(run_demo)

    # Both sides have the same engines and the same gateway, so only Hearth can explain the difference.
    computed_tokens = {}
    for side, count in re.findall(r"(with|without) Hearth +([\d,]+) tokens computed", output):
        computed_tokens[side] = int(count.replace(",", ""))
    assert computed_tokens["with"] < computed_tokens["without"] / 2
    assert (terminals.folder / "agents-results/demo.svg").is_file()


def count_stored_tokens(prompt_tokens: int) -> int:
    """Returns the position of the end that Hearth's connector stores of a prompt."""
    return (prompt_tokens - OMITTED_TOKENS) // BLOCK_TOKENS * BLOCK_TOKENS


def cached_tokens_of(usage: str) -> int:
    """Returns the cached tokens in the `usage` of a completion. Engines omit the details if there are none."""
    details = json.loads(usage).get("prompt_tokens_details") or {}
    return details.get("cached_tokens", 0)


def read_plans(placement: str) -> dict[str, dict[str, Any]]:
    """Returns the plans in an answer of `/v1/place`, by the name of their engine."""
    return {candidate["instance"]: candidate["plan"] for candidate in json.loads(placement)["candidates"]}


def count_node_hits(terminals: Terminals) -> int:
    """Returns the number of blocks that the node has served."""
    (node,) = terminals.read_status()["nodes"]
    return node["store"]["gets_host"] + node["store"]["gets_nvme"]


def wait_until_stored(terminals: Terminals, block_count: int) -> None:
    """Waits for the engine's saves, which continue after its answer."""
    terminals.wait_until(lambda: terminals.read_status()["nodes"][0]["store"]["puts"] >= block_count)


def check_loaded_from_hearth(terminals: Terminals, token_count: int) -> None:
    """Checks that `hearth status` shows this number of tokens as `FROM HEARTH`, and that the node has served blocks."""
    # Engines report their tokens periodically.
    terminals.wait_until(lambda: terminals.read_status()["models"][0]["hearth_tokens"])
    (model,) = terminals.read_status()["models"]
    assert model["hearth_tokens"] == token_count
    assert count_node_hits(terminals) > 0
