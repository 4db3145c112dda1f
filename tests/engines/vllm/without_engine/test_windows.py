"""Models with windows, which continue a prompt only at a snapshot (docs/internals/snapshots.md), and requests that share a load.

The stand-in for the model verifies every page that a model would read.
"""

from collections.abc import Callable
from typing import Any

import pytest
import test_segments
import torch
from configuration import first_attended, spec_of
from test_segments import MODELS, PAGE_TOKENS, SEGMENT_TOKENS, WINDOW_MODELS, Engine, engine, prompt
from vllm.v1.request import Request, RequestStatus

from hearth.engine.device.loader import SegmentLoader
from hearth.engine.device.worker_transfers import StagingSizes
from hearth.engine.settings import DeviceSettings
from hearth.vllm.connector import caches
from hearth.vllm.connector.scheduling.machines import steps
from hearth.vllm.connector.scheduling.machines.load_states import WaitingForOtherLoad
from hearth.vllm.connector.scheduling.machines.snapshots import SnapshotQueue, is_branch
from hearth.vllm.internals.caches import KNOWN_KINDS, SLIDING_KINDS
from hearth_testkit import until

__all__ = ["engine"]

MakeEngine = Callable[..., Engine]


def last_block_end(ours: Engine, tokens: list[int]) -> int:
    """Returns the end of the last block that a prompt can load."""
    return (len(tokens) - 1) // ours.block_tokens * ours.block_tokens


