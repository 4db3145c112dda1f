"""Hearth against sticky sessions, LMCache and Mooncake, with sessions that exceed the caches of the engines.

Each run has new processes and the same requests. Halfway through, one engine is killed and restarted, and one is added. The
sessions and the clock pause meanwhile, so that the time to load a model is in no figure.
"""

import asyncio
import json
import math
import os
import sys
import time
from argparse import Namespace
from collections import Counter
from dataclasses import dataclass, field, replace
from importlib.metadata import distributions
from itertools import chain
from pathlib import Path
from random import Random
from statistics import mean, median
from typing import Any

from aiohttp import ClientSession

from hearth.engine.segments import SEGMENT_TOKENS

from . import RunError
from .engines import RECOMPUTATION_COUNTERS, EngineGroup, write_tiny_model
from .processes import Processes, find_program
from .routers import DynamoRouter, HearthGateway, Router, SmgRouter, StickyRouter
from .sessions import BLOCK_TOKENS, Answer, SessionShape, Turn, load_tokenizer, open_client, percentile, replay_infinite_cache
from .stores import HearthStore, LmcacheStore, MooncakeStore, Store

STORES = {"none": Store, "lmcache": LmcacheStore, "mooncake": MooncakeStore, "hearth": HearthStore}
ROUTERS = {"sticky": StickyRouter, "smg": SmgRouter, "dynamo": DynamoRouter}
STORE_PROGRAMS = {"lmcache": "lmcache", "mooncake": "mooncake_master", "hearth": "hearth-gateway"}
"""A program that must be installed for each store."""
PACKAGES = ("vllm", "hearth", "lmcache", "mooncake", "smg", "ai-dynamo")
"""The report has the versions of all packages whose names start with one of these."""
COLUMNS = {
    "computed tokens": ("computed_tokens", ",.0f"),
    "first token, p50 (ms)": ("first_token_p50_ms", ",.0f"),
    "p99 (ms)": ("first_token_p99_ms", ",.0f"),
    "requests/s": ("requests_per_s", ".1f"),
}
"""The name of a figure and its format, by the title of its column."""


@dataclass(frozen=True)
class Setup:
    """A store behind a router, and engines that together hold `cache_percent` of the sessions' blocks."""

    store: type[Store]
    router: type[Router]
    cache_percent: int
    segment_tokens: int


@dataclass
class Measurement:
    """The raw results of one run."""

    answers: list[Answer] = field(default_factory=list)
    serving_s: float = 0.0
    """Time during which the sessions ran."""
    counters: Counter[str] = field(default_factory=Counter)
    """Increase of the engines' counters during that time."""

    def add_turns(self, router: Router, group: EngineGroup, sessions: list[list[Turn]]) -> None:
        """Serves some turns of each session, and adds their results."""
        counters_before = group.read_counters()
        began = time.monotonic()
        self.answers += asyncio.run(serve(router, sessions))
        self.serving_s += time.monotonic() - began
        self.counters += group.read_counters() - counters_before


