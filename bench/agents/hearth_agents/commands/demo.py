"""Agents that read logs with a tool, on two engines with a real model: without Hearth, and then with it.

An engine is killed halfway. Its agents move to the other one, which has none of their blocks and no space for all of them.
"""

import asyncio
import json
import time
from argparse import Namespace
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from itertools import accumulate, chain
from pathlib import Path
from random import Random
from statistics import mean
from typing import Any

from aiohttp import ClientSession
from huggingface_hub import snapshot_download
from matplotlib import rc_context
from matplotlib.figure import Figure
from rich import box
from rich.console import Console
from rich.live import Live
from rich.table import Table

from .. import RunError
from ..engines import TEMPLATE, EngineGroup
from ..network import create_loopback_site
from ..routers import HearthGateway
from ..sessions import Answer, ask, open_client
from ..stores import GIB, Store, StoreSettings
from ..stores.hearth import HearthStore

SMALL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TURNS = 6
"""The requests of each agent."""
KILLED_TURN = 3
"""The index of the turn during which an engine is killed."""
CACHE_TOKENS = 4_096
"""Each engine has space for half of the agents, so no store is needed while both run."""
KILL_DELAY_S = 0.2
"""Time in which the requests of a turn reach the engines."""
SERVICES = ["api", "cache", "database", "queue"]
"""Each agent examines one of them."""
INSTRUCTIONS = "You are an agent that finds the cause of an outage. Read logs with your tool until you know it."
TOOL = {
    "name": "read_log",
    "description": "Returns the next lines of a service's log",
    "strict": True,
    "parameters": {
        "type": "object",
        "properties": {"service": {"type": "string", "enum": SERVICES}},
        "required": ["service"],
        "additionalProperties": False,
    },
}
TICKET_LINES = 70
"""Lines of a log in the first prompt."""
TOOL_LINES = 6
"""Log lines returned per tool call."""
BAR_CHARACTERS = 12

Results = dict[str, list[list[Answer]]]
"""Each side's responses, by turn and agent."""


@dataclass(frozen=True)
class Side:
    """One half of the comparison."""

    store: type[Store]
    colour: str


SIDES = {"without Hearth": Side(Store, "#6b7280"), "with Hearth": Side(HearthStore, "#d55e00")}


class Agent:
    """A conversation in which the model chooses the log to read next."""

    def __init__(self, number: int) -> None:
        self._number = number
        self._random = Random(number)
        service = SERVICES[number]
        ticket = f"Why is the service {service} slow? Its log has:\n{self._read_log(service, TICKET_LINES)}"
        self._messages = [{"role": "system", "content": INSTRUCTIONS}, {"role": "user", "content": ticket}]

    async def take_turn(self, client: ClientSession, url: str) -> Answer:
        """Lets the model call the tool, and appends the result."""
        request = {
            "messages": self._messages,
            "tools": [{"type": "function", "function": TOOL}],
            "tool_choice": {"type": "function", "function": {"name": TOOL["name"]}},
            "max_tokens": 64,
        }
        answer = await self._ask_with_retry(client, url, request)

        call = {
            "id": f"call_{len(self._messages)}",
            "type": "function",
            "function": {"name": TOOL["name"], "arguments": answer.text},
        }
        try:
            service = json.loads(answer.text)["service"]
        except (ValueError, KeyError, TypeError) as error:
            raise RunError(f"the model has called the tool with {answer.text!r}: use another --model") from error
        self._messages += [
            {"role": "assistant", "tool_calls": [call]},
            {"role": "tool", "tool_call_id": call["id"], "content": self._read_log(service, TOOL_LINES)},
        ]
        return answer

    async def _ask_with_retry(self, client: ClientSession, url: str, request: dict[str, Any]) -> Answer:
        """Sends a request, and once more if it fails. The time to the first token includes the failed attempt."""
        began = time.monotonic()
        try:
            return await ask(client, url, self._number, request)
        except RunError:
            # The gateway repeats a request only until its first token. After that, agents repeat it themselves.
            lost_s = time.monotonic() - began
            answer = await ask(client, url, self._number, request)
            return replace(answer, first_token_s=lost_s + answer.first_token_s)

    def _read_log(self, service: str, line_count: int) -> str:
        """Returns random lines of a service's log."""
        lines = []
        for _ in range(line_count):
            request_id = self._random.randrange(10_000)
            latency_ms = self._random.randrange(900)
            lines.append(f"{service} request {request_id} answered in {latency_ms} ms")
        return "\n".join(lines)


async def run_agents(group: EngineGroup, url: str, turns: list[list[Answer]], show: Callable[[], None]) -> None:
    """Runs all agents turn by turn, and appends their responses to `turns`."""
    agents = [Agent(number) for number in range(len(SERVICES))]
    async with open_client() as client:
        for turn in range(TURNS):
            # The requests start here, so they are in flight when the engine is killed.
            answers = asyncio.gather(*(agent.take_turn(client, url) for agent in agents))
            if turn == KILLED_TURN:
                await asyncio.sleep(KILL_DELAY_S)
                group.engines[0].kill()
            turns.append(await answers)
            show()


def count_computed(answers: list[Answer]) -> int:
    """Returns the prompt tokens that engines have computed for these responses."""
    return sum(answer.computed_tokens for answer in answers)


def mean_first_token_s(answers: list[Answer]) -> float:
    """Returns the average time to the first token."""
    return mean(answer.first_token_s for answer in answers)