def held_bytes(model: str, tokens: int) -> int:
    """Returns the bytes of the pages that one rank needs to continue after some tokens."""
    total = 0
    for layer in WINDOW_MODELS[model][0].values():
        spec = spec_of(layer)
        total += (tokens // spec.block_size - first_attended(layer, tokens) // spec.block_size) * spec.real_page_size_bytes
    return total


def finish(ours: Engine, requests: list[Request]) -> None:
    until(lambda: ours.step() or all(request.is_finished() for request in requests), 120)


def remove(ours: Engine, tokens: list[int], *, segment: int | None = None, snapshot_tokens: int | None = None) -> None:
    """Removes a segment or a snapshot of a prompt from the store."""
    scheduler = ours.scheduler.connector._scheduler
    if segment is not None:
        client, keys = ours.stored_segments(tokens)
        keys = keys[segment : segment + 1]
    else:
        request = ours.add(tokens)
        client = scheduler._sharing.store.snapshots
        keys = scheduler._sharing.store.transfers.snapshot_keys(scheduler._tracked(request), [snapshot_tokens])
        ours.scheduler.finish_requests(request.request_id, RequestStatus.FINISHED_ABORTED)
    assert client.remove(keys, deadline_ms=10_000) == [True]
    until(lambda: not any(client.exists(keys)))


@pytest.mark.parametrize("model", WINDOW_MODELS)
@pytest.mark.parametrize("step_tokens", [97, 600])
def test_a_prompt_that_is_computed_beside_others_is_loaded_with_only_its_last_windows(engine: MakeEngine, model, step_tokens):
    """The other request takes a token of each step, so the steps of the prompt end inside blocks."""
    first, tokens = engine(model, pages=1_500, ranks=1, step_tokens=step_tokens), prompt(1_900)
    decoding = first.add(prompt(10), new_tokens=1_000)
    until(lambda: first.step() or decoding.num_output_tokens)
    finish(first, [first.add(tokens)])
    first.scheduler.finish_requests(decoding.request_id, RequestStatus.FINISHED_ABORTED)
    first.finish_saves()
    ours = engine(model, pages=1_500, ranks=1)
    loaded = ours.serve(tokens + prompt(100))
    assert loaded == last_block_end(ours, tokens)
    assert ours.counters["loaded_bytes"] <= 1.2 * held_bytes(model, loaded)


@pytest.mark.parametrize("model", [*WINDOW_MODELS, "window and states"])
def test_a_conversation_with_windows_moves_between_two_engines(engine: MakeEngine, model: str):
    """The first prompts are shorter than the long windows, and each engine has a part of a window in its own cache."""
    engines, tokens, known = [engine(model, pages=1_500), engine(model, pages=1_500)], prompt(270), 0
    for turn in range(5):
        assert engines[turn % 2].serve(tokens, new_tokens=20) >= known
        known = last_block_end(engines[0], tokens)
        tokens = tokens + [5] * 20 + prompt(145)


def test_a_model_with_only_a_window_loads_the_segments_within_it(engine: MakeEngine):
    tokens, ours = prompt(1_900), engine("only a window", ranks=1)
    engine("only a window", ranks=1).serve(tokens)
    assert ours.serve(tokens) == 1_888
    assert ours.counters["loaded_blocks"] == (1_888 - 6 * SEGMENT_TOKENS) // PAGE_TOKENS


@pytest.mark.parametrize("model", ["sliding window", "states", "window and states"])
def test_a_prompt_that_branches_between_snapshots_saves_one_for_the_next(engine: MakeEngine, model: str):
    system = prompt(600)
    loaded = [engine(model).serve(system + prompt(300)) for _ in range(3)]
    assert loaded == [0, 0, 2 * SEGMENT_TOKENS]


def test_a_prompt_that_branches_late_loads_a_periodic_snapshot(engine: MakeEngine):
    """A snapshot of this model has the bytes of 23 blocks, so one follows every six segments."""
    tokens = prompt(2_000)
    engine("sliding window").serve(tokens)
    assert engine("sliding window").serve(tokens[:1_700] + prompt(100)) == 6 * SEGMENT_TOKENS


@pytest.mark.parametrize("model", ["sliding window", "states"])
def test_the_end_of_a_retained_range_gets_a_snapshot(engine: MakeEngine, model: str):
    system = prompt(600)
    action = {"action_type": "kv.retain", "action_version": "1.0", "payload": {"token_end": 600, "priority": 80}}
    engine(model).serve(system + prompt(300), extra_args={"kv_transfer_params": {"kv_hints": {"actions": [action]}}})
    assert engine(model).serve(system + prompt(300)) == 592


def test_a_snapshot_that_was_evicted_before_its_segments_is_saved_again(engine: MakeEngine):
    first, tokens = engine("sliding window"), prompt(900)
    first.serve(tokens[:600])
    first.serve(tokens)
    remove(first, tokens, snapshot_tokens=896)
    assert [engine("sliding window").serve(tokens) for _ in range(2)] == [592, 896]


@pytest.mark.parametrize("lost", [{"segment": 0}, {"snapshot_tokens": 896}], ids=str)
def test_an_engine_saves_what_the_store_has_lost_from_its_own_cache(engine: MakeEngine, lost: dict[str, int]):
    """The first segment is far behind the window."""
    first, tokens = engine("sliding window"), prompt(900)
    first.serve(tokens)
    remove(first, tokens, **lost)
    first.scheduler.connector._scheduler._sharing.saves.transfers.recent.clear()
    request = first.add(tokens, new_tokens=8)
    until(lambda: first.scheduler.connector._scheduler.loadable_tokens(request, 896) == 0)
    until(first.scheduler.connector._scheduler._tracked(request).calls.cached_lookup.result)
    finish(first, [request])
    first.finish_saves()
    assert engine("sliding window").serve(tokens) == 896


def test_a_released_page_costs_only_its_segment(engine: MakeEngine):
    ours, tokens = engine(step_tokens=1_100), prompt(1_100)
    ours.serve([3])
    scheduler = ours.scheduler.connector._scheduler
    pages_of = scheduler.gpu_cache.pages_of

    def without_one_page(request: str) -> list[list[int]]:
        pages = pages_of(request)[0][:]
        pages[20] = 0
        return [pages]

    scheduler.gpu_cache.pages_of = without_one_page
    ours.serve(tokens)
    client, keys = ours.stored_segments(tokens)
    until(lambda: client.exists(keys) == [True, False, True, True])


@pytest.mark.parametrize("model", ["two KV heads", "long window", "states", "DeepSeek-V4"])
def test_layers_that_are_too_large_for_a_part_are_divided(engine: MakeEngine, monkeypatch, model: str):
    monkeypatch.setattr(caches, "SEGMENT_BYTES_MAX", 1)
    first, tokens = engine(model, pages=1_500), prompt(1_100)
    first.serve(tokens)
    assert len(first.workers[0]._worker._caches) == len(first._layers)
    assert engine(model, pages=1_500).serve(tokens) == last_block_end(first, tokens)


@pytest.mark.parametrize(("part", "loaded"), [(0, 0), (1, 512)])
def test_a_piece_of_the_layers_that_vanishes_before_its_load_is_computed(engine: MakeEngine, monkeypatch, part: int, loaded: int):
    """The pieces are loaded one after the other, so nothing of the second one arrives if the first one fails."""
    monkeypatch.setattr(caches, "SEGMENT_BYTES_MAX", 1)
    first, ours, tokens = engine(ranks=1), engine(ranks=1), prompt(1_100)
    first.serve(tokens)
    client, keys = first.stored_segments(tokens, part=part)
    ours.serve([3])
    before_next_load(ours, lambda: client.remove(keys[2:3], deadline_ms=10_000))
    assert (ours.serve(tokens), ours.used_pages) == (loaded, 0)


@pytest.mark.parametrize(("model", "loaded"), [("sliding window", 896), ("two groups in segments", 0)])
def test_engines_with_other_allocations_share_only_equal_bytes(engine: MakeEngine, monkeypatch, model: str, loaded: int):
    """INV-SAME. vLLM's extensible cache has an allocation for each layer, and settings for the size of the cache turn it off."""
    tokens, allocate = prompt(900), test_segments.allocate_kv_cache
    engine(model, ranks=1).serve(tokens)

    def allocate_each_layer(*arguments: Any) -> dict[str, torch.Tensor]:
        # Layers of different groups have the same memory.
        memories: dict[int, torch.Tensor] = {}
        layers = {}
        for name, view in allocate(*arguments).items():
            memory = memories.setdefault(view.storage_offset(), torch.zeros(len(view) * view.stride(0), dtype=view.dtype))
            layers[name] = memory.as_strided(view.shape, view.stride())
        return layers

    monkeypatch.setattr(test_segments, "allocate_kv_cache", allocate_each_layer)
    assert [engine(model, ranks=1).serve(tokens) for _ in range(2)] == [loaded, 896]


@pytest.mark.parametrize("part_mib", [[32] + 24 * [64], [12] + 36 * [32]], ids=["Olmo 3 7B", "Llama 4"])
def test_the_largest_snapshots_on_one_gpu_fit_into_the_default_staging_memory(part_mib: list[int]):
    sizes = StagingSizes.of_parts(DeviceSettings("127.0.0.1:1"), [size << 20 for size in part_mib])
    assert sizes.save_bytes >= sum(part_mib) << 20


def test_the_default_staging_memory_holds_two_unchecked_steps_while_a_third_is_saved():
    """The sizes are those of Qwen3-8B on one GPU, with steps of 8,192 tokens."""
    token_bytes = 147_456
    sizes = StagingSizes.of_parts(DeviceSettings("127.0.0.1:1"), [256 * token_bytes])
    assert 3 * 8_192 * token_bytes <= sizes.save_bytes <= (4 << 30) - sizes.load_bytes


def test_an_unknown_kind_of_cache_is_served_without_the_store(engine: MakeEngine, monkeypatch, caplog):
    tokens = prompt(600)
    engine("sliding window", ranks=1).serve(tokens)
    monkeypatch.setattr("hearth.vllm.internals.caches.KNOWN_KINDS", KNOWN_KINDS - SLIDING_KINDS)
    assert engine("sliding window", ranks=1).answer(tokens) == 0
    assert "the kind of cache SlidingWindow" in caplog.text


def test_snapshots_are_taken_once_and_the_last_one_first():
    queue = SnapshotQueue(start=10, interval=10, positions=[10, 25, 30, 45])
    assert (queue.next_position, queue.take(19), queue.take(31), queue.next_position) == (20, [], [30, 25, 20], 40)


def test_the_end_of_the_previous_answer_is_no_branch():
    assert is_branch(0, 256) and is_branch(16_000, 17_024)
    assert not is_branch(16_000, 16_384) and not is_branch(0, 0)


def before_next_load(ours: Engine, action: Callable[[], Any]) -> None:
    """Runs an action between the lookup of the next load and its start."""
    scheduler = ours.scheduler.connector._scheduler
    plan_load = scheduler.plan_load

    def act_and_plan(*arguments: Any) -> None:
        scheduler.plan_load = plan_load
        action()
        plan_load(*arguments)

    scheduler.plan_load = act_and_plan


def record_loads(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Returns a set that receives the requests for which a worker starts a load."""
    requests, submit = set(), SegmentLoader.submit

    def record_and_submit(loader: SegmentLoader, loads: Any, on_result: Any) -> None:
        loads = list(loads)
        requests.update(planned.request for planned, _ in loads)
        submit(loader, loads, on_result)

    monkeypatch.setattr(SegmentLoader, "submit", record_and_submit)
    return requests


@pytest.mark.parametrize("model", [*MODELS, "DeepSeek-V4"])
@pytest.mark.parametrize("own_tokens", [0, 40], ids=["equal prompts", "one system prompt"])
def test_twelve_requests_load_their_prefix_once_and_share_its_pages(engine: MakeEngine, monkeypatch, model, own_tokens):
    system, ours = prompt(1_030), engine(model, pages=1_500)
    engine(model, pages=1_500).serve(system)
    loading = record_loads(monkeypatch)
    # A request can join a load only after its lookup. These steps take no time, so the first load could end before that.
    monkeypatch.setattr(steps, "IDLE_SECONDS", 10)
    requests = [ours.add(system + prompt(own_tokens), new_tokens=20) for _ in range(12)]
    until(lambda: ours.step() or all(request.num_output_tokens for request in requests))
    assert len(loading) == 1
    assert ours.computed_tokens < 1_024, "no request computes the prefix"
    first_pages = {ours.scheduler.kv_cache_manager.get_block_ids(request.request_id)[0][0] for request in requests}
    assert len(first_pages) == 1


@pytest.mark.parametrize("model", ["two KV heads", "sliding window"])
def test_requests_do_not_repeat_a_load_that_has_failed(engine: MakeEngine, monkeypatch, model: str):
    first, ours, tokens = engine(model), engine(model), prompt(1_100)
    first.serve(tokens)
    client, keys = first.stored_segments(tokens)
    ours.serve([3])
    loading, scheduler = record_loads(monkeypatch), ours.scheduler.connector._scheduler
    requests = [ours.add(tokens) for _ in range(4)]
    # All requests find the prompt before it is lost.
    for request in requests:
        until(lambda request=request: scheduler.loadable_tokens(request, 0))
    client.remove(keys[1:2], deadline_ms=10_000)
    finish(ours, requests)
    assert (len(loading), ours.used_pages) == (1, 0)


@pytest.mark.parametrize("model", ["two KV heads", "sliding window", "states"])
def test_the_other_requests_wait_for_no_second_load_if_the_first_one_is_aborted(engine: MakeEngine, monkeypatch, model: str):
    ours, tokens = engine(model), prompt(1_100)
    engine(model).serve(tokens)
    loading = record_loads(monkeypatch)
    first, scheduler = ours.add(tokens), ours.scheduler.connector._scheduler
    until(lambda: ours.step() or loading)
    # No step runs, so the first load does not end before the others wait for it.
    others = [ours.add(tokens) for _ in range(3)]
    for other in others:
        load = scheduler._tracked(other).load
        until(lambda other=other, load=load: scheduler.loadable_tokens(other, 0) or isinstance(load.state, WaitingForOtherLoad))
        assert isinstance(load.state, WaitingForOtherLoad)
    ours.scheduler.finish_requests(first.request_id, RequestStatus.FINISHED_ABORTED)
    finish(ours, others)
    until(lambda: ours.step() or not ours.used_pages)
    assert len(loading) == 1 + len(others) and ours.computed_tokens < 1_024


@pytest.mark.parametrize(("tokens", "priority"), [(300, 0), (1_900, -1)], ids=["short", "urgent"])
def test_a_request_does_not_wait_for_a_much_longer_or_less_urgent_load(engine: MakeEngine, tokens: int, priority: int):
    ours, known = engine(), prompt(1_900)
    engine().serve(known)
    ours.serve([3])
    scheduler, long = ours.scheduler.connector._scheduler, ours.add(known)
    until(lambda: ours.step() or long.status == RequestStatus.WAITING_FOR_REMOTE_KVS)
    other = ours.add(known[:tokens])
    other.priority = priority
    # No step runs, so the first load does not end.
    until(lambda: scheduler.loadable_tokens(other, 0))
