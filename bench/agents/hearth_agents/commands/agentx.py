"""AgentX, scaled down: aiperf replays Claude Code sessions against the gateway, two engines and a node.

A trace has one hash for each complete prompt block. aiperf makes every block 64 tokens long, whatever the trace states.
Scaling therefore keeps the last hash of every 32, so that prompts share about the same parts as before.
"""

import json
import lzma
from argparse import Namespace
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import Any

from .. import RunError
from ..engines import EngineGroup, write_tiny_model
from ..network import create_loopback_site
from ..processes import find_program
from ..routers import HearthGateway
from ..sessions import BLOCK_TOKENS, MODEL_NAME
from ..stores import GIB, StoreSettings
from ..stores.hearth import HearthStore

TRACE_BLOCK_TOKENS = 64
TOKEN_DIVISOR = 32
TIME_DIVISOR = 10
REQUESTS_MAX = 40
"""Requests that are replayed of each session."""
CONTEXT_TOKENS = 8_192
"""The context window and the cache of each engine: 262,144 tokens before scaling."""
PROMPT_TOKENS_MAX = 200_000
"""Sessions end before a longer prompt. The rest of the window is for the template, which is not scaled, and the output."""
SESSIONS_PER_CLIENT = 4


def generate_session(number: int) -> dict[str, Any]:
    """Returns a session in the trace format, with a coding agent's typical lengths and times."""
    random = Random(number)
    prompt_tokens = 16_000
    now_s = 0.0
    api_time_s = 5.0
    requests = []
    for _ in range(REQUESTS_MAX):
        answer_tokens = random.randrange(64, 600)
        think_s = random.expovariate(1 / 10)
        result_tokens = random.randrange(200, 3_000)
        request = {
            "t": now_s,
            "type": "s",
            "model": MODEL_NAME,
            "in": prompt_tokens,
            "out": answer_tokens,
            "api_time": api_time_s,
            "hash_ids": list(range(prompt_tokens // TRACE_BLOCK_TOKENS)),
        }
        requests.append(request)
        prompt_tokens += answer_tokens + result_tokens
        now_s += api_time_s + think_s

    return {
        "id": f"generated_{number}",
        "models": [MODEL_NAME],
        "block_size": TRACE_BLOCK_TOKENS,
        "hash_id_scope": "local",
        "tool_tokens": 12_000,
        "system_tokens": 3_000,
        "requests": requests,
    }


def read_sessions(trace: Path) -> Iterator[dict[str, Any]]:
    """Reads a directory with one JSON file per session, or a file with one line per session."""
    if trace.is_dir():
        for file in sorted(trace.glob("*.json")):
            yield json.loads(file.read_text())
        return

    open_trace = lzma.open if trace.suffix == ".xz" else open
    with open_trace(trace, "rt") as lines:
        for line in lines:
            yield json.loads(line)


def scale_down(record: dict[str, Any]) -> dict[str, Any]:
    """Returns a session, a subagent or a request with fewer tokens and shorter times. Missing fields and zeros are kept."""
    scaled = dict(record)
    for name in ("in", "out"):
        if record.get(name):
            scaled[name] = max(1, record[name] // TOKEN_DIVISOR)
    for name in ("tool_tokens", "system_tokens"):
        if record.get(name):
            complete_blocks = record[name] // TOKEN_DIVISOR // TRACE_BLOCK_TOKENS
            scaled[name] = complete_blocks * TRACE_BLOCK_TOKENS

    for name in ("t", "api_time", "think_time", "ttft"):
        if record.get(name):
            scaled[name] = record[name] / TIME_DIVISOR
    if record.get("duration_ms"):
        scaled["duration_ms"] = record["duration_ms"] // TIME_DIVISOR

    if "requests" in record:
        scaled["requests"] = scale_down_requests(record["requests"])
    else:
        # The last hash of every `TOKEN_DIVISOR` blocks stands for all of them.
        scaled["hash_ids"] = record["hash_ids"][TOKEN_DIVISOR - 1 :: TOKEN_DIVISOR]
    return scaled


def scale_down_requests(requests: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Scales up to `REQUESTS_MAX` requests of a session or a subagent. They end before the first prompt that is too long."""
    scaled = []
    for request in requests[:REQUESTS_MAX]:
        if request.get("in", 0) > PROMPT_TOKENS_MAX:
            break
        scaled.append(scale_down(request))
    return scaled


def write_sessions(trace: Path | None, count: int, folder: Path) -> None:
    """Writes the first `count` sessions of a trace that have requests, or generated ones, as aiperf reads them."""
    folder.mkdir()
    sessions = read_sessions(trace) if trace else map(generate_session, range(count))
    written_count = 0
    try:
        for session in sessions:
            scaled = scale_down(session)
            if not scaled["requests"]:
                continue
            (folder / f"{written_count}.json").write_text(json.dumps(scaled))
            written_count += 1
            if written_count == count:
                break
    except (ValueError, KeyError, TypeError, AttributeError, EOFError, lzma.LZMAError) as error:
        raise RunError(f"{trace} does not have the format of AgentX ({error!r}); omit --trace to generate sessions") from error
    if written_count == 0:
        raise RunError(f"{trace} has no session; omit --trace to generate sessions")


def aiperf_arguments(options: Namespace, url: str, model: str, sessions_folder: Path) -> list[object]:
    """Returns the arguments with which aiperf replays the sessions against the gateway at `url`."""
    return [
        "profile",
        *("--scenario", "inferencex-agentx-mvp"),
        "--unsafe-override",
        *("--url", url),
        *("--model", MODEL_NAME),
        *("--tokenizer", model),
        *("--endpoint-type", "chat"),
        "--streaming",
        "--use-server-token-count",
        *("--input-file", sessions_folder),
        *("--custom-dataset-type", "weka_trace"),
        *("--random-seed", 1),
        *("--concurrency", options.concurrency),
        *("--benchmark-duration", options.duration_s),
        # Random weights can output only a special token, and aiperf counts an empty response as an error.
        *("--extra-inputs", '{"skip_special_tokens": false}'),
        *("--workers-max", 1),
        *("--record-processors", 1),
        *("--ui", "none"),
        *("--artifact-dir", options.output / "agentx"),
    ]


def run(options: Namespace, folder: Path) -> None:
    """Runs aiperf, which prints its own report, and then prints the gateway's counts."""
    aiperf = find_program("aiperf")
    write_sessions(options.trace, SESSIONS_PER_CLIENT * options.concurrency, folder / "sessions")
    model = options.model or write_tiny_model(folder / "model")

    with ExitStack() as cleanup:
        site = create_loopback_site(cleanup, host_count=1)
        store = HearthStore(site, StoreSettings(int(options.store_gib * GIB)))
        store.start()
        group = EngineGroup(store, model, CONTEXT_TOKENS, CONTEXT_TOKENS, options.engine_option)
        group.start(group.add(2))
        gateway = HearthGateway(group)

        status = site.clients.processes.run(aiperf, *aiperf_arguments(options, gateway.url, model, folder / "sessions"))
        answered = gateway.read_metric('requests_total{protocol="chat",status="ok"}')
        failed = gateway.read_metric("requests_total") - answered
        if status or failed or not answered:
            raise RunError(f"aiperf ended with the status {status}, and {failed:.0f} of {answered + failed:.0f} requests failed")

        prompt_tokens = gateway.read_metric('tokens_total{kind="prompt"}')
        cached_tokens = gateway.read_metric('tokens_total{kind="cached"}')
        changed_prompts = gateway.read_metric("prefix_changes_total")
        changed_last_messages = gateway.read_metric('prefix_changes_total{part="last_message"}')
        loaded_blocks = sum(engine.read_counter("hearth_loaded_blocks") for engine in group.engines)

    print(f"With aiperf's warm-up, the gateway answered {answered:,.0f} requests with {prompt_tokens:,.0f} prompt tokens.")
    cached_share = cached_tokens / prompt_tokens
    cached_per_computed = cached_tokens / (prompt_tokens - cached_tokens)
    loaded_tokens = int(loaded_blocks) * BLOCK_TOKENS
    print(f"{cached_share:.1%} were cached, {cached_per_computed:.1f} for each computed one. Hearth delivered {loaded_tokens:,}.")
    print(
        f"{changed_prompts:,.0f} prompts had a changed prefix, "
        f"{changed_last_messages:,.0f} of them only in the last message of the previous one."
    )
