"""A conversation that moves between two servers, compared with one on a server without Hearth. Runs with both releases."""

import random
from collections.abc import Iterator
from pathlib import Path

import pytest
from conftest import print_engine_flags
from models import write_snapshot
from server import Server

from hearth_testkit import Node

TURNS = 6
SHORTFALL_TOKENS_MAX = 64


@pytest.fixture
def servers(cluster: list[Node], tmp_path: Path) -> Iterator[list[Server]]:
    """A server without Hearth, and two with it."""
    model = Path(write_snapshot(tmp_path / "model", seed=1))
    hearth_flags = print_engine_flags(cluster).replace("\\\n", " ")
    servers = []
    try:
        for index, flags in enumerate(["", hearth_flags, hearth_flags]):
            servers.append(Server(model, tmp_path / f"server-{index}.log", flags, "--skip-tokenizer-init"))
        for server in servers:
            server.wait()
        yield servers
    finally:
        for server in servers:
            server.end()


def test_a_moving_conversation_has_the_answers_and_the_hits_of_one_server(servers: list[Server]):
    """INV-SAME and INV-REUSE."""
    reference, *with_hearth = servers
    generator = random.Random(0)
    prompt: list[int] = []
    answers = set()
    for turn in range(TURNS):
        previous_tokens = len(prompt)
        prompt += generator.choices(range(3, 4_096), k=generator.randint(600, 1_200))
        expected = reference.complete(prompt)
        assert expected.cached_tokens >= previous_tokens - SHORTFALL_TOKENS_MAX

        server = with_hearth[turn % 2]
        completion = server.complete(prompt)
        assert completion.tokens == expected.tokens
        assert completion.cached_tokens >= expected.cached_tokens - SHORTFALL_TOKENS_MAX
        server.wait_until_saved()
        answers.add(tuple(completion.tokens))
    assert len(answers) == TURNS, "the answers do not depend on the prompts"
