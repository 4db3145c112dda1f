"""Sessions whose first turn is stored on one host, and the clients that send their two turns."""

import asyncio
import time
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

from aiohttp import ClientSession

from ...engines import Engine
from ...routers import Router
from ...sessions import BLOCK_TOKENS, Answer, Tokenize, Turn, ask, open_client, random_text

ANSWER_TOKENS = 2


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
        return cls(host=random.randrange(2), first=first, second=second)

    def last_block(self) -> tuple[int, ...]:
        """Returns the tokens in the returning request's last complete block."""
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
    async with open_client() as client:
        senders = []
        for host, engine in enumerate(engines):
            turns = [session.first for session in sessions if session.host == host]
            senders.append(send_in_order(client, engine, turns))
        await asyncio.gather(*senders)


async def send_in_order(client: ClientSession, engine: Engine, turns: Sequence[Turn]) -> None:
    """Sends requests to an engine, each after the response to the previous one."""
    for turn in turns:
        await ask(client, engine.url, turn.session, turn.request)


async def send_second_turns(router: Router, sessions: Sequence[StoredSession]) -> list[ReturnedSession]:
    """Sends the returning requests at their times, without waiting for earlier responses."""
    async with open_client() as client:
        tasks = []
        for session in sessions:
            await asyncio.sleep(session.second.tool_s)
            tasks.append(asyncio.create_task(send_second_turn(router, client, session)))
        return await asyncio.gather(*tasks)


async def send_second_turn(router: Router, client: ClientSession, session: StoredSession) -> ReturnedSession:
    """Sends one session's returning request, and records when it started."""
    began_s = time.monotonic()
    answer = await router.send(client, session.second)
    return ReturnedSession(session, answer, began_s)


async def warm_up(router: Router) -> None:
    """Lets a router open its connections. The prompt is short and new, so no engine loads it."""
    messages = [{"role": "user", "content": random_text(Random(), BLOCK_TOKENS)}]
    turn = Turn(session=-1, tool_s=0, request={"messages": messages, "max_tokens": ANSWER_TOKENS}, prompt=[0])
    async with open_client() as client:
        await router.send(client, turn)
