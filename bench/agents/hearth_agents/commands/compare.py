"""Comparison of Hearth, its peers and no store under normal conditions: default settings, two hosts, and no store faults.

The sessions exceed the engines' caches and the store's memory. Each run has new processes and the same requests. Stores that
share files between hosts have them on a network file system, so that every store's blocks cross the network. Halfway through,
one engine is killed and restarted, and one is added. The sessions and the clock pause meanwhile, so that model load time is
excluded from all results. An invocation continues an earlier report with the same options and releases.
"""

import asyncio
import json
import math
import os
import time
from argparse import Namespace
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from random import Random
from statistics import mean
from typing import Any

import psutil
from aiohttp import ClientError, ClientSession

from .. import RunError, log, time_limit
from ..engines import EngineGroup, read_kv_bytes_per_token, write_tiny_model
from ..file_server import share_folder
from ..network import Network, Site, create_loopback_site
from ..routers import DynamoRouter, HearthGateway, Router, SmgRouter, StickyRouter
from ..sessions import BLOCK_TOKENS, Answer, SessionShape, Turn, load_tokenizer, open_client, percentile, replay_infinite_cache
from ..stores import GIB, Store, StoreSettings
from ..stores.catalog import STORES, NotInstalledError, find_release
from ..stores.hearth import HearthStore
from ..tables import format_median, format_table

HOST_COUNT = 2
CHOICE_OPTIONS = ("output", "runs", "router")
"""The options that select runs without affecting any run's results."""
ROUTERS = {"sticky": StickyRouter, "smg": SmgRouter, "dynamo": DynamoRouter, "gateway": HearthGateway}
COLUMNS = {
    "computed tokens": ("computed_tokens", "{:,.0f}"),
    "first token, p50 (ms)": ("first_token_p50_ms", "{:,.0f}"),
    "p99 (ms)": ("first_token_p99_ms", "{:,.0f}"),
}
"""Each result's name and format, keyed by column title."""


@dataclass(frozen=True)
class Setup:
    """A store behind a router."""

    store: type[Store]
    router: type[Router]


@dataclass
class Measurement:
    """The raw results of one run."""

    answers: list[Answer] = field(default_factory=list)
    serving_s: float = 0.0
    """Time during which the sessions ran."""
    work: Counter[str] = field(default_factory=Counter)
    """The increase in the `read_work` counters during that time."""

    def add_turns(self, router: Router, group: EngineGroup, sessions: list[list[Turn]]) -> None:
        """Serves some turns of each session, and adds their results."""
        work_before = read_work(group)
        began = time.monotonic()
        self.answers += asyncio.run(serve(router, sessions))
        self.serving_s += time.monotonic() - began
        group.store.wait_until_stored()
        self.work += read_work(group) - work_before


