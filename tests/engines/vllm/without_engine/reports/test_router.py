"""What routers learn from an engine: its keys, its KV events, and the sources of its prompt tokens."""

import json
import os
import random
import subprocess
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import httpx
import psutil
import pytest
import test_segments
import zmq
from configuration import attention, served, state
from msgspec import msgpack
from test_missing_names import OffloadingEngine
from test_segments import MODELS, OTHER_MODELS, Engine, engine, own_node, prompt
from test_tier import Memory, asked, chunks
from vllm import SamplingParams
from vllm.config import KVEventsConfig
from vllm.distributed.kv_events import BlockRemoved, BlockStored, KVEventBatch
from vllm.lora.request import LoRARequest
from vllm.utils.hashing import sha256_cbor
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.request import Request

from hearth.vllm.internals.caches import HAS_GROUP_MANAGERS
from hearth_testkit import Node, free_events_port, free_port, until

__all__ = ["engine", "own_node"]

BLOCK_TOKENS = 16
TOKENS = list(range(12 * BLOCK_TOKENS))
PROMPT_TOKENS = 64
ENGINE = ("engine", 0)


def wait_for_tokens(node: Node, model: str, **expected: int) -> None:
    """Waits until the router has these totals of a model."""
    until(lambda: expected.items() <= (node.models().get(model, {}).get("tokens") or {}).items())


@pytest.mark.parametrize("model", MODELS)
def test_the_router_predicts_the_tokens_that_an_engine_loads(engine: Callable[..., Engine], own_node: Node, model: str):
    """The longer prompt has its own end, which is no snapshot."""
    first, second = (engine(model, addr=own_node.addr) for _ in range(2))
    tokens = prompt(1_500)
    first.serve(tokens)
    longer = tokens + prompt(300)
    until(lambda: (own_node.stored_tokens(first.model, longer) or 0) == 1_488)
    predicted = own_node.stored_tokens(first.model, longer)
    assert second.serve(longer) == predicted
    assert own_node.stored_tokens(first.model, [4, *longer]) == 0
    wait_for_tokens(own_node, first.model, engine=0, hearth=predicted, computed=1_500 + 1_800 - predicted)


def test_the_tokens_of_a_failed_load_count_as_computed(engine: Callable[..., Engine], own_node: Node):
    first, ours = (engine(addr=own_node.addr) for _ in range(2))
    tokens = prompt(1_100)
    first.serve(tokens)
    client, keys = first.stored_segments(tokens, part=1)
    ours.serve(tokens[:100])
    plan_load = ours.scheduler.connector._scheduler.plan_load

    def remove_and_plan(*arguments: Any) -> None:
        client.remove(keys[2:3], deadline_ms=10_000)
        plan_load(*arguments)

    ours.scheduler.connector._scheduler.plan_load = remove_and_plan
    assert ours.serve(tokens) == 512
    wait_for_tokens(own_node, ours.model, engine=96, hearth=512 - 96, computed=1_100 + 100 + 1_100 - 512)


def test_the_router_follows_a_change_of_the_weights(engine: Callable[..., Engine], own_node: Node):
    ours, tokens = engine(addr=own_node.addr, run="run"), prompt(600)
    ours.serve(tokens)
    until(lambda: own_node.stored_tokens(ours.model, tokens) == 592)
    ours.core.set_weight_version("2")
    until(lambda: own_node.stored_tokens(ours.model, tokens) == 0)
    assert own_node.models()[ours.model]["layouts"] == 2


@pytest.mark.parametrize("seed", [None, "0"])
@pytest.mark.parametrize("lookahead", [0, 1, 2] if HAS_GROUP_MANAGERS else [0])
def test_the_router_repeats_the_hashes_of_vllm(
    own_node: Node, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, seed: str | None, lookahead: int
):
    """The tokens have each length of a number in CBOR, and the salt has a length of two bytes."""
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    if seed:
        monkeypatch.setenv("PYTHONHASHSEED", seed)
    config = served(prefix_caching_hash_algo="sha256_cbor")
    if lookahead:
        config.num_hash_lookahead_tokens = lookahead
    init_none_hash(sha256_cbor)
    hasher = get_request_block_hasher(BLOCK_TOKENS, sha256_cbor, *[lookahead] * bool(lookahead))
    memory, model = Memory([own_node.addr], config), config.model_config.served_model_name
    (tmp_path / "adapter_config.json").write_text("{}")
    for salt in ("", "ü" * 200):
        for adapter in (None, LoRARequest(os.urandom(4).hex(), random.randrange(1, 1 << 30), str(tmp_path))):
            tokens = random.choices([0, 23, 24, 255, 256, 65_535, 65_536, 200_000], k=2 * BLOCK_TOKENS + lookahead)
            options = {"lora_request": adapter, "cache_salt": salt or None, "block_hasher": hasher}
            hashes = Request("request", tokens, SamplingParams(), None, **options).block_hashes
            memory.store(asked(tokens, hashes, adapter), chunks(2, hashes))
            chain = {"cache_salt": salt, "lora": adapter.name if adapter else ""}
            until(lambda tokens=tokens, chain=chain: own_node.stored_tokens(model, tokens, **chain) == 2 * BLOCK_TOKENS)
            assert own_node.stored_tokens(model, tokens, **chain | {"cache_salt": "other"}) == 0
    assert own_node.stored_tokens(model, tokens, lora="unknown") is None
    memory.close()


