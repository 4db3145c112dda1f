"""Agents that read logs with a tool, on two engines with a real model: without Hearth, and then with it.

An engine is killed halfway. Its agents move to the other one, which has none of their blocks and no space for all of them.
"""

import asyncio
import json
import time
from argparse import Namespace
from collections.abc import Callable
from dataclasses import asdict, replace
from itertools import accumulate
from pathlib import Path
from random import Random
from statistics import mean

from aiohttp import ClientSession
from huggingface_hub import snapshot_download
from matplotlib import rc_context
from matplotlib.figure import Figure
from rich import box
from rich.console import Console
from rich.live import Live
from rich.table import Table

from hearth.engine.segments import SEGMENT_TOKENS

from . import RunError
from .engines import TEMPLATE, EngineGroup
from .processes import Processes
from .routers import HearthGateway
from .sessions import Answer, ask, open_client
from .stores import HearthStore, Store

SMALL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TURNS, KILLED_TURN = 6, 3
"""The requests of each agent, and the index of the one during which an engine is killed."""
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
TICKET_LINES, TOOL_LINES = 70, 6
SIDES = {"without Hearth": (Store, "#6b7280"), "with Hearth": (HearthStore, "#d55e00")}
BAR_CHARACTERS = 12

Results = dict[str, list[list[Answer]]]
"""The answers of each side, by turn and agent."""


class Agent:
    """A conversation in which the model chooses the log to read next."""

    def __init__(self, number: int) -> None:
        self._number, self._random, service = number, Random(number), SERVICES[number]
        ticket = f"Why is the service {service} slow? Its log has:\n{self._read_log(service, TICKET_LINES)}"
        self._messages = [{"role": "system", "content": INSTRUCTIONS}, {"role": "user", "content": ticket}]

    async def take_turn(self, client: ClientSession, url: str) -> Answer:
        """Lets the model call the tool, and appends the result."""
        choice = {"type": "function", "function": {"name": TOOL["name"]}}
        request = {"messages": self._messages, "tools": [choice | {"function": TOOL}], "tool_choice": choice, "max_tokens": 64}
        began = time.monotonic()
        try:
            answer = await ask(client, url, self._number, request)
        except RunError:
            # The gateway repeats a request only until its first token. After that, agents repeat it themselves.
            lost_s, answer = time.monotonic() - began, await ask(client, url, self._number, request)
            answer = replace(answer, first_token_s=lost_s + answer.first_token_s)
        call = {
            "id": f"call_{len(self._messages)}",
            "type": "function",
            "function": {"name": TOOL["name"], "arguments": answer.text},
        }
        try:
            result = self._read_log(json.loads(answer.text)["service"], TOOL_LINES)
        except (ValueError, KeyError, TypeError) as error:
            raise RunError(f"the model has called the tool with {answer.text!r}: use another --model") from error
        self._messages += [
            {"role": "assistant", "tool_calls": [call]},
            {"role": "tool", "tool_call_id": call["id"], "content": result},
        ]
        return answer

    def _read_log(self, service: str, lines: int) -> str:
        draw = self._random.randrange
        return "\n".join(f"{service} request {draw(10_000)} answered in {draw(900)} ms" for _ in range(lines))


async def run_agents(group: EngineGroup, url: str, turns: list[list[Answer]], show: Callable[[], None]) -> None:
    """Runs all agents turn by turn, and appends their answers to `turns`."""
    agents = [Agent(number) for number in range(len(SERVICES))]
    async with open_client() as client:
        for turn in range(TURNS):
            answers = asyncio.gather(*(agent.take_turn(client, url) for agent in agents))
            if turn == KILLED_TURN:
                await asyncio.sleep(KILL_DELAY_S)
                group.processes.kill(group.engines[0].name)
            turns.append(await answers)
            show()


def count_computed(answers: list[Answer]) -> int:
    """Returns the prompt tokens that engines have computed for some answers."""
    return sum(answer.computed_tokens for answer in answers)


def mean_first_token_s(answers: list[Answer]) -> float:
    """Returns the average time to the first token."""
    return mean(answer.first_token_s for answer in answers)


