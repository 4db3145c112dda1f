"""Dynamo's frontend and two vLLM workers, started as their users start them. They find each other through a folder."""

import json
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx

from hearth_testkit import Node, free_events_port, free_port

MODEL = "served"
WORKERS = 2
ANSWER_TOKENS = 12
START_SECONDS_MAX = 600
ANSWER_SECONDS_MAX = 120


@dataclass
class Completion:
    """The answer to a prompt."""

    tokens: list[int]
    cached_tokens: int


def run_hearth(node: Node, *arguments: str) -> str:
    """Returns the output of the program `hearth`, which is beside the `hearthd` at the path in `HEARTHD`."""
    command = [Path(os.environ["HEARTHD"]).with_name("hearth"), "--addr", node.addr, *arguments]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


class Deployment:
    """The processes of Dynamo. Their logs are in `folder`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._port = free_port()
        self.url = f"http://127.0.0.1:{self._port}"
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._environment = os.environ | {
            "DYN_DISCOVERY_BACKEND": "file",
            "DYN_FILE_KV": str(folder / "discovery"),
            "DYN_VLLM_ENABLE_INFERENCE_V1_GENERATE": "1",
            "HF_HUB_OFFLINE": "1",
            # For the substitutes of a GPU that a test names in `engine_flags`.
            "PYTHONPATH": f"{os.environ['PYTHONPATH']}:{Path(__file__).parents[1]}/vllm/support",
            "VLLM_CPU_KVCACHE_SPACE": "1",
        }
        self.workers: list[int] = []
        """Dynamo's ids of the workers."""

    def start(self, model: Path, node: Node, *settings: str, engine_flags: Sequence[str] = ()) -> None:
        """Starts all processes, and waits until the frontend serves the model with all workers. `settings` are Hearth's."""
        self._spawn("frontend", "dynamo.frontend", "--router-mode", "kv", "--http-port", str(self._port))
        for index in range(WORKERS):
            events_port = free_events_port()
            flags = run_hearth(node, "engine-config", "dynamo", "--kv-events-port", str(events_port), *settings)
            options = ["--model", str(model), "--served-model-name", MODEL, *shlex.split(flags.replace("\\\n", " "))]
            # The rest is not about Hearth: a small engine.
            options += ["--max-model-len", "8192", "--max-num-seqs", "4", "--block-size", "32", "--enforce-eager"]
            self._spawn(f"worker-{index}", "dynamo.vllm", *options, "--dtype", "float32", *engine_flags)
        end = time.monotonic() + START_SECONDS_MAX
        while not self._is_ready():
            for name, process in self._processes.items():
                assert process.poll() is None, f"{name} has ended: {self._log(name).read_text()[-4_000:]}"
            assert time.monotonic() < end, f"Dynamo is not ready: see the logs in {self._folder}"
            time.sleep(0.5)

    def complete(self, prompt: list[int], worker: int) -> Completion:
        """Continues a prompt on a worker, through the frontend."""
        answer = self.post_completion(prompt, worker)
        assert answer.is_success, answer.text
        body = answer.json()
        return Completion(body["nvext"]["completion_token_ids"], body["usage"]["prompt_tokens_details"]["cached_tokens"])

    def post_completion(self, prompt: list[int], worker: int, **fields: Any) -> httpx.Response:
        """Sends a prompt to the frontend's route for OpenAI's completions. `fields` are added to the request."""
        request = {"model": MODEL, "prompt": prompt, "max_tokens": ANSWER_TOKENS, "temperature": 0, "ignore_eos": True}
        request["nvext"] = {"extra_fields": ["completion_token_ids"]}
        headers = {"x-dynamo-worker-instance-id": str(worker)}
        return httpx.post(f"{self.url}/v1/completions", json=request | fields, headers=headers, timeout=ANSWER_SECONDS_MAX)

    def read_credited_share(self, prompt: list[int]) -> float:
        """Lets the router choose a worker for a prompt, and returns the share of the prompt that it expects there."""
        request = {"model": MODEL, "prompt": prompt, "max_tokens": 1, "nvext": {"extra_fields": ["timing"]}}
        answer = httpx.post(f"{self.url}/v1/completions", json=request, timeout=ANSWER_SECONDS_MAX)
        assert answer.is_success, answer.text
        return answer.json()["nvext"]["timing"]["kv_hit_rate"]

    def generate(self, prompt: list[int], kv_hint: dict[str, Any]) -> None:
        """Sends a prompt with hints to the frontend's route for vLLM's own requests. Dynamo's router chooses the worker."""
        request = {"model": MODEL, "token_ids": prompt, "sampling_params": {"max_tokens": 1}}
        request["kv_transfer_params"] = {"kv_hint": kv_hint}
        answer = httpx.post(f"{self.url}/inference/v1/generate", json=request, timeout=ANSWER_SECONDS_MAX)
        assert answer.is_success, answer.text

    def send_to_worker(self, prompt: list[int], kv_hint: dict[str, Any]) -> None:
        """Sends a prompt with hints to the endpoint of a worker, as a router of Dynamo does."""
        request = {"model": MODEL, "token_ids": prompt, "stop_conditions": {"max_tokens": 1}, "kv_hint": kv_hint}
        # Dynamo's runtime reads its settings from the environment, and a process can create it only once.
        command = [sys.executable, Path(__file__).with_name("call_worker.py"), json.dumps(request)]
        subprocess.run(command, env=self._environment, check=True, timeout=ANSWER_SECONDS_MAX)

    def stop(self) -> None:
        """Stops all processes."""
        for process in self._processes.values():
            # A worker has child processes.
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def _spawn(self, name: str, module: str, *options: str) -> None:
        with self._log(name).open("wb") as log:
            command = [sys.executable, "-m", module, *options]
            self._processes[name] = subprocess.Popen(command, env=self._environment, stdout=log, stderr=log, process_group=0)

    def _log(self, name: str) -> Path:
        return self._folder / f"{name}.log"

    def _is_ready(self) -> bool:
        try:
            instances = httpx.get(f"{self.url}/health").json().get("instances", [])
        except httpx.TransportError:
            return False
        self.workers = [each["instance_id"] for each in instances if each["endpoint"] == "generate"]
        return len(self.workers) == WORKERS and all(self.post_completion([3, 4, 5], worker).is_success for worker in self.workers)
