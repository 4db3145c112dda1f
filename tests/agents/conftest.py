"""Fixtures: gateways, a scripted engine that calls tools in a given order, and vLLM with a small model."""

import json
import os
import re
import shutil
import signal
import subprocess
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from hearth_testkit import Node, free_port, running_cluster, until

BINARIES = Path(os.environ["BINARIES"])
AGENTS_DIR = Path(os.environ["AGENTS_DIR"])
VLLM_DIR = Path(os.environ["VLLM_DIR"])
ROOT = Path(__file__).parents[2]
MODEL = "scripted"
# Contains Node.js if that of the machine is too old.
os.environ["PATH"] = f"{AGENTS_DIR}/conda/bin:{os.environ['PATH']}"
# The name of every model that vLLM serves.
VLLM_MODEL = "small"
# The context window of these models.
WINDOW_TOKENS = 1_024
START_SECONDS_MAX = 600


def send(url: str, body: Any = None, headers: dict[str, str] | None = None) -> tuple[int, str]:
    """Posts a body, or gets the address without one. Returns the status, which is 0 without a connection, and the text."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"content-type": "application/json"} | (headers or {}))
    try:
        with urllib.request.urlopen(request, timeout=START_SECONDS_MAX) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except OSError as error:
        return 0, str(error)


def ask(url: str, body: Any = None, headers: dict[str, str] | None = None) -> Any:
    """Returns the JSON of an answer that must have the status 200."""
    status, text = send(url, body, headers)
    assert status == 200, f"{url}: {text[:1_000]}"
    return json.loads(text)


def events_in(text: str) -> list[Any]:
    """Returns the data of server-sent events."""
    return [json.loads(data) for data in re.findall(r"^data: (\{.*)$", text, re.MULTILINE)]


def metric(url: str, name: str, label: str = "", headers: dict[str, str] | None = None) -> float:
    """Returns the sum of the series of a metric whose labels contain `label`."""
    status, text = send(f"{url}/metrics", headers=headers)
    assert status == 200, text
    series = [line for line in text.splitlines() if re.match(f"{name}[{{ ]", line) and label in line]
    return sum(float(line.split()[-1]) for line in series)


@contextmanager
def serve(command: list[Any], ready_url: str, log: Path, **variables: str) -> Iterator[None]:
    """Starts a server, waits until it is ready, and kills it with its child processes at the end."""
    with log.open("w") as file:
        server = subprocess.Popen(command, env=os.environ | variables, stdout=file, stderr=file, start_new_session=True)

    def is_ready() -> bool:
        assert server.poll() is None, log.read_text()[-4_000:]
        return send(ready_url)[0] == 200

    try:
        until(is_ready, START_SECONDS_MAX)
        yield
    finally:
        if server.poll() is None:
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()


@contextmanager
def serve_gateway(engine: str, folder: Path, *flags: Any) -> Iterator[str]:
    """Starts a gateway in front of an engine, and returns its address. It logs to `gateway.log` in the folder."""
    listen = f"127.0.0.1:{free_port()}"
    command = [BINARIES / "hearth-gateway", "--engine", f"one={engine}", "--listen", listen, *flags]
    with serve(command, f"http://{listen}/ready", folder / "gateway.log"):
        yield f"http://{listen}"


@contextmanager
def serve_vllm(model: Path, *flags: str) -> Iterator[str]:
    """Starts vLLM in float32, in which answers do not depend on the cache, and returns its address."""
    port = free_port()
    command = [VLLM_DIR / "venv/bin/vllm", "serve", model, "--port", str(port), "--served-model-name", VLLM_MODEL, *flags]
    command += ["--dtype", "float32", "--enforce-eager", "--max-num-seqs", "4", "--max-model-len", str(WINDOW_TOKENS)]
    command += ["--enable-prompt-tokens-details", "--enable-auto-tool-choice", "--tool-call-parser", "hermes"]
    # One thread suffices for these models, and several wait for each other on a busy machine.
    variables = {"OMP_NUM_THREADS": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind", "VLLM_NO_USAGE_STATS": "1"}
    with serve(command, f"http://127.0.0.1:{port}/health", model.parent / "vllm.log", **variables):
        yield f"http://127.0.0.1:{port}"


def write_model(folder: Path, *arguments: str) -> Path:
    """Runs `setup/models.py`, which needs the packages of vLLM."""
    subprocess.run([VLLM_DIR / "venv/bin/python", Path(__file__).parent / "setup/models.py", folder, *arguments], check=True)
    return folder


@contextmanager
def serve_vllm_with_hearth(folder: Path, node_bytes: int, *flags: str) -> Iterator[tuple[list[Node], str]]:
    """Starts three nodes without disks, and a vLLM with the tiny model and Hearth's connector. Returns them and its address."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HEARTH_SOCKET_DIR", str(folder))
        with running_cluster(3, BINARIES / "hearthd", folder, host_capacity=str(node_bytes), nvme_capacity="0") as nodes:
            command = [BINARIES / "hearth", "--addr", nodes[0].addr, "engine-config", "vllm", "-o", "json"]
            config = json.loads(subprocess.check_output(command))
            # A load that misses its deadline on a busy machine would look like an eviction.
            config["kv_transfer_config"]["kv_connector_extra_config"] |= {"lookup_timeout_ms": 10_000, "load_timeout_ms": 10_000}
            for name, value in config.items():
                flags += (f"--{name.replace('_', '-')}", value if isinstance(value, str) else json.dumps(value))
            with serve_vllm(write_model(folder / "model", "tiny"), "--load-format", "dummy", *flags) as vllm:
                yield nodes, vllm


