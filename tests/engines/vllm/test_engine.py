"""vLLM engines with three nodes: engines load the blocks that others have computed, and their answers do not change."""

import random
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pytest
from conftest import LOAD_TIMEOUT_MS, Engine
from engine import NEW_TOKENS

from hearth_testkit import Node, until

BLOCK_TOKENS, BLOCK_BYTES = 32, 2 << 20
SEGMENT_TOKENS = 256
OMITTED_TOKENS = 8
"""An end-of-prompt snapshot omits at least this many tokens (docs/internals/snapshots.md)."""
STAGING_BLOCKS = 32
GRACE_SECONDS = 0.05
INSTANCE = "other"
"""The name of an engine for routers."""


def prompt(seed: int, tokens: int) -> list[int]:
    return random.Random(seed).choices(range(3, 4_096), k=tokens)


STORED, LONG, SHARED = prompt(1, 1_050), prompt(2, 2_600), prompt(3, 1_050)
FOLLOW_UP = SHARED + prompt(4, 100)


def stored_tokens(asked: list[int]) -> int:
    """Returns the position of a prompt's stored end, for a model with full attention."""
    return (len(asked) - OMITTED_TOKENS) // BLOCK_TOKENS * BLOCK_TOKENS


def count_tokens(answer: dict[str, Any], what: str) -> float:
    """Returns a counter of the engine in tokens, such as `loaded`."""
    return answer["counters"][f"vllm:hearth_{what}_blocks"] * BLOCK_TOKENS


@pytest.fixture(scope="session")
def plain(engine: Callable[..., Engine]) -> Callable[[list[int]], dict[str, Any]]:
    """The answers of an engine without Hearth, with their durations. An engine with Hearth has stored two prompts."""
    alone, first = engine(with_hearth=False, enable_prefix_caching=False), engine()
    alone.wait()
    answers = {len(asked): alone.serve(asked) for asked in (STORED, LONG, FOLLOW_UP)}
    alone.end()
    first.wait()
    for asked in (STORED, LONG):
        assert count_tokens(first.serve(asked), "loaded") == 0
    first.end()
    return lambda asked: answers[len(asked)]


@dataclass
class LaterEngines:
    """Engines that start after the end of the first one."""

    restarted: Engine
    other: Engine
    wider: Engine
    """An engine with twice as many tokens per block."""


@pytest.fixture(scope="session")
def later(plain: object, engine: Callable[..., Engine]) -> LaterEngines:
    # The staging buffer of the first engine has space for half of a long prompt.
    engines = LaterEngines(
        engine(settings={"staging_bytes": 2 * STAGING_BLOCKS * BLOCK_BYTES}),
        engine(settings={"instance": INSTANCE}),
        engine(block_size=2 * BLOCK_TOKENS),
    )
    for begun in (engines.restarted, engines.other, engines.wider):
        begun.wait()
    return engines


def test_a_restarted_engine_loads_its_blocks(plain, later):
    answer = later.restarted.serve(STORED)
    assert answer["tokens"] == plain(STORED)["tokens"]
    assert count_tokens(answer, "loaded") == stored_tokens(STORED)


def test_engines_share_a_prefix(plain, later):
    before = count_tokens(later.restarted.serve(SHARED), "loaded")
    # Saves are asynchronous. A prompt of three tokens makes the engine report their progress.
    until(lambda: count_tokens(later.restarted.serve([3, 4, 5]), "saved") >= stored_tokens(SHARED))
    answer = later.other.serve(FOLLOW_UP)
    assert answer["tokens"] == plain(FOLLOW_UP)["tokens"]
    assert count_tokens(answer, "loaded") == stored_tokens(SHARED)
    loaded = count_tokens(later.restarted.serve(FOLLOW_UP), "loaded") - before
    assert loaded <= len(FOLLOW_UP) - len(SHARED) + BLOCK_TOKENS


