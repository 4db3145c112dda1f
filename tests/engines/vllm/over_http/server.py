"""A vLLM server that is started as its users start it."""

import base64
import io
import os
import shlex
import signal
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
from PIL import Image

from hearth_testkit import free_port

START_SECONDS_MAX = 600
ANSWER_TOKENS = 12


@dataclass
class Completion:
    """The answer to a prompt."""

    tokens: list[int]
    cached_tokens: int
    transfer: dict[str, Any] | None
    """The parameters with which a decode engine receives the prompt's blocks."""


class Server:
    """`vllm serve` with the flags that `hearth engine-config` prints."""

    def __init__(self, model: Path, log: Path, flags: str, *options: str, **environment: str) -> None:
        port = free_port()
        self.url = f"http://127.0.0.1:{port}"
        script = Path(sys.executable).with_name("vllm")
        command = [script, "serve", model, "--port", str(port), *shlex.split(flags)]
        # The rest is not about Hearth: a small engine that reports how many tokens it had cached.
        command += ["--max-model-len", "8192", "--max-num-seqs", "4", "--block-size", "32", "--enforce-eager"]
        command += ["--enable-prompt-tokens-details", "--dtype", "float32", *options]
        self.log = log
        settings = {"VLLM_CPU_KVCACHE_SPACE": "1", "VLLM_NO_USAGE_STATS": "1", "HF_HUB_OFFLINE": "1"}
        with log.open("wb") as file:
            variables = os.environ | settings | environment
            self._process = subprocess.Popen(command, env=variables, stdout=file, stderr=file, start_new_session=True)

    def wait(self) -> None:
        """Waits until the server is ready."""
        end = time.monotonic() + START_SECONDS_MAX
        while True:
            try:
                if httpx.get(f"{self.url}/health").is_success:
                    return
            except httpx.TransportError:
                pass
            assert self._process.poll() is None and time.monotonic() < end, self.log.read_text()[-4_000:]
            time.sleep(0.5)

    def chat(
        self, text: str, image: Image.Image | None = None, uuid: str | None = None, key: str = "none", **options: Any
    ) -> tuple[str, float]:
        """Sends a message with an API `key`. Returns the answer, and the part of the prompt that was cached."""
        content: list[dict[str, Any]] = [{"type": "text", "text": text}]
        if image:
            file = io.BytesIO()
            image.save(file, "PNG")
            url = f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"
            content.append({"type": "image_url", "image_url": {"url": url}, "uuid": uuid})
            content.append({"type": "text", "text": text})
        request = {
            "messages": [{"role": "user", "content": content}],
            "max_tokens": ANSWER_TOKENS,
            "temperature": 0,
            "ignore_eos": True,
            **options,
        }
        answer = httpx.post(
            f"{self.url}/v1/chat/completions", json=request, headers={"x-api-key": key}, timeout=START_SECONDS_MAX
        )
        assert answer.is_success, answer.text
        usage = answer.json()["usage"]
        cached = (usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0
        return answer.json()["choices"][0]["message"]["content"], cached / usage["prompt_tokens"]

    def post(self, path: str, **body: Any) -> Any:
        """Sends a request that must succeed, and returns the JSON of its response, if it has any."""
        answer = httpx.post(f"{self.url}/{path}", json=body, timeout=START_SECONDS_MAX)
        assert answer.is_success, answer.text
        return answer.json() if answer.content else None

    def complete(self, prompt: list[int], **options: Any) -> Completion:
        """Continues a prompt of token ids."""
        request = {"max_tokens": ANSWER_TOKENS, "temperature": 0, "ignore_eos": True, "return_token_ids": True} | options
        answer = self.post("v1/completions", prompt=prompt, **request)
        cached = (answer["usage"].get("prompt_tokens_details") or {}).get("cached_tokens") or 0
        return Completion(answer["choices"][0]["token_ids"], cached, answer.get("kv_transfer_params"))

    def counter(self, name: str, label: str = "") -> float:
        """Returns the sum of a metric over all its series, or over those with a `label` such as `engine="0"`."""
        metrics = httpx.get(f"{self.url}/metrics").text.splitlines()
        return sum(float(line.split()[-1]) for line in metrics if line.startswith(f"vllm:{name}{{") and label in line)

    def wait_until_saved(self) -> None:
        """Waits until the number of saved blocks does not change any more."""
        before = -1
        saved = 0
        while saved != before:
            time.sleep(1)
            # An idle engine reports its saves in its next step.
            self.complete([3, 4, 5], max_tokens=2)
            before = saved
            saved = self.counter("hearth_saved_blocks_total")
        assert saved, self.log.read_text()[-4_000:]

    def end(self) -> None:
        """Stops the server normally."""
        self._process.terminate()
        self._process.wait(START_SECONDS_MAX)

    def kill(self) -> None:
        """Kills the server with its engine core and its workers, which would otherwise keep their memory."""
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
