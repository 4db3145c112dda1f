"""The gateway with and without admission by session, on one real engine whose sessions exceed the store."""

import asyncio
import json
import time
from argparse import Namespace
from dataclasses import replace
from itertools import chain
from pathlib import Path
from random import Random
from statistics import median
from typing import Any

from aiohttp import ClientSession

from .compare import serve
from .engines import EngineGroup, write_tiny_model
from .processes import Processes
from .routers import HearthGateway
from .sessions import BLOCK_TOKENS, Answer, OverloadedError, SessionShape, Turn, replay_infinite_cache
from .stores import HearthStore

KEY_VALUE_HEADS = 4
"""A token of the small model then has 8 KiB, so that few tokens fill the smallest store."""
SEGMENT_TOKENS = 64
CACHED_PROMPTS = 3
"""The longest prompts that fit into the engine's own cache."""
RETRY_SECONDS = 1.0
COLUMNS = {
    "computed_tokens": "computed tokens",
    "seconds": "time of all sessions (s)",
    "first_token_p50_s": "first token, p50 (s)",
    "first_token_max_s": "longest (s)",
    "refusals": "refusals",
}


class RetryingGateway(HearthGateway):
    """The gateway with clients that repeat a request after the status 503, as those of agents do."""

    refusals = 0

    async def send(self, client: ClientSession, turn: Turn) -> Answer:
        began = time.monotonic()
        while True:
            waited_s = time.monotonic() - began
            try:
                answer = await super().send(client, turn)
                return replace(answer, first_token_s=waited_s + answer.first_token_s)
            except OverloadedError:
                self.refusals += 1
                await asyncio.sleep(RETRY_SECONDS)


def measure(options: Namespace, model: str, sessions: list[list[Turn]], is_admitting: bool) -> dict[str, Any]:
    """Runs all sessions once with new processes, and returns the figures."""
    context_tokens = max(len(turn.prompt) for turn in chain(*sessions)) + BLOCK_TOKENS
    with Processes() as processes:
        store = HearthStore(processes, options.store_gib, SEGMENT_TOKENS)
        group = EngineGroup(processes, store, model, CACHED_PROMPTS * context_tokens, context_tokens, options.engine_option)
        group.start(0)
        gateway = RetryingGateway(group, ["--admit-by-session"] if is_admitting else [])
        began = time.monotonic()
        answers = asyncio.run(serve(gateway, sessions))
        seconds = time.monotonic() - began
    return {
        "admission": "on" if is_admitting else "off",
        "computed_tokens": sum(answer.computed_tokens for answer in answers),
        "seconds": round(seconds, 1),
        "first_token_p50_s": round(median(answer.first_token_s for answer in answers), 2),
        "first_token_max_s": round(max(answer.first_token_s for answer in answers), 1),
        "refusals": gateway.refusals,
    }


def run(options: Namespace, folder: Path) -> None:
    """Measures both settings, and prints a row for each run."""
    from transformers import AutoTokenizer

    model = options.model or write_tiny_model(folder, KEY_VALUE_HEADS)
    tokenizer = AutoTokenizer.from_pretrained(model)

    def tokenize(messages: list[dict[str, str]]) -> list[int]:
        return tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)

    shape = SessionShape(options.turns, BLOCK_TOKENS, options.turn_tokens, 2, options.tool_s, options.task_tokens)
    sessions = [shape.generate(session, tokenize) for session in range(options.sessions)]
    infinite_tokens, live_tokens = replay_infinite_cache(turn.prompt for turn in chain(*sessions))
    report: dict[str, Any] = {
        "options": {name: value for name, value in vars(options).items() if name != "output"},
        "session_tokens": live_tokens,
        "infinite_cache_computed_tokens": infinite_tokens,
        "runs": [],
    }
    print(f"The sessions have {live_tokens:,} tokens, and an infinite cache computes {infinite_tokens:,}.\n")
    print(f"| admission | {' | '.join(COLUMNS.values())} |\n|{'---|' * (1 + len(COLUMNS))}")
    for repetition in range(options.runs):
        for is_admitting in Random(repetition).sample([False, True], 2):
            result = measure(options, model, sessions, is_admitting)
            print(f"| {result['admission']} | {' | '.join(f'{result[name]:,}' for name in COLUMNS)} |", flush=True)
            report["runs"].append(result)
            (options.output / "admission.json").write_text(json.dumps(report, indent=1) + "\n")
