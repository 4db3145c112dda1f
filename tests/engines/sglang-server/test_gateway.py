"""`hearth-gateway` in front of SGLang servers that use Hearth. Its answers are those of the server without a store."""

import random
import string
from typing import Any

import httpx
import pytest
from deployment import LOGPROB_TOLERANCE, STORED_TOKENS, Deployment
from server import ANSWER_SECONDS_MAX, ANSWER_TOKENS, MODEL, PAGE_TOKENS

from hearth_testkit import until

CHAT_PATH = "v1/chat/completions"


def test_a_request_through_the_gateway_loads_what_another_engine_has_computed(deployment: Deployment):
    request = new_chat()
    with deployment.gateway("first") as gateway:
        assert check_chat(deployment, gateway, request) == 0
    deployment.wait_until_stored(tokens_of(deployment, request))

    loaded_before = deployment.second.cached_tokens("storage")
    with deployment.gateway("second") as gateway:
        assert check_chat(deployment, gateway, request) == STORED_TOKENS
    assert deployment.second.cached_tokens("storage") - loaded_before == STORED_TOKENS


def test_the_gateway_sends_a_prompt_to_the_engine_that_has_it_in_its_own_cache(deployment: Deployment):
    with deployment.gateway("first", "second") as gateway:
        # Neither a fixed engine nor taking turns gives this order.
        for instance in ("first", "second", "second", "first", "first", "second"):
            server = deployment.servers[instance]
            request = new_chat()
            # The gateway does not see this request, so only the engine's KV events show where the prompt is.
            server.post(CHAT_PATH, **request)
            tokens = tokens_of(deployment, request)
            wait_until_router_finds(deployment, instance, tokens)
            costs = costs_when_idle(deployment, tokens)

            hits_before = server.cached_tokens("device")
            assert check_chat(deployment, gateway, request) == STORED_TOKENS
            assert server.cached_tokens("device") - hits_before == STORED_TOKENS, costs


def test_the_gateway_answers_while_the_node_stalls(deployment: Deployment):
    with deployment.gateway("first") as gateway:
        check_chat(deployment, gateway, new_chat())
        with deployment.stalled_node():
            assert check_chat(deployment, gateway, new_chat()) == 0


def new_chat() -> dict[str, Any]:
    """Returns a request whose prompt has `STORED_TOKENS` in complete pages, and shares no page with another one."""
    text = "".join(random.choices(string.ascii_lowercase, k=STORED_TOKENS))
    messages = [{"role": "user", "content": text}]
    return {"model": MODEL, "messages": messages, "max_tokens": ANSWER_TOKENS, "temperature": 0, "logprobs": True}


def tokens_of(deployment: Deployment, request: dict[str, Any]) -> list[int]:
    return deployment.reference.post("tokenize", model=MODEL, messages=request["messages"])["tokens"]


def check_chat(deployment: Deployment, gateway: str, request: dict[str, Any]) -> int:
    """Checks that the gateway answers like the server without a store. Returns the cached tokens that the gateway reports."""
    response = httpx.post(f"{gateway}/{CHAT_PATH}", json=request, timeout=ANSWER_SECONDS_MAX)
    assert response.is_success, response.text
    answer = response.json()
    deployment.reference.flush()
    expected = deployment.reference.post(CHAT_PATH, **request)
    assert answer["choices"][0]["message"]["content"] == expected["choices"][0]["message"]["content"]
    assert logprobs_of(answer) == pytest.approx(logprobs_of(expected), abs=LOGPROB_TOLERANCE)
    return answer["usage"]["prompt_tokens_details"]["cached_tokens"]


def logprobs_of(answer: dict[str, Any]) -> list[float]:
    return [token["logprob"] for token in answer["choices"][0]["logprobs"]["content"]]


def wait_until_router_finds(deployment: Deployment, instance: str, tokens: list[int]) -> None:
    """Waits until the router knows that an engine has the complete pages of a prompt on its device."""

    def is_found() -> bool:
        workers = deployment.node.lookup(MODEL, tokens).get("workers", [])
        return any(each["instance"] == instance and each["gpu_blocks"] == STORED_TOKENS // PAGE_TOKENS for each in workers)

    until(is_found)


def costs_when_idle(deployment: Deployment, tokens: list[int]) -> list[dict[str, Any]]:
    """Returns the router's costs of a prompt once no engine has a queue. A report may still show a request that has ended."""

    def candidates() -> list[dict[str, Any]]:
        query = {"chain": {"model": MODEL, "token_ids": tokens}, "dry_run": True, "explain": True}
        return deployment.node.call("/v1/place", query, deployment.node.certificates.gateway)["candidates"]

    until(lambda: not any(each["terms"].get("queue_s") for each in candidates()))
    return candidates()
