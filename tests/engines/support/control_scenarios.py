"""The scenarios in which an engine's control calls must work as they do without Hearth (INV-HARMLESS, INV-SAME).

The suite of each adapter runs them with a real server. A server without Hearth supplies the right answers, and receives the same
calls under the same traffic.
"""

import os
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from pathlib import Path

import pytest
from controlled_servers import Call, ControlledServer, Question
from text_model import write_model

from hearth_testkit import Node, until

NODE_STATES = "healthy", "frozen", "absent"
SETTINGS = {"lookup_timeout_ms": 1_000, "save_timeout_ms": 600_000}
"""The settings of each adapter. A call that waited for a save to a frozen node would exceed its time limit."""
UPDATE_COUNT = 20
PROMPT_COUNT = 3
PROMPT_TOKENS = 340
"""A prompt has one segment, and as many pages as SGLang needs for a load."""
LOGPROB_TOLERANCE = 1e-3
SEED = int(os.environ.get("SEED", "0"))


def for_each_scenario(server: type[ControlledServer]) -> pytest.MarkDecorator:
    """Gives a test the parameters `call` and `node_state`, for all calls that a kind of server has."""
    scenarios = [pytest.param(call, state, id=f"{call.name.lower()}-{state}") for state in NODE_STATES for call in server.calls]
    return pytest.mark.parametrize(("call", "node_state"), scenarios)


def write_checkpoints(folder: Path) -> list[Path]:
    """Writes a tiny model with three different weights."""
    checkpoints = [folder / str(seed) for seed in range(3)]
    for seed, checkpoint in enumerate(checkpoints):
        write_model(checkpoint, seed, layer_count=2)
    return checkpoints


class Scenarios:
    """Runs the scenarios with a server that uses `node`, and with the server `control` without Hearth."""

    def __init__(self, server: ControlledServer, control: ControlledServer, node: Node, checkpoints: list[Path]) -> None:
        """Records the right answers for each checkpoint, and leaves both servers with the first one."""
        self._server = server
        self._control = control
        self._node = node
        self._checkpoints = checkpoints
        self._random = random.Random(SEED)
        self._prompts = [tuple(self._random.choices(range(3, 256), k=PROMPT_TOKENS)) for _ in range(PROMPT_COUNT)]
        self._expected: dict[tuple[Path, tuple[int, ...]], list[float]] = {}
        for checkpoint in reversed(checkpoints):
            control.use_checkpoint(checkpoint)
            for question in self._new_questions():
                self._expected[checkpoint, question.prompt] = control.ask(question).logprobs
        for prompt in self._prompts:
            assert not _are_close(self._expected[checkpoints[0], prompt], self._expected[checkpoints[1], prompt])
        server.use_checkpoint(checkpoints[0])

    def check_call(self, call: Call, node_state: str) -> None:
        """Checks that one call succeeds under traffic, while the node is in one of `NODE_STATES`."""
        failures = self._run(self._server, call, self._stored_questions(), partial(self._node_in_state, node_state))
        if call in (Call.FLUSH, Call.FLUSH_WITH_REQUESTS):
            # After a reset of its external caches, vLLM shares nothing until files identify its weights.
            self._server.use_checkpoint(self._server.checkpoint)
        assert not failures, f"{failures}; without Hearth: {self._run(self._control, call, self._new_questions(), nullcontext)}"

    def check_updates(self) -> None:
        """Checks `UPDATE_COUNT` updates of the weights under traffic, during which the node freezes at random."""
        failures: Counter[str] = Counter()
        control_failures: Counter[str] = Counter()
        calls = [call for call in self._server.calls if call.is_update]
        # Each checkpoint returns several times, and then finds its blocks of these prompts in Hearth.
        repeated = self._stored_questions()
        for _ in range(UPDATE_COUNT):
            call = self._random.choice(calls)
            node_state = self._random.choice(["healthy", "frozen"])
            failures += self._run(self._server, call, repeated, partial(self._node_in_state, node_state))
            control_failures += self._run(self._control, call, repeated, nullcontext)
        print(f"SEED={SEED}: failed calls with Hearth: {dict(failures)}; without: {dict(control_failures)}")
        assert failures <= control_failures
        # The engine still uses Hearth.
        self._stored_questions()

    def _run(
        self, server: ControlledServer, call: Call, stored: list[Question], fault: Callable[[], AbstractContextManager[None]]
    ) -> Counter[str]:
        """Makes a call while requests load and save, checks the answers during and after it, and counts the failed paths."""
        former_checkpoint = server.checkpoint
        if call.is_update:
            server.checkpoint = self._random.choice([each for each in self._checkpoints if each != former_checkpoint])
        questions = self._new_questions() + stored
        self._random.shuffle(questions)

        with ThreadPoolExecutor(len(questions)) as threads:
            # The fault finds the first requests in their saves, and the others in their lookups and loads.
            answers = [threads.submit(server.ask, question) for question in questions[:PROMPT_COUNT]]
            wait(answers, return_when=FIRST_COMPLETED)
            answers += [threads.submit(server.ask, question) for question in questions[PROMPT_COUNT:]]
            time.sleep(self._random.uniform(0, 0.1))
            with fault():
                if call.needs_idle_engine:
                    wait(answers)
                failures = server.make_call(call)

            for question, answer in zip(questions, answers, strict=True):
                logprobs = answer.result().logprobs
                expected = [self._expected[each, question.prompt] for each in (former_checkpoint, server.checkpoint)]
                assert call.may_drop_requests or len(logprobs) == len(expected[0])
                # An answer may begin with the former weights, and continue with the new ones.
                checked = logprobs[:1] if call.is_update else logprobs
                assert any(_are_close(checked, each[: len(checked)]) for each in expected), f"{call}, {failures}"

            for question, answer in zip(questions, threads.map(server.ask, questions), strict=True):
                assert _are_close(answer.logprobs, self._expected[server.checkpoint, question.prompt]), f"{call}, {failures}"
        return failures

    def _new_questions(self) -> list[Question]:
        return [Question(prompt, salt=os.urandom(8).hex()) for prompt in self._prompts]

    def _stored_questions(self) -> list[Question]:
        """Returns new questions that the engine has saved and no longer caches, once it uses the node after the last fault."""
        questions = self._new_questions()

        def is_loaded() -> bool:
            with ThreadPoolExecutor(len(questions)) as threads:
                answers = list(threads.map(self._server.ask, questions))
            self._server.empty_caches()
            return any(answer.cached_tokens for answer in answers)

        until(is_loaded, 60)
        return questions

    @contextmanager
    def _node_in_state(self, state: str) -> Iterator[None]:
        if state == "frozen":
            self._node.pause()
        elif state == "absent":
            self._node.kill()
        try:
            yield
        finally:
            if state == "frozen":
                self._node.resume()
            elif state == "absent":
                self._node.start()


def _are_close(logprobs: list[float], expected: list[float]) -> bool:
    return logprobs == pytest.approx(expected, abs=LOGPROB_TOLERANCE)
