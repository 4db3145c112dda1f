"""Prefill and decode engines with real NIXL over TCP, and Hearth beside it in a `MultiConnector`."""

import json
import random
import shlex
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from conftest import print_engine_flags
from models import write_checkpoint
from server import Completion, Server

from hearth_testkit import Node, free_port

TURN_TOKENS = 800


@pytest.fixture(params=["NIXL first", "Hearth first"])
def servers(request: pytest.FixtureRequest, cluster: list[Node], tmp_path: Path) -> Iterator[list[Server]]:
    """Two prefill engines and a decode engine."""
    model, servers = Path(write_checkpoint(tmp_path / "model", 0)), list[Server]()
    try:
        for role in ("prefill", "prefill", "decode"):
            transfer = json.loads(print_engine_flags(cluster, "--role", role, "-o", "json"))["kv_transfer_config"]
            if request.param == "Hearth first":
                transfer["kv_connector_extra_config"]["connectors"].reverse()
            flags = f"--skip-tokenizer-init --kv-transfer-config {shlex.quote(json.dumps(transfer))}"
            variables = {"UCX_TLS": "tcp,self", "UCX_NET_DEVICES": "lo", "VLLM_NIXL_SIDE_CHANNEL_PORT": str(free_port())}
            servers.append(Server(model, tmp_path / f"{len(servers)}.log", flags, **variables))
        for server in servers:
            server.wait()
        yield servers
        for server in servers:
            server.end()
    finally:
        for server in servers:
            server.kill()


def serve(prefill: Server, decode: Server, prompt: list[int]) -> Completion:
    """Returns the answer of the decode engine, with the tokens that the prefill engine had cached."""
    filled = prefill.complete(prompt, max_tokens=1, kv_transfer_params={"do_remote_decode": True, "do_remote_prefill": False})
    received = decode.counter("nixl_bytes_transferred_count")
    answer = decode.complete(prompt, kv_transfer_params=filled.transfer)
    assert decode.counter("nixl_bytes_transferred_count") > received
    return replace(answer, cached_tokens=filled.cached_tokens)


def test_another_prefill_engine_loads_the_first_turn(servers: list[Server]):
    first, second, decode = servers
    turn = random.choices(range(3, 4_096), k=TURN_TOKENS)
    answer = serve(first, decode, turn)
    assert answer.cached_tokens == 0
    first.wait_until_saved()
    conversation = turn + answer.tokens + random.choices(range(3, 4_096), k=TURN_TOKENS)
    continued = serve(second, decode, conversation)
    assert continued.cached_tokens > 0.9 * TURN_TOKENS
    # With a new salt, an engine computes the whole prompt itself.
    computed = first.complete(conversation, cache_salt=str(random.random()))
    assert (computed.tokens, computed.cached_tokens) == (continued.tokens, 0)
    assert [decode.counter(f"hearth_{kind}_blocks_total") for kind in ("loaded", "saved")] == [0, 0]
