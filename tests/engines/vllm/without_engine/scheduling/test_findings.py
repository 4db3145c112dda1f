"""An engine that gains nothing from Hearth still serves, and a real node reports it with the cause (INV-VISIBLE)."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from configuration import served
from renaming import renamed
from test_missing_names import OffloadingEngine
from test_segments import Engine, own_node, prompt
from test_tier import BLOCK_TOKENS, REQUESTS, Memory, asked, chunks
from vllm.v1.kv_offload.base import ReqContext
from vllm.v1.request import RequestStatus

from hearth.engine.device.saver import SegmentSaver
from hearth.engine.device.staging import StagingBuffer
from hearth.engine.reports.causes import LOST_SAVES_MIN, SAVES_SKIPPED, SKIPPED_SAVES_MIN
from hearth.vllm.connector.connector import StepFailures
from hearth.vllm.connector.worker import Worker
from hearth_testkit import Node, until

__all__ = ["own_node"]


@pytest.fixture
def engine(own_node: Node, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Engine]]:
    torch.set_num_threads(1)
    with ExitStack() as engines:

        def make(model: str = "two KV heads", **settings: object) -> Engine:
            return engines.enter_context(closing(Engine(own_node, model, monkeypatch, **settings)))

        yield make


def wait_for_finding(node: Node, code: str, *texts: str) -> None:
    until(lambda: all(text in node.findings().get(code, "") for text in texts))


def engine_counts(node: Node) -> list[tuple[int, int]]:
    """Returns for each model the number of its engines, and of those that are off."""
    return [(model["engines"], model["off_engines"]) for model in node.models().values()]


def test_engines_that_share_have_no_finding(engine, own_node):
    first, tokens = engine(), prompt(1_500)
    first.serve(tokens)
    loaded = engine().serve(tokens)
    until(lambda: own_node.models()[first.model]["tokens"]["hearth"] == loaded > 0)
    assert own_node.findings() == {}


@pytest.mark.parametrize("name", ["wait_for_save", "collective_rpc", "total_num_scheduled_tokens"])
def test_a_missing_name_is_reported_at_import_at_construction_and_in_a_step(engine, own_node, name: str):
    with renamed("vllm", name):
        ours = engine(instance="ours")
        assert ours.answer(prompt(300)) == 0
    wait_for_finding(own_node, "engine_off", "ours of model", name, "upgrade Hearth")
    until(lambda: engine_counts(own_node) == [(1, 1)])
    ours.close()
    until(lambda: engine_counts(own_node) == [(0, 0)], seconds=10)


def test_workers_without_free_memory_are_reported_before_the_first_step(engine, own_node, monkeypatch):
    monkeypatch.setattr(Worker, "register", Mock(side_effect=torch.OutOfMemoryError("CUDA out of memory")))
    ours = engine(instance="ours")
    wait_for_finding(own_node, "engine_off", "ours of model", "CUDA out of memory", "leave more memory free")
    assert engine_counts(own_node) == [(1, 1)]
    assert ours.answer(prompt(300)) == 0


def test_an_unsupported_cache_is_reported(engine, own_node, monkeypatch):
    monkeypatch.setattr("hearth.vllm.connector.connector.stores_states", lambda _: False)
    ours = engine("states")
    assert (ours.answer(prompt(300)), ours.counters) == (0, {})
    wait_for_finding(own_node, "engine_off", "--mamba-cache-mode align")


def test_a_slower_path_is_reported(engine, own_node):
    ours = engine()
    ours.workers[0]._worker._transfers.transport._use_portable_path("the self-test has failed")
    ours.serve(prompt(1_500))
    wait_for_finding(own_node, "engine_limited", "the portable path: the self-test has failed")


def test_an_engine_that_drops_its_saves_is_reported_until_it_saves_again(engine, own_node):
    ours = engine(ranks=1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StepFailures, "may_have_wrong_pages", lambda _: True)
        for _ in range(LOST_SAVES_MIN):
            ours.serve(prompt(300))
    wait_for_finding(own_node, "engine_limited", "it saves nothing")
    ours.serve(prompt(300))
    until(lambda: own_node.findings() == {})


@pytest.mark.parametrize("skipped", ["snapshots", "segments"])
def test_a_constant_lack_of_staging_memory_is_reported(engine, own_node, monkeypatch, skipped: str):
    if skipped == "snapshots":
        # Segments are staged without this figure.
        monkeypatch.setattr(SegmentSaver, "free_bytes", 0)
    else:
        monkeypatch.setattr(StagingBuffer, "take", lambda *_: None)
        monkeypatch.setattr(SegmentSaver, "_stage_snapshot", lambda *_: [])
    ours = engine("sliding window", ranks=1)
    for _ in range(SKIPPED_SAVES_MIN):
        ours.answer(prompt(600))
    wait_for_finding(own_node, "engine_limited", SAVES_SKIPPED.cause)


def test_a_reduced_pin_is_reported(engine, own_node, monkeypatch):
    buffers = [StagingBuffer(1 << 20, torch.device("cpu")) for _ in range(2)]
    monkeypatch.setattr("hearth.engine.device.worker_transfers._allocate_staging", lambda *_: buffers)
    engine(ranks=1)
    wait_for_finding(own_node, "engine_limited", "pins only", "ulimit -l")


def test_engines_with_different_settings_are_alone(engine, own_node):
    engine(instance="first").serve(prompt(10))
    engine(instance="second", revision="other").serve(prompt(10))
    wait_for_finding(own_node, "engine_alone", "it differs from first in revision")


def test_an_engine_with_unknown_weights_is_alone(engine, own_node):
    ours = engine()
    ours.serve(prompt(10))
    ours.core.set_weight_version("2")
    wait_for_finding(own_node, "engine_alone", "the weight version was changed", 'set "run"')


@pytest.mark.parametrize("model", ["sliding window", "states"])
def test_conversations_whose_snapshots_are_never_saved_are_reported(engine, own_node, monkeypatch, model: str):
    monkeypatch.setattr(SegmentSaver, "_stage_snapshot", lambda *_: [])
    first, second, tokens = engine(model), engine(model, instance="second"), prompt(1_500)
    until(lambda: engine_counts(own_node) == [(2, 0)])
    first.serve(tokens)
    assert second.serve(tokens + prompt(100)) == 0
    wait_for_finding(own_node, "prompts_unusable", "second of model")


def test_requests_that_may_not_load_are_reported(engine, own_node):
    ours = engine(instance="ours")
    until(lambda: engine_counts(own_node) == [(1, 0)])
    ours.serve(prompt(1_500), prompt_logprobs=1)
    wait_for_finding(own_node, "loads_not_allowed", "ours of model", "1500 of the 1500")


def test_lookups_that_miss_their_deadline_are_reported(engine, own_node):
    ours = engine(instance="ours", lookup_timeout_ms=50)
    ours.serve(prompt(10))
    until(lambda: engine_counts(own_node) == [(1, 0)])
    own_node.pause()
    ours.answer(prompt(1_500))
    own_node.resume()
    wait_for_finding(own_node, "loads_failing", "ours of model")


@pytest.mark.parametrize("name", ["submit_load", "worker_kv_bytes_per_block", "collective_rpc", "prefill_stats"])
def test_a_tier_that_lacks_a_name_is_reported(own_node, name: str):
    with renamed("vllm", name):
        ours = OffloadingEngine(own_node)
        ours.serve([os.urandom(32) for _ in range(16)])
    wait_for_finding(own_node, "engine_off", name)
    ours.connector.shutdown()


def test_a_tier_that_lacks_a_name_is_reported_without_our_connector(own_node):
    with renamed("vllm", "JobResult"), closing(Memory([own_node.addr])):
        wait_for_finding(own_node, "engine_off", "JobResult")


def test_an_engine_with_random_hashes_is_alone(own_node, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    with closing(Memory([own_node.addr], served(prefix_caching_hash_algo="xxhash"))):
        wait_for_finding(own_node, "engine_alone", "a random seed", "sha256_cbor")


@pytest.mark.parametrize(("is_paused", "cause", "chunk_count"), [(False, "unusable", 2), (True, "late_or_failed", 3)])
def test_a_tier_counts_why_tokens_were_computed(own_node, *, is_paused: bool, cause: str, chunk_count: int):
    """Two of the prompt's three chunks are stored, and vLLM uses none."""
    hashes, tokens = [os.urandom(32) for _ in range(3)], 3 * BLOCK_TOKENS + 1
    with closing(Memory([own_node.addr])) as first:
        first.store(ReqContext("first"), chunks(2, hashes[:2]))
    request = asked([1] * tokens, hashes)
    hits = SimpleNamespace(num_cached_tokens=0, num_external_cached_tokens=0, num_computed_tokens=tokens)
    REQUESTS[request.req_id].prefill_stats = hits
    with closing(Memory([own_node.addr], lookup_timeout_ms=50 if is_paused else 10_000)) as ours:
        ours.add(request)
        if is_paused:
            own_node.pause()
        ours.lookup(request, list(chunks(3, hashes)))
        own_node.resume()
        ours.manager.on_request_finished(request)
        ours.step()
        until(lambda: [model["tokens"][cause] for model in own_node.models().values()] == [chunk_count * BLOCK_TOKENS])


