"""Sessions that return to two hosts after their engines restart, behind Hearth's gateway and other routers.

Each host has a node and an engine, and a limited link connects the hosts. A session's first turn goes directly to a random
engine, which stores it on its local node. Then both engines restart and the routers start, so only the directory knows a
session's host. Each session returns once, through one router, because its return changes the caches and the store.
"""

import asyncio
import json
import math
import os
import time
from argparse import Namespace
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from random import Random
from statistics import mean
from typing import Any

from hearth.engine.segments import SEGMENT_TOKENS

from ... import RunError, log
from ...engines import EngineGroup, write_tiny_model
from ...network import Network, Site, create_loopback_site, limit_link
from ...processes import POLL_SECONDS
from ...routers import DynamoRouter, HearthGateway, RoundRobinRouter, Router, SmgRouter
from ...sessions import BLOCK_TOKENS, load_tokenizer, percentile
from ...stores import GIB, StoreSettings
from ...stores.hearth import HearthStore
from ...tables import format_table
from .cached_blocks import read_cached_blocks
from .returning import ANSWER_TOKENS, ReturnedSession, StoredSession, send_first_turns, send_second_turns, warm_up

SHARE_MIN = 0.9
"""Share of the returning sessions that the gateway must send to the host that stores them."""
CACHE_SESSIONS = 6
"""Sessions that fit into the cache of an engine."""
ROUND_SESSIONS = 10
"""Sessions that one router serves before the benchmark switches to the next."""
SAVE_SECONDS_MAX = 60
"""Timeout for the first turns' blocks, which an engine may still be saving after it responds."""
OMITTED_TOKENS = 8
"""An end-of-prompt snapshot omits at least this many tokens (docs/internals/snapshots.md)."""
PEERS = {"round-robin": RoundRobinRouter, "smg": SmgRouter, "dynamo": DynamoRouter}
TITLES = {
    "first": "Hearth's gateway, first sessions",
    "gateway": "Hearth's gateway",
    "control": "the gateway without the directory",
    "round-robin": "round robin",
    "smg": "SMG",
    "dynamo": "Dynamo's router",
}
COLUMNS = {
    "to the storing host": ("storing_host_share", ".1%"),
    "if that was idle": ("idle_storing_host_share", ".1%"),
    "on the link (MB)": ("link_mb", ",.1f"),
    "cached tokens": ("cached_share", ".1%"),
    "first token, p50 (ms)": ("first_token_p50_ms", ",.0f"),
    "p90 (ms)": ("first_token_p90_ms", ",.0f"),
    "mean (ms)": ("first_token_mean_ms", ",.0f"),
}
"""Each result's name and format, keyed by column title."""


@dataclass(frozen=True)
class RequestRecord:
    """A returning request, as the report lists it."""

    began_ms: int
    """Time since the first request of its row."""
    stored_on: int
    """Index of the host that stores the session."""
    served_on: int
    """Index of the host whose engine served the request."""
    prompt_tokens: int
    cached_tokens: int
    first_token_ms: float


@dataclass
class Contender:
    """A table row: one router's sessions and their results."""

    name: str
    sessions: list[StoredSession]
    returned: list[ReturnedSession] = field(default_factory=list)
    link_bytes: int = 0
    unrouted_count: int = 0
    """Requests that a gateway placed by session, because it had no response from the router."""

    def measure(self, router: Router, network: Network, count: int) -> None:
        """Lets the next `count` sessions return. No other requests may run meanwhile, because they would use the link too."""
        start = len(self.returned)
        sessions = self.sessions[start : start + count]
        bytes_before = network.read_link_bytes()
        unrouted_before = count_unrouted(router)
        self.returned += asyncio.run(send_second_turns(router, sessions))
        self.link_bytes += network.read_link_bytes() - bytes_before
        self.unrouted_count += count_unrouted(router) - unrouted_before

    def summarize(self, engine_blocks: list[set[tuple[int, ...]]]) -> dict[str, Any]:
        """Returns the results. `engine_blocks` has the blocks that each engine has cached since its restart."""
        requests = [self._record(returned, engine_blocks) for returned in self.returned]
        times_ms = [request.first_token_ms for request in requests]
        with_idle_host = [request for request in requests if not is_storing_host_busy(request, requests)]
        return {
            "storing_host_share": mean(request.stored_on == request.served_on for request in requests),
            "idle_storing_host_share": mean(request.stored_on == request.served_on for request in with_idle_host),
            "link_mb": self.link_bytes / 1e6,
            "cached_share": mean(request.cached_tokens / request.prompt_tokens for request in requests),
            "first_token_p50_ms": percentile(times_ms, 50),
            "first_token_p90_ms": percentile(times_ms, 90),
            "first_token_mean_ms": round(mean(times_ms), 1),
            "unrouted_requests": self.unrouted_count,
            "requests": [asdict(request) for request in requests],
        }

    def _record(self, returned: ReturnedSession, engine_blocks: list[set[tuple[int, ...]]]) -> RequestRecord:
        """Describes a request. The engine that has cached the last block of its prompt is the one that has served it."""
        session = returned.session
        hosts = [host for host, blocks in enumerate(engine_blocks) if session.last_block() in blocks]
        if len(hosts) != 1:
            raise RunError(f"the KV events of {len(hosts)} engines have the prompt of session {session.second.session}")

        answer = returned.answer
        return RequestRecord(
            began_ms=round(1_000 * (returned.began_s - self.returned[0].began_s)),
            stored_on=session.host,
            served_on=hosts[0],
            prompt_tokens=answer.prompt_tokens,
            cached_tokens=answer.prompt_tokens - answer.computed_tokens,
            first_token_ms=round(1_000 * answer.first_token_s, 1),
        )


