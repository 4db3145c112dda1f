"""One node with TLS, a tenant's two SGLang servers that use it, and a server without a store whose answers are the reference."""

import json
import os
import random
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from server import ANSWER_SECONDS_MAX, MODEL, PAGE_TOKENS, Completion, Server, is_ready
from text_model import write_model

from hearth_testkit import Certificates, free_port, start_node, until

STORED_TOKENS = 8 * PAGE_TOKENS
"""The complete pages of a prompt. SGLang loads nothing for fewer than 256 tokens."""
PROMPT_TOKENS = STORED_TOKENS + 20
"""The prompt and its answer end in the same incomplete page."""
LONG_DEADLINES = {"lookup_timeout_ms": 10_000, "load_timeout_ms": 10_000, "prefetch_timeout_base": 20}
LOGPROB_TOLERANCE = 1e-3
"""Allows for rounding, which depends on the number of tokens that a step computes."""


class Deployment:
    """Owns the node, the servers and the files of the models. Each server reads its own copy of the model."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._binaries = Path(os.environ["HEARTHD"]).parent
        self.original_model = folder / "original"
        self.changed_model = folder / "changed"
        write_model(self.original_model, seed=1)
        write_model(self.changed_model, seed=2)
        self._certificates = Certificates(self._binaries / "hearth", folder / "certificates")
        options = {"host_capacity": "512MiB", "nvme_capacity": "0", "certificates": self._certificates}
        self.node = start_node(self._binaries / "hearthd", folder / "node", **options)
        self.reference = self._create_server("reference", [])
        """The server without a store."""
        self.first = self._create_server("first", self._engine_flags("first"))
        """Has exactly the flags of `hearth engine-config`. On a busy machine, its loads can miss their short deadlines."""
        self.second = self._create_server("second", with_long_deadlines(self._engine_flags("second")))
        """Waits long for its loads, so that its hits and its misses do not depend on the machine."""
        self.servers = {"reference": self.reference, "first": self.first, "second": self.second}

    def start(self) -> None:
        """Starts the servers, and waits until they are ready."""
        for server in self.servers.values():
            server.start()
        for server in self.servers.values():
            server.wait()

    def kill(self) -> None:
        """Kills all processes."""
        for server in self.servers.values():
            server.kill()
        self.node.kill()

    def check_answer(self, server: Server, prompt: list[int]) -> Completion:
        """Sends a prompt, checks that the server without a store gives the same answer, and returns the answer."""
        answer = server.complete(prompt)
        self.reference.flush()
        expected = self.reference.complete(prompt)
        assert answer.tokens == expected.tokens
        assert answer.logprobs == pytest.approx(expected.logprobs, abs=LOGPROB_TOLERANCE)
        return answer

    def check_computed(self, server: Server, prompt: list[int]) -> Completion:
        """Checks that a server computes the whole prompt, and that its answer is right."""
        answer = self.check_answer(server, prompt)
        assert answer.own_tokens == 0
        assert answer.loaded_tokens == 0
        return answer

    def check_loaded(self, server: Server, prompt: list[int]) -> Completion:
        """Checks that a server takes all complete pages of a prompt from Hearth, and that its answer is right."""
        answer = self.check_answer(server, prompt)
        assert answer.own_tokens == 0
        assert answer.loaded_tokens == STORED_TOKENS
        return answer

    def store_new_prompt(self, server: Server) -> list[int]:
        """Lets a server compute a new prompt, and returns the prompt when Hearth has its pages."""
        prompt = new_prompt()
        self.check_computed(server, prompt)
        self.wait_until_stored(prompt)
        return prompt

    def wait_until_stored(self, prompt: list[int], weights_count: int = 1) -> None:
        """Waits until the router finds all complete pages of a prompt, for this number of different weights."""
        until(lambda: self._count_layouts_with(prompt) == weights_count)

    @contextmanager
    def stalled_node(self) -> Iterator[None]:
        """Suspends the node. Its connections stay open."""
        self.node.pause()
        try:
            yield
        finally:
            self.node.resume()

    @contextmanager
    def gateway(self, *instances: str) -> Iterator[str]:
        """Starts a gateway in front of the servers with these names, and returns its address."""
        listen = f"127.0.0.1:{free_port()}"
        command = [self._binaries / "hearth-gateway", "--listen", listen]
        command += ["--addr", self.node.addr, "--tls-dir", self._certificates.gateway]
        for instance in instances:
            command += ["--engine", f"{instance}={self.servers[instance].url}"]
        with (self._folder / "gateway.log").open("ab") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log)
        try:
            until(lambda: is_ready(f"http://{listen}/ready"), ANSWER_SECONDS_MAX)
            yield f"http://{listen}"
        finally:
            process.kill()
            process.wait()

    def run_hearth(self, *arguments: str) -> str:
        """Runs a command of `hearth` that must succeed, and returns its output."""
        command = [self._binaries / "hearth", "--addr", self.node.addr, "--tls-dir", self._certificates.engine, *arguments]
        result = subprocess.run(command, check=False, capture_output=True, text=True)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def _engine_flags(self, instance: str) -> list[str]:
        options = ["--instance", instance, "--run", "tests"]
        printed = self.run_hearth("engine-config", "sglang", *options)
        return shlex.split(printed.replace("\\\n", " "))

    def _create_server(self, name: str, flags: list[str]) -> Server:
        shutil.copytree(self.original_model, self._folder / name)
        return Server(self._folder / name, self._folder / f"{name}.log", *flags, HEARTH_TLS_DIR=str(self._certificates.engine))

    def _count_layouts_with(self, prompt: list[int]) -> int:
        layouts: list[dict[str, Any]] = self.node.lookup(MODEL, prompt).get("layouts", [])
        page_counts = [layout["cluster"]["disk_blocks"] for layout in layouts if layout["cluster"]]
        return page_counts.count(len(prompt) // PAGE_TOKENS)


def new_prompt() -> list[int]:
    """Returns a prompt that shares no page with another one."""
    return random.choices(range(2, 256), k=PROMPT_TOKENS)


def with_long_deadlines(flags: list[str]) -> list[str]:
    """Returns the flags of a server with `LONG_DEADLINES` in the configuration of its backend."""
    index = flags.index("--hicache-storage-backend-extra-config") + 1
    config = json.loads(flags[index]) | LONG_DEADLINES
    return [*flags[:index], json.dumps(config), *flags[index + 1 :]]