@pytest.fixture(scope="session")
def vllm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of vLLM with SmolLM2. `RUNNING_VLLM` names one that was started in this way, which saves a minute."""
    if url := os.environ.get("RUNNING_VLLM"):
        yield url
        return
    model = write_model(tmp_path_factory.mktemp("vllm") / "model", "small")
    flags = ["--reasoning-parser", "qwen3", "--trust-request-chat-template", "--kv-cache-memory-bytes", str(256 << 20)]
    with serve_vllm(model, *flags) as url:
        yield url


def copy_tokenizer(vllm: str, folder: Path, template: str) -> None:
    """Writes the tokenizer of an engine with another template."""
    model_folder = ask(f"{vllm}/v1/models")["data"][0]["root"]
    shutil.copytree(model_folder, folder, ignore=shutil.ignore_patterns("*.safetensors"))
    (folder / "chat_template.jinja").write_text(template)


class Scripted(NamedTuple):
    """The addresses of a gateway and of the scripted engine behind it."""

    url: str
    engine: str


@contextmanager
def serve_scripted(folder: Path, steps: list[dict[str, Any]], *flags: str, window_tokens: int = 0) -> Iterator[Scripted]:
    """`steps` are the tools that the engine calls one after the other: their arguments by their names.

    With `window_tokens`, the engine uses the tokenizer and the template in the folder.
    """
    (folder / "steps.jsonl").write_text("\n".join(map(json.dumps, steps)))
    port = free_port()
    engine = f"http://127.0.0.1:{port}"
    command = [BINARIES / "examples/scripted_engine", str(port), folder, folder / "steps.jsonl"]
    command += [str(window_tokens)] if window_tokens else []
    with serve(command, f"{engine}/v1/models", folder / "engine.log"), serve_gateway(engine, folder, *flags) as url:
        yield Scripted(url, engine)


@contextmanager
def serve_proxy(answer: Callable[[str, Any], tuple[int, str]]) -> Iterator[str]:
    """Starts an engine in this process, and returns its address. `answer` receives the path and the body of each request."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            content = self.rfile.read(int(self.headers["content-length"] or 0))
            body = json.loads(content) if content else None
            status, text = answer(self.path, body)
            self.send_response(status)
            self.end_headers()
            self.wfile.write(text.encode())

        do_GET = do_POST

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
