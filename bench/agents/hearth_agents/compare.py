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
from dataclasses import asdict, dataclass, replace
from importlib.metadata import distributions
from itertools import chain
from pathlib import Path
from random import Random
from statistics import mean, median
from typing import Any

from hearth.engine.segments import SEGMENT_TOKENS

from . import RunError
from .engines import RECOMPUTATION_COUNTERS, EngineGroup, write_tiny_model
from .processes import Processes, find_program
from .routers import DynamoRouter, HearthGateway, Router, SmgRouter, StickyRouter
from .sessions import BLOCK_TOKENS, Answer, SessionShape, Turn, open_client, replay_infinite_cache
from .stores import HearthStore, LmcacheStore, MooncakeStore, Store

STORES = {"none": Store, "lmcache": LmcacheStore, "mooncake": MooncakeStore, "hearth": HearthStore}
ROUTERS = {"sticky": StickyRouter, "smg": SmgRouter, "dynamo": DynamoRouter}
PACKAGES = ("vllm", "hearth", "lmcache", "mooncake", "smg", "ai-dynamo")
COLUMNS = {
    "computed tokens": ("computed_tokens", ",.0f"),
    "first token, p50 (ms)": ("first_token_p50_ms", ",.0f"),
    "p99 (ms)": ("first_token_p99_ms", ",.0f"),
    "requests/s": ("requests_per_s", ".1f"),
}


@dataclass(frozen=True)
class Setup:
    """A store behind a router, and engines that together hold `cache_percent` of the sessions' blocks."""

    store: type[Store]
    router: type[Router]
    cache_percent: int
    segment_tokens: int


class Comparison:
    """The requests that all setups serve."""

    def __init__(self, options: Namespace, folder: Path) -> None:
        from transformers import AutoTokenizer

        self._options, self._model = options, options.model or write_tiny_model(folder)
        tokenizer = AutoTokenizer.from_pretrained(self._model)

        def tokenize(messages: list[dict[str, str]]) -> list[int]:
            return tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)

        shape = SessionShape(
            options.turns, options.instruction_tokens, options.turn_tokens, options.answer_tokens, options.tool_s
        )
        self._sessions = [shape.generate(session, tokenize) for session in range(options.sessions)]
        prompts = [turn.prompt for turn in chain(*self._sessions)]
        self.prompt_tokens = sum(map(len, prompts))
        self.infinite_tokens, self._live_tokens = replay_infinite_cache(prompts)
        self._context_tokens = max(map(len, prompts)) + options.answer_tokens
        self._first_texts: list[str] = []
        if (smallest := self._cache_tokens(min(options.cache_percent))) < self._context_tokens:
            raise RunError(
                f"an engine would cache {smallest} tokens, but the longest request has {self._context_tokens}: "
                "raise --sessions or --cache-percent"
            )

    def measure(self, setup: Setup) -> dict[str, Any]:
        """Runs all sessions once, and returns the figures."""
        options, half = self._options, self._options.turns // 2
        answers, seconds, counters = [], 0.0, Counter()
        with Processes() as processes:
            store, cache_tokens = (
                setup.store(processes, options.store_gib, setup.segment_tokens),
                self._cache_tokens(setup.cache_percent),
            )
            group = EngineGroup(processes, store, self._model, cache_tokens, self._context_tokens, options.engine_option)
            group.start(*range(options.engines))
            router = setup.router(group)
            for turns in (slice(half), slice(half, None)):
                if turns.start:
                    processes.kill(group.engines[0].name)
                    group.start(0, options.engines)
                    router.follow(0, options.engines)
                before, began = group.read_counters(), time.monotonic()
                answers += asyncio.run(serve(router, [session[turns] for session in self._sessions]))
                seconds += time.monotonic() - began
                counters += group.read_counters() - before
        if isinstance(router, DynamoRouter) and not router.has_found_blocks:
            raise RunError("Dynamo found no cached block: check that it can read the KV events of this vLLM")
        if sum(answer.prompt_tokens for answer in answers) != self.prompt_tokens:
            raise RunError("the engines have rendered other prompts than the model's template: remove --chat-template")
        self._first_texts = self._first_texts or [answer.text for answer in answers]
        times_ms = sorted(1_000 * answer.first_token_s for answer in answers)
        figures = {
            "computed_tokens": sum(answer.computed_tokens for answer in answers),
            "first_token_mean_ms": round(mean(times_ms), 1),
            **{f"first_token_p{rank}_ms": round(times_ms[math.ceil(len(times_ms) * rank / 100) - 1], 1) for rank in (50, 99)},
            "requests_per_s": round(len(answers) / seconds, 2),
            "different_answers": sum(answer.text != text for answer, text in zip(answers, self._first_texts, strict=True)),
        }
        result = asdict(setup) | {"store": setup.store.name, "router": setup.router.name} | figures | dict(counters)
        print(json.dumps(result), file=sys.stderr)
        return result

    def _cache_tokens(self, percent: int) -> int:
        """Returns the size of one engine's cache. The added engine counts too."""
        return math.ceil(self._live_tokens * percent / 100 / (self._options.engines + 1) / BLOCK_TOKENS) * BLOCK_TOKENS


