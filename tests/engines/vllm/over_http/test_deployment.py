"""What the router and the commands of `hearth` report about running vLLM servers. The oracle is the engine.

An engine needs a minute to start, so the tests share one deployment, and the last ones stop its engines. `-s` shows the
figures and the output of the commands.
"""

import json
import os
import random
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from deployment import INSTANCES, MODEL, SEGMENT_TOKENS, SOURCES, Deployment, run_hearth
from sessions import Sessions, Turn

from hearth_testkit import Certificates, Node, free_port, start_node, until

FIRST, SECOND = INSTANCES
SEED = 65
REQUESTS_PER_HALF = 120
"""Number of requests before the restart of an engine, and after it."""
VERIFIED_TOKENS = 8 * SEGMENT_TOKENS
"""The complete segments in a prompt of `hearth verify`."""
TEXT_TOKENS = 1_100
STORED_TEXT_TOKENS = 1_088
"""The stored end of a `new_text`, with and without the 18 tokens of the chat template (docs/internals/snapshots.md)."""
FAILED, BAD_REQUEST, MISSED = 1, 2, 3
"""Exit statuses of `hearth`."""


@dataclass
class History:
    """The results of a run in which the first engine restarts."""

    turns: list[Turn]
    turn_after_restart: Turn
    """It continues the last session that the restarted engine had in its cache."""
    verified_before_restart: str
    verified_after_restart: dict[str, Any]


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    folder = tmp_path_factory.mktemp("deployed")
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("HEARTH_SOCKET_DIR", str(folder))
        certificates = Certificates(Path(os.environ["HEARTHD"]).with_name("hearth"), folder / "certificates")
        environment.setenv("HEARTH_TLS_DIR", str(certificates.engine))
        deployment = Deployment(folder, certificates)
        try:
            deployment.start(*INSTANCES)
            yield deployment
            for instance in list(deployment.servers):
                deployment.end(instance)
        finally:
            deployment.kill()


@pytest.fixture(scope="module")
def history(deployment: Deployment) -> History:
    sessions = Sessions(deployment, SEED)
    sessions.run(REQUESTS_PER_HALF)
    verified_before = run_hearth(deployment.node, "verify", deployment.servers[FIRST].url)
    sessions.continue_latest(FIRST)

    deployment.end(FIRST)
    deployment.start(FIRST)

    sessions.continue_latest(FIRST)
    turn_after_restart = sessions.turns[-1]
    resume = verified_before.split()[-1]
    verified_after = verify(deployment.node, deployment.servers[FIRST].url, "--resume", resume)
    sessions.run(REQUESTS_PER_HALF)
    return History(sessions.turns, turn_after_restart, verified_before, verified_after)


def verify(node: Node, *arguments: str, status: int = 0) -> dict[str, Any]:
    return json.loads(run_hearth(node, "verify", *arguments, "-o", "json", status=status))


def share_of(turns: list[Turn], condition: Callable[[Turn], bool]) -> float:
    return sum(map(condition, turns)) / len(turns)


def is_within_a_segment(predicted_tokens: int, turn: Turn) -> bool:
    return abs(predicted_tokens - turn.cached) <= SEGMENT_TOKENS


def test_the_sessions_use_every_source_of_tokens(history: History):
    """Otherwise a wrong router could pass the next test. Each case concerns more tokens than its tolerance."""
    cases: dict[str, Callable[[Turn], bool]] = {
        "hit the engine's own cache": lambda turn: turn.own > SEGMENT_TOKENS,
        "loaded from Hearth": lambda turn: turn.loaded > SEGMENT_TOKENS,
        "computed a new session": lambda turn: turn.history == 0 and turn.cached == 0,
        # The previous answer and the last tokens before it may never have been stored.
        "computed what the store had evicted": lambda turn: turn.history - turn.cached > 2 * SEGMENT_TOKENS,
    }
    shares = {name: share_of(history.turns, condition) for name, condition in cases.items()}
    print(f"\nof {len(history.turns)} requests:")
    for name, share in shares.items():
        print(f"{share:7.1%} {name}")
    assert min(shares.values()) >= 0.1, shares


