"""Weights that change through the interfaces of `vllm serve`. The oracle is a server without Hearth (INV-SAME)."""

import os
import random
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest
from conftest import print_engine_flags
from models import write_checkpoint
from safetensors.torch import load_file, save_file
from server import Server

from hearth_testkit import Node, until

PROMPT_TOKENS = 530
TRAINER = """
from hearth_testkit.trainer import TrainerExtension

class Extension(TrainerExtension):
    def update_of_a_trainer(self):
        self.get_model().model.embed_tokens.weight.data.neg_()

    def toggle_fault(self):
        self.update_of_a_trainer()
"""
"""Methods of workers, as frameworks for reinforcement learning add them, and one that writes to the tensors unnoticed."""


@dataclass
class Fleet:
    """Two servers of one run with Hearth, and one without it."""

    first: Server
    second: Server
    plain: Server
    model: str
    """The served name."""
    checkpoint: Callable[[int], str]
    """Writes the checkpoint with a seed to a new folder, and returns its path."""


def prompt() -> list[int]:
    return random.choices(range(3, 4_096), k=PROMPT_TOKENS)


def reload(server: Server, path: str | None = None, *, resets: bool = True) -> None:
    server.post("collective_rpc", method="reload_weights", kwargs={"weights_path": path})
    if resets:
        server.post("reset_prefix_cache")


def stored_answer(server: Server, asked: list[int]) -> list[int]:
    tokens = server.complete(asked).tokens
    server.wait_until_saved()
    return tokens


def is_loaded(server: Server, asked: list[int], expected: list[int]) -> bool:
    """Checks the answer to a prompt that is not in the server's own cache, and returns whether it was loaded."""
    answer = server.complete(asked)
    assert answer.tokens == expected
    return answer.cached_tokens > 0.9 * len(asked)


def restart(node: Node, fleet: Fleet) -> None:
    """Restarts a node, and waits until both engines save and load again."""
    node.stop()
    node.start()

    def shares(writer: Server, reader: Server) -> bool:
        asked = prompt()
        return is_loaded(reader, asked, stored_answer(writer, asked))

    until(lambda: shares(fleet.first, fleet.second) and shares(fleet.second, fleet.first), 120)


