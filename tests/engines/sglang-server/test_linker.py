"""A server with `HearthLinker` gives the same answer whether it loads a prompt or computes it.

On a CPU the linker takes the portable path. One server serves all tests, and a flush makes it depend on Hearth.
"""

import json
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest
from deployment import LOGPROB_TOLERANCE, STORED_TOKENS, new_prompt
from server import ANSWER_SECONDS_MAX, MODEL, PAGE_TOKENS, Completion, Server
from text_model import write_model

from hearth_testkit import Node, start_node, until

SEGMENT_TOKENS = 256


@dataclass
class LinkedServer:
    """A server, its node, and a second checkpoint."""

    server: Server
    node: Node
    changed_model: Path

    def store(self, prompt: list[int]) -> Completion:
        """Lets the server compute a whole prompt, and returns the answer when Hearth has all of its segments."""
        self.server.flush()
        answer = self.server.complete(prompt)
        assert answer.own_tokens == answer.loaded_tokens == 0
        until(lambda: self.node.stored_tokens(MODEL, prompt) == len(prompt) // SEGMENT_TOKENS * SEGMENT_TOKENS)
        self.server.flush()
        return answer

    def check_answer(self, prompt: list[int], expected: Completion) -> Completion:
        """Sends a prompt, checks that the answer is the expected one, and returns it."""
        answer = self.server.complete(prompt)
        assert answer.tokens == expected.tokens
        assert answer.logprobs == pytest.approx(expected.logprobs, abs=LOGPROB_TOLERANCE)
        return answer


@pytest.fixture(scope="module")
def linked(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LinkedServer]:
    folder = tmp_path_factory.mktemp("linked")
    write_model(folder / "original", seed=1)
    write_model(folder / "changed", seed=2)
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("HEARTH_SOCKET_DIR", str(folder))
        environment.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        node = start_node(Path(os.environ["HEARTHD"]), folder / "node", nvme_capacity="0")
        # With long deadlines, hits do not depend on the machine.
        settings = {"addr": node.addr, "staging_bytes": 64 << 20, "lookup_timeout_ms": 3_000, "load_timeout_ms": 10_000}
        config = {
            "linker": "HearthLinker",
            "linker_module_path": "hearth.sglang",
            "linker_extra_config": settings,
            "prefetch_policy": "wait_complete",
        }
        flags = [
            "--enable-unified-cache-external-linker",
            *("--unified-cache-external-linker-backend", "dynamic"),
            *("--unified-cache-external-linker-config", json.dumps(config)),
            # Each step then ends inside a segment.
            *("--chunked-prefill-size", str(3 * PAGE_TOKENS)),
        ]
        server = Server(folder / "original", folder / "server.log", *flags)
        try:
            server.start()
            server.wait()
            yield LinkedServer(server, node, folder / "changed")
        finally:
            server.kill()
            node.kill()


def test_a_prompt_is_loaded_after_a_flush(linked: LinkedServer):
    prompt = new_prompt()
    computed = linked.store(prompt)
    assert linked.check_answer(prompt, computed).loaded_tokens == STORED_TOKENS
    until(lambda: linked.node.models()[MODEL]["tokens"]["hearth"] >= STORED_TOKENS)


def test_a_load_continues_a_prefix_that_ends_inside_a_segment(linked: LinkedServer):
    prompt = new_prompt()
    computed = linked.store(prompt)
    linked.server.complete(prompt[: PAGE_TOKENS + 10])
    answer = linked.check_answer(prompt, computed)
    assert answer.own_tokens == PAGE_TOKENS
    assert answer.loaded_tokens == STORED_TOKENS - PAGE_TOKENS


def test_twelve_requests_with_one_prefix_load_it_once(linked: LinkedServer):
    prompt = new_prompt()
    computed = linked.store(prompt)
    with ThreadPoolExecutor(12) as threads:
        answers = list(threads.map(linked.check_answer, [prompt] * 12, [computed] * 12))
    assert sum(answer.loaded_tokens for answer in answers) == STORED_TOKENS
    assert all(answer.own_tokens + answer.loaded_tokens >= STORED_TOKENS for answer in answers)


def test_a_prompt_is_computed_while_the_node_stalls_and_loaded_afterwards(linked: LinkedServer):
    prompt = new_prompt()
    computed = linked.store(prompt)
    linked.node.pause()
    try:
        assert linked.check_answer(prompt, computed).loaded_tokens == 0
        linked.server.flush()
    finally:
        linked.node.resume()

    def is_loaded() -> bool:
        linked.server.flush()
        return linked.check_answer(prompt, computed).loaded_tokens == STORED_TOKENS

    # Waits for the recovery: the circuit breaker admits calls in steps.
    until(is_loaded)


def test_only_the_pages_of_the_current_weights_are_loaded(linked: LinkedServer):
    server, prompt = linked.server, new_prompt()
    original = linked.store(prompt)
    server.update_weights(linked.changed_model)
    try:
        changed = server.complete(prompt)
        assert changed.loaded_tokens == 0
        assert changed.tokens != original.tokens
        server.flush()
    finally:
        server.update_weights(server.model)
    assert linked.check_answer(prompt, original).loaded_tokens == STORED_TOKENS


def test_a_paused_engine_can_be_flushed(linked: LinkedServer):
    """The pause returns the running request to the queue, where it starts a lookup. Training does this before each update."""
    server, prompt = linked.server, new_prompt()
    server.flush()
    sampling = {"temperature": 0, "max_new_tokens": 3_000, "ignore_eos": True}
    # The answer soon completes a segment, which is not in the engine's own cache after the retraction.
    body = {"input_ids": prompt[: SEGMENT_TOKENS - 2], "sampling_params": sampling, "stream": True}
    with httpx.stream("POST", f"{server.url}/generate", json=body, timeout=ANSWER_SECONDS_MAX) as response:
        events = filter(None, response.iter_lines())
        for _ in range(8):
            next(events)
        server.post("pause_generation", mode="retract")
        try:
            server.flush()
        finally:
            server.post("continue_generation")
        assert next(events)