def run(options: Namespace, folder: Path) -> None:
    """Measures all routers, and prints the table.

    Raises:
        RunError: The gateway has sent less than `SHARE_MIN` of the sessions to the host that stores them.
    """
    if options.history_tokens < SEGMENT_TOKENS:
        raise RunError(f"--history-tokens must be at least {SEGMENT_TOKENS}, because the router locates only complete segments")
    with ExitStack() as cleanup:
        network = Network(cleanup)
        site = Site([network.add_host(), network.add_host()], network.clients)
        for host in site.hosts:
            limit_link(host, options.link_mbit)
        model = options.model or write_tiny_model(folder)
        contenders = generate_contenders(options, model)
        sessions = [session for contender in contenders for session in contender.sessions]
        store = HearthStore(site, StoreSettings(int(options.store_gib * GIB)))
        store.start()
        group = create_engines(store, options, model, sessions)

        log("starting the engines")
        group.start(group.engines)
        log(f"storing {len(sessions)} sessions")
        bytes_before = network.read_link_bytes()
        store_sessions(store, group, sessions)
        fill_link_bytes = network.read_link_bytes() - bytes_before
        log("restarting the engines")
        group.start(group.engines)
        measure(cleanup, network, group, contenders, options.seed)

        engine_blocks = [read_cached_blocks(engine) for engine in group.engines]
        results = {contender.name: contender.summarize(engine_blocks) for contender in contenders}

    report = {
        "options": {name: value for name, value in vars(options).items() if name != "output"},
        "cores": len(os.sched_getaffinity(0)),
        "link_mb_while_storing": fill_link_bytes / 1e6,
        "routers": results,
    }
    (options.output / "hosts.json").write_text(json.dumps(report, indent=1) + "\n")
    print(f"{format_results(results)}\n")
    for name, result in results.items():
        if result["unrouted_requests"]:
            print(f"{TITLES[name]}: {result['unrouted_requests']} requests were placed without an answer of the router.")
    print(f"While the sessions were stored, the link carried {fill_link_bytes / 1e6:.1f} MB.")
    print(f"Each row has {options.sessions} sessions. The report is {options.output / 'hosts.json'}.")

    share = min(results[name]["storing_host_share"] for name in ("first", "gateway"))
    if share < SHARE_MIN:
        raise RunError(f"the gateway sent {share:.1%} of the sessions to the host that stores them; the goal is {SHARE_MIN:.0%}")


def generate_contenders(options: Namespace, model: str) -> list[Contender]:
    """Returns the table rows, each with its own sessions."""
    tokenize = load_tokenizer(model)
    names = dict.fromkeys(["first", "gateway", *options.routers])
    contenders: list[Contender] = []
    for position, name in enumerate(names):
        sessions = []
        for index in range(options.sessions):
            session_number = position * options.sessions + index
            session = StoredSession.generate(session_number, options, tokenize)
            if position > 0:
                # All routers get the hosts and times of the first row, so that none has an easier load.
                pattern = contenders[0].sessions[index]
                second_turn = replace(session.second, tool_s=pattern.second.tool_s)
                session = replace(session, host=pattern.host, second=second_turn)
            sessions.append(session)
        contenders.append(Contender(name, sessions))
    return contenders


