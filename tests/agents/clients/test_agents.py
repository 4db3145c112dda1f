"""Unmodified agents complete a task through the gateway, and continue their prompts without changes."""

import os
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from conftest import AGENTS_DIR, MODEL, Scripted, ask, metric, send, serve_gateway, serve_proxy, serve_scripted

PROGRAMS = AGENTS_DIR / "node_modules/.bin"
COMMANDS = ["echo one > first.txt", "cat first.txt", "cat first.txt first.txt > second.txt"]
STEPS = [
    {
        "Bash": {"command": command, "description": "Run a command"},
        "exec_command": {"cmd": command},
        "shell_command": {"command": command},
        "shell": {"command": ["bash", "-c", command]},
    }
    for command in COMMANDS
]
TASK = "Write the files first.txt and second.txt."
CODEX = """\
model = "{model}"
model_provider = "hearth"
[model_providers.hearth]
name = "hearth"
base_url = "{url}/v1"
env_key = "HEARTH_KEY"
wire_api = "responses"
stream_idle_timeout_ms = {idle_ms}
stream_max_retries = 0
"""
# Longer than the interval of the gateway's pings, which is 10 seconds.
IDLE_SECONDS = 14
# The default exceeds the idle timeout of Codex here. 700 exceeds all default timeouts of both agents.
QUEUE_SECONDS = int(os.environ.get("QUEUE_SECONDS", "25"))


@pytest.fixture
def gateway(tmp_path: Path) -> Iterator[Scripted]:
    with serve_scripted(tmp_path, STEPS) as started:
        yield started


def run(command: list[str], home: Path, **variables: str) -> str:
    """Runs an agent in an empty folder, and returns its output."""
    (home / "work").mkdir(parents=True)
    environment = {"PATH": os.environ["PATH"], "HOME": str(home), "HEARTH_KEY": "-", **variables}
    finished = subprocess.run(
        [PROGRAMS / command[0], *command[1:]],
        cwd=home / "work",
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=180 + QUEUE_SECONDS,
    )
    assert finished.returncode == 0, finished.stdout[-4_000:]
    assert (home / "work/second.txt").read_text() == "one\none\n", finished.stdout[-4_000:]
    return finished.stdout


def assert_prefixes_are_stable(gateway: Scripted) -> None:
    """Checks that each request after a tool call repeats at least 95% of what the engine knows."""
    later = [request for request in ask(f"{gateway.engine}/requests") if "<tool_response>" in request["prompt"]]
    assert len(later) >= len(COMMANDS)
    print(f"lowest share of cached tokens: {min(request['cached'] / request['tokens'] for request in later):.1%}")
    for request in later:
        assert request["cached"] >= 0.95 * request["tokens"], request["prompt"][request["cached"] :][:1_000]


def run_claude_code(url: str, home: Path) -> None:
    command = ["claude", "-p", TASK, "--dangerously-skip-permissions"]
    output = run(
        command,
        home,
        ANTHROPIC_BASE_URL=url,
        ANTHROPIC_AUTH_TOKEN="-",
        ANTHROPIC_MODEL=MODEL,
        CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC="1",
        CLAUDE_CODE_GATEWAY_HINT_HEADERS="1",
        CLAUDE_STREAM_IDLE_TIMEOUT_MS="1800000",
        # The agent runs as root in containers.
        IS_SANDBOX="1",
    )
    assert "All steps are done." in output


def test_claude_code(gateway: Scripted, tmp_path: Path):
    run_claude_code(gateway.url, tmp_path / "home")
    assert_prefixes_are_stable(gateway)


def run_codex(url: str, home: Path) -> None:
    (home / ".codex").mkdir(parents=True)
    (home / ".codex/config.toml").write_text(CODEX.format(model=MODEL, url=url, idle_ms=1_000 * IDLE_SECONDS))
    command = ["codex", "exec", "--skip-git-repo-check", "--dangerously-bypass-approvals-and-sandbox", TASK]
    assert "All steps are done." in run(command, home)


def test_codex(gateway: Scripted, tmp_path: Path):
    run_codex(gateway.url, tmp_path / "home")
    assert_prefixes_are_stable(gateway)


def test_codex_waits_longer_than_its_idle_timeout(gateway: Scripted, tmp_path: Path):
    # Codex starts its timer with the first ping, after 5 seconds.
    waits_s = [5 + IDLE_SECONDS + 3]

    def answer(path: str, body: Any) -> tuple[int, str]:
        if path == "/v1/chat/completions" and waits_s:
            time.sleep(waits_s.pop())
        return send(gateway.engine + path, body)

    (folder := tmp_path / "slow").mkdir()
    with serve_proxy(answer) as engine, serve_gateway(engine, folder) as url:
        run_codex(url, folder / "home")
    assert not waits_s


@pytest.mark.parametrize("run_agent", [run_claude_code, run_codex])
def test_an_agent_waits_in_the_queue_beyond_the_wait_limit(gateway: Scripted, tmp_path: Path, run_agent: Callable):
    is_blocked = threading.Event()

    def answer(path: str, body: Any) -> tuple[int, str]:
        if path == "/v1/chat/completions" and body.get("seed") == 1:
            is_blocked.set()
            time.sleep(QUEUE_SECONDS)
        return send(gateway.engine + path, body)

    (folder := tmp_path / "busy").mkdir()
    flags = ["--engine-requests", "1", "--wait-limit-s", "9"]
    with serve_proxy(answer) as engine, serve_gateway(engine, folder, *flags) as url:
        blocker = {"model": MODEL, "seed": 1, "stream": True, "messages": [{"role": "user", "content": "Hello"}]}
        threading.Thread(target=send, args=(f"{url}/v1/chat/completions", blocker), daemon=True).start()
        assert is_blocked.wait(60)
        run_agent(url, folder / "home")
        assert metric(url, "hearth_gateway_wait_seconds_sum") > 9
        assert metric(url, "hearth_gateway_abandoned_requests_total") == 0
