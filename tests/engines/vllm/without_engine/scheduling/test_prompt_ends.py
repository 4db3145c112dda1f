"""End-of-prompt snapshots (docs/internals/snapshots.md). The stand-in for the model verifies each page that a model reads."""

import random
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest
from configuration import attention, spec_of, state
from test_segments import OTHER_MODELS, SEGMENT_TOKENS, Engine, engine, own_node, prompt
from test_windows import MakeEngine, before_next_load, finish, remove
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.request import RequestStatus

import hearth
from hearth.vllm.connector import caches
from hearth.vllm.connector.scheduling.machines.snapshots import SnapshotPositions
from hearth.vllm.internals.caches import HAS_GROUP_MANAGERS
from hearth_testkit import Node, until

__all__ = ["engine", "own_node"]

OTHER_MODELS |= {
    "long blocks": ({"a": attention(page_tokens=128)}, 2),
    "long states": ({"a": attention(page_tokens=384), "b": state(384), "c": state(384)}, 2),
    # As with decode context parallelism and a draft model, a block has several pages of some groups.
    "mixed pages": ({"a": attention(head_size=16, page_tokens=512), "b": attention(page_tokens=128), "c": state(128)}, 2),
}
ENGINES = [
    *[(model, None) for model in ("two KV heads", "long blocks", "only a window", "sliding window", "long states")],
    ("long states", 32),
    ("mixed pages", 32),
]
"""Models, each with its `--prefix-match-unit`."""
SAMPLED_TOKEN = 5


def snapshot_keys(ours: Engine, tokens: list[int], ends: list[int]) -> list[bytes]:
    scheduler = ours.scheduler.connector._scheduler
    request = ours.add(tokens)
    keys = scheduler._sharing.store.transfers.snapshot_keys(scheduler._tracked(request), ends)
    ours.scheduler.finish_requests(request.request_id, RequestStatus.FINISHED_ABORTED)
    return keys


def serve_without_own_cache(ours: Engine, tokens: list[int], new_tokens: int = 1) -> int:
    assert ours.scheduler.reset_prefix_cache()
    return ours.serve(tokens, new_tokens)


def record_keys(monkeypatch: pytest.MonkeyPatch, method: str) -> set[bytes]:
    """Returns a set that receives the keys of all calls of a method of the client."""
    recorded: set[bytes] = set()
    submit = getattr(hearth.Client, method)

    def record_and_submit(client: hearth.Client, keys: list[bytes], **options: Any) -> hearth.Job:
        recorded.update(keys)
        return submit(client, keys, **options)

    monkeypatch.setattr(hearth.Client, method, record_and_submit)
    return recorded


@pytest.mark.parametrize(("model", "match_tokens"), ENGINES)
def test_another_engine_loads_what_the_first_would_reuse(engine: MakeEngine, model: str, match_tokens: int | None):
    """INV-REUSE. The oracle has no store. The prompts end at, directly after and shortly before the ends of blocks."""
    oracle, ours = (engine(model, ranks=1, match_tokens=match_tokens) for _ in range(2))
    oracle.scheduler.connector.shutdown()
    dice = random.Random(model)
    tokens: list[int] = []
    earlier_tokens = 0
    for length in (100, 370, 640, 769, 1_020, 1_152, dice.randrange(1_200, 1_500), dice.randrange(1_600, 1_900), 2_000):
        tokens += prompt(length - len(tokens))
        reused = min(oracle.answer(tokens, 20), earlier_tokens)
        assert serve_without_own_cache(ours, tokens, 20) >= reused - 64, length
        earlier_tokens = length
        tokens = tokens + [SAMPLED_TOKEN] * 20
    assert reused >= 1_536


@pytest.mark.parametrize("model", ["long states", "mixed pages"])
def test_a_load_replaces_a_partly_filled_page_of_the_own_cache(engine: MakeEngine, model: str):
    engines = [engine(model, ranks=2, match_tokens=32) for _ in range(2)]
    tokens = prompt(1_000)
    reporter = engines[0].scheduler.connector._scheduler._reporter
    reporter.count_prompt = Mock()
    cached = [engines[turn % 2].serve(tokens[:length]) for turn, length in enumerate((530, 600, 700, 710, 1_000))]
    assert cached == [0, 512, 576, 672, 704]
    assert [call.kwargs["hearth"] for call in reporter.count_prompt.call_args_list] == [0, 576 - 512, 704 - 672]


