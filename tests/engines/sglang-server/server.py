"""An SGLang server on the CPU, and the requests that the tests send to it."""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx

from hearth_testkit import free_port, until
from hearth_testkit.faulty_hook import HOOKS

MODEL = "served"
PAGE_TOKENS = 64
ANSWER_TOKENS = 8
START_SECONDS_MAX = 600
ANSWER_SECONDS_MAX = 60
ADMIN_KEY = "key-of-the-tests"
"""SGLang updates weights only for a client with this key."""
COMMON_FLAGS = (
    *("--served-model-name", MODEL, "--admin-api-key", ADMIN_KEY, "--page-size", str(PAGE_TOKENS)),
    *("--context-length", "4096", "--max-total-tokens", "8192", "--enable-cache-report", "--enable-metrics"),
    # In float32, an answer does not depend on which part of its prompt was cached.
    *("--device", "cpu", "--attention-backend", "torch_native", "--dtype", "float32"),
    # The shim has the copies for this arrangement of host memory, which published recipes use.
    *("--hicache-io-backend", "direct", "--hicache-mem-layout", "page_first_direct"),
    # Otherwise each idle scheduler occupies a processor.
    "--sleep-on-idle",
    *("--forward-hooks", json.dumps(HOOKS)),
)


@dataclass
class Completion:
    """The answer to a prompt, and the sources of the prompt's tokens as SGLang reports them."""

    tokens: list[int]
    logprobs: list[float]
    own_tokens: int
    """The tokens from the engine's own caches, on the device and in host memory."""
    loaded_tokens: int
    """The tokens from the storage backend."""


class Server:
    """`sglang serve` under the shim. Owns the server's processes, and keeps its port and its log over restarts."""

    def __init__(self, model: Path, log: Path, *flags: str, **variables: str) -> None:
        port = free_port()
        self.url = f"http://127.0.0.1:{port}"
        self.model = model
        self._log = log
        self._variables = variables
        shim = Path(__file__).with_name("cpu_shim.py")
        self._command = [sys.executable, shim, "serve", model, "--port", str(port), *COMMON_FLAGS, *flags]
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Starts the server without waiting."""
        # One thread suffices for the model, and several wait for each other on a busy machine.
        variables = os.environ | {"OMP_NUM_THREADS": "1"} | self._variables
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(self._command, env=variables, stdout=log, stderr=log, start_new_session=True)

    def wait(self) -> None:
        """Waits until the server is ready."""
        until(self._is_ready, START_SECONDS_MAX)

    def kill(self) -> None:
        """Kills the server with its scheduler and its detokenizer."""
        if self._process is None:
            return
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._process = None

    def complete(self, prompt: list[int]) -> Completion:
        """Continues a prompt with the most probable tokens."""
        sampling = {"temperature": 0, "max_new_tokens": ANSWER_TOKENS, "ignore_eos": True}
        answer = self.post("generate", input_ids=prompt, sampling_params=sampling, return_logprob=True)
        details = answer["meta_info"]
        loaded_tokens = (details.get("cached_tokens_details") or {}).get("storage", 0)
        return Completion(
            tokens=answer["output_ids"],
            logprobs=[logprob for logprob, *_ in details["output_token_logprobs"]],
            own_tokens=details["cached_tokens"] - loaded_tokens,
            loaded_tokens=loaded_tokens,
        )

    def flush(self) -> None:
        """Empties the engine's own caches. SGLang refuses this while it has requests or transfers."""
        until(lambda: self._send("flush_cache").is_success, ANSWER_SECONDS_MAX)

    def update_weights(self, model: Path, *, flush_cache: bool = True) -> None:
        """Replaces the weights with those in a folder."""
        self.post("update_weights_from_disk", model_path=str(model), flush_cache=flush_cache)

    def cached_tokens(self, source: str) -> int:
        """Returns SGLang's counter of the prompt tokens from a source: `device`, `host` or `storage`."""
        total = 0
        for line in httpx.get(f"{self.url}/metrics", timeout=ANSWER_SECONDS_MAX).text.splitlines():
            if line.startswith("sglang:cached_tokens_total{") and f'cache_source="{source}"' in line:
                total += int(float(line.split()[-1]))
        return total

    def post(self, path: str, **body: Any) -> Any:
        """Sends a request that must succeed, and returns the JSON of its response."""
        response = self._send(path, **body)
        assert response.is_success, response.text
        return response.json()

    def _send(self, path: str, **body: Any) -> httpx.Response:
        headers = {"authorization": f"Bearer {ADMIN_KEY}"}
        return httpx.post(f"{self.url}/{path}", json=body, headers=headers, timeout=ANSWER_SECONDS_MAX)

    def _is_ready(self) -> bool:
        assert self._process is not None and self._process.poll() is None, self._log.read_text()[-4_000:]
        return is_ready(f"{self.url}/health")


def is_ready(url: str) -> bool:
    """Returns whether a server listens and answers a readiness probe with success."""
    try:
        # Without TLS there are no certificates to verify, and loading them for each probe would slow the server's start.
        return httpx.get(url, timeout=ANSWER_SECONDS_MAX, verify=False).is_success
    except httpx.TransportError:
        return False
