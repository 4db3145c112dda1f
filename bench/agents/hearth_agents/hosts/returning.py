"""Sessions whose first turn is stored on one host, and the clients that send their two turns."""

import asyncio
import time
from argparse import Namespace
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random

from ..engines import Engine
from ..routers import Router
from ..sessions import BLOCK_TOKENS, Answer, Turn, ask, open_client, random_text

ANSWER_TOKENS = 2
Tokenize = Callable[[list[dict[str, str]]], list[int]]


@dataclass(frozen=True)
class StoredSession:
    """A session that shares no block with others."""

    host: int
    """Index of the host that serves and stores the first turn."""
    first: Turn
    second: Turn
    """The returning request. Its `tool_s` is the time since the request of the previous session."""

    @classmethod
    def generate(cls, number: int, options: Namespace, tokenize: Tokenize) -> "StoredSession":
        """Returns a session with a random host."""
        random = Random(f"{options.seed}-{number}")
        history = [{"role": "user", "content": random_text(random, options.history_tokens)}]
        continued = [
            *history,
            {"role": "assistant", "content": random_text(random, ANSWER_TOKENS)},
            {"role": "user", "content": random_text(random, options.turn_tokens)},
        ]
        sampling = {"max_tokens": ANSWER_TOKENS, "ignore_eos": True, "skip_special_tokens": False}
        first = Turn(number, 0, {"messages": history} | sampling, tokenize(history))
        pause_s = random.expovariate(options.sessions_per_s)
        second = Turn(number, pause_s, {"messages": continued} | sampling, tokenize(continued))
        return cls(random.randrange(2), first, second)

    def last_block(self) -> tuple[int, ...]:
        """Returns the tokens of the last complete block of the returning request."""
        end = len(self.second.prompt) // BLOCK_TOKENS * BLOCK_TOKENS
        return tuple(self.second.prompt[end - BLOCK_TOKENS : end])


@dataclass(frozen=True)
class ReturnedSession:
    """The result of a returning request."""

    session: StoredSession
    answer: Answer
    began_s: float
    """Time of the request, on the monotonic clock."""


async def send_first_turns(engines: Sequence[Engine], sessions: Sequence[StoredSession]) -> None:
    """Sends each first turn directly to the engine of its host, so that no router learns where the session was."""

    async def send_to_host(host: int) -> None:
        for session in sessions:
            if session.host == host:
                await ask(client, engines[host].url, session.first.session, session.first.request)

    async with open_client() as client:
        await asyncio.gather(*map(send_to_host, range(len(engines))))


async def send_second_turns(router: Router, sessions: Sequence[StoredSession]) -> list[ReturnedSession]:
    """Sends the returning requests at their times, without waiting for earlier answers."""

    async def send(session: StoredSession) -> ReturnedSession:
        began_s = time.monotonic()
        return ReturnedSession(session, await router.send(client, session.second), began_s)

    async with open_client() as client:
        tasks = []
        for session in sessions:
            await asyncio.sleep(session.second.tool_s)
            tasks.append(asyncio.create_task(send(session)))
        return await asyncio.gather(*tasks)


async def warm_up(router: Router) -> None:
    """Lets a router open its connections. The prompt is shorter than a segment, so no engine stores or loads it."""
    messages = [{"role": "user", "content": random_text(Random(), BLOCK_TOKENS)}]
    async with open_client() as client:
        await router.send(client, Turn(-1, 0, {"messages": messages, "max_tokens": ANSWER_TOKENS}, [0]))
