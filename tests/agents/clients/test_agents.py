"""Unmodified agents complete tasks through the gateway, with the commands of the guide and no other settings."""

import json
import os
import random
import re
import shlex
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from conftest import (
    AGENTS_DIR,
    BINARIES,
    MODEL,
    ROOT,
    Scripted,
    ask,
    metric,
    send,
    serve_gateway,
    serve_proxy,
    serve_scripted,
    write_model,
)

AGENTS = ["claude", "codex"]
GUIDE = (ROOT / "docs/integrations/agents.md").read_text()
TASK = "Do what is needed."
# The arguments with which an agent runs one task and exits.
BATCH_ARGUMENTS = {"claude": ["-p", TASK], "codex": ["exec", "--skip-git-repo-check", TASK]}
KEY = "the-key-of-this-test"
# The context window of the guide's model, Qwen3-8B.
WINDOW_TOKENS = 40_960
SHORT_TASK_STEPS = 3
FILE_COUNT = 16
# A file has 2,500 tokens, because each of these words has one, and so has a line break.
FILE_LINES = 100
LINE_WORDS = 24
WORDS = "the of and to in is that for it as with was on be by at this have from or one had not but what all were when we".split()
# Longer than the interval of the gateway's pings, which is 10 seconds.
IDLE_SECONDS = 14
# 700 exceeds all default timeouts of both agents.
QUEUE_SECONDS = int(os.environ.get("QUEUE_SECONDS", "25"))


def shell_step(command: str) -> dict[str, Any]:
    return {"Bash": {"command": command, "description": "Run a command"}, "exec_command": {"cmd": command}}


@pytest.fixture
def gateway(tmp_path: Path) -> Iterator[Scripted]:
    with serve_scripted(tmp_path, [shell_step("ls")] * SHORT_TASK_STEPS) as started:
        yield started


def run_agent(agent: str, url: str, home: Path, *arguments: str, **variables: str) -> None:
    """Runs an agent in the directory `work`, with the line that the guide's command prints."""
    for name in ("work", "tmp"):
        (home / name).mkdir(parents=True, exist_ok=True)
    path = os.pathsep.join([str(BINARIES), str(AGENTS_DIR / "node_modules/.bin"), os.environ["PATH"]])
    environment = {"PATH": path, "HOME": str(home), "TMPDIR": str(home / "tmp"), **variables}
    options = {"cwd": home / "work", "env": environment, "stdin": subprocess.DEVNULL, "text": True}

    (command,) = re.findall(f"^hearth connect {agent}$", GUIDE, re.MULTILINE)
    words = [*shlex.split(command), "--gateway", url, "--dry-run", "--", *arguments, *BATCH_ARGUMENTS[agent]]
    line = subprocess.check_output(words, **options)
    done = subprocess.run(
        line, shell=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=300 + QUEUE_SECONDS, **options
    )
    assert done.returncode == 0 and "All steps are done." in done.stdout, done.stdout[-4_000:]


@pytest.mark.parametrize("agent", AGENTS)
def test_each_request_after_a_tool_call_continues_the_previous_prompt(agent: str, gateway: Scripted, tmp_path: Path):
    run_agent(agent, gateway.url, tmp_path / "home")
    later = [request for request in ask(f"{gateway.engine}/requests") if "<tool_response>" in request["prompt"]]
    assert len(later) >= SHORT_TASK_STEPS
    for request in later:
        assert request["cached"] >= 0.95 * request["tokens"], request["prompt"][request["cached"] :][:1_000]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a model with a real tokenizer and Qwen3's template."""
    folder = write_model(tmp_path_factory.mktemp("qwen") / "model", "small")
    shutil.copy(AGENTS_DIR / "templates/Qwen-Qwen3-0.6B.jinja", folder / "chat_template.jinja")
    tokenizer = json.loads((folder / "tokenizer.json").read_text())
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer | {"truncation": None}))
    return folder


