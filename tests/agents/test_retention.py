"""Within its budget, a tenant's prefixes stay on real nodes while another tenant writes five times their capacity."""

import os
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from conftest import VLLM_MODEL, ask, metric, serve_gateway, serve_vllm_with_hearth

import hearth
from hearth_testkit import Node, until

# The smallest capacity of a node.
NODE_BYTES = 128 << 20
# Keys and values of the tiny model: 2 layers with 8 heads of 64 numbers in float32.
TOKEN_BYTES = 2 * 2 * 8 * 64 * 4
BLOCK_TOKENS, SEGMENT_TOKENS = 32, 256
# vLLM's own cache is hardly larger than its window, so that the prompts of the other tenant replace all of its blocks.
ENGINE_BLOCKS = 36


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[list[Node], str]]:
    """The nodes, and the address of vLLM."""
    flags = ["--block-size", str(BLOCK_TOKENS), "--kv-cache-memory-bytes", str(ENGINE_BLOCKS * BLOCK_TOKENS * TOKEN_BYTES)]
    with serve_vllm_with_hearth(tmp_path_factory.mktemp("retention"), NODE_BYTES, *flags) as started:
        yield started


def unique_text(tokens: int) -> str:
    """Returns a text of about this many tokens that shares no block with another one."""
    return uuid.uuid4().hex[:8] + " one" * tokens


def usage_of(url: str, tenant: str, content: Any, **fields: Any) -> dict[str, int]:
    request = {"model": VLLM_MODEL, "max_tokens": 1, "messages": [{"role": "user", "content": content}]} | fields
    return ask(f"{url}/v1/messages", request, {"x-api-key": tenant})["usage"]


def flood(url: str, nodes: list[Node]) -> None:
    """Writes five times the capacity. An engine on a CPU would take longer for that than a tool call is retained."""
    block = os.urandom(BLOCK_TOKENS * TOKEN_BYTES)
    with hearth.Client([node.addr for node in nodes], deadline_ms=30_000) as client:
        for _ in range(5):
            usage_of(url, "b", unique_text(300))
            missing = len(nodes) * NODE_BYTES // len(block)
            for _ in range(missing):
                if missing > 0:
                    missing -= sum(client.put_from([os.urandom(32) for _ in range(16)], 16 * [block]))
            assert missing <= 0


@pytest.mark.parametrize("retains", [True, False], ids=["default", "off"])
def test_prefixes_survive_the_writes_of_another_tenant(cluster: tuple[list[Node], str], tmp_path: Path, *, retains: bool):
    nodes, vllm = cluster
    for name in "ab":
        (tmp_path / name).write_text(name)
    (tmp_path / "gateway.toml").write_text("".join(f'[tenants.{name}]\nkeys = "{tmp_path / name}"\n' for name in "ab"))
    flags = ["--config", tmp_path / "gateway.toml", "--metrics-keys", tmp_path / "a", "--addr", nodes[0].addr]
    with serve_gateway(vllm, tmp_path, *flags, *([] if retains else ["--retained-percent", "0"])) as url:

        def has_budget() -> bool:
            # A request with instructions sets the metric. These are shorter than a block.
            usage_of(url, "a", "Hello", system="Hi")
            budget = metric(url, "hearth_gateway_retention_budget_tokens", 'tenant="a"', {"authorization": "Bearer a"})
            return budget == pytest.approx(retains * 0.05 / 2 * len(nodes) * NODE_BYTES / TOKEN_BYTES, abs=1)

        usage_of(url, "b", unique_text(100))
        until(has_budget)
        assert metric(vllm, "vllm:hearth_token_bytes") == TOKEN_BYTES
        marked = {"type": "text", "text": unique_text(300), "cache_control": {"type": "ephemeral"}}
        # The tools begin the prompts, and must not be stored already.
        tools = [{"name": "read", "description": unique_text(0), "input_schema": {"type": "object"}} for _ in range(2)]
        requests = {
            "marked": {"content": [marked]},
            "instructions": {"content": "Hello", "system": unique_text(300), "tools": [tools[0]]},
            "conversation": {"content": unique_text(300), "tools": [tools[1]]},
        }
        written = {name: usage_of(url, "a", **request) for name, request in requests.items()}
        flood(url, nodes)
        # Other sessions use the marked prefix and the instructions, and the conversation continues with the tool's result.
        requests["marked"]["content"].append({"type": "text", "text": "Summarise that."})
        requests["instructions"]["content"] = "Another question"
        call = {"role": "assistant", "content": [{"type": "tool_use", "id": "1", "name": "read", "input": {}}]}
        result = {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "1", "content": "Nothing"}]}
        requests["conversation"]["messages"] = [{"role": "user", "content": requests["conversation"]["content"]}, call, result]
        found = {name: usage_of(url, "a", **request)["cache_read_input_tokens"] for name, request in reversed(requests.items())}
    for name, usage in written.items():
        prompt_tokens = usage["input_tokens"] + usage["cache_creation_input_tokens"]
        if name == "conversation":
            assert found[name] == 0, "only a marker retains a conversation"
            continue
        # The end of the prompt differs in the second request, so the two may share only whole segments.
        shared = (prompt_tokens - 10) // SEGMENT_TOKENS * SEGMENT_TOKENS
        assert found[name] >= shared > 0 if retains else found[name] == 0, found
        assert usage["cache_creation_input_tokens"] >= 3 * BLOCK_TOKENS or not retains, name