def fail_once(monkeypatch: pytest.MonkeyPatch, owner: object, method: str) -> None:
    """Makes the next call of a method raise an error, as a bug of the adapter would."""
    original = getattr(owner, method)

    def fail(*_arguments: object, **_options: object) -> None:
        monkeypatch.setattr(owner, method, original)
        raise ZeroDivisionError(f"a bug in {method}")

    monkeypatch.setattr(owner, method, fail)


@pytest.mark.parametrize("model", ["two KV heads", "states"])
@pytest.mark.parametrize("method", ["begin_step", "save", "finished_loads", "take_report", "take_stats"])
def test_an_error_in_a_worker_during_a_load_is_a_finding_and_the_engine_serves(engine, own_node, monkeypatch, model, method):
    tokens = prompt(1_100)
    engine(model, ranks=2).serve(tokens)
    ours = engine(model, ranks=2)
    ours.serve([3])
    request = ours.add(tokens + prompt(300))
    until(lambda: ours.step() or request.status == RequestStatus.WAITING_FOR_REMOTE_KVS)
    fail_once(monkeypatch, ours.workers[1]._worker, method)
    # The stand-in for the model verifies all pages.
    until(lambda: ours.step() or request.is_finished())
    for _ in range(2):
        assert ours.scheduler.reset_prefix_cache() and ours.answer(tokens) == 0
    assert ours.used_pages == 0 and ours.scheduler.connector._scheduler is None
    wait_for_finding(own_node, "engine_off", f"ZeroDivisionError: a bug in {method}")