async def serve(router: Router, sessions: list[list[Turn]]) -> list[Answer]:
    """Runs all sessions at the same time. Returns their answers, session by session."""

    async def serve_session(turns: list[Turn]) -> list[Answer]:
        answers = []
        for turn in turns:
            await asyncio.sleep(turn.tool_s)
            answers.append(await router.send(client, turn))
        return answers

    async with open_client() as client:
        return list(chain(*await asyncio.gather(*map(serve_session, sessions))))


def choose_setups(comparison: Comparison, options: Namespace, trials: list[dict[str, Any]]) -> list[Setup]:
    """Returns the setups to measure. A peer's router has the lowest mean first token in `trials`, with the smallest caches."""
    setups = []
    for store in (STORES[name] for name in dict.fromkeys(options.stores)):
        routers = {Store: [StickyRouter], HearthStore: [HearthGateway]}.get(store) or [ROUTERS[name] for name in options.routers]
        candidates = [Setup(store, router, min(options.cache_percent), options.segment_tokens) for router in routers]
        best = candidates[0]
        if len(candidates) > 1:
            results = {setup: comparison.measure(setup) for setup in candidates}
            trials += results.values()
            best, _ = min(results.items(), key=lambda trial: trial[1]["first_token_mean_ms"])
        setups += [replace(best, cache_percent=percent) for percent in options.cache_percent]
        if store is HearthStore:
            # The store without the gateway, and with its default segments.
            setups += [replace(best, router=StickyRouter), replace(best, segment_tokens=SEGMENT_TOKENS)]
    return sorted(dict.fromkeys(setups), key=lambda setup: setup.cache_percent)


def format_table(results: dict[Setup, list[dict[str, Any]]], infinite_tokens: int) -> str:
    """Returns the medians as Markdown, each with the lowest and the highest value."""
    rows = [["caches", "store, router", "segment", "ratio to an infinite cache", *COLUMNS], ["---"] * (4 + len(COLUMNS))]
    for setup, runs in results.items():
        segment = {Store: "–", MooncakeStore: BLOCK_TOKENS}.get(setup.store, setup.segment_tokens)
        ratio = median(run["computed_tokens"] for run in runs) / infinite_tokens
        rows.append([f"{setup.cache_percent}%", f"{setup.store.name}, {setup.router.name}", str(segment), f"{ratio:.3f}"])
        for name, style in COLUMNS.values():
            values = [run[name] for run in runs]
            rows[-1].append(f"{median(values):{style}} ({min(values):{style}} to {max(values):{style}})")
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def run(options: Namespace, folder: Path) -> None:
    """Measures all setups, and prints the table. The report is written after each run."""
    if options.turns < 2 or options.segment_tokens % BLOCK_TOKENS:
        raise RunError(f"--turns must be at least 2, and --segment-tokens a multiple of {BLOCK_TOKENS}")
    for store, program in {"lmcache": "lmcache", "mooncake": "mooncake_master", "hearth": "hearth-gateway"}.items():
        if store in options.stores:
            find_program(program)
    comparison = Comparison(options, folder)
    report: dict[str, Any] = {
        "options": {name: value for name, value in vars(options).items() if name != "output"},
        "versions": {package.name: package.version for package in distributions() if package.name.startswith(PACKAGES)},
        "cores": len(os.sched_getaffinity(0)),
        "prompt_tokens": comparison.prompt_tokens,
        "infinite_cache_computed_tokens": comparison.infinite_tokens,
        "router_trials": [],
        "runs": [],
    }
    results = {setup: [] for setup in choose_setups(comparison, options, report["router_trials"])}
    for repetition in range(options.runs):
        for setup in Random(repetition).sample(list(results), len(results)):
            results[setup].append(comparison.measure(setup))
            report["runs"].append(results[setup][-1])
            (options.output / "compare.json").write_text(json.dumps(report, indent=1) + "\n")
    print(f"Of {comparison.prompt_tokens:,} prompt tokens, an infinite cache computes {comparison.infinite_tokens:,}.")
    print(f"Medians of {options.runs} runs, with their ranges:\n\n{format_table(results, comparison.infinite_tokens)}\n")
    for setup, runs in results.items():
        for name in RECOMPUTATION_COUNTERS:
            if count := sum(result.get(name, 0) for result in runs):
                print(
                    f"{setup.store.name} at {setup.cache_percent}%: {name} is {count} in all runs. These tokens are not counted."
                )
    different = sum(result["different_answers"] for result in report["runs"])
    print(f"{different} answers differ from those of the first run. The report is {options.output / 'compare.json'}.")