def create_engines(store: HearthStore, options: Namespace, model: str, sessions: list[StoredSession]) -> EngineGroup:
    """Returns an engine for each host. They do not run yet."""
    longest_prompt_tokens = max(len(session.second.prompt) for session in sessions)
    context_tokens = longest_prompt_tokens + ANSWER_TOKENS + BLOCK_TOKENS
    group = EngineGroup(store, model, CACHE_SESSIONS * context_tokens, context_tokens, options.engine_option)
    group.add(len(store.site.hosts))
    return group


def store_sessions(store: HearthStore, group: EngineGroup, sessions: list[StoredSession]) -> None:
    """Sends the first turns, and waits until each node has the blocks of its sessions.

    Raises:
        RunError: A node has fewer blocks in the end.
    """
    expected_puts = [store.count_puts(host) for host in store.site.hosts]
    for session in sessions:
        expected_puts[session.host] += count_stored_blocks(len(session.first.prompt))
    asyncio.run(send_first_turns(group.engines, sessions))

    deadline = time.monotonic() + SAVE_SECONDS_MAX
    for host, expected in zip(store.site.hosts, expected_puts, strict=True):
        while (puts := store.count_puts(host)) < expected:
            if time.monotonic() > deadline:
                raise RunError(f"the node at {host.address} has stored {puts} of {expected} blocks: raise --store-gib")
            time.sleep(POLL_SECONDS)


def count_stored_blocks(prompt_tokens: int) -> int:
    """Returns how many blocks a node stores for a new prompt: its segments, and a snapshot if it ends within a segment."""
    block_count = prompt_tokens // SEGMENT_TOKENS
    stored_end = (prompt_tokens - OMITTED_TOKENS) // BLOCK_TOKENS * BLOCK_TOKENS
    if stored_end % SEGMENT_TOKENS != 0:
        block_count += 1
    return block_count


def measure(cleanup: ExitStack, network: Network, group: EngineGroup, contenders: list[Contender], seed: int) -> None:
    """Starts the routers, and lets all sessions return."""
    first, *others = contenders
    # Hearth's router learns the speed of the link from all loads, also from those that other routers cause. So the gateway
    # serves its first sessions before any other router.
    log(f"measuring {TITLES[first.name]}")
    gateway = start_router(cleanup, group, "gateway")
    first.measure(gateway, network, len(first.sessions))

    routers = {"gateway": gateway}
    for contender in others:
        if contender.name not in routers:
            routers[contender.name] = start_router(cleanup, group, contender.name)
    # The routers take turns, so that other load on the machine affects all of them alike.
    random = Random(seed)
    round_count = math.ceil(len(first.sessions) / ROUND_SESSIONS)
    for index in range(round_count):
        log(f"round {index + 1} of {round_count}")
        for contender in random.sample(others, len(others)):
            contender.measure(routers[contender.name], network, ROUND_SESSIONS)


def start_router(cleanup: ExitStack, group: EngineGroup, name: str) -> Router:
    """Starts a router in the clients' namespace."""
    router: Router
    if name == "gateway":
        router = HearthGateway(group)
    elif name == "control":
        # This gateway calls the router of another cluster, which follows the same engines but has an empty directory.
        empty_store = HearthStore(create_loopback_site(cleanup, host_count=1), StoreSettings(GIB))
        empty_store.start()
        router = HearthGateway(replace(group, store=empty_store))
    else:
        router = PEERS[name](group)
    asyncio.run(warm_up(router))
    return router


def count_unrouted(router: Router) -> int:
    """Returns the requests that a gateway has placed without Hearth's router so far; 0 for other routers."""
    if not isinstance(router, HearthGateway):
        return 0
    return int(router.read_metric('placements_total{by="session"}'))


def is_storing_host_busy(request: RequestRecord, requests: list[RequestRecord]) -> bool:
    """Returns whether an earlier request still waited for its first token on the host that stores the session of `request`."""
    for other in requests:
        is_waiting = other.began_ms < request.began_ms < other.began_ms + other.first_token_ms
        if is_waiting and other.served_on == request.stored_on:
            return True
    return False


def format_results(results: dict[str, dict[str, Any]]) -> str:
    """Returns the results as Markdown."""
    rows = []
    for name, result in results.items():
        figures = [format(result[key], style) for key, style in COLUMNS.values()]
        rows.append([TITLES[name], *figures])
    return format_table(["router", *COLUMNS], rows)
