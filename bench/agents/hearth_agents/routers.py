"""The compared routers, which choose the engine of each request."""

import json
import sys
import time
import uuid
from dataclasses import replace
from itertools import cycle

from aiohttp import ClientSession

from .engines import EngineGroup
from .processes import fetch, free_port, sum_metric
from .sessions import BLOCK_TOKENS, MODEL_NAME, Answer, Turn, ask
from .stores import HearthStore


class Router:
    """The interface of all routers. A constructor returns when its router uses all engines."""

    name: str

    def __init__(self, group: EngineGroup) -> None:
        self._group, self._processes, self._port = group, group.processes, free_port()
        self.url = f"http://127.0.0.1:{self._port}"
        self._start()
        self.follow(*range(len(group.engines)))

    def follow(self, *indexes: int) -> None:
        """Returns when the router uses these engines, which are new or have restarted."""

    async def send(self, client: ClientSession, turn: Turn) -> Answer:
        """Sends a request, and returns its answer."""
        return await ask(client, self.url, turn.session, turn.request)

    def _start(self) -> None:
        pass


class StickyRouter(Router):
    """Equal shares of the sessions, with the fewest possible moves to a new engine. Clients call the engines directly."""

    name = "sticky sessions"

    async def send(self, client: ClientSession, turn: Turn) -> Answer:
        count = len(self._group.engines)
        index = count - 1 if turn.session % count == count - 1 else turn.session % self._first_count
        return await ask(client, self._group.engines[index].url, turn.session, turn.request)

    def _start(self) -> None:
        self._first_count = len(self._group.engines)


class RoundRobinRouter(Router):
    """The engines in turn, whatever the session. Clients call the engines directly."""

    name = "round robin"

    async def send(self, client: ClientSession, turn: Turn) -> Answer:
        return await ask(client, next(self._engines).url, turn.session, turn.request)

    def _start(self) -> None:
        self._engines = cycle(self._group.engines)


class HearthGateway(Router):
    """Hearth's gateway with its defaults. Without a node of Hearth, it keeps each session on one engine."""

    name = "Hearth's gateway"

    def follow(self, *indexes: int) -> None:
        self._write_engines()
        count, store = len(self._group.engines), self._group.store
        self._processes.wait_for_url("gateway", f"{self.url}/ready")
        self._processes.wait_until("gateway", lambda: self.read_metric('engines{state="up"}') == count)
        if isinstance(store, HearthStore):
            self._processes.wait_until("gateway", lambda: count_active(fetch(f"{store.url}/workers")) == count)

    def read_metric(self, name: str) -> float:
        """Returns the sum of the series that begin with `hearth_gateway_` and `name`."""
        return sum_metric(fetch(f"{self.url}/metrics"), f"hearth_gateway_{name}")

    def _start(self) -> None:
        store, self._config = self._group.store, self._processes.folder / "gateway.toml"
        self._write_engines()
        node = ("--addr", store.addr, "--register-at", store.url) if isinstance(store, HearthStore) else ()
        self._processes.start("gateway", "hearth-gateway", "--listen", f"127.0.0.1:{self._port}", "--config", self._config, *node)

    def _write_engines(self) -> None:
        new = self._config.with_suffix(".new")
        new.write_text(f"engine = {json.dumps([f'{engine.name}={engine.url}' for engine in self._group.engines])}")
        new.replace(self._config)


def count_active(workers: str) -> int:
    """Returns the number of engines whose KV events a node receives, from its answer to `GET /workers`."""
    return sum(worker["status"] == "active" for worker in json.loads(workers))


class SmgRouter(Router):
    """The Shepherd Model Gateway with its policy `cache_aware`."""

    name = "SMG"

    def follow(self, *indexes: int) -> None:
        for url in {engine.url for engine in self._group.engines} - self._list_workers().keys():
            fetch(f"{self.url}/workers", {"url": url})
        self._processes.wait_until("smg", lambda: sum(self._list_workers().values()) == len(self._group.engines))

    def _list_workers(self) -> dict[str, bool]:
        return {worker["url"]: worker["is_healthy"] for worker in json.loads(fetch(f"{self.url}/workers"))["workers"]}

    def _start(self) -> None:
        addresses = ("--host", "127.0.0.1", "--port", self._port, "--prometheus-port", free_port())
        # With the default threshold, SMG sends a few sessions with common instructions all to one engine.
        policy = ("--policy", "cache_aware", "--balance-abs-threshold", 1, "--log-level", "warn")
        self._processes.start("smg", "smg", "launch", *addresses, *policy, "--disable-health-check")
        self._processes.wait_for_url("smg", f"{self.url}/workers")


class DynamoRouter(Router):
    """Dynamo's KV router as a service. The client takes the place of Dynamo's frontend, and its tokenization is not timed."""

    name = "Dynamo"

    def follow(self, *indexes: int) -> None:
        for index in indexes:
            engine = self._group.engines[index]
            # In Dynamo a restarted engine is a new worker.
            if engine.url in self._urls:
                fetch(f"{self.url}/workers/{self._urls.index(engine.url)}", method="DELETE")
            worker = {"worker_id": len(self._urls), "model_name": MODEL_NAME, "endpoint": engine.url, "block_size": BLOCK_TOKENS}
            fetch(f"{self.url}/workers", worker | {"kv_events_endpoint": engine.events, "replay_endpoint": engine.replay})
            self._urls.append(engine.url)

    async def send(self, client: ClientSession, turn: Turn) -> Answer:
        async def call(method: str, path: str, **body: object) -> bytes:
            async with client.request(method, f"{self.url}/{path}", json=body, raise_for_status=True) as response:
                return await response.read()

        began, name = time.monotonic(), uuid.uuid4().hex
        chosen = json.loads(
            await call("POST", "select_and_reserve", model_name=MODEL_NAME, selection_id=name, token_ids=turn.prompt)
        )
        self.has_found_blocks |= chosen["effective_prefill_tokens"] < len(turn.prompt)
        routing_s, url = time.monotonic() - began, self._urls[chosen["worker_id"]]
        answer = await ask(client, url, turn.session, turn.request, lambda: call("POST", f"reservations/{name}/prefill_complete"))
        await call("DELETE", f"reservations/{name}")
        return replace(answer, first_token_s=routing_s + answer.first_token_s)

    def _start(self) -> None:
        self._urls: list[str] = []
        self.has_found_blocks = False
        self._processes.start("dynamo", sys.executable, "-m", "dynamo.select_service", "--port", self._port)
        self._processes.wait_for_url("dynamo", f"{self.url}/health")