def draw_table(results: Results) -> Table:
    """Returns both sides next to each other, as far as they have run."""
    table = Table("turn", box=box.SIMPLE_HEAD, title=f"{len(SERVICES)} agents on two engines")
    for name, side in SIDES.items():
        table.add_column(f"{name}\ncomputed tokens", style=side.colour, width=BAR_CHARACTERS + 7)
        table.add_column("first\ntoken", justify="right")

    all_turns = chain(*results.values())
    full_bar_tokens = max(map(count_computed, all_turns), default=1)
    for turn in range(TURNS):
        cells = [str(turn + 1)]
        if turn == KILLED_TURN:
            cells[0] += " [red]kill -9"
        for turns in results.values():
            if turn < len(turns):
                cells += format_turn(turns[turn], full_bar_tokens)
        table.add_row(*cells)
    return table


def format_turn(answers: list[Answer], full_bar_tokens: int) -> list[str]:
    """Returns the cells for one turn of one side: the computed tokens with a bar, and the time to the first token."""
    computed_tokens = count_computed(answers)
    bar = "█" * round(BAR_CHARACTERS * computed_tokens / full_bar_tokens)
    return [f"{computed_tokens:6,} {bar}", f"{mean_first_token_s(answers):.1f} s"]


def write_chart(results: Results, model: str, path: Path) -> None:
    """Draws the computed tokens and the times of both sides."""
    figure = Figure(figsize=(9, 3.4), layout="constrained")
    figure.suptitle(f"{len(SERVICES)} agents with tools on two vLLM engines, {Path(model).name}")
    token_axes, time_axes = figure.subplots(1, 2)

    turn_numbers = range(1, TURNS + 1)
    for name, turns in results.items():
        style = {"color": SIDES[name].colour, "label": name, "marker": "o"}
        computed_tokens = [count_computed(answers) for answers in turns]
        first_token_s = [mean_first_token_s(answers) for answers in turns]
        token_axes.plot(turn_numbers, list(accumulate(computed_tokens)), **style)
        time_axes.plot(turn_numbers, first_token_s, **style)

    for axes, label in ((token_axes, "prompt tokens computed so far"), (time_axes, "mean time to the first token (s)")):
        axes.axvspan(KILLED_TURN + 0.5, TURNS + 0.3, color="#f3f4f6", label="one engine is killed")
        axes.set(xlabel="turn", ylabel=label, ylim=(0, None))
        axes.spines[["top", "right"]].set_visible(False)
    token_axes.legend(frameon=False)
    with rc_context({"svg.fonttype": "none"}):
        figure.savefig(path)


def add_tools_to_template(model: str, folder: Path) -> str:
    """Returns a directory with a model's files, and with a template that shows tools."""
    snapshot = Path(snapshot_download(model, allow_patterns=["*.json", "*.safetensors"]))
    for file in snapshot.iterdir():
        (folder / file.name).symlink_to(file)
    (folder / "chat_template.jinja").write_text(TEMPLATE)
    return str(folder)


def print_summary(console: Console, results: Results) -> None:
    """Prints each side's cost after the kill, and how many outputs match on both sides."""
    console.print("\nAfter the kill:")
    texts_by_side = []
    for name, turns in results.items():
        later_answers = list(chain(*turns[KILLED_TURN:]))
        computed_tokens = count_computed(later_answers)
        first_token_s = mean_first_token_s(later_answers)
        console.print(f"  {name:15}{computed_tokens:7,} tokens computed, first token after {first_token_s:.1f} s")
        texts_by_side.append([answer.text for answer in chain(*turns)])

    first_texts, second_texts = texts_by_side
    equal_count = sum(first == second for first, second in zip(first_texts, second_texts, strict=True))
    console.print(f"{equal_count} of {len(first_texts)} tool calls are equal on both sides.")


def run(options: Namespace, folder: Path) -> None:
    """Runs the two sides sequentially, so that they do not compete for CPU."""
    console = Console(highlight=False)
    model_name = options.model or SMALL_MODEL
    model = options.model or add_tools_to_template(model_name, folder)
    # A small model would fill its calls with white space.
    compact_calls = "--structured-outputs-config=" + json.dumps({"backend": "xgrammar", "disable_any_whitespace": True})
    flags = ["--enable-auto-tool-choice", "--tool-call-parser=hermes", compact_calls, *options.engine_option]

    results: Results = {name: [] for name in SIDES}
    with Live(draw_table(results), console=console) as live:
        for name, side in SIDES.items():
            console.print(f"Starting two engines {name}: {model_name}")
            with ExitStack() as cleanup:
                site = create_loopback_site(cleanup, host_count=1)
                store = side.store(site, StoreSettings(int(options.store_gib * GIB)))
                store.start()
                group = EngineGroup(store, model, CACHE_TOKENS, CACHE_TOKENS, flags)
                group.start(group.add(2))
                gateway = HearthGateway(group)
                asyncio.run(run_agents(group, gateway.url, results[name], show=lambda: live.update(draw_table(results))))

    print_summary(console, results)
    (options.output / "demo.json").write_text(json.dumps(results, default=asdict) + "\n")
    write_chart(results, model_name, options.output / "demo.svg")
    console.print(f"The chart is {options.output / 'demo.svg'}, and demo.json beside it has all answers.", markup=False)