def test_the_router_predicts_the_cached_tokens_of_each_request(history: History):
    turns = history.turns
    lookups = share_of(turns, lambda turn: is_within_a_segment(turn.predicted, turn))
    placements = share_of(turns, lambda turn: is_within_a_segment(turn.planned, turn))
    events_alone = share_of(turns, lambda turn: is_within_a_segment(turn.predicted_own, turn))
    directory_alone = share_of(turns, lambda turn: is_within_a_segment(turn.predicted_stored, turn))
    inexact = [turn for turn in turns if not turn.predicted == turn.planned == turn.cached]
    print(f"\nwithin one segment: lookups {lookups:.1%}, placements {placements:.1%}")
    print(f"controls: events alone {events_alone:.1%}, directory alone {directory_alone:.1%}")
    print(f"{len(inexact)} of {len(turns)} requests were not predicted exactly", *inexact, sep="\n")
    assert lookups >= 0.99
    assert placements >= 0.99
    assert events_alone < 0.9


def test_the_router_predicts_which_tokens_the_engine_has_in_its_own_cache(history: History):
    """The store has nearly everything that an engine has, so the previous test would pass without any events."""
    correct = share_of(history.turns, lambda turn: abs(turn.predicted_own - turn.own) <= SEGMENT_TOKENS)
    print(f"\nown cache within one segment: {correct:.1%}")
    assert correct >= 0.99


def test_the_router_knows_that_a_restarted_engine_has_only_the_store(history: History):
    turn = history.turn_after_restart
    assert turn.predicted_own == 0
    assert turn.predicted_stored == turn.loaded == turn.cached > 0


def test_status_has_the_sums_of_the_engines_counters_across_a_restart(deployment: Deployment, history: History):
    counted = deployment.counted_tokens()
    assert counted.total() >= sum(turn.prompt for turn in history.turns)

    def has_all_reports() -> bool:
        status = deployment.model_status()
        return all(status[field] == pytest.approx(counted[field], rel=0.01) for field in SOURCES)

    try:
        until(has_all_reports)
    finally:
        print(f"\nthe engines have counted {dict(counted)}\n{run_hearth(deployment.node, 'status')}")
    status = deployment.model_status()
    assert status["hit_rate"] == pytest.approx(1 - counted["computed_tokens"] / counted.total(), rel=0.01)
    assert status["estimated_saved_ms"] > 0
    assert status["engines"] == len(INSTANCES)


def test_verify_with_one_engine_proves_the_save_and_after_a_restart_the_load(history: History):
    print(f"\n{history.verified_before_restart}")
    assert f"{VERIFIED_TOKENS} tokens on" in history.verified_before_restart
    assert "The save works" in history.verified_before_restart
    assert history.verified_after_restart["loaded_tokens"] == VERIFIED_TOKENS


def test_verify_lets_a_second_engine_load_the_prompt(deployment: Deployment):
    first, second = deployment.servers[FIRST].url, deployment.servers[SECOND].url
    output = run_hearth(deployment.node, "verify", first, "--second", second)
    print(f"\n{output}")
    steps = dict(line.split(maxsplit=1) for line in output.splitlines())
    assert list(steps) == ["computed", "stored", "loaded", "path", "compared"]
    assert re.fullmatch(rf"{VERIFIED_TOKENS + 1} tokens of {MODEL} on {first} in \d+ ms", steps["computed"])
    assert re.fullmatch(rf"{VERIFIED_TOKENS} tokens on {second} in \d+ ms", steps["loaded"])
    assert steps["path"] == "portable"


def test_verify_lets_one_engine_load_the_prompt_after_a_reset(deployment: Deployment):
    result = verify(deployment.node, deployment.servers[FIRST].url, "--reset-cache")
    assert result["loaded_tokens"] == result["stored_tokens"] == VERIFIED_TOKENS


def test_verify_names_the_variable_that_a_reset_needs(deployment: Deployment):
    failure = verify(deployment.node, deployment.servers[SECOND].url, "--reset-cache", status=FAILED)["failure"]
    assert failure["step"] == "reset"
    assert "VLLM_SERVER_DEV_MODE=1" in failure["fix"]


def test_verify_does_not_take_a_hit_in_the_engines_own_cache_for_a_load(deployment: Deployment):
    url = deployment.servers[FIRST].url
    failure = verify(deployment.node, url, "--second", url, status=FAILED)["failure"]
    assert failure["step"] == "load"
    assert f"has loaded 0 of {VERIFIED_TOKENS}" in failure["problem"]