@pytest.mark.parametrize("window_tokens", [WINDOW_TOKENS, 32_768])
@pytest.mark.parametrize("agent", AGENTS)
def test_an_agent_finishes_a_task_that_is_longer_than_the_window(agent: str, window_tokens: int, model: Path, tmp_path: Path):
    work = tmp_path / "home/work"
    work.mkdir(parents=True)
    steps = []
    last_lines = []
    for index in range(FILE_COUNT):
        generator = random.Random(index)
        lines = [" ".join(generator.choices(WORDS, k=LINE_WORDS)) for _ in range(FILE_LINES)]
        file = work / f"part-{index}.txt"
        file.write_text("\n".join(lines) + "\n")
        steps.append({"Read": {"file_path": str(file)}, "exec_command": {"cmd": f"cat {file.name}"}})
        last_lines.append(lines[-1])

    with serve_scripted(model, steps, window_tokens=window_tokens) as gateway:
        run_agent(agent, gateway.url, tmp_path / "home")
        requests = ask(f"{gateway.engine}/requests")
    assert all(any(line in request["prompt"] for request in requests) for line in last_lines), "the model has seen each file"

    # Neither the request for a summary nor the first one after it continues the conversation.
    continued = [later for earlier, later in pairwise(requests) if not is_compaction(earlier) and not is_compaction(later)]
    compactions = sum(map(is_compaction, requests))
    cached_share = sum(request["cached"] for request in continued) / sum(request["tokens"] for request in continued)
    print(f"{agent}: {cached_share:.1%} of the prompt tokens are cached between {compactions} compactions")
    assert compactions > 0 and len(continued) >= FILE_COUNT - compactions
    assert cached_share > 0.85


def is_compaction(request: dict[str, Any]) -> bool:
    return "create a detailed summary" in request["prompt"] or not request["body"].get("tools")


@pytest.mark.parametrize(("agent", "permission"), [("claude", ["--allowedTools=Bash"]), ("codex", ["--sandbox=workspace-write"])])
def test_an_agent_writes_a_file_only_with_the_permission_of_its_user(agent: str, permission: list[str], tmp_path: Path):
    written = tmp_path / "home/work/written.txt"
    with serve_scripted(tmp_path, [shell_step("echo one > written.txt")]) as gateway:
        run_agent(agent, gateway.url, tmp_path / "home")
        assert not written.exists()
        run_agent(agent, gateway.url, tmp_path / "home", *permission)
        assert written.read_text() == "one\n"


@pytest.mark.parametrize("agent", AGENTS)
def test_the_settings_of_another_provider_have_no_effect_and_stay_unchanged(agent: str, tmp_path: Path):
    other = "http://127.0.0.1:9"
    claude = {"model": "other", "env": {"ANTHROPIC_BASE_URL": other, "ANTHROPIC_AUTH_TOKEN": "other"}}
    claude["env"]["CLAUDE_CODE_MAX_OUTPUT_TOKENS"] = "7777"
    codex = f'model = "gpt-5"\nmodel_provider = "other"\n[model_providers.other]\nname = "other"\nbase_url = "{other}"\n'
    files = {tmp_path / "home/.claude/settings.json": json.dumps(claude), tmp_path / "home/.codex/config.toml": codex}
    for file, text in files.items():
        file.parent.mkdir(parents=True)
        file.write_text(text)
    (tmp_path / "keys").write_text(KEY)

    with serve_scripted(tmp_path, [shell_step("ls")], "--api-keys", tmp_path / "keys") as gateway:
        run_agent(
            agent, gateway.url, tmp_path / "home", HEARTH_API_KEY=KEY, ANTHROPIC_API_KEY="other", CLAUDE_CODE_USE_BEDROCK="1"
        )
        assert all(request["body"].get("max_tokens") != 7_777 for request in ask(f"{gateway.engine}/requests"))
    assert {file: file.read_text() for file in files} == files


def test_codex_waits_longer_than_its_idle_timeout(gateway: Scripted, tmp_path: Path):
    # Codex starts its timer with the first ping, after 5 seconds.
    provider = "model_providers.hearth"
    waits_s = [5 + IDLE_SECONDS + 3]

    def answer(path: str, body: Any) -> tuple[int, str]:
        if path == "/v1/chat/completions" and waits_s:
            time.sleep(waits_s.pop())
        return send(gateway.engine + path, body)

    (folder := tmp_path / "slow").mkdir()
    with serve_proxy(answer) as engine, serve_gateway(engine, folder) as url:
        run_agent(
            "codex",
            url,
            folder / "home",
            "-c",
            f"{provider}.stream_idle_timeout_ms={1_000 * IDLE_SECONDS}",
            "-c",
            f"{provider}.stream_max_retries=0",
        )
    assert not waits_s


@pytest.mark.parametrize("agent", AGENTS)
def test_an_agent_waits_in_the_queue_beyond_the_wait_limit(gateway: Scripted, tmp_path: Path, agent: str):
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
        run_agent(agent, url, folder / "home")
        assert metric(url, "hearth_gateway_wait_seconds_sum") > 9
        assert metric(url, "hearth_gateway_abandoned_requests_total") == 0