@pytest.mark.parametrize("length", [496, 498, 513, 515])
def test_the_next_turn_may_lack_the_last_tokens_of_a_prompt(engine: MakeEngine, length: int):
    ours = engine(ranks=1)
    tokens = prompt(length)
    ours.serve(tokens)
    assert serve_without_own_cache(ours, tokens[:-4] + [2] * 100) >= length - 24


@pytest.mark.skipif(not HAS_GROUP_MANAGERS, reason="earlier releases of vLLM lack this kind of cache")
def test_the_window_of_a_draft_model_is_loaded_as_far_as_it_is_read(engine: MakeEngine, monkeypatch):
    draft = managers.DFlashSlidingWindowManager.layer_config(spec_of(attention()), sliding_window=100)
    monkeypatch.setitem(OTHER_MODELS, "draft", ({"a": attention(), "b": draft}, 2))
    ours = engine("draft", ranks=1)
    tokens = prompt(510)
    ours.serve(tokens)
    assert serve_without_own_cache(ours, tokens + prompt(10)) == 496


@pytest.mark.parametrize(("model", "match_tokens"), [("two KV heads", None), ("sliding window", None), ("long states", 32)])
def test_any_part_that_vanishes_before_its_load_is_computed(engine: MakeEngine, monkeypatch, model: str, match_tokens):
    """Each layer is a part of its own. The engine's pages are erased before each load."""
    monkeypatch.setattr(caches, "SEGMENT_BYTES_MAX", 1)
    ours = engine(model, ranks=2, match_tokens=match_tokens)
    ours.serve([3])
    segment_format = ours.scheduler.connector._scheduler._sharing.store.format
    lost_parts = [(segment, part) for segment in (0, -1) for part in range(segment_format.segment_parts)]
    lost_parts += [(None, part) for part in range(segment_format.snapshot_parts)]
    for segment, part in lost_parts:
        tokens = prompt(875)
        ours.serve(tokens)
        client, keys = ours.stored_segments(tokens, part)
        lost = snapshot_keys(ours, tokens, [864]) if segment is None else [keys[segment]]
        before_next_load(ours, lambda client=client, lost=lost: client.remove(lost, deadline_ms=10_000))
        for tensors in ours._tensors:
            for cache in tensors.values():
                cache.zero_()
        loaded = serve_without_own_cache(ours, tokens)
        assert loaded < 864 and ours.used_pages == 0
        if model == "two KV heads" and segment is None:
            assert loaded == 3 * SEGMENT_TOKENS


def test_an_offered_state_is_not_saved_once_vllm_has_reused_its_page(engine: MakeEngine, monkeypatch):
    ours = engine("states", ranks=1)
    manager = ours.scheduler.kv_cache_manager
    take_offers = manager.take_boundary_state_offloads

    def evict_offered_pages() -> dict[str, list[tuple[int, int, int]]]:
        offers = take_offers()
        for offered in offers.values():
            manager.evict_blocks({page for _, page, _ in offered})
        return offers

    monkeypatch.setattr(manager, "take_boundary_state_offloads", evict_offered_pages)
    ours.serve(prompt(200))
    assert not ours.counters.get("saved_bytes")


def test_a_loaded_system_prompt_stays_in_the_own_cache(engine: MakeEngine):
    ours = engine("long states", ranks=1)
    system = prompt(780)
    ours.serve(system)
    assert ours.scheduler.reset_prefix_cache()
    loaded_bytes = []
    for _ in range(3):
        assert ours.serve(system + prompt(500)) == 768
        loaded_bytes.append(ours.counters["loaded_bytes"])
    assert loaded_bytes[2] == loaded_bytes[1]


@pytest.mark.parametrize("model", ["two KV heads", "states"])
def test_an_engine_saves_a_lost_end_from_its_own_cache(engine: MakeEngine, model: str):
    ours = engine(model, ranks=1)
    tokens = prompt(600)
    ours.serve(tokens)
    remove(ours, tokens, snapshot_tokens=592)
    scheduler = ours.scheduler.connector._scheduler
    scheduler._sharing.saves.transfers.recent.clear()
    request = ours.add(tokens)
    assert scheduler.loadable_tokens(request, 592) == 0
    until(scheduler._tracked(request).calls.cached_lookup.result)
    finish(ours, [request])
    ours.finish_saves()
    assert serve_without_own_cache(ours, tokens) == 592