def test_the_router_does_not_imitate_pickle(own_node: Node):
    config = served(prefix_caching_hash_algo="sha256")
    memory, model = Memory([own_node.addr], config), config.model_config.served_model_name
    until(lambda: own_node.lookup(model, TOKENS))
    found = own_node.lookup(model, TOKENS)
    assert found["cluster"] is None and "--prefix-caching-hash-algo sha256" in found["layouts"][0]["problem"]
    memory.close()


def test_verify_passes_with_the_long_blocks_of_a_hybrid_model(engine: Callable[..., Engine], own_node: Node, monkeypatch):
    """A block of Qwen3.5 in fp8 has 2,112 tokens. Each engine has its own path on one HTTP server."""
    block_tokens, context_tokens = 2_112, 16_384
    monkeypatch.setattr("configuration.MODEL_TOKENS_MAX", context_tokens)
    monkeypatch.setitem(OTHER_MODELS, "long blocks", ({"a": attention(page_tokens=block_tokens), "b": state(block_tokens)}, 1))
    engines = {name: engine("long blocks", ranks=1, pages=60, step_tokens=8_192, addr=own_node.addr) for name in "ab"}

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.answer({"data": [{"id": engines["a"].model, "max_model_len": context_tokens}]})

        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            engines[self.path.split("/")[1]].serve(request["prompt"], request["max_tokens"])
            self.answer({"choices": [{"text": "the engine has verified its pages"}]})

        def answer(self, body: dict) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        program = Path(os.environ["HEARTHD"]).with_name("hearth")
        command = [program, "--addr", own_node.addr, "verify", f"{url}/a", "--second", f"{url}/b", "-o", "json"]
        output = subprocess.run(command, stdout=subprocess.PIPE).stdout
        server.shutdown()
    result = json.loads(output)
    assert (result["failure"], result["loaded_tokens"]) == (None, 4 * block_tokens)


@pytest.fixture
def start(engine: Callable[..., Engine], own_node: Node, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Engine]]:
    """Returns a function that starts an engine. Its arguments are those of `--kv-events-config`."""
    engines: list[Engine] = []

    def start_engine(**events: Any) -> Engine:
        def served_with_events(**options: Any) -> Any:
            config = served(**options)
            config.kv_events_config = KVEventsConfig(**events) if events else None
            return config

        monkeypatch.setattr(test_segments, "served", served_with_events)
        engines.append(engine(addr=own_node.addr, instance="engine", ranks=1))
        engines[-1].core._initialize_effective_attention_block_size()
        return engines[-1]

    yield start_engine
    for started in engines:
        started.scheduler.kv_event_publisher.shutdown()


@pytest.fixture
def sockets() -> Iterator[Callable[[int], zmq.Socket]]:
    """Returns a function that opens a ZMQ socket."""
    context = zmq.Context()
    context.rcvtimeo = 30_000
    yield context.socket
    context.destroy(linger=0)


def listening_addresses() -> set[tuple[str, int]]:
    return {tuple(each.laddr) for each in psutil.Process().net_connections("tcp") if each.status == psutil.CONN_LISTEN}


def serve_and_find(ours: Engine, node: Node) -> list[int]:
    """Serves a new prompt, waits until the router finds it in the engine's own cache, and returns it."""
    tokens = prompt(PROMPT_TOKENS)
    ours.serve(tokens)
    until(lambda: node.cached_tokens(ours.model, tokens) == {ENGINE: PROMPT_TOKENS})
    return tokens