class Comparison:
    """The requests that all setups serve."""

    def __init__(self, options: Namespace, folder: Path) -> None:
        self._options = options
        self._model = options.model or write_tiny_model(folder)
        tokenize = load_tokenizer(self._model)
        shape = SessionShape(
            options.turns, options.instruction_tokens, options.turn_tokens, options.answer_tokens, options.tool_s
        )
        self._sessions = [shape.generate(session, tokenize) for session in range(options.sessions)]
        self._first_texts: list[str] = []
        """The answers of the first run, with which those of later runs are compared."""

        prompts = [turn.prompt for turn in chain(*self._sessions)]
        infinite_cache = replay_infinite_cache(prompts)
        self.prompt_tokens = sum(map(len, prompts))
        self.infinite_tokens = infinite_cache.computed_tokens
        self._working_set_tokens = infinite_cache.stored_tokens
        self._context_tokens = max(map(len, prompts)) + options.answer_tokens

        smallest_cache_tokens = self._cache_tokens(min(options.cache_percent))
        if smallest_cache_tokens < self._context_tokens:
            raise RunError(
                f"an engine would cache {smallest_cache_tokens} tokens, but the longest request has {self._context_tokens}: "
                "raise --sessions or --cache-percent"
            )

    def measure(self, setup: Setup) -> dict[str, Any]:
        """Runs all sessions once, and returns the figures."""
        measurement = self._serve_sessions(setup)
        answers = measurement.answers
        if sum(answer.prompt_tokens for answer in answers) != self.prompt_tokens:
            raise RunError("the engines have rendered other prompts than the model's template: remove --chat-template")

        texts = [answer.text for answer in answers]
        if not self._first_texts:
            self._first_texts = texts
        different_answers = sum(text != first_text for text, first_text in zip(texts, self._first_texts, strict=True))

        times_ms = [1_000 * answer.first_token_s for answer in answers]
        result = {
            "store": setup.store.name,
            "router": setup.router.name,
            "cache_percent": setup.cache_percent,
            "segment_tokens": setup.segment_tokens,
            "computed_tokens": sum(answer.computed_tokens for answer in answers),
            "first_token_mean_ms": round(mean(times_ms), 1),
            "first_token_p50_ms": round(percentile(times_ms, 50), 1),
            "first_token_p99_ms": round(percentile(times_ms, 99), 1),
            "requests_per_s": round(len(answers) / measurement.serving_s, 2),
            "different_answers": different_answers,
            **measurement.counters,
        }
        print(json.dumps(result), file=sys.stderr)
        return result

    def _serve_sessions(self, setup: Setup) -> Measurement:
        """Runs all sessions on new processes. Halfway through, restarts the first engine and adds one."""
        options = self._options
        half = options.turns // 2
        cache_tokens = self._cache_tokens(setup.cache_percent)
        measurement = Measurement()
        with Processes() as processes:
            store = setup.store(processes, options.store_gib, setup.segment_tokens)
            group = EngineGroup(processes, store, self._model, cache_tokens, self._context_tokens, options.engine_option)
            group.start(*range(options.engines))
            router = setup.router(group)
            measurement.add_turns(router, group, [session[:half] for session in self._sessions])

            restarted_index = 0
            added_index = options.engines
            processes.kill(group.engines[restarted_index].name)
            group.start(restarted_index, added_index)
            router.follow(restarted_index, added_index)
            measurement.add_turns(router, group, [session[half:] for session in self._sessions])

        if isinstance(router, DynamoRouter) and not router.has_found_blocks:
            raise RunError("Dynamo found no cached block: check that it can read the KV events of this vLLM")
        return measurement

    def _cache_tokens(self, percent: int) -> int:
        """Returns the size of one engine's cache, if all engines together hold `percent` of the sessions' blocks."""
        # The engine that is added halfway through counts too.
        engine_count = self._options.engines + 1
        engine_tokens = self._working_set_tokens * percent / 100 / engine_count
        return math.ceil(engine_tokens / BLOCK_TOKENS) * BLOCK_TOKENS


async def serve(router: Router, sessions: list[list[Turn]]) -> list[Answer]:
    """Runs all sessions at the same time. Returns their answers, session by session."""
    async with open_client() as client:
        running = [serve_session(router, client, turns) for turns in sessions]
        answers_by_session = await asyncio.gather(*running)
    return list(chain(*answers_by_session))


async def serve_session(router: Router, client: ClientSession, turns: list[Turn]) -> list[Answer]:
    """Sends the requests of one session in order, each after the time of its tool."""
    answers = []
    for turn in turns:
        await asyncio.sleep(turn.tool_s)
        answers.append(await router.send(client, turn))
    return answers


def candidate_routers(store: type[Store], options: Namespace) -> list[type[Router]]:
    """Returns the routers that may run in front of a store."""
    if store is Store:
        return [StickyRouter]
    if store is HearthStore:
        return [HearthGateway]
    return [ROUTERS[name] for name in options.routers]


def choose_fastest(comparison: Comparison, candidates: list[Setup], trials: list[dict[str, Any]]) -> Setup:
    """Returns the candidate with the lowest mean time to the first token. Appends its measurements to `trials`."""
    if len(candidates) == 1:
        return candidates[0]
    results = {}
    for setup in candidates:
        results[setup] = comparison.measure(setup)
    trials.extend(results.values())
    return min(results, key=lambda setup: results[setup]["first_token_mean_ms"])


