"""Throughput and TTFT while the sessions grow beyond those that fit into a store in memory.

Each setup starts once. Sessions are then added for each load level, and join in the middle of their conversations. The
measurement starts some time after all of them have received a response, so the store is warm and their arrival no longer
counts.
"""

import asyncio
import json
import math
import time
from argparse import Namespace
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

from aiohttp import ClientSession

from .. import RunError, log
from ..engines import EngineGroup, read_kv_bytes_per_token, write_tiny_model
from ..network import create_loopback_site
from ..routers import (
    DefaultVllmRouter,
    DynamoRouter,
    HearthGateway,
    Router,
    SmgRouter,
    StickyRouter,
    TunedDynamoRouter,
    VllmRouter,
)
from ..sessions import BLOCK_TOKENS, Answer, RefusedError, SessionShape, Turn, load_tokenizer, open_client, percentile
from ..stores import MIB, StoreSettings
from ..stores.catalog import STORES, find_release
from ..tables import format_table

ROUTERS = {
    "gateway": HearthGateway,
    "vllm-router": VllmRouter,
    "sticky": StickyRouter,
    "smg": SmgRouter,
    "dynamo": DynamoRouter,
    "dynamo-tuned": TunedDynamoRouter,
    "vllm-router-defaults": DefaultVllmRouter,
}
CACHED_PROMPTS = 3
"""The longest prompts that fit into the cache of an engine."""
STEPS_PER_PROMPT = 12
"""Steps needed for the longest prompt. That is the ratio of 100,000 tokens to a step on a GPU."""
RETRY_SECONDS = 1.0
REFUSALS_MAX = 600
"""After this many refusals of one request, the engines have probably exited."""
COLUMNS = {
    "sessions": ("sessions", "{}"),
    "responses/s": ("responses_per_s", "{:.2f}"),
    "cached tokens": ("cached_share", "{:.0%}"),
    "TTFT p50 (s)": ("first_token_p50_s", "{:.2f}"),
    "p99 (s)": ("first_token_p99_s", "{:.1f}"),
    "longest (s)": ("first_token_max_s", "{:.1f}"),
    "refusals": ("refusals", "{}"),
    "CPU cores of the store": ("store_cores", "{:.2f}"),
}
"""Each result's name and format, keyed by column title."""


@dataclass
class Request:
    """A request, from its first attempt on."""

    sent_at: float
    refusals: int = 0
    first_token_at: float | None = None
    ended_at: float = math.inf
    answer: Answer | None = None