@pytest.mark.parametrize(("part", "method"), [("loader", "_receive"), ("saver", "_send")])
def test_an_error_on_a_thread_of_a_worker_is_a_finding_with_its_cause(engine, own_node, monkeypatch, part, method):
    tokens = prompt(600)
    engine(ranks=1).serve(tokens)
    ours = engine(ranks=1)
    fail_once(monkeypatch, getattr(ours.workers[0]._worker._transfers, part), method)
    ours.answer(tokens + prompt(300))
    until(lambda: ours.answer(prompt(300)) or f"ZeroDivisionError: a bug in {method}" in str(own_node.findings()))


def test_an_error_during_a_reset_is_a_finding_with_its_cause(engine, own_node, monkeypatch):
    ours = engine(ranks=1)
    ours.serve(prompt(20))
    fail_once(monkeypatch, ours.scheduler.connector._control_calls, "_release_pages")
    assert ours.core.reset_prefix_cache()
    until(lambda: "ZeroDivisionError: a bug in _release_pages" in str(own_node.findings()))


WEIGHT_EVENTS = {
    "record_emptied": lambda core: core.reset_prefix_cache(),
    "record_checksums": lambda core: core.reset_prefix_cache(),
    "make_cache_stale": lambda core: core.model.load_weights([]),
    "refresh": lambda core: core.set_weight_version("2"),
}
"""For methods of the engine's identity, a call after which a hook calls them."""


@pytest.mark.parametrize("method", WEIGHT_EVENTS)
def test_an_error_in_a_hook_for_weights_ends_sharing_but_not_the_engine(engine, own_node, monkeypatch, method: str):
    ours, tokens = engine(ranks=1), prompt(600)
    ours.serve(tokens)
    assert ours.core.reset_prefix_cache()
    fail_once(monkeypatch, ours.scheduler.connector._scheduler._identity, method)
    WEIGHT_EVENTS[method](ours.core)
    assert ours.answer(tokens) == 0 and ours.scheduler.connector._scheduler is None
    wait_for_finding(own_node, "engine_off", f"ZeroDivisionError: a bug in {method}")


def test_a_reset_waits_for_the_steps_in_flight_after_an_error_of_the_adapter(engine, monkeypatch):
    ours = engine(ranks=1)
    # vLLM sets this for every connector if it schedules asynchronously.
    ours.scheduler.defer_block_free = True
    fail_once(monkeypatch, ours.scheduler.connector._scheduler, "plan")
    request = ours.add(prompt(300), new_tokens=20)
    until(lambda: ours.step() or request.num_output_tokens > 0)
    assert ours.scheduler.connector._scheduler is None

    in_flight = ours.execute_step()
    ours.core.step_fn = lambda: (ours.scheduler.update_from_output(*in_flight) and None, False)
    assert ours.core.reset_prefix_cache(reset_running_requests=True)
    until(lambda: ours.step() or request.is_finished())
