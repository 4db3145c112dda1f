"""Generated sessions of agents, their cost with an infinite cache, and the client that sends their requests."""

import json
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from random import Random
from typing import Any

from aiohttp import ClientSession, ClientTimeout, TCPConnector

from . import RunError

MODEL_NAME = "agent"
BLOCK_TOKENS = 32
"""The smallest block with which vLLM computes on a CPU."""
WORDS = [f" {word}" for word in "time file line code test name list user data word path call type value error table".split()]
"""Words that are one token in most vocabularies."""
ANSWER_SECONDS_MAX = 3_600
"""Longer than any wait in the queue of an engine."""


@dataclass(frozen=True)
class Turn:
    """A request of a session."""

    session: int
    tool_s: float
    """Time between the previous answer and this request."""
    request: dict[str, Any]
    prompt: list[int]


@dataclass(frozen=True)
class Answer:
    """An answer, and what it has cost."""

    text: str
    """The text, or the arguments of a tool call."""
    prompt_tokens: int
    computed_tokens: int
    first_token_s: float


@dataclass(frozen=True)
class SessionShape:
    """Sessions with common instructions, whose prompts grow by an answer and a tool's output in each turn."""

    turns: int
    instruction_tokens: int
    turn_tokens: int
    """Average output of a tool."""
    answer_tokens: int
    tool_s: float
    """Average duration of a tool."""

    def generate(self, session: int, tokenize: Callable[[list[dict[str, str]]], list[int]]) -> list[Turn]:
        """Returns the turns of a session. Its earlier answers are generated too, so all runs send the same prompts."""
        random, turns = Random(session), []
        messages = [{"role": "system", "content": random_text(Random("instructions"), self.instruction_tokens)}]
        sampling = {"max_tokens": self.answer_tokens, "ignore_eos": True, "skip_special_tokens": False}
        for _ in range(self.turns):
            messages.append({"role": "user", "content": random_text(random, round(self.turn_tokens * random.uniform(0.5, 1.5)))})
            turns.append(
                Turn(session, random.uniform(0, 2 * self.tool_s), {"messages": messages[:]} | sampling, tokenize(messages))
            )
            messages.append({"role": "assistant", "content": random_text(random, self.answer_tokens)})
        return turns


def random_text(random: Random, tokens: int) -> str:
    """Returns a text with this number of tokens."""
    return "".join(random.choices(WORDS, k=tokens))


def replay_infinite_cache(prompts: Iterable[list[int]]) -> tuple[int, int]:
    """Returns the tokens that one engine with an infinite cache computes, and those in its blocks afterwards."""
    blocks: set[int] = set()
    computed = 0
    for prompt in prompts:
        key, cached = 0, 0
        for end in range(BLOCK_TOKENS, len(prompt) + 1, BLOCK_TOKENS):
            key = hash((key, *prompt[end - BLOCK_TOKENS : end]))
            # The last token of a prompt is always computed.
            if key in blocks and end < len(prompt):
                cached = end
            blocks.add(key)
        computed += len(prompt) - cached
    return computed, len(blocks) * BLOCK_TOKENS


def open_client() -> ClientSession:
    """Returns a client without a limit of connections. It closes idle ones before vLLM does."""
    return ClientSession(connector=TCPConnector(limit=0, keepalive_timeout=2), timeout=ClientTimeout(ANSWER_SECONDS_MAX))


async def ask(
    client: ClientSession,
    url: str,
    session: int,
    request: dict[str, Any],
    on_first_token: Callable[[], Awaitable[object]] | None = None,
) -> Answer:
    """Streams a chat completion.

    Raises:
        RunError: The server has refused the request, or its answer is incomplete.
    """
    body = {"model": MODEL_NAME, "temperature": 0, "stream": True, "stream_options": {"include_usage": True}} | request
    began, first_token_s, text, event = time.monotonic(), 0.0, "", {}
    async with client.post(f"{url}/v1/chat/completions", json=body, headers={"x-session-id": f"agent-{session}"}) as response:
        if not response.ok:
            raise RunError(f"{url} returned the status {response.status}: {await response.text()}")
        async for line in response.content:
            if not line.startswith(b"data: {"):
                continue
            event = json.loads(line.removeprefix(b"data: "))
            for choice in event.get("choices", ()):
                calls = choice["delta"].get("tool_calls") or ()
                text += choice["delta"].get("content") or "".join(call["function"].get("arguments") or "" for call in calls)
                # A gateway can send an event with only the role before the engine has computed anything.
                if not first_token_s and (text or calls or choice.get("finish_reason")):
                    first_token_s = time.monotonic() - began
                    if on_first_token:
                        await on_first_token()
    if not (usage := event.get("usage")):
        raise RunError(f"the answer of {url} is incomplete; its last event is {event}")
    cached = (usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0
    return Answer(text, usage["prompt_tokens"], usage["prompt_tokens"] - cached, first_token_s)
