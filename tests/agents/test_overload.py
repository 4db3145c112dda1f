"""With default settings, the gateway's queue decides who is next before a real vLLM that runs four requests at a time."""

import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from conftest import VLLM_MODEL, ask, metric, serve_gateway, serve_vllm_with_hearth

from hearth_testkit import until

TENANTS = """\
[tenants.research]
keys = "{folder}/research"

[tenants.production]
keys = "{folder}/production"
weight = 3
"""


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a gateway with the tenants of the guide. The key of each tenant is its name."""
    folder = tmp_path_factory.mktemp("overload")
    for name in ("research", "production"):
        (folder / name).write_text(name)
    (settings := folder / "gateway.toml").write_text(TENANTS.format(folder=folder))
    with serve_vllm_with_hearth(folder, 256 << 20, "--kv-cache-memory-bytes", str(64 << 20)) as (nodes, vllm):
        flags = ["--config", settings, "--metrics-keys", folder / "research", "--addr", nodes[0].addr]
        with serve_gateway(vllm, folder, *flags) as url:
            yield url


def complete(url: str, tenant: str, tokens: int, **fields: Any) -> None:
    """Waits for an answer of this many tokens."""
    messages = [{"role": "user", "content": uuid.uuid4().hex}]
    request = {"model": VLLM_MODEL, "messages": messages, "max_tokens": tokens, "ignore_eos": True} | fields
    ask(f"{url}/v1/chat/completions", request, {"authorization": f"Bearer {tenant}"})


def test_weights_divide_the_responses(gateway: str):
    responses: list[str] = []

    def keep_asking(tenant: str) -> None:
        while len(responses) < 340:
            complete(gateway, tenant, 4)
            responses.append(tenant)

    with ThreadPoolExecutor(48) as pool:
        list(pool.map(keep_asking, 24 * ["research", "production"]))
    # The first requests arrive at an idle engine.
    measured = responses[40:340]
    print(f"responses: {measured.count('research')} and {measured.count('production')}")
    assert measured.count("production") / measured.count("research") == pytest.approx(3, rel=0.1)


def test_an_urgent_request_overtakes_those_that_wait(gateway: str):
    responses: list[str] = []

    def run(name: str, **fields: Any) -> None:
        complete(gateway, "research", 64, **fields)
        responses.append(name)

    def count_requests() -> float:
        return metric(gateway, "hearth_gateway_open_requests", headers={"authorization": "Bearer research"})

    with ThreadPoolExecutor(16) as pool:
        earlier = [pool.submit(run, "earlier") for _ in range(16)]
        until(lambda: count_requests() + len(responses) >= 16)
        run("urgent", nvext={"agent_hints": {"strict_priority": 1}})
    for request in earlier:
        request.result()
    print(f"earlier requests that have ended first: {responses.index('urgent')}")
    # These are the running batch, and the one that waits in the engine.
    assert responses.index("urgent") <= 4 + 4
