"""The compared routers, which choose the engine for each request."""

import json
import sys
import time
import uuid
from dataclasses import replace
from itertools import cycle
from typing import Any, ClassVar

from aiohttp import ClientSession

from hearth_testkit import free_port

from .engines import EngineGroup
from .processes import fetch, sum_metric
from .sessions import BLOCK_TOKENS, MODEL_NAME, Answer, Turn, ask
from .stores.hearth import HearthStore


class Router:
    """The interface of all routers. A constructor returns when its router uses all engines."""

    name: str

    def __init__(self, group: EngineGroup) -> None:
        self._group = group
        self._processes = group.store.site.clients.processes
        self._port = free_port()
        self.url = f"http://127.0.0.1:{self._port}"
        self._start()
        self.follow(*range(len(group.engines)))

    def follow(self, *indexes: int) -> None:
        """Returns when the router uses these engines, which are new or have restarted."""

    async def send(self, client: ClientSession, turn: Turn) -> Answer:
        """Sends a request, and returns its response."""
        return await ask(client, self.url, turn.session, turn.request)

    def _start(self) -> None:
        """Starts the router. The constructor calls this method before `follow`."""


class StickyRouter(Router):
    """Equal shares of the sessions, with the fewest possible moves to a new engine. Clients call the engines directly."""

    name = "sticky sessions"

    async def send(self, client: ClientSession, turn: Turn) -> Answer:
        engine_count = len(self._group.engines)
        last_index = engine_count - 1
        # The last engine, which may be new, takes its share. All other sessions stay on the engine that they had at the start.
        if turn.session % engine_count == last_index:
            index = last_index
        else:
            index = turn.session % self._initial_engine_count
        return await ask(client, self._group.engines[index].url, turn.session, turn.request)

    def _start(self) -> None:
        self._initial_engine_count = len(self._group.engines)


class RoundRobinRouter(Router):
    """Round robin over the engines, regardless of the session. Clients call the engines directly."""

    name = "round robin"

    async def send(self, client: ClientSession, turn: Turn) -> Answer:
        return await ask(client, next(self._engines).url, turn.session, turn.request)

    def _start(self) -> None:
        self._engines = cycle(self._group.engines)


class HearthGateway(Router):
    """Hearth's gateway with its defaults. Without a Hearth node, it keeps each session on one engine."""

    name = "Hearth's gateway"

    def follow(self, *indexes: int) -> None:
        self._write_engines()
        engine_count = len(self._group.engines)
        store = self._group.store
        self._processes.wait_for_url("gateway", f"{self.url}/ready")
        self._processes.wait_until("gateway", lambda: self.read_metric('engines{state="up"}') == engine_count)
        if isinstance(store, HearthStore):
            workers_url = f"{store.url_of(store.site.hosts[0])}/workers"
            self._processes.wait_until("gateway", lambda: count_active(fetch(workers_url)) == engine_count)

    def read_metric(self, name: str) -> float:
        """Returns the sum of the series that start with `hearth_gateway_` and `name`."""
        return sum_metric(fetch(f"{self.url}/metrics"), f"hearth_gateway_{name}")

    def _start(self) -> None:
        self._config = self._processes.folder / "gateway.toml"
        self._write_engines()
        options = ["--listen", f"127.0.0.1:{self._port}", "--config", self._config]
        store = self._group.store
        if isinstance(store, HearthStore):
            first_host = store.site.hosts[0]
            options += ["--addr", store.address_of(first_host)]
        self._processes.start("gateway", "hearth-gateway", *options)

    def _write_engines(self) -> None:
        """Replaces the gateway's engine list atomically, so that the gateway never reads a partial list."""
        engines = [f"{engine.name}={engine.url}" for engine in self._group.engines]
        new_config = self._config.with_suffix(".new")
        new_config.write_text(f"engine = {json.dumps(engines)}")
        new_config.replace(self._config)


def count_active(workers: str) -> int:
    """Returns the number of engines whose KV events a node receives, from its response to `GET /workers`."""
    return sum(worker["status"] == "active" for worker in json.loads(workers))