@pytest.fixture(scope="module")
def servers(cluster: list[Node], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    folder, flags = tmp_path_factory.mktemp("weights"), print_engine_flags(cluster, "--run", "tests").replace("\\\n", " ")
    # Hearth must not notice the fault.
    flags = flags.replace('"run":', '"harmless":["toggle_fault"],"run":')
    model = Path(write_checkpoint(folder / "model", 0))
    (folder / "trainer.py").write_text(TRAINER)
    options = "--skip-tokenizer-init", "--worker-extension-cls", "trainer.Extension"
    variables = {"VLLM_SERVER_DEV_MODE": "1", "PYTHONPATH": f"{folder}:{os.environ['PYTHONPATH']}"}
    servers = [
        Server(model, folder / f"{number}.log", each, *options, **variables) for number, each in enumerate([flags, flags, ""])
    ]
    try:
        for server in servers:
            server.wait()
        yield Fleet(*servers, str(model), lambda seed: write_checkpoint(tmp_path_factory.mktemp("checkpoint"), seed))
        for server in servers:
            server.end()
    finally:
        for server in servers:
            server.kill()


@pytest.fixture
def fleet(servers: Fleet) -> Fleet:
    """The servers with the same weights and empty caches."""
    for server in (servers.first, servers.second, servers.plain):
        reload(server, servers.checkpoint(0))
    return servers


def test_engines_share_exactly_while_their_checkpoints_are_equal(fleet: Fleet):
    before, after = prompt(), prompt()
    old = [stored_answer(fleet.first, before), fleet.plain.complete(after).tokens]
    for server in (fleet.first, fleet.plain):
        reload(server, fleet.checkpoint(1))
    new = [fleet.plain.complete(asked).tokens for asked in (before, after)]
    assert old[0] != new[0] and old[1] != new[1]
    assert not is_loaded(fleet.first, before, new[0])
    assert stored_answer(fleet.first, after) == new[1]
    assert is_loaded(fleet.second, before, old[0]) and not is_loaded(fleet.second, after, old[1])
    reload(fleet.second, fleet.checkpoint(1))
    assert is_loaded(fleet.second, after, new[1])


def test_a_checkpoint_that_is_overwritten_in_place_is_new(fleet: Fleet):
    path, asked = fleet.checkpoint(2), prompt()
    reload(fleet.first, path)
    stored_answer(fleet.first, asked)
    write_checkpoint(Path(path), 3)
    reload(fleet.first)
    reload(fleet.plain, path)
    assert not is_loaded(fleet.first, asked, fleet.plain.complete(asked).tokens)


def test_blocks_that_continue_a_cache_of_earlier_weights_are_not_stored(fleet: Fleet):
    start = prompt()
    asked = start + prompt()
    for server in (fleet.first, fleet.plain):
        server.complete(start)
        reload(server, fleet.checkpoint(4), resets=False)
    mixed = fleet.plain.complete(asked).tokens
    assert stored_answer(fleet.first, asked) == mixed
    reload(fleet.second, fleet.checkpoint(4))
    reload(fleet.plain)
    pure = fleet.plain.complete(asked).tokens
    assert pure != mixed
    stored_answer(fleet.second, start)
    assert not is_loaded(fleet.second, asked, pure)


def test_after_an_unknown_change_engines_share_again_with_an_equal_version(fleet: Fleet):
    asked = prompt()
    old = stored_answer(fleet.first, asked)
    for server in (fleet.first, fleet.second, fleet.plain):
        server.post("collective_rpc", method="update_of_a_trainer")
        server.post("reset_prefix_cache")
    new = fleet.plain.complete(asked).tokens
    assert stored_answer(fleet.first, asked) == new != old
    assert not is_loaded(fleet.second, asked, new)
    assert "which may change the weights" in fleet.first.log.read_text()
    for versions, shares in [(("7", "7"), True), (("8", "9"), False)]:
        for server, version in zip((fleet.first, fleet.second), versions, strict=True):
            server.post("update_weight_version", new_version=version)
            server.post("reset_prefix_cache?reset_external=true")
        asked = prompt()
        assert is_loaded(fleet.second, asked, stored_answer(fleet.first, asked)) == shares


def test_a_pause_and_a_mere_reset_keep_the_blocks(fleet: Fleet):
    asked = prompt()
    expected = stored_answer(fleet.first, asked)
    for paths in [("pause", "resume"), ("reset_prefix_cache",), ("reset_prefix_cache?reset_external=true",), ("pause", "resume")]:
        for path in paths:
            fleet.first.post(path)
        assert is_loaded(fleet.first, asked, expected)


def test_a_resumed_run_does_not_load_the_blocks_of_its_former_version(fleet: Fleet):
    def resume(server: Server, seed: int) -> None:
        server.post("update_weight_version", new_version="0")
        reload(server, fleet.checkpoint(seed), resets=False)
        server.post("update_weight_version", new_version="1")
        server.post("reset_prefix_cache")

    asked = prompt()
    resume(fleet.first, 5)
    old = stored_answer(fleet.first, asked)
    resume(fleet.second, 5)
    assert is_loaded(fleet.second, asked, old)
    for server in (fleet.second, fleet.plain):
        resume(server, 6)
    new = fleet.plain.complete(asked).tokens
    assert new != old
    assert not is_loaded(fleet.second, asked, new)


def test_a_restarted_run_that_sends_other_weights_under_the_same_version_loads_no_former_blocks(fleet: Fleet):
    """Both engines have loaded the same files, and neither has had the version. Only one linear layer differs."""

    def train(server: Server, path: str, version: str) -> None:
        server.post("collective_rpc", method="receive_tensors", args=[path])
        server.post("update_weight_version", new_version=version)
        server.post("reset_prefix_cache")

    abandoned, resumed = fleet.checkpoint(7), fleet.checkpoint(7)
    tensors = load_file(f"{abandoned}/model.safetensors")
    tensors["model.layers.0.self_attn.v_proj.weight"] *= -1
    save_file(tensors, f"{resumed}/model.safetensors")

    asked = prompt()
    train(fleet.first, abandoned, "step-12")
    old = stored_answer(fleet.first, asked)
    for server in (fleet.second, fleet.plain):
        train(server, resumed, "step-12")
    new = fleet.plain.complete(asked).tokens
    assert new != old
    assert not is_loaded(fleet.second, asked, new)

    for server in (fleet.first, fleet.second):
        train(server, resumed, "step-13")
    assert stored_answer(fleet.first, asked) == new
    assert is_loaded(fleet.second, asked, new)


def test_weights_that_are_written_directly_and_followed_by_a_plain_reset_share_no_blocks(fleet: Fleet):
    before, after = prompt(), prompt()
    old = [stored_answer(fleet.second, before), fleet.plain.complete(after).tokens]
    for server in (fleet.first, fleet.plain):
        server.post("collective_rpc", method="toggle_fault")
        server.post("reset_prefix_cache")
    new = [fleet.plain.complete(asked).tokens for asked in (before, after)]
    assert old[0] != new[0] and old[1] != new[1]
    assert not is_loaded(fleet.first, before, new[0])
    assert stored_answer(fleet.first, after) == new[1]
    assert not is_loaded(fleet.second, after, old[1])


def test_a_purge_under_traffic_takes_a_miscomputed_system_prompt_back(fleet: Fleet, cluster: list[Node]):
    system, node = prompt(), cluster[0]
    questions = [system + prompt()[:20] for _ in range(4)]

    def answers_of(server: Server) -> list[list[int]]:
        return [server.complete(asked).tokens for asked in questions]

    expected = answers_of(fleet.plain)
    # The checksum before the first step would show the fault.
    fleet.first.complete(prompt())
    fleet.first.post("collective_rpc", method="toggle_fault")
    stored_answer(fleet.first, system)
    fleet.first.post("collective_rpc", method="toggle_fault")
    restart(node, fleet)
    wrong = answers_of(fleet.second)
    assert all(answer != right for answer, right in zip(wrong, expected, strict=True)), "the fault reaches a healthy engine"

    with ThreadPoolExecutor(1) as thread:
        purge = thread.submit(node.purge, fleet.model)
        while not purge.done():
            answers_of(fleet.first)
            answers_of(fleet.second)
        purge.result()
    assert answers_of(fleet.second) == wrong, "the engine still uses its own cache"
    fleet.second.wait_until_saved()
    assert len(node.engines_to_empty(fleet.model)) == 2
    restart(node, fleet)
    until(lambda: len(node.engines_to_empty(fleet.model)) == 2)

    fleet.first.post("reset_prefix_cache?reset_external=true")
    until(lambda: len(node.engines_to_empty(fleet.model)) == 1)
    assert answers_of(fleet.first) == expected
    fleet.first.wait_until_saved()
    fleet.second.post("pause?mode=wait")
    fleet.second.post("resume")
    until(lambda: not node.engines_to_empty(fleet.model))
    assert is_loaded(fleet.second, questions[0], expected[0])
    assert answers_of(fleet.second) == expected
