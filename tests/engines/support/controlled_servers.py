"""The control calls of `control_scenarios.py`, and the HTTP requests of which they consist in each engine."""

from abc import ABC, abstractmethod
from collections import Counter
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import Any, ClassVar

import httpx

from hearth_testkit import until

ANSWER_TOKENS = 3
REQUEST_SECONDS_MAX = 90


class Call(Enum):
    """What an operator or a trainer asks of an engine. Each call ends with a running engine."""

    PAUSE_AND_ABORT = auto()
    PAUSE_AND_WAIT = auto()
    PAUSE_AND_PREEMPT = auto()
    PAUSE_IN_PLACE = auto()
    FLUSH = auto()
    FLUSH_WITH_REQUESTS = auto()
    SLEEP = auto()
    RELEASE_CACHE = auto()
    UPDATE = auto()
    UPDATE_IN_PAUSE = auto()

    @property
    def is_update(self) -> bool:
        return self in (Call.UPDATE, Call.UPDATE_IN_PAUSE)

    @property
    def needs_idle_engine(self) -> bool:
        """Whether the caller first waits for its answers. Their saves may still be in flight."""
        return self in (Call.FLUSH, Call.UPDATE)

    @property
    def may_drop_requests(self) -> bool:
        """Whether the engine aborts its requests, or refuses new ones."""
        return self in (Call.PAUSE_AND_ABORT, Call.PAUSE_AND_WAIT, Call.SLEEP)


@dataclass(frozen=True)
class Question:
    """A prompt. With a new salt it has new blocks, and the same answer."""

    prompt: tuple[int, ...]
    salt: str


@dataclass(frozen=True)
class Answer:
    """The result of a request, which has fewer tokens or none if the engine has dropped it."""

    logprobs: list[float]
    cached_tokens: int = 0


class ControlledServer(ABC):
    """A client of a running server."""

    calls: ClassVar[dict[Call, list[str]]]
    """The paths that each call posts to. A call that the engine lacks has no entry."""
    checkpoint: Path
    """The weights that the next update loads."""

    def __init__(self, url: str, admin_key: str = "unused") -> None:
        headers = {"authorization": f"Bearer {admin_key}", "connection": "close"}
        self._http = httpx.Client(base_url=url, headers=headers, timeout=REQUEST_SECONDS_MAX)

    @abstractmethod
    def ask(self, question: Question) -> Answer:
        """Continues a prompt with the most probable tokens."""

    def make_call(self, call: Call) -> Counter[str]:
        """Posts once to each path of a call, and counts those that fail."""
        failures: Counter[str] = Counter()
        for path in self.calls[call]:
            if not self._post(path):
                failures[path] += 1
        return failures

    def use_checkpoint(self, checkpoint: Path) -> None:
        """Replaces the weights of an idle engine."""
        self.checkpoint = checkpoint
        until(lambda: not self.make_call(Call.UPDATE))

    def empty_caches(self) -> None:
        """Empties the caches of an idle engine, and leaves Hearth's blocks valid."""
        until(lambda: not self.make_call(Call.PAUSE_AND_ABORT))

    @abstractmethod
    def _post(self, path: str) -> bool:
        """Sends one request of a call, and returns whether it has succeeded."""


class ControlledVllm(ControlledServer):
    """`vllm serve` with `VLLM_SERVER_DEV_MODE`."""

    calls: ClassVar = {
        Call.PAUSE_AND_ABORT: ["pause?mode=abort", "resume"],
        Call.PAUSE_AND_WAIT: ["pause?mode=wait", "resume"],
        Call.PAUSE_AND_PREEMPT: ["pause?mode=keep", "resume"],
        Call.PAUSE_IN_PLACE: ["pause?mode=keep&clear_cache=false", "resume"],
        Call.FLUSH: ["reset_prefix_cache?reset_external=true"],
        # The `OffloadingConnector` of 0.32 ends the engine if a preempted request loads from host memory at once (vLLM #57810).
        Call.FLUSH_WITH_REQUESTS: ["reset_prefix_cache?reset_running_requests=true&reset_external=true"],
        Call.SLEEP: ["sleep?level=1", "wake_up"],
        Call.RELEASE_CACHE: ["pause?mode=keep&clear_cache=false", "release_kv_cache_memory", "wake_up", "resume"],
        Call.UPDATE: ["collective_rpc", "reset_prefix_cache?reset_external=true"],
        Call.UPDATE_IN_PAUSE: ["pause?mode=keep", "collective_rpc", "resume"],
    }

    def ask(self, question: Question) -> Answer:
        sampling = {"max_tokens": ANSWER_TOKENS, "temperature": 0, "ignore_eos": True, "logprobs": 0}
        response = self._http.post("v1/completions", json={"prompt": question.prompt, "cache_salt": question.salt, **sampling})
        if not response.is_success:
            return Answer([])
        answer = response.json()
        details = answer["usage"].get("prompt_tokens_details") or {}
        return Answer(answer["choices"][0]["logprobs"]["token_logprobs"], details.get("cached_tokens") or 0)

    def _post(self, path: str) -> bool:
        body = None
        if path == "collective_rpc":
            body = {"method": "reload_weights", "kwargs": {"weights_path": str(self.checkpoint)}}
        response = self._http.post(path, json=body)
        if response.is_success and path.startswith("reset_prefix_cache"):
            return response.json()["success"]
        return response.is_success


class ControlledSglang(ControlledServer):
    """`sglang serve`. Its pauses do not empty the cache, so a flush follows them."""

    calls: ClassVar = {
        Call.PAUSE_AND_ABORT: ["pause_generation?mode=abort", "flush_cache", "continue_generation"],
        Call.PAUSE_AND_PREEMPT: ["pause_generation?mode=retract", "flush_cache", "continue_generation"],
        Call.PAUSE_IN_PLACE: ["pause_generation?mode=in_place", "continue_generation"],
        Call.FLUSH: ["flush_cache"],
        Call.FLUSH_WITH_REQUESTS: ["flush_cache?timeout=60"],
        Call.RELEASE_CACHE: [
            *("pause_generation?mode=retract", "release_memory_occupation"),
            *("resume_memory_occupation", "continue_generation"),
        ],
        Call.UPDATE: ["update_weights_from_disk"],
        Call.UPDATE_IN_PAUSE: ["pause_generation?mode=retract", "update_weights_from_disk", "continue_generation"],
    }

    def ask(self, question: Question) -> Answer:
        sampling = {"max_new_tokens": ANSWER_TOKENS, "temperature": 0, "ignore_eos": True}
        body = {"input_ids": question.prompt, "cache_salt": question.salt, "sampling_params": sampling, "return_logprob": True}
        response = self._http.post("generate", json=body)
        if not response.is_success:
            return Answer([])
        details = response.json()["meta_info"]
        logprobs = [logprob for logprob, *_ in details.get("output_token_logprobs", [])]
        if details["finish_reason"]["type"] == "abort":
            return Answer([])
        return Answer(logprobs, details["cached_tokens"])

    def _post(self, path: str) -> bool:
        # SGLang reads the mode of a pause from the body.
        body: dict[str, Any] = dict(httpx.URL(path).params)
        if path == "update_weights_from_disk":
            body["model_path"] = str(self.checkpoint)
        elif path.endswith("memory_occupation"):
            body["tags"] = ["kv_cache"]
        return self._http.post(path, json=body).is_success