def choose_setups(comparison: Comparison, options: Namespace, trials: list[dict[str, Any]]) -> list[Setup]:
    """Returns the setups to measure, by the size of their caches.

    Each peer gets the router that is fastest with the smallest caches. The results of these runs are appended to `trials`.
    """
    smallest_percent = min(options.cache_percent)
    setups = []
    for name in dict.fromkeys(options.stores):
        store = STORES[name]
        routers = candidate_routers(store, options)
        candidates = [Setup(store, router, smallest_percent, options.segment_tokens) for router in routers]
        best = choose_fastest(comparison, candidates, trials)
        for percent in options.cache_percent:
            setups.append(replace(best, cache_percent=percent))
        if store is HearthStore:
            # The store without the gateway, and with its default segments.
            setups.append(replace(best, router=StickyRouter))
            setups.append(replace(best, segment_tokens=SEGMENT_TOKENS))

    distinct_setups = dict.fromkeys(setups)
    return sorted(distinct_setups, key=lambda setup: setup.cache_percent)


def format_segment(setup: Setup) -> str:
    """Returns the number of tokens that the store of a setup keeps as one unit."""
    if setup.store is Store:
        return "–"
    if setup.store is MooncakeStore:
        return str(BLOCK_TOKENS)
    return str(setup.segment_tokens)


def format_table(results: dict[Setup, list[dict[str, Any]]], infinite_tokens: int) -> str:
    """Returns the medians as Markdown, each with the lowest and the highest value."""
    header = ["caches", "store, router", "segment", "ratio to an infinite cache", *COLUMNS]
    rows = [header, ["---"] * len(header)]
    for setup, runs in results.items():
        ratio = median(run["computed_tokens"] for run in runs) / infinite_tokens
        row = [f"{setup.cache_percent}%", f"{setup.store.name}, {setup.router.name}", format_segment(setup), f"{ratio:.3f}"]
        for name, style in COLUMNS.values():
            values = [run[name] for run in runs]
            row.append(f"{median(values):{style}} ({min(values):{style}} to {max(values):{style}})")
        rows.append(row)
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def print_recomputations(results: dict[Setup, list[dict[str, Any]]]) -> None:
    """Prints the events after which engines have computed tokens that the table counts as cached."""
    for setup, runs in results.items():
        for name in RECOMPUTATION_COUNTERS:
            count = sum(result.get(name, 0) for result in runs)
            if count:
                print(
                    f"{setup.store.name} at {setup.cache_percent}%: {name} is {count} in all runs. These tokens are not counted."
                )


def run(options: Namespace, folder: Path) -> None:
    """Measures all setups, and prints the table. The report is written after each run."""
    if options.turns < 2 or options.segment_tokens % BLOCK_TOKENS != 0:
        raise RunError(f"--turns must be at least 2, and --segment-tokens a multiple of {BLOCK_TOKENS}")
    # A missing program raises an error here, before the first run.
    for store, program in STORE_PROGRAMS.items():
        if store in options.stores:
            find_program(program)

    comparison = Comparison(options, folder)
    report_path = options.output / "compare.json"
    report: dict[str, Any] = {
        "options": {name: value for name, value in vars(options).items() if name != "output"},
        "versions": {package.name: package.version for package in distributions() if package.name.startswith(PACKAGES)},
        "cores": len(os.sched_getaffinity(0)),
        "prompt_tokens": comparison.prompt_tokens,
        "infinite_cache_computed_tokens": comparison.infinite_tokens,
        "router_trials": [],
        "runs": [],
    }
    setups = choose_setups(comparison, options, report["router_trials"])
    results: dict[Setup, list[dict[str, Any]]] = {setup: [] for setup in setups}
    for repetition in range(options.runs):
        shuffled_setups = Random(repetition).sample(setups, len(setups))
        for setup in shuffled_setups:
            result = comparison.measure(setup)
            results[setup].append(result)
            report["runs"].append(result)
            report_path.write_text(json.dumps(report, indent=1) + "\n")

    print(f"Of {comparison.prompt_tokens:,} prompt tokens, an infinite cache computes {comparison.infinite_tokens:,}.")
    print(f"Medians of {options.runs} runs, with their ranges:\n\n{format_table(results, comparison.infinite_tokens)}\n")
    print_recomputations(results)
    different_answers = sum(result["different_answers"] for result in report["runs"])
    print(f"{different_answers} answers differ from those of the first run. The report is {report_path}.")
