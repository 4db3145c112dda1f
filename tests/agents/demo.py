"""Runs two agents with tools on a whole cluster on this machine: three nodes, two vLLM engines with a small model, and the
gateway. Prints how much of the prompts was cached.

Usage: demo.py VLLM BINARIES. The model is downloaded from Hugging Face, unless `MODEL` is another one or a folder.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import anthropic
import openai
from huggingface_hub import snapshot_download
from nodes import free_port, three_nodes, until

MODEL = os.environ.get("MODEL", "HuggingFaceTB/SmolLM2-135M-Instruct")
TURNS = 6
INSTRUCTIONS = "You are an agent that reads the log files of a cluster. " + " ".join(
    f"Rule {number}: never change the file of service {number}, and quote its lines exactly." for number in range(60)
)
READ = {
    "type": "function",
    "function": {
        "name": "read",
        "description": "Reads a part of a log file",
        "parameters": {
            "type": "object",
            "properties": {"service": {"type": "string", "enum": ["api", "cache", "database"]}},
            "required": ["service"],
            "additionalProperties": False,
        },
    },
}
# The template of the small model has no tools.
TEMPLATE = Path(__file__).resolve().parents[2] / "gateway/tests/scripted/chat_template.jinja"
START_SECONDS_MAX = 600


class Turn(NamedTuple):
    """The cost of one request."""

    prompt_tokens: int
    cached_tokens: int
    first_token_s: float


def serve_engine(vllm: str, hearth: Path, addr: str, index: int, log: Any) -> tuple[subprocess.Popen, str]:
    """Starts an engine, and returns it with its address."""
    # The engine uses the port after this one for replays.
    events, _replay = free_port(), free_port()
    options = ["--instance", f"engine-{index}", "--kv-events-port", str(events), "-o", "json"]
    command = [hearth, "--addr", addr, "engine-config", "vllm", *options]
    flags = json.loads(subprocess.check_output(command))
    port = free_port()
    arguments = ["--port", str(port), "--max-model-len", "8192", "--enforce-eager", "--max-num-seqs", "4", "--dtype", "float32"]
    arguments += ["--enable-prompt-tokens-details", "--served-model-name", "small"]
    arguments += ["--chat-template", str(TEMPLATE), "--enable-auto-tool-choice", "--tool-call-parser", "hermes"]
    for name, value in flags.items():
        arguments += [f"--{name.replace('_', '-')}", value if isinstance(value, str) else json.dumps(value)]
    environment = os.environ | {"VLLM_CPU_KVCACHE_SPACE": "1", "VLLM_NO_USAGE_STATS": "1", "PYTHONHASHSEED": "0"}
    engine = subprocess.Popen([vllm, "serve", MODEL, *arguments], env=environment, stdout=log, stderr=log, start_new_session=True)
    return engine, f"http://127.0.0.1:{port}"


def write_model(folder: Path) -> Path:
    """Writes the model's tokenizer and the template of the engines, with which the gateway predicts prompts."""
    folder.mkdir()
    files = Path(MODEL) if Path(MODEL).is_dir() else Path(snapshot_download(MODEL, allow_patterns=["*.json"]))
    for name in ("config.json", "tokenizer.json", "tokenizer_config.json"):
        shutil.copy(files / name, folder)
    shutil.copy(TEMPLATE, folder)
    return folder


def is_ready(url: str) -> bool:
    try:
        return urllib.request.urlopen(url).status == 200
    except OSError:
        return False


def is_started(engine: subprocess.Popen, url: str, folder: Path) -> bool:
    if engine.poll() is not None:
        sys.exit(f"an engine did not start:\n{(folder / 'engines.log').read_text()[-4_000:]}")
    return is_ready(f"{url}/health")


def read_log(turn: int) -> str:
    """The tool."""
    return "\n".join(f"{turn:02}:{minute:02} service answered in {minute * 7 % 90} ms" for minute in range(12))


