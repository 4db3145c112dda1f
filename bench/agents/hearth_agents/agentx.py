"""AgentX, scaled down: aiperf replays sessions of Claude Code against the gateway, two engines and a node.

A trace has one hash for each complete block of a prompt. aiperf makes every block 64 tokens long, whatever the trace
states. Scaling therefore keeps the last hash of every 32, so that prompts share about the same parts as before.
"""

import json
import lzma
from argparse import Namespace
from collections.abc import Iterator
from itertools import islice, takewhile
from pathlib import Path
from random import Random
from typing import Any

from . import RunError
from .engines import EngineGroup, write_tiny_model
from .processes import Processes, find_program
from .routers import HearthGateway
from .sessions import BLOCK_TOKENS, MODEL_NAME
from .stores import HearthStore

TRACE_BLOCK_TOKENS = 64
TOKEN_DIVISOR, TIME_DIVISOR = 32, 10
REQUESTS_MAX = 40
"""Requests that are replayed of each session."""
CONTEXT_TOKENS = 8_192
"""The context window and the cache of each engine: 262,144 tokens before scaling."""
PROMPT_TOKENS_MAX = 200_000
"""Sessions end before a longer prompt. The rest of the window is for the template, which is not scaled, and the answer."""
SESSIONS_PER_CLIENT = 4


def generate_session(number: int) -> dict[str, Any]:
    """Returns a session in the format of the traces, with typical lengths and times of a coding agent."""
    random, tokens, now_s, requests = Random(number), 16_000, 0.0, []
    for _ in range(REQUESTS_MAX):
        answer_tokens, think_s = random.randrange(64, 600), random.expovariate(1 / 10)
        request = {"t": now_s, "type": "s", "model": MODEL_NAME, "in": tokens, "out": answer_tokens, "api_time": 5.0}
        requests.append(request | {"hash_ids": list(range(tokens // TRACE_BLOCK_TOKENS))})
        tokens += answer_tokens + random.randrange(200, 3_000)
        now_s += request["api_time"] + think_s
    header = {"id": f"generated_{number}", "models": [MODEL_NAME], "block_size": TRACE_BLOCK_TOKENS, "hash_id_scope": "local"}
    return header | {"tool_tokens": 12_000, "system_tokens": 3_000, "requests": requests}


def read_sessions(trace: Path) -> Iterator[dict[str, Any]]:
    """Reads a folder with one JSON file for each session, or a file with one line for each."""
    if trace.is_dir():
        yield from (json.loads(file.read_text()) for file in sorted(trace.glob("*.json")))
    else:
        with (lzma.open if trace.suffix == ".xz" else open)(trace, "rt") as lines:
            yield from map(json.loads, lines)


def scale_down(record: dict[str, Any]) -> dict[str, Any]:
    """Returns a session, a subagent or a request with fewer tokens and shorter times."""
    scaled = dict(record)
    for name in filter(record.get, ("in", "out")):
        scaled[name] = max(1, record[name] // TOKEN_DIVISOR)
    for name in filter(record.get, ("tool_tokens", "system_tokens")):
        scaled[name] = record[name] // TOKEN_DIVISOR // TRACE_BLOCK_TOKENS * TRACE_BLOCK_TOKENS
    if "requests" not in record:
        scaled["hash_ids"] = record["hash_ids"][TOKEN_DIVISOR - 1 :: TOKEN_DIVISOR]
    for name in filter(record.get, ("t", "api_time", "think_time", "ttft", "duration_ms")):
        scaled[name] = record[name] // TIME_DIVISOR if name == "duration_ms" else record[name] / TIME_DIVISOR
    if "requests" in record:
        requests = takewhile(lambda request: request.get("in", 0) <= PROMPT_TOKENS_MAX, record["requests"][:REQUESTS_MAX])
        scaled["requests"] = list(map(scale_down, requests))
    return scaled


def write_sessions(trace: Path | None, count: int, folder: Path) -> None:
    """Writes the first sessions of a trace, or generated ones, as aiperf reads them."""
    folder.mkdir()
    try:
        sessions = map(scale_down, read_sessions(trace) if trace else map(generate_session, range(count)))
        for number, session in enumerate(islice((session for session in sessions if session["requests"]), count)):
            (folder / f"{number}.json").write_text(json.dumps(session))
    except (ValueError, KeyError, TypeError, AttributeError, EOFError, lzma.LZMAError) as error:
        raise RunError(f"{trace} does not have the format of AgentX ({error!r}); omit --trace to generate sessions") from error
    if not any(folder.iterdir()):
        raise RunError(f"{trace} has no session; omit --trace to generate sessions")


def run(options: Namespace, folder: Path) -> None:
    """Runs aiperf, which prints its own report, and then prints the gateway's counts."""
    aiperf = find_program("aiperf")
    write_sessions(options.trace, SESSIONS_PER_CLIENT * options.concurrency, folder / "sessions")
    model = options.model or write_tiny_model(folder / "model")
    with Processes() as processes:
        store = HearthStore(processes, options.store_gib, BLOCK_TOKENS)
        group = EngineGroup(processes, store, model, CONTEXT_TOKENS, CONTEXT_TOKENS, options.engine_option)
        group.start(0, 1)
        gateway, before = HearthGateway(group), group.read_counters()
        command = [
            *(aiperf, "profile", "--scenario", "inferencex-agentx-mvp", "--unsafe-override", "--url", gateway.url),
            *("--model", MODEL_NAME, "--tokenizer", model, "--endpoint-type", "chat", "--streaming", "--use-server-token-count"),
            *("--input-file", folder / "sessions", "--custom-dataset-type", "weka_trace", "--random-seed", 1),
            *("--concurrency", options.concurrency, "--benchmark-duration", options.duration_s),
            # Random weights can answer with only a special token, and aiperf counts an empty answer as an error.
            *("--extra-inputs", '{"skip_special_tokens": false}'),
            *("--workers-max", 1, "--record-processors", 1, "--ui", "none", "--artifact-dir", options.output / "agentx"),
        ]
        status = processes.run(*command)
        answered = gateway.read_metric('requests_total{protocol="chat",status="ok"}')
        failed = gateway.read_metric("requests_total") - answered
        if status or failed or not answered:
            raise RunError(f"aiperf ended with the status {status}, and {failed:.0f} of {answered + failed:.0f} requests failed")
        prompt, cached = (gateway.read_metric(f'tokens_total{{kind="{kind}"}}') for kind in ("prompt", "cached"))
        changed, last = (gateway.read_metric(f"prefix_changes_total{label}") for label in ("", '{part="last_message"}'))
        loaded = (group.read_counters() - before)["hearth_loaded_blocks"] * BLOCK_TOKENS
    print(f"With aiperf's warm-up, the gateway answered {answered:,.0f} requests with {prompt:,.0f} prompt tokens.")
    print(
        f"{cached / prompt:.1%} were cached, {cached / (prompt - cached):.1f} for each computed one. Hearth delivered {loaded:,}."
    )
    print(f"{changed:,.0f} prompts had a changed prefix, {last:,.0f} of them only in the last message of the previous one.")