def test_the_last_step_is_stored_without_a_further_request(engine, cluster: list[Node]):
    """This engine is in its caller's process, which runs no step after the last token."""
    ours = engine(variables={"OMP_NUM_THREADS": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind"})
    ours.wait()
    ours.serve([3, 4, 5])
    # The last step completes the segment.
    asked = prompt(13, SEGMENT_TOKENS - NEW_TOKENS + 1)
    answer = ours.serve(asked)
    until(lambda: cluster[0].stored_tokens(ours.model, asked + answer["tokens"]) == SEGMENT_TOKENS)
    assert ours.serve(asked)["tokens"] == answer["tokens"]
    ours.end()


def test_a_long_prompt_of_a_single_step_is_loaded_whole(plain, later):
    before = count_tokens(later.other.serve([3, 4, 5]), "loaded")
    answer = later.other.serve(LONG)
    assert answer["tokens"] == plain(LONG)["tokens"]
    assert count_tokens(answer, "loaded") - before == stored_tokens(LONG)


def test_a_full_staging_buffer_saves_the_start_of_a_prompt(later):
    """The rest is saved if space becomes free while the request runs, and is counted as skipped otherwise."""
    # This prompt needs no checkpoint, so all staging memory is left for its segments.
    engine, asked = later.restarted, prompt(8, 10 * SEGMENT_TOKENS + OMITTED_TOKENS)
    before = engine.serve([3, 4, 5])
    engine.serve(asked)

    def count_new_tokens(*kinds: str) -> float:
        now = engine.serve([3, 4, 5])
        return sum(count_tokens(now, kind) - count_tokens(before, kind) for kind in kinds)

    until(lambda: count_new_tokens("saved", "save_failed", "save_skipped") >= stored_tokens(asked))
    assert count_new_tokens("saved") >= STAGING_BLOCKS * BLOCK_TOKENS


def test_engines_compute_a_new_prompt_once(later: LaterEngines):
    # The first one has enough staging memory to store the whole prompt.
    engines, asked = (later.other, later.restarted), prompt(12, 3_000)
    before = sum(count_tokens(engine.serve([3, 4, 5]), "loaded") for engine in engines)
    for engine in engines:
        engine.ask(asked)
        time.sleep(0.5)
    first, second = (engine.answer() for engine in engines)
    assert first["tokens"] == second["tokens"]
    loaded = sum(count_tokens(answer, "loaded") for answer in (first, second)) - before
    assert 0.9 * len(asked) <= loaded <= len(asked), "one engine loads what the other one computes"


def test_routers_measure_how_fast_an_engine_loads(later, cluster: list[Node]):
    """The engine's own reports identify it, so it needs no registration."""
    stored = prompt(9, 2 * SEGMENT_TOKENS)
    before = count_tokens(later.restarted.serve([3, 4, 5]), "saved")
    later.restarted.serve(stored)
    until(lambda: count_tokens(later.restarted.serve([3, 4, 5]), "saved") >= before + len(stored))
    later.other.serve(stored)
    until(lambda: "hearth_router_loaded_bytes_total" in "".join(map(read_metrics, cluster)))
    workers = cluster[0].lookup(later.other.model, stored)["workers"]
    stored_by_name = {worker["instance"]: worker["stored_blocks"] * BLOCK_TOKENS for worker in workers}
    assert len(stored_by_name) == 3, "the other two engines have generated names"
    assert stored_by_name[INSTANCE] == len(stored)


def read_metrics(node: Node) -> str:
    with urllib.request.urlopen(f"http://{node.http}/metrics", timeout=10) as answer:
        return answer.read().decode()


def test_an_engine_of_another_revision_loads_no_blocks(plain, later, engine):
    stranger = engine(settings={"revision": "other"})
    stranger.wait()
    answer = stranger.serve(STORED)
    assert answer["tokens"] == plain(STORED)["tokens"]
    assert count_tokens(answer, "loaded") == 0
    stranger.end()


def test_blocks_of_another_layout_are_misses_and_logged(plain, later):
    answer = later.wider.serve(STORED)
    assert answer["tokens"] == plain(STORED)["tokens"]
    assert count_tokens(answer, "loaded") == 0
    until(lambda: "tokens of a block: '64' here, '32' there" in later.wider.log.read_text())


@contextmanager
def stalled(nodes: list[Node]) -> Iterator[None]:
    try:
        for node in nodes:
            node.pause()
        yield
    finally:
        for node in nodes:
            node.resume()


def answer_without_store(engine: Engine, asked: list[int], stop_store: Callable[[], object]) -> dict[str, Any]:
    """Stops the store while the engine loads blocks, and returns its answer."""
    engine.log.with_suffix(".loading").unlink(missing_ok=True)
    engine.hold(is_held=True)
    engine.ask(asked)
    until(lambda: engine.is_loading)
    stop_store()
    engine.hold(is_held=False)
    answer = engine.answer()
    assert count_tokens(answer, "load_failed") > 0, "all blocks were loaded before the store stopped"
    return answer


def test_a_load_from_a_stalled_store_ends_by_its_timeout(later, cluster: list[Node]):
    asked = prompt(10, len(LONG))
    before = count_tokens(later.other.serve([3, 4, 5]), "saved")
    first = later.other.serve(asked)
    until(lambda: count_tokens(later.other.serve([3, 4, 5]), "saved") >= before + stored_tokens(asked))
    try:
        answer = answer_without_store(later.restarted, asked, lambda: [node.pause() for node in cluster])
    finally:
        for node in cluster:
            node.resume()
    assert answer["tokens"] == first["tokens"]
    assert answer["seconds"] < LOAD_TIMEOUT_MS / 1_000 + GRACE_SECONDS + 3 * first["seconds"]


def test_a_load_from_a_killed_store_ends_by_its_timeout(plain, later, cluster: list[Node]):
    engine = later.other
    engine.clear_cache()
    answer = answer_without_store(engine, LONG, lambda: [node.kill() for node in cluster])
    assert answer["tokens"] == plain(LONG)["tokens"]
    assert answer["seconds"] < LOAD_TIMEOUT_MS / 1_000 + GRACE_SECONDS + 3 * plain(LONG)["seconds"]
    try:
        assert count_tokens(engine.serve(prompt(5, 1_000)), "loaded") == count_tokens(answer, "loaded")
    finally:
        for node in cluster:
            node.begin()
        for node in cluster:
            node.wait()