def run_openai_agent(url: str) -> Iterator[Turn]:
    """Lets the model call a tool several times through chat completions."""
    client = openai.OpenAI(base_url=f"{url}/v1", api_key="-")
    messages: list[Any] = [
        {"role": "system", "content": INSTRUCTIONS},
        {"role": "user", "content": "Which service failed first?"},
    ]
    for turn in range(TURNS):
        began, first = time.monotonic(), 0.0
        request = {"messages": messages, "tools": [READ], "tool_choice": "required", "max_tokens": 60, "temperature": 0}
        with client.chat.completions.stream(model="small", stream_options={"include_usage": True}, **request) as stream:
            for event in stream:
                if event.type == "chunk" and event.chunk.choices and event.chunk.choices[0].delta.role is None:
                    first = first or time.monotonic() - began
            answer = stream.get_final_completion()
        yield Turn(answer.usage.prompt_tokens, answer.usage.prompt_tokens_details.cached_tokens, first)
        message = answer.choices[0].message
        messages.append(message.model_dump(exclude_none=True))
        messages += [{"role": "tool", "tool_call_id": call.id, "content": read_log(turn)} for call in message.tool_calls]


def run_anthropic_agent(url: str) -> Iterator[Turn]:
    """Runs the agent through Messages, with another question. Its instructions are cached from the start."""
    client, function = anthropic.Anthropic(base_url=url, api_key="-"), READ["function"]
    tool = {"name": function["name"], "description": function["description"], "input_schema": function["parameters"]}
    messages: list[Any] = [{"role": "user", "content": "Which service is the slowest?"}]
    for turn in range(TURNS):
        began, first = time.monotonic(), 0.0
        request = {"system": INSTRUCTIONS, "messages": messages, "tools": [tool], "tool_choice": {"type": "any"}}
        with client.messages.stream(model="small", max_tokens=60, extra_body={"temperature": 0}, **request) as stream:
            for event in stream:
                if event.type == "content_block_start":
                    first = first or time.monotonic() - began
            answer = stream.get_final_message()
        cached = answer.usage.cache_read_input_tokens
        yield Turn(answer.usage.input_tokens + answer.usage.cache_creation_input_tokens + cached, cached, first)
        calls = [block for block in answer.content if block.type == "tool_use"]
        results = [{"type": "tool_result", "tool_use_id": call.id, "content": read_log(turn)} for call in calls]
        messages += [{"role": "assistant", "content": answer.content}, {"role": "user", "content": results}]


def main(vllm: str, binaries: Path) -> None:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="hearth-agents-")))
        os.environ["HEARTH_SOCKET_DIR"] = str(folder)
        nodes = stack.enter_context(three_nodes(binaries / "hearthd", folder, "512MiB", "1GiB"))
        for node in nodes:
            node.wait()
        log = stack.enter_context((folder / "engines.log").open("w"))
        engines = [serve_engine(vllm, binaries / "hearth", nodes[0].addr, index, log) for index in range(2)]
        for engine, _ in engines:
            # It starts further processes.
            stack.callback(os.killpg, engine.pid, signal.SIGKILL)
        print("waiting for two engines with", MODEL, flush=True)
        until(lambda: all(is_started(engine, url, folder) for engine, url in engines), START_SECONDS_MAX)
        listen = f"127.0.0.1:{free_port()}"
        arguments = ["--model-folder", write_model(folder / "model")]
        arguments += ["--addr", nodes[0].addr, "--register-at", f"http://{nodes[0].http}", "--listen", listen]
        for index, (_, url) in enumerate(engines):
            arguments += ["--engine", f"engine-{index}={url}"]
        gateway = subprocess.Popen([binaries / "hearth-gateway", *arguments], stderr=log)
        stack.callback(gateway.kill)
        until(lambda: is_ready(f"http://{listen}/ready"))
        measured = []
        for name, agent in (("OpenAI", run_openai_agent), ("Anthropic", run_anthropic_agent)):
            for number, turn in enumerate(agent(f"http://{listen}"), 1):
                measured.append(turn)
                line = "{}, turn {}: {:,} tokens in the prompt, {:,} cached, first token after {:.2f} s"
                print(line.format(name, number, *turn))
    prompts, cached = (sum(values) for values in list(zip(*measured, strict=True))[:2])
    print(f"hit rate: {cached / prompts:.1%}; {cached:,} of {prompts:,} prompt tokens were not computed again")


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