@pytest.mark.parametrize(
    ("model", "match_tokens", "superseded"),
    [("two KV heads", None, [864, 992, 1_120]), ("sliding window", None, [864, 992]), ("long states", 32, [864, 992])],
)
def test_the_ends_of_earlier_turns_are_demoted(engine: MakeEngine, monkeypatch, model: str, match_tokens, superseded):
    """The snapshot after the system prompt stays, and so does that of the previous turn if the model needs one."""
    demoted = record_keys(monkeypatch, "submit_demote")
    ours = engine(model, ranks=1, match_tokens=match_tokens)
    tokens = prompt(1_200)
    ours.serve(tokens[:780] + [2] * 100)
    for length in (875, 1_003, 1_131, 1_200):
        serve_without_own_cache(ours, tokens[:length])
    expected = set(snapshot_keys(ours, tokens, superseded))
    until(lambda: demoted >= expected)
    assert demoted == expected


def test_a_snapshot_is_due_once_the_new_segments_outweigh_it(engine: MakeEngine, monkeypatch):
    """docs/internals/snapshots.md. The last due snapshot is not demoted, because a node that has crashed has no later one."""
    demoted = record_keys(monkeypatch, "submit_demote")
    ours = engine("long states", ranks=1, match_tokens=32)
    ours.serve([3])
    scheduler = ours.scheduler.connector._scheduler
    assert scheduler._sharing.store.places.due_tokens > 384
    scheduler._sharing.store.places = replace(scheduler._sharing.store.places, due_tokens=900)
    kinds = {}
    kind_of = SnapshotPositions.kind_of
    monkeypatch.setattr(SnapshotPositions, "kind_of", lambda *arguments: kinds.setdefault(arguments[2], kind_of(*arguments)))

    tokens = prompt(1_500)
    for length in (875, 1_003, 1_131, 1_260, 1_400):
        serve_without_own_cache(ours, tokens[:length])
    assert [end for end in (864, 992, 1_120, 1_248, 1_376) if kinds[end] != "transient snapshot"] == [992]
    assert kinds[992] == "due snapshot"
    expected = set(snapshot_keys(ours, tokens, [864, 1_120]))
    until(lambda: demoted >= expected)
    assert demoted == expected


def test_a_transient_snapshot_reaches_the_drive_when_its_node_stops(engine: MakeEngine, own_node: Node):
    ours = engine("long states", ranks=1, match_tokens=32, addr=own_node.addr)
    tokens = prompt(300)
    ours.serve(tokens)
    assert "hearth_held_snapshot_bytes 0" not in own_node.read_metrics()
    own_node.stop()
    own_node.start()
    until(lambda: own_node.stored_tokens(ours.model, tokens) == 288)
    assert engine("long states", ranks=1, match_tokens=32, addr=own_node.addr).serve(tokens) == 288


def test_a_hint_for_a_prompt_includes_its_end(engine: MakeEngine, monkeypatch):
    pinned = record_keys(monkeypatch, "submit_pin")
    ours = engine(ranks=1)
    tokens = prompt(600)
    action = {"action_type": "kv.pin", "action_version": "1.0", "payload": {"token_end": 600, "duration_ms": 1_000}}
    ours.serve(tokens, extra_args={"kv_transfer_params": {"kv_hints": {"actions": [action]}}})
    _, segment_keys = ours.stored_segments(tokens)
    expected = {*segment_keys, *snapshot_keys(ours, tokens, [592])}
    until(lambda: pinned == expected)


def test_the_router_predicts_a_load_that_ends_within_a_page(engine: MakeEngine, own_node: Node):
    ours = engine("mixed pages", ranks=1, match_tokens=32, addr=own_node.addr)
    tokens = prompt(1_000)
    ours.serve(tokens[:700])
    until(lambda: own_node.stored_tokens(ours.model, tokens) == 672)
    assert serve_without_own_cache(ours, tokens) == 672
