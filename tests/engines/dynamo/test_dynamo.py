"""Tests of Hearth beneath Dynamo's frontend and two workers, with the flags that `hearth engine-config dynamo` prints."""

import os
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from deployment import Deployment
from text_model import write_model

import hearth
from hearth_testkit import Node, start_node, until

# A worker's own cache would have 1,120 tokens of such a prompt, so the number of cached tokens shows their source.
PROMPT_TOKENS = 1_125
STORED_TOKENS = 1_088
"""The stored end of a prompt leaves out at least eight tokens (docs/internals/snapshots.md)."""
PROMPT_PUTS = 5
"""Four segments, and the checkpoint with the end of the prompt."""
BLOCK_TOKENS = 32
SEGMENT_TOKENS = 256
TOKEN_BYTES = 8 << 10
SEGMENT_BYTES = SEGMENT_TOKENS * TOKEN_BYTES
CAPACITY_BYTES = 128 << 20
"""Capacity of each of the node's two tiers."""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node with the hearthd binary at the path in `HEARTHD`."""
    folder, capacity = tmp_path_factory.mktemp("cluster"), f"{CAPACITY_BYTES >> 20}MiB"
    os.environ["HEARTH_SOCKET_DIR"] = str(folder)
    node = start_node(Path(os.environ["HEARTHD"]).resolve(), folder / "node", host_capacity=capacity, nvme_capacity=capacity)
    yield node
    node.kill()


@pytest.fixture(scope="module")
def dynamo(node: Node, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    """A running deployment that all tests share."""
    folder = tmp_path_factory.mktemp("dynamo")
    write_model(folder / "model")
    deployment = Deployment(folder)
    try:
        deployment.start(folder / "model", node)
        yield deployment
    finally:
        deployment.stop()


def new_prompt() -> list[int]:
    return random.choices(range(2, 258), k=PROMPT_TOKENS)


def envelope(action: str, **payload: Any) -> dict[str, Any]:
    actions = [{"action_id": "1", "action_type": action, "action_version": "1.0", "payload": payload}]
    return {"protocol_version": "1.0", "message_id": "1", "actions": actions}


def metric(node: Node, name: str) -> float:
    lines = httpx.get(f"http://{node.http}/metrics").text.splitlines()
    (value,) = [line.split()[-1] for line in lines if line.startswith(f"{name} ")]
    return float(value)


def worker_without(dynamo: Deployment, prompt: list[int]) -> int:
    """Returns the worker that has not computed a prompt. The probe is too short to be stored, because a worker stores
    blocks again that it has and the node has lost.
    """
    first, second = dynamo.workers
    return second if dynamo.complete(prompt[: BLOCK_TOKENS + 1], first).cached_tokens else first


def test_the_second_worker_loads_what_the_first_has_computed(dynamo: Deployment, node: Node):
    first, second = dynamo.workers
    prompt, puts = new_prompt(), metric(node, "hearth_puts_total")
    computed = dynamo.complete(prompt, first)
    assert computed.cached_tokens == 0
    until(lambda: metric(node, "hearth_puts_total") >= puts + PROMPT_PUTS)
    loaded = dynamo.complete(prompt, second)
    assert loaded.cached_tokens == STORED_TOKENS
    assert loaded.tokens == computed.tokens


def test_a_hint_for_the_endpoint_of_a_worker_arrives_at_the_node(dynamo: Deployment, node: Node):
    assert metric(node, "hearth_pinned_bytes") == 0
    dynamo.send_to_worker(new_prompt(), envelope("kv.pin", duration_ms=600_000))
    until(lambda: metric(node, "hearth_pinned_bytes") == STORED_TOKENS * TOKEN_BYTES)


@pytest.mark.parametrize("field", ["kv_hint", "kv_transfer_params", "nvext"])
def test_the_frontend_refuses_hints_in_a_completion(dynamo: Deployment, field: str):
    """The guide states this limit of Dynamo."""
    hint = envelope("kv.retain", priority=80)
    value = hint if field == "kv_hint" else {"kv_hint": hint}
    assert dynamo.post_completion([3, 4, 5], dynamo.workers[0], **{field: value}).status_code == 400


def test_a_full_node_keeps_a_prompt_whose_retention_hint_has_passed_the_frontend(dynamo: Deployment, node: Node):
    retained, control, puts = new_prompt(), new_prompt(), metric(node, "hearth_puts_total")
    dynamo.generate(retained, envelope("kv.retain", priority=80))
    dynamo.generate(control, envelope("kv.retain", priority=40))
    until(lambda: metric(node, "hearth_puts_total") >= puts + 2 * PROMPT_PUTS)
    # Blocks with a priority between the two fill both tiers twice.
    keys = [os.urandom(32) for _ in range(4 * CAPACITY_BYTES // SEGMENT_BYTES)]
    with hearth.Client([node.addr], deadline_ms=30_000) as client:
        for key in keys:
            client.put_from([key], [os.urandom(SEGMENT_BYTES)], priority=60, durable=True)
        # Other tests need the space.
        client.remove(keys)
    assert dynamo.complete(retained, worker_without(dynamo, retained)).cached_tokens == STORED_TOKENS
    assert dynamo.complete(control, worker_without(dynamo, control)).cached_tokens < SEGMENT_TOKENS