def test_verify_fails_for_a_cluster_that_the_engine_does_not_use(deployment: Deployment, tmp_path: Path):
    certificates = deployment.node.certificates
    other_node = start_node(Path(os.environ["HEARTHD"]), tmp_path / "node", nvme_capacity="0", certificates=certificates)
    try:
        output = run_hearth(other_node, "verify", deployment.servers[FIRST].url, status=FAILED)
    finally:
        other_node.kill()
    print(f"\n{output}")
    assert "step register" in output
    assert "hearth run" in output


def test_verify_fails_for_an_address_without_an_engine(deployment: Deployment):
    url = f"http://127.0.0.1:{free_port()}"
    failure = verify(deployment.node, url, status=FAILED)["failure"]
    assert failure["step"] == "engine"
    assert url in failure["problem"]


def new_text() -> str:
    """Returns a text that ends within a segment. Each letter is a token."""
    return "".join(random.choices("abcdefgh", k=TEXT_TOKENS))


def explain(deployment: Deployment, *arguments: str | Path, status: int = 0) -> str:
    return run_hearth(deployment.node, "explain", "--model", MODEL, *arguments, status=status)


def store(deployment: Deployment, path: str, request: dict[str, Any]) -> list[int]:
    """Lets an engine compute a request with a `new_text`, and waits for its save. Returns the tokens of the prompt."""
    answer = deployment.servers[FIRST].post(path, **request, max_tokens=1, return_token_ids=True)
    tokens = answer.get("prompt_token_ids") or answer["choices"][0]["prompt_token_ids"]
    salt = request.get("cache_salt", "")
    until(lambda: deployment.node.stored_tokens(MODEL, tokens, cache_salt=salt) == STORED_TEXT_TOKENS)
    return tokens


def test_explain_takes_text(deployment: Deployment):
    text = new_text()
    arguments = "--engine", deployment.servers[SECOND].url, "--text", text
    assert "block 0 is not cached" in explain(deployment, *arguments, status=MISSED)
    store(deployment, "v1/completions", {"prompt": text})
    assert f"Hearth has the first {STORED_TEXT_TOKENS} tokens" in explain(deployment, *arguments)


@pytest.mark.parametrize("fields", [{}, {"cache_salt": "salt"}], ids=["plain", "with a salt"])
def test_explain_takes_a_chat_request(deployment: Deployment, tmp_path: Path, fields: dict[str, str]):
    request = {"messages": [{"role": "user", "content": new_text()}], "temperature": 0, **fields}
    (tmp_path / "chat.json").write_text(json.dumps(request))
    arguments = "--engine", deployment.servers[SECOND].url, "--request", tmp_path / "chat.json"
    assert "block 0 is not cached" in explain(deployment, *arguments, status=MISSED)
    store(deployment, "v1/chat/completions", request)
    assert f"Hearth has the first {STORED_TEXT_TOKENS} tokens" in explain(deployment, *arguments)


@pytest.fixture(scope="module")
def prompt_of_stopped_engines(deployment: Deployment, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Stores a prompt and stops all engines. Returns a file with its tokens."""
    file = tmp_path_factory.mktemp("prompt") / "tokens.json"
    file.write_text(json.dumps(store(deployment, "v1/completions", {"prompt": new_text()})))
    for instance in INSTANCES:
        deployment.end(instance)
    until(lambda: deployment.model_status()["engines"] == 0)
    return file


def test_explain_finds_a_stored_prompt_without_a_running_engine(deployment: Deployment, prompt_of_stopped_engines: Path):
    output = explain(deployment, "--tokens-file", prompt_of_stopped_engines)
    print(f"\n{output}")
    assert f"Hearth has the first {STORED_TEXT_TOKENS} tokens" in output
    assert "not cached" not in output


def test_purge_erases_only_with_the_served_name(deployment: Deployment, prompt_of_stopped_engines: Path):
    node, tokens = deployment.node, json.loads(prompt_of_stopped_engines.read_text())
    operator = f"--tls-dir={node.certificates.operator}"
    purge = ("purge", operator, "--namespace=team-a", "--model")
    assert f'the served names are ["{MODEL}"]' in run_hearth(node, *purge, "wrong", status=BAD_REQUEST)
    assert node.stored_tokens(MODEL, tokens) == STORED_TEXT_TOKENS

    run_hearth(node, *purge, MODEL, "--wait-for-zeros")
    until(lambda: node.stored_tokens(MODEL, tokens) == 0)
    (status,) = json.loads(run_hearth(node, "status", operator, "-o", "json"))["nodes"]
    assert status["store"]["host_blocks"] == 0