class SmgRouter(Router):
    """The Shepherd Model Gateway with its policy `cache_aware`."""

    name = "SMG"

    def follow(self, *indexes: int) -> None:
        engine_urls = {engine.url for engine in self._group.engines}
        registered_urls = {worker["url"] for worker in self._list_workers()}
        for url in engine_urls - registered_urls:
            fetch(f"{self.url}/workers", {"url": url})
        self._processes.wait_until("smg", lambda: self._count_healthy() == len(self._group.engines))

    def _count_healthy(self) -> int:
        healthy_urls = {worker["url"] for worker in self._list_workers() if worker["is_healthy"]}
        return len(healthy_urls)

    def _list_workers(self) -> list[dict[str, Any]]:
        return json.loads(fetch(f"{self.url}/workers"))["workers"]

    def _start(self) -> None:
        addresses = ("--host", "127.0.0.1", "--port", self._port, "--prometheus-port", free_port())
        # With the default threshold, SMG sends a few sessions with common instructions all to one engine.
        policy = ("--policy", "cache_aware", "--balance-abs-threshold", 1, "--log-level", "warn")
        self._processes.start("smg", "smg", "launch", *addresses, *policy, "--disable-health-check")
        self._processes.wait_for_url("smg", f"{self.url}/workers")


class VllmRouter(Router):
    """vllm-router with its policy `cache_aware`. It knows only the engines that it was started with."""

    name = "vllm-router"
    # With the default threshold, all sessions with common instructions stay on one engine.
    _settings: tuple[str, ...] = ("--balance-abs-threshold", "1")

    def _start(self) -> None:
        addresses = ("--host", "127.0.0.1", "--port", self._port, "--prometheus-port", free_port())
        policy = (*self._settings, "--log-level", "warning")
        urls = [engine.url for engine in self._group.engines]
        self._processes.start("router", "vllm-router", *addresses, *policy, "--worker-urls", *urls)
        self._processes.wait_for_url("router", f"{self.url}/v1/models")


class DefaultVllmRouter(VllmRouter):
    """vllm-router without any setting."""

    name = "vllm-router with its defaults"
    _settings = ()


class DynamoRouter(Router):
    """Dynamo's KV router as a service. The client takes the place of Dynamo's frontend, and its tokenization is not timed."""

    name = "Dynamo"
    _variables: ClassVar[dict[str, str]] = {}

    def follow(self, *indexes: int) -> None:
        for index in indexes:
            engine = self._group.engines[index]
            # In Dynamo a restarted engine is a new worker.
            if engine.url in self._urls:
                fetch(f"{self.url}/workers/{self._urls.index(engine.url)}", method="DELETE")
            worker = {
                "worker_id": len(self._urls),
                "model_name": MODEL_NAME,
                "endpoint": engine.url,
                "block_size": BLOCK_TOKENS,
                "kv_events_endpoint": engine.events,
                "replay_endpoint": engine.replay,
            }
            fetch(f"{self.url}/workers", worker)
            self._urls.append(engine.url)

    async def send(self, client: ClientSession, turn: Turn) -> Answer:
        began = time.monotonic()
        selection_id = uuid.uuid4().hex
        response = await self._call(
            client, "POST", "select_and_reserve", model_name=MODEL_NAME, selection_id=selection_id, token_ids=turn.prompt
        )
        selection = json.loads(response)
        if selection["effective_prefill_tokens"] < len(turn.prompt):
            self.has_found_blocks = True
        routing_s = time.monotonic() - began

        reservation = f"reservations/{selection_id}"
        answer = await ask(
            client,
            self._urls[selection["worker_id"]],
            turn.session,
            turn.request,
            on_first_token=lambda: self._call(client, "POST", f"{reservation}/prefill_complete"),
        )
        await self._call(client, "DELETE", reservation)
        return replace(answer, first_token_s=routing_s + answer.first_token_s)

    async def _call(self, client: ClientSession, method: str, path: str, **body: object) -> bytes:
        """Sends `body` to Dynamo as JSON, and returns the response."""
        async with client.request(method, f"{self.url}/{path}", json=body, raise_for_status=True) as response:
            return await response.read()

    def _start(self) -> None:
        self._urls: list[str] = []
        """The engine of each worker that was ever registered, by the worker's id."""
        self.has_found_blocks = False
        self._processes.start("dynamo", sys.executable, "-m", "dynamo.select_service", "--port", self._port, **self._variables)
        self._processes.wait_for_url("dynamo", f"{self.url}/health")


class TunedDynamoRouter(DynamoRouter):
    """Dynamo's router with settings for a store from which every worker can load."""

    name = "Dynamo with credit 0.1 and prefill scale 16"
    _variables: ClassVar[dict[str, str]] = {"DYN_ROUTER_KV_OVERLAP_SCORE_CREDIT": "0.1", "DYN_ROUTER_PREFILL_LOAD_SCALE": "16"}