def read_work(group: EngineGroup) -> Counter[str]:
    """Returns the work that the engines have done since they started."""
    return Counter(
        model_tokens=sum(engine.read_computed_tokens().total() for engine in group.engines),
        loaded_tokens=int(sum(engine.read_counter("external_prefix_cache_hits") for engine in group.engines)),
    )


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

        prompts = [turn.prompt for turn in chain(*self._sessions)]
        infinite_cache = replay_infinite_cache(prompts)
        self.prompt_tokens = sum(map(len, prompts))
        self.infinite_tokens = infinite_cache.computed_tokens
        self.working_set_bytes = infinite_cache.stored_tokens * read_kv_bytes_per_token(self._model)
        self._context_tokens = max(map(len, prompts)) + options.answer_tokens

        # The engine that is added halfway through has its share too.
        engine_tokens = infinite_cache.stored_tokens * options.cache_percent / 100 / (options.engines + 1)
        self._cache_tokens = math.ceil(engine_tokens / BLOCK_TOKENS) * BLOCK_TOKENS
        if self._cache_tokens < self._context_tokens:
            raise RunError(
                f"an engine would cache {self._cache_tokens} tokens, but the longest request has {self._context_tokens}: "
                "raise --sessions or --cache-percent"
            )

    def measure(self, setup: Setup) -> dict[str, Any]:
        """Runs all sessions once, and returns the results. If the store fails or hangs, returns an `error` in their place."""
        result: dict[str, Any] = {"store": setup.store.name, "router": setup.router.name}
        try:
            with time_limit(self._options.run_timeout_s):
                measurement = self._serve_sessions(setup)
        except (RunError, OSError, ClientError, psutil.Error) as error:
            result["error"] = str(error) or repr(error)
        else:
            result |= self._summarize(setup, measurement)
        return result

    def _summarize(self, setup: Setup, measurement: Measurement) -> dict[str, Any]:
        """Returns a run's results."""
        answers = measurement.answers
        if sum(answer.prompt_tokens for answer in answers) != self.prompt_tokens:
            raise RunError("the engines have rendered other prompts than the model's template: remove --chat-template")

        times_ms = [1_000 * answer.first_token_s for answer in answers]
        return {
            "computed_tokens": self._count_computed_tokens(setup, measurement),
            "first_token_mean_ms": round(mean(times_ms), 1),
            "first_token_p50_ms": round(percentile(times_ms, 50), 1),
            "first_token_p99_ms": round(percentile(times_ms, 99), 1),
            "requests_per_s": round(len(answers) / measurement.serving_s, 2),
            **measurement.work,
            "answers": [answer.text for answer in answers],
        }

    def _count_computed_tokens(self, setup: Setup, measurement: Measurement) -> int:
        """Returns the tokens of prompts that the model has computed, including those whose load has failed."""
        if setup.store is Store:
            # Without a connector there is no meter, and no load can fail.
            return sum(answer.computed_tokens for answer in measurement.answers)
        answer_tokens = len(measurement.answers) * (self._options.answer_tokens - 1)
        return measurement.work["model_tokens"] - answer_tokens

    def _create_site(self, cleanup: ExitStack, setup: Setup) -> Site:
        """Creates the hosts. If one store needs a file server, all stores get network namespaces, which need root."""
        if not any(STORES[name].uses_shared_folder for name in self._options.stores):
            return create_loopback_site(cleanup, HOST_COUNT)
        network = Network(cleanup)
        hosts = [network.add_host() for _ in range(HOST_COUNT)]
        if setup.store.uses_shared_folder:
            file_server = network.add_host()
            share_folder(cleanup, file_server, hosts)
            # The benchmark counts the files without the network.
            network.clients.shared_folder = file_server.shared_folder
        return Site(hosts, network.clients)

    def _serve_sessions(self, setup: Setup) -> Measurement:
        """Runs all sessions on new processes. Halfway through, restarts the first engine and adds one."""
        options = self._options
        half = options.turns // 2
        settings = StoreSettings(
            int(options.store_gib * GIB), int(options.disk_gib * GIB), engines_per_host=(options.engines + 1) / HOST_COUNT
        )
        measurement = Measurement()
        with ExitStack() as cleanup:
            store = setup.store(self._create_site(cleanup, setup), settings)
            store.start()
            group = EngineGroup(
                store, self._model, self._cache_tokens, self._context_tokens, options.engine_option, has_meters=True
            )
            group.start(group.add(options.engines))
            router = setup.router(group)
            measurement.add_turns(router, group, [session[:half] for session in self._sessions])

            restarted_index = 0
            added_index = options.engines
            group.start([group.engines[restarted_index], *group.add()])
            router.follow(restarted_index, added_index)
            measurement.add_turns(router, group, [session[half:] for session in self._sessions])

        if isinstance(router, DynamoRouter) and not router.has_found_blocks:
            raise RunError("Dynamo found no cached block: check that it can read the KV events of this vLLM")
        return measurement


async def serve(router: Router, sessions: list[list[Turn]]) -> list[Answer]:
    """Runs all sessions concurrently. Returns their responses, session by session."""
    async with open_client() as client:
        running = [serve_session(router, client, turns) for turns in sessions]
        answers_by_session = await asyncio.gather(*running)
    return list(chain(*answers_by_session))


async def serve_session(router: Router, client: ClientSession, turns: list[Turn]) -> list[Answer]:
    """Sends one session's requests in order, each after its tool delay."""
    answers = []
    for turn in turns:
        await asyncio.sleep(turn.tool_s)
        answers.append(await router.send(client, turn))
    return answers


class Report:
    """The runs so far, which are saved in a file after each one."""

    def __init__(self, path: Path, comparison: Comparison, conditions: dict[str, Any]) -> None:
        """Reads the runs of earlier calls if they had the same `conditions`, and otherwise renames their file."""
        self._path = path
        self._comparison = comparison
        self._content: dict[str, Any] = {"conditions": conditions, "runs": [], "first_answers": []}
        if path.exists():
            earlier_content = json.loads(path.read_text())
            if earlier_content.get("conditions") == conditions:
                log(f"continuing {path}: remove it to repeat its runs")
                self._content = earlier_content
            else:
                earlier_path = path.rename(path.with_stem(f"{path.stem}-{time.strftime('%Y%m%d-%H%M%S')}"))
                log(f"the earlier report has other options or releases, and is now {earlier_path}")

    def find_or_measure(self, setup: Setup, repetition: int) -> dict[str, Any]:
        """Returns a run's results, and executes the run if the report does not have it."""
        for result in self._content["runs"]:
            if (result["store"], result["router"], result["repetition"]) == (setup.store.name, setup.router.name, repetition):
                return result

        result = self._comparison.measure(setup) | {"repetition": repetition}
        if "answers" in result:
            result["different_answers"] = self._count_different_answers(result.pop("answers"))
        log(json.dumps(result))
        self._content["runs"].append(result)
        # An interruption must not leave half a file.
        new_path = self._path.with_suffix(".new")
        new_path.write_text(json.dumps(self._content, indent=1) + "\n")
        new_path.replace(self._path)
        return result

    def _count_different_answers(self, answers: list[str]) -> int:
        """Compares a run's outputs with the first run's."""
        if not self._content["first_answers"]:
            self._content["first_answers"] = answers
        return sum(answer != first for answer, first in zip(answers, self._content["first_answers"], strict=True))


