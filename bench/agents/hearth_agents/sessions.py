"""Generated agent sessions, their cost with an infinite cache, and the client that sends their requests."""

import json
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, NamedTuple

from aiohttp import ClientSession, ClientTimeout, TCPConnector

from . import RunError

MODEL_NAME = "agent"
BLOCK_TOKENS = 32
"""The smallest block with which vLLM computes on a CPU."""
WORDS = [f" {word}" for word in "time file line code test name list user data word path call type value error table".split()]
"""Words that are one token in most vocabularies."""
ANSWER_SECONDS_MAX = 3_600
"""Longer than any wait in the queue of an engine."""
KEEPALIVE_SECONDS = 2
"""The client closes an idle connection after this time, before vLLM does."""

Tokenize = Callable[[list[dict[str, str]]], list[int]]
"""A function that returns the prompt tokens for a list of messages."""


class RefusedError(RunError):
    """A server is overloaded, and asks the client to retry."""


@dataclass(frozen=True)
class Turn:
    """One request in a session."""

    session: int
    tool_s: float
    """Time between the previous response and this request."""
    request: dict[str, Any]
    prompt: list[int]


@dataclass(frozen=True)
class Answer:
    """A model response, and its cost."""

    text: str
    """The text, or the arguments of a tool call."""
    prompt_tokens: int
    computed_tokens: int
    first_token_s: float


@dataclass(frozen=True)
class SessionShape:
    """Sessions with common instructions, whose prompts grow by a response and a tool's output in each turn."""

    turns: int
    instruction_tokens: int
    turn_tokens: int
    """Average output of a tool."""
    answer_tokens: int
    tool_s: float
    """Average duration of a tool."""
    task_tokens: int = 0
    """Further tokens in the first message of each session."""

    def generate(self, session: int, tokenize: Tokenize) -> list[Turn]:
        """Returns a session's turns. Its earlier responses are generated too, so all runs send the same prompts."""
        random = Random(session)
        instructions = random_text(Random("instructions"), self.instruction_tokens)
        messages = [{"role": "system", "content": instructions}]
        sampling = {"max_tokens": self.answer_tokens, "ignore_eos": True, "skip_special_tokens": False}

        turns = []
        for _ in range(self.turns):
            output_tokens = round(self.turn_tokens * random.uniform(0.5, 1.5)) + (0 if turns else self.task_tokens)
            messages.append({"role": "user", "content": random_text(random, output_tokens)})
            tool_s = random.uniform(0, 2 * self.tool_s)
            request = {"messages": messages.copy()} | sampling
            turns.append(Turn(session, tool_s, request, tokenize(messages)))
            messages.append({"role": "assistant", "content": random_text(random, self.answer_tokens)})
        return turns


class InfiniteCacheCost(NamedTuple):
    """The cost of some prompts on one engine whose cache never evicts."""

    computed_tokens: int
    stored_tokens: int
    """Tokens in the blocks that the cache has in the end."""


def load_tokenizer(model: str) -> Tokenize:
    """Returns a function that applies a model's chat template and tokenizer."""
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model)

    def tokenize(messages: list[dict[str, str]]) -> list[int]:
        return tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)

    return tokenize


def random_text(random: Random, tokens: int) -> str:
    """Returns a text with this number of tokens."""
    return "".join(random.choices(WORDS, k=tokens))


def replay_infinite_cache(prompts: Iterable[list[int]]) -> InfiniteCacheCost:
    """Returns the tokens that one engine with an infinite cache computes, and those in its blocks afterwards."""
    stored_hashes: set[int] = set()
    computed_tokens = 0
    for prompt in prompts:
        prefix_hash = 0
        cached_tokens = 0
        for end in range(BLOCK_TOKENS, len(prompt) + 1, BLOCK_TOKENS):
            block = prompt[end - BLOCK_TOKENS : end]
            prefix_hash = hash((prefix_hash, *block))
            # The last token of a prompt is always computed.
            if prefix_hash in stored_hashes and end < len(prompt):
                cached_tokens = end
            stored_hashes.add(prefix_hash)
        computed_tokens += len(prompt) - cached_tokens
    return InfiniteCacheCost(computed_tokens, stored_tokens=len(stored_hashes) * BLOCK_TOKENS)


def percentile(values: Sequence[float], percent: int) -> float:
    """Returns the smallest of `values` that at least `percent` of them do not exceed."""
    rank = math.ceil(len(values) * percent / 100)
    return sorted(values)[rank - 1]


def open_client() -> ClientSession:
    """Returns a client with no connection limit."""
    connector = TCPConnector(limit=0, keepalive_timeout=KEEPALIVE_SECONDS)
    return ClientSession(connector=connector, timeout=ClientTimeout(ANSWER_SECONDS_MAX))


async def ask(
    client: ClientSession,
    url: str,
    session: int,
    request: dict[str, Any],
    on_first_token: Callable[[], Awaitable[object]] | None = None,
) -> Answer:
    """Streams a chat completion.

    Raises:
        RunError: The server has refused the request, or its response is incomplete.
    """
    body = {"model": MODEL_NAME, "temperature": 0, "stream": True, "stream_options": {"include_usage": True}} | request
    headers = {"x-session-id": f"agent-{session}"}
    began = time.monotonic()
    first_token_s = 0.0
    text = ""
    event: dict[str, Any] = {}

    async with client.post(f"{url}/v1/chat/completions", json=body, headers=headers) as response:
        if not response.ok:
            error = RefusedError if response.status in (429, 503) else RunError
            raise error(f"{url} returned the status {response.status}: {await response.text()}")
        async for line in response.content:
            if not line.startswith(b"data: {"):
                continue
            event = json.loads(line.removeprefix(b"data: "))
            for choice in event.get("choices", ()):
                text += text_of(choice["delta"])
                # A gateway can send an event with only the role before the engine has computed anything.
                has_output = text or choice["delta"].get("tool_calls") or choice.get("finish_reason")
                if has_output and not first_token_s:
                    first_token_s = time.monotonic() - began
                    if on_first_token:
                        await on_first_token()

    # The last event in a complete response has the usage.
    usage = event.get("usage")
    if not usage:
        raise RunError(f"the answer of {url} is incomplete; its last event is {event}")
    prompt_tokens = usage["prompt_tokens"]
    details = usage.get("prompt_tokens_details") or {}
    cached_tokens = details.get("cached_tokens") or 0
    return Answer(text, prompt_tokens, computed_tokens=prompt_tokens - cached_tokens, first_token_s=first_token_s)


def text_of(delta: dict[str, Any]) -> str:
    """Returns the text in a streamed response chunk, or else its tool call arguments."""
    if delta.get("content"):
        return delta["content"]
    calls = delta.get("tool_calls") or ()
    return "".join(call["function"].get("arguments") or "" for call in calls)