def receives_a_prompt(subscriber: zmq.Socket, ours: Engine) -> bool:
    """Serves a new prompt, and returns whether any batch has arrived. ZMQ drops those before the subscription."""
    ours.serve(prompt(PROMPT_TOKENS))
    return bool(subscriber.poll(0)) and len(tokens_in(subscriber.recv_multipart())) == PROMPT_TOKENS


def tokens_in(message: list[bytes]) -> list[int]:
    return msgpack.decode(message[-1])[1][0]["token_ids"]


@pytest.mark.parametrize("events", [{}, {"enable_kv_cache_events": False, "publisher": "zmq"}])
def test_the_router_follows_an_engine_that_opens_no_port(start, own_node: Node, events: dict):
    before = listening_addresses()
    ours = start(**events)
    tokens = serve_and_find(ours, own_node)
    assert listening_addresses() <= before
    assert ours.scheduler.get_kv_event_publisher_config() is None

    assert ours.scheduler.reset_prefix_cache()
    serve_and_find(ours, own_node)
    assert own_node.cached_tokens(ours.model, tokens) == {ENGINE: 0}


def test_the_port_for_other_routers_listens_only_at_its_address(start, own_node: Node, sockets):
    # Finding a port may reserve a range, for which this process listens too.
    port, before = free_events_port(), listening_addresses()
    endpoint, replay_endpoint = f"tcp://127.0.0.1:{port}", f"tcp://127.0.0.1:{port + 16}"
    ours = start(enable_kv_cache_events=True, endpoint=endpoint, replay_endpoint=replay_endpoint)
    assert listening_addresses() - before == {("127.0.0.1", port), ("127.0.0.1", port + 16)}
    assert ours.scheduler.get_kv_event_publisher_config().endpoint == endpoint
    tokens = serve_and_find(ours, own_node)

    replay, subscriber = sockets(zmq.DEALER), sockets(zmq.SUB)
    replay.connect(replay_endpoint)
    replay.send_multipart([b"", bytes(8)])
    assert tokens_in(replay.recv_multipart()) == tokens
    subscriber.subscribe(b"")
    subscriber.connect(endpoint)
    until(lambda: receives_a_prompt(subscriber, ours))


def test_a_publisher_that_connects_to_its_subscriber_keeps_doing_so(start, own_node: Node, sockets):
    subscriber, endpoint = sockets(zmq.SUB), f"tcp://127.0.0.1:{free_port()}"
    subscriber.subscribe(b"own")
    subscriber.bind(endpoint)
    ours = start(enable_kv_cache_events=True, endpoint=endpoint, topic="own")
    serve_and_find(ours, own_node)
    until(lambda: receives_a_prompt(subscriber, ours))


def test_a_copy_in_host_memory_keeps_the_salt_that_its_event_omits(start, own_node: Node):
    ours = start()
    serve_and_find(ours, own_node)
    tokens, hashes = prompt(2 * BLOCK_TOKENS), [71, 72]
    blocks = {"block_hashes": hashes, "parent_block_hash": None, "token_ids": tokens, "block_size": BLOCK_TOKENS}
    blocks |= {"lora_id": None, "lora_name": None}

    def publish(*events: Any) -> None:
        ours.scheduler.kv_event_publisher.publish(KVEventBatch(ts=0.0, events=list(events)))
        # The router has the events when it finds a later prompt.
        serve_and_find(ours, own_node)

    def count_in_host_memory(salt: str) -> int:
        query = {"model_name": ours.model, "token_ids": tokens, "cache_salt": salt}
        instances = httpx.post(f"http://{own_node.http}/query", json=query).json()["instances"]
        return sum(instance["cpu"] for instance in instances.values())

    # A hit in Hearth arrives in host memory first.
    publish(BlockStored(**blocks, medium="CPU"))
    assert count_in_host_memory("") == 0
    publish(BlockStored(**blocks, medium="GPU", extra_keys=[("salt",), None]), BlockStored(**blocks, medium="CPU"))
    publish(BlockRemoved(block_hashes=hashes, medium="GPU"))
    assert (count_in_host_memory("salt"), count_in_host_memory("")) == (len(tokens), 0)


def test_the_cache_in_host_memory_records_its_events(own_node: Node):
    ours = OffloadingEngine(own_node)
    ours.serve([bytes([number]) * 32 for number in range(16)])
    assert [event.medium for event in ours.connector.take_events()] == ["CPU"]
    ours.connector.shutdown()