def draw_table(results: Results) -> Table:
    """Returns both sides next to each other, as far as they have run."""
    table = Table("turn", box=box.SIMPLE_HEAD, title=f"{len(SERVICES)} agents on two engines")
    for side, (_, colour) in SIDES.items():
        table.add_column(f"{side}\ncomputed tokens", style=colour, width=BAR_CHARACTERS + 7)
        table.add_column("first\ntoken", justify="right")
    most = max((count_computed(answers) for turns in results.values() for answers in turns), default=1)
    for turn in range(TURNS):
        cells = []
        for answers in (turns[turn] for turns in results.values() if turn < len(turns)):
            computed = count_computed(answers)
            cells += [f"{computed:6,} {'█' * round(BAR_CHARACTERS * computed / most)}", f"{mean_first_token_s(answers):.1f} s"]
        table.add_row(f"{turn + 1} [red]kill -9" if turn == KILLED_TURN else str(turn + 1), *cells)
    return table


def write_chart(results: Results, model: str, path: Path) -> None:
    """Draws the computed tokens and the times of both sides."""
    figure, numbers = Figure(figsize=(9, 3.4), layout="constrained"), range(1, TURNS + 1)
    figure.suptitle(f"{len(SERVICES)} agents with tools on two vLLM engines, {Path(model).name}")
    tokens, times = figure.subplots(1, 2)
    for side, turns in results.items():
        style = {"color": SIDES[side][1], "label": side, "marker": "o"}
        tokens.plot(numbers, list(accumulate(map(count_computed, turns))), **style)
        times.plot(numbers, list(map(mean_first_token_s, turns)), **style)
    for axes, label in ((tokens, "prompt tokens computed so far"), (times, "mean time to the first token (s)")):
        axes.axvspan(KILLED_TURN + 0.5, TURNS + 0.3, color="#f3f4f6", label="one engine is killed")
        axes.set(xlabel="turn", ylabel=label, ylim=(0, None))
        axes.spines[["top", "right"]].set_visible(False)
    tokens.legend(frameon=False)
    with rc_context({"svg.fonttype": "none"}):
        figure.savefig(path)


def add_tools_to_template(model: str, folder: Path) -> str:
    """Returns a folder with the files of a model, and with a template that shows tools."""
    for file in Path(snapshot_download(model, allow_patterns=["*.json", "*.safetensors"])).iterdir():
        (folder / file.name).symlink_to(file)
    (folder / "chat_template.jinja").write_text(TEMPLATE)
    return str(folder)


def run(options: Namespace, folder: Path) -> None:
    """Runs both sides one after the other, so that they do not compete for the processor."""
    console, name = Console(highlight=False), options.model or SMALL_MODEL
    model = options.model or add_tools_to_template(name, folder)
    # A small model would fill its calls with white space.
    compact = "--structured-outputs-config=" + json.dumps({"backend": "xgrammar", "disable_any_whitespace": True})
    flags = ["--enable-auto-tool-choice", "--tool-call-parser=hermes", compact, *options.engine_option]
    results: Results = {side: [] for side in SIDES}
    with Live(draw_table(results), console=console) as live:
        for side, (store, _) in SIDES.items():
            console.print(f"Starting two engines {side}: {name}")
            with Processes() as processes:
                group = EngineGroup(
                    processes, store(processes, options.store_gib, SEGMENT_TOKENS), model, CACHE_TOKENS, CACHE_TOKENS, flags
                )
                group.start(0, 1)
                asyncio.run(run_agents(group, HearthGateway(group).url, results[side], lambda: live.update(draw_table(results))))
    console.print("\nAfter the kill:")
    for side, turns in results.items():
        later = [answer for answers in turns[KILLED_TURN:] for answer in answers]
        console.print(
            f"  {side:15}{count_computed(later):7,} tokens computed, first token after {mean_first_token_s(later):.1f} s"
        )
    calls = [[answer.text for answers in turns for answer in answers] for turns in results.values()]
    console.print(f"{sum(a == b for a, b in zip(*calls, strict=True))} of {len(calls[0])} tool calls are equal on both sides.")
    (options.output / "demo.json").write_text(json.dumps(results, default=asdict) + "\n")
    write_chart(results, name, options.output / "demo.svg")
    console.print(f"The chart is {options.output / 'demo.svg'}, and demo.json beside it has all answers.", markup=False)