class Agents:
    """Clients that each run one session after the other."""

    def __init__(self, router: Router, client: ClientSession, sessions: "SessionSource") -> None:
        self._router = router
        self._client = client
        self._sessions = sessions
        self._tasks: list[asyncio.Task[None]] = []
        self.requests: list[Request] = []

    async def grow_to(self, agent_count: int) -> None:
        """Adds agents, and returns when each has received a response."""
        first_answers = [asyncio.Event() for _ in range(agent_count - len(self._tasks))]
        self._tasks += [asyncio.create_task(self._run(first_answer)) for first_answer in first_answers]
        while not all(first_answer.is_set() for first_answer in first_answers):
            await self.run_for(0.1)

    async def run_for(self, seconds: float) -> None:
        """Lets the agents run. Raises the error of one that has failed."""
        failed, _ = await asyncio.wait(self._tasks, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        for task in failed:
            task.result()

    async def stop(self) -> None:
        """Disconnects all agents."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _run(self, first_answer: asyncio.Event) -> None:
        turns = self._sessions.next(joins_late=True)
        while True:
            for turn in turns:
                await asyncio.sleep(turn.tool_s)
                await self._send(turn)
                first_answer.set()
            turns = self._sessions.next(joins_late=False)

    async def _send(self, turn: Turn) -> None:
        """Repeats a request until it is not refused."""
        request = Request(time.monotonic())
        self.requests.append(request)
        while request.answer is None:
            attempted_at = time.monotonic()
            try:
                request.answer = await self._router.send(self._client, turn)
            except RefusedError:
                if request.refusals >= REFUSALS_MAX:
                    raise
                request.refusals += 1
                await asyncio.sleep(RETRY_SECONDS)
        request.first_token_at = attempted_at + request.answer.first_token_s
        request.ended_at = time.monotonic()


class SessionSource:
    """A sequence of generated sessions, which is equal for all setups."""

    def __init__(self, shape: SessionShape, model: str, *, has_tokens: bool) -> None:
        """Only a router that does not tokenize needs `has_tokens`, which costs the clients CPU time."""
        self._shape = shape
        self._tokenize = load_tokenizer(model) if has_tokens else lambda _: []
        self._numbers = count()

    def next(self, *, joins_late: bool) -> list[Turn]:
        """Returns the turns of a new session, from a random one on if it `joins_late`."""
        number = next(self._numbers)
        turns = self._shape.generate(number, self._tokenize)
        return turns[Random(number).randrange(len(turns)) :] if joins_late else turns


def summarize(requests: list[Request], began: float, ended: float) -> dict[str, Any]:
    """Returns the throughput between two times, and the TTFTs of all requests that have waited between them."""
    answers = [request.answer for request in requests if request.answer and began <= request.ended_at <= ended]
    if not answers:
        raise RunError("no request has ended during a measurement: raise --duration-s")
    waited = [request for request in requests if request.sent_at <= ended and (request.first_token_at or math.inf) >= began]
    # A request that still waits counts with its time so far.
    times_s = [(request.first_token_at or ended) - request.sent_at for request in waited]
    return {
        "responses_per_s": len(answers) / (ended - began),
        "cached_share": 1 - sum(answer.computed_tokens for answer in answers) / sum(answer.prompt_tokens for answer in answers),
        "first_token_p50_s": percentile(times_s, 50),
        "first_token_p99_s": percentile(times_s, 99),
        "first_token_max_s": max(times_s),
        "refusals": sum(request.refusals for request in waited),
    }


async def sweep(
    router: Router, group: EngineGroup, sessions: SessionSource, session_counts: list[int], options: Namespace
) -> list[dict[str, Any]]:
    """Returns the results of one setup for each number of sessions."""
    results = []
    async with open_client() as client:
        agents = Agents(router, client, sessions)
        try:
            for session_count in session_counts:
                await agents.grow_to(session_count)
                await agents.run_for(options.warm_up_s)
                began, cpu_s = time.monotonic(), group.store.read_cpu_seconds()
                await agents.run_for(options.duration_s)
                result = {"sessions": session_count, **summarize(agents.requests, began, time.monotonic())}
                result["store_cores"] = (group.store.read_cpu_seconds() - cpu_s) / options.duration_s
                log(json.dumps(result))
                results.append(result)
        finally:
            await agents.stop()
    return results


def run(options: Namespace, folder: Path) -> None:
    """Measures all setups, and writes the table after each one."""
    model = options.model or write_tiny_model(folder, kv_heads=2)
    shape = SessionShape(
        options.turns, options.instruction_tokens, options.turn_tokens, options.answer_tokens, options.tool_s, options.task_tokens
    )
    tokenize = load_tokenizer(model)
    lengths = [len(turn.prompt) for session in range(4) for turn in shape.generate(session, tokenize)]
    own_tokens = sum(lengths) / len(lengths) - options.instruction_tokens
    memory_bytes = int(options.store_gib * 1_024) * MIB
    fitting_sessions = memory_bytes / (own_tokens * read_kv_bytes_per_token(model))
    session_counts = sorted({math.ceil(load * fitting_sessions) for load in options.loads})
    # Other sessions may be somewhat longer than the sampled ones.
    context_tokens = math.ceil(1.25 * max(lengths) / BLOCK_TOKENS) * BLOCK_TOKENS

    rows = []
    for setup in options.setups:
        store_name, router_name = setup.split(":")
        store_type, router_type = STORES[store_name], ROUTERS[router_name]
        log(f"{store_type.name} beneath {router_type.name}: {find_release(store_type)}")
        with ExitStack() as cleanup:
            store = store_type(create_loopback_site(cleanup, 1), StoreSettings(memory_bytes))
            store.start()
            flags = [f"--max-num-batched-tokens={context_tokens // STEPS_PER_PROMPT}", *options.engine_option]
            group = EngineGroup(store, model, CACHED_PROMPTS * context_tokens, context_tokens, flags)
            group.start(group.add(options.engines))
            sessions = SessionSource(shape, model, has_tokens=issubclass(router_type, DynamoRouter))
            results = asyncio.run(sweep(router_type(group), group, sessions, session_counts, options))

        for result in results:
            cells = [template.format(result[name]) for name, template in COLUMNS.values()]
            rows.append([f"{store_type.name}, {router_type.name}", *cells])
        table = format_table(["store, router", *COLUMNS], rows)
        store_text = f"a store of {memory_bytes // MIB} MiB, which the average prompts of {fitting_sessions:.0f} sessions fill"
        page = f"# Overload\n\n{options.engines} engines share {store_text}.\n\n{table}\n"
        (options.output / "overload.md").write_text(page)
    print(page)