def format_results(results: dict[Setup, list[dict[str, Any]]], missing_stores: dict[str, str]) -> str:
    """Returns the medians as Markdown, each with the lowest and the highest value. `missing_stores` gives the reason for each
    store without results.
    """
    no_figures = ["–"] * len(COLUMNS)
    rows = []
    for setup, runs in results.items():
        ended = [run for run in runs if "error" not in run]
        errors = sorted({run["error"].partition("\n")[0] for run in runs if "error" in run})
        figures = no_figures
        if ended:
            figures = [format_median([run[name] for run in ended], template) for name, template in COLUMNS.values()]
        rows.append([f"{setup.store.name}, {setup.router.name}", str(len(ended)), *figures, "; ".join(errors)])
    for name, reason in missing_stores.items():
        rows.append([STORES[name].name, "0", *no_figures, reason])
    return format_table(["store, router", "runs", *COLUMNS, "errors"], rows)


def format_page(
    comparison: Comparison,
    options: Namespace,
    releases: dict[str, str],
    results: dict[Setup, list[dict[str, Any]]],
    missing_stores: dict[str, str],
) -> str:
    """Returns the report as Markdown: the releases, the workload, and the table."""
    different_answers = sum(run.get("different_answers", 0) for run in chain(*results.values()))
    sections = [
        "# A good day beside the peers",
        "`make bench-agents` writes this page. The figures are medians, with their range if the runs differ.",
        "\n".join(f"- {STORES[name].name}: {release}" for name, release in releases.items()),
        f"{options.sessions} sessions send {options.turns} requests each, with {comparison.prompt_tokens:,} prompt tokens. "
        f"An infinite cache computes {comparison.infinite_tokens:,} of them,\n"
        f"and holds {comparison.working_set_bytes / GIB:.1f} GiB. The engines hold {options.cache_percent}% of that, "
        f"and the store has {HOST_COUNT * options.store_gib} GiB of memory on its {HOST_COUNT} hosts.",
        format_results(results, missing_stores),
        f"{different_answers} answers differ from those of the first run.",
    ]
    return "\n\n".join(sections) + "\n"


def run(options: Namespace, folder: Path) -> None:
    """Measures all setups, and prints the table. The report is written after each run."""
    if options.turns < 2:
        raise RunError("--turns must be at least 2")
    if options.router == "gateway" and list(options.stores) != ["hearth"]:
        raise RunError("the gateway needs Hearth's nodes: add --stores hearth")
    releases = {}
    missing_stores = {}
    for name in options.stores:
        try:
            releases[name] = find_release(STORES[name])
        except NotInstalledError as error:
            missing_stores[name] = str(error)

    comparison = Comparison(options, folder)
    report_path = options.output / "compare.json"
    workload = {name: value for name, value in vars(options).items() if name not in CHOICE_OPTIONS}
    conditions = {"options": workload, "releases": releases, "cores": len(os.sched_getaffinity(0))}
    report = Report(report_path, comparison, conditions)
    setups = [Setup(STORES[name], ROUTERS[options.router]) for name in releases]
    results: dict[Setup, list[dict[str, Any]]] = {setup: [] for setup in setups}
    for repetition in range(1, options.runs + 1):
        for setup in Random(repetition).sample(setups, len(setups)):
            results[setup].append(report.find_or_measure(setup, repetition))

    page = format_page(comparison, options, releases, results, missing_stores)
    page_path = options.output / "compare.md"
    page_path.write_text(page)
    print(f"{page}\nThis report is {page_path}, and {report_path.name} beside it has each run.")
    if any("error" in result and result["store"] == HearthStore.name for result in chain(*results.values())):
        raise RunError("a run with Hearth has failed; the report has its whole error. Remove that run from it to repeat the run")
