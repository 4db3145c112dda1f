"""Tests of `HearthTier` below vLLM's memory tier, without an engine."""

import os
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import fields
from types import SimpleNamespace

import numpy as np
import pytest
from configuration import attention, cache_of, caches_of, served, write_model
from runner import CreatingScheduler
from slow_weights import slow_digests
from vllm import SamplingParams
from vllm.config import VllmConfig, get_current_vllm_config_or_none, set_current_vllm_config
from vllm.distributed.kv_transfer.kv_connector.v1 import offloading_connector
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import build_offloading_config
from vllm.lora.request import LoRARequest
from vllm.v1.kv_hints import KvHintAction, KvHintsEnvelope
from vllm.v1.kv_offload import base
from vllm.v1.kv_offload.base import (
    LookupResult,
    ReqContext,
    ScheduleEndContext,
    make_offload_key,
)
from vllm.v1.kv_offload.config import (
    OffloadingCacheConfig,
    OffloadingConfig,
    OffloadingGroupConfig,
    OffloadingModelConfig,
    OffloadingParallelConfig,
)
from vllm.v1.kv_offload.tiering.manager import TieringOffloadingManager
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec
from vllm.v1.request import Request

from hearth import Client
from hearth.engine.hints import Retention
from hearth.engine.interface import Guard, UnsupportedError
from hearth.engine.jobs.cutoff import SAVE_GRACE_SECONDS
from hearth.vllm import OffloadingConnector, Settings
from hearth.vllm.control_calls import ControlCalls
from hearth.vllm.tier.chunk_store import ChunkStore, chunk_runs
from hearth.vllm.tier.offloading import choose_chunk_length, current_request, set_current_request
from hearth_testkit import until

CHUNK_BYTES, BLOCK_TOKENS = 64 << 10, 16
CHUNKS = 8
REQUESTS: dict[str, Request] = {}
"""The requests whose prompts matter, by their names."""
STORE_OPTIONS = {"trigger": base.StoreTrigger.ON_COMPUTE} if hasattr(base, "StoreTrigger") else {}
"""Arguments that exist since vLLM 0.35."""
HAS_PLANS = hasattr(TieringOffloadingManager, "commit_hits")
"""Whether loads start only after the scheduler has accepted the hits of a request, as in vLLM 0.36."""


def parallel_config(ranks: int, *, is_agnostic: bool) -> OffloadingParallelConfig:
    """Returns the configuration of an engine with tensor-parallel ranks. Releases differ in the other fields."""
    known = {"world_size": ranks, "tp_size": ranks, "is_parallelism_agnostic": is_agnostic}
    names = [field.name for field in fields(OffloadingParallelConfig)]
    others = {name: int(name.endswith("size")) for name in names}
    return OffloadingParallelConfig(**others | known)


class Memory:
    """vLLM's memory tier with space for a few chunks, and the tier below it."""

    def __init__(
        self,
        addr: list[str],
        engine: VllmConfig | None = None,
        *,
        ranks: int = 1,
        is_canonical: bool = False,
        other_tiers: Iterable[dict[str, object]] = (),
        **settings: object,
    ) -> None:
        engine = engine or served()
        tier = {"type": "HearthTier", "module_path": "hearth.vllm", "addr": addr, **settings}
        config = OffloadingConfig(
            groups=(OffloadingGroupConfig(tokens_per_block=BLOCK_TOKENS, layer_names=("0", "1"), group_id=0),),
            worker_kv_bytes_per_block=CHUNK_BYTES // ranks,
            enable_kv_cache_events=False,
            extra_config={"cpu_bytes_to_use": CHUNKS * CHUNK_BYTES, "secondary_tiers": [tier, *other_tiers]},
            engine_id=os.urandom(8).hex(),
            model=OffloadingModelConfig("tiny", engine.model_config.dtype),
            cache=OffloadingCacheConfig(tokens_per_hash=BLOCK_TOKENS, blocks_per_chunk=1),
            parallel=parallel_config(ranks, is_agnostic=is_canonical),
            canonical_layout=is_canonical,
        )
        with set_current_vllm_config(engine):
            self.scheduler = CreatingScheduler(TieringOffloadingSpec(config).get_manager, REQUESTS)
        self.manager: TieringOffloadingManager = self.scheduler.created
        self.rows = np.asarray(self.manager.primary_tier.get_kv_memoryview())

    def add(self, context: ReqContext) -> None:
        """Begins a request, as the connector does."""
        with set_current_request(REQUESTS.get(context.req_id) or Request(context.req_id, [1], SamplingParams(), None)):
            self.manager.on_new_request(context)

    def step(self) -> None:
        """Runs the scheduler's actions at the end of a step."""
        live_requests = [list(self.manager._req_state)] if HAS_PLANS else []
        self.manager.on_schedule_end(ScheduleEndContext((), (), *live_requests))

    def store(self, request: ReqContext, chunks: dict[bytes, np.ndarray]) -> None:
        """Writes chunks to the memory tier, as a GPU would, and waits until Hearth has stored or refused them."""
        self.add(request)
        output = self.manager.prepare_store(list(chunks), request, **STORE_OPTIONS)
        for key, row in zip(output.keys_to_store, output.store_spec.chunk_ids, strict=True):
            self.rows[row] = chunks[key]
        # vLLM's connector passes chunks in any order.
        self.manager.complete_store(set(output.keys_to_store), request, **STORE_OPTIONS)
        self.manager.on_request_finished(request)
        until(lambda: self.step() or not self.manager.has_pending_work())

    def lookup(self, request: ReqContext, keys: list[bytes], seconds: float = 30) -> list[LookupResult]:
        """Looks up chunks as the scheduler does: once per step, until all results are known."""
        end = time.monotonic() + seconds
        while True:
            found = [self.manager.lookup(key, request) for key in keys]
            if HAS_PLANS and LookupResult.HIT_PENDING in found and LookupResult.RETRY not in found:
                hits = [key for key, result in zip(keys, found, strict=True) if result != LookupResult.MISS]
                self.manager.commit_hits(hits, request)
            self.step()
            if set(found) <= {LookupResult.HIT, LookupResult.MISS}:
                return found
            assert time.monotonic() < end, found
            time.sleep(0.001)

    def reset(self) -> None:
        """Resets the memory tier, as the connector does for a reset of external caches."""
        self.manager.reset_cache()
        if HAS_PLANS:
            # Until then, every chunk is a miss.
            self.manager.on_reset_flushed()

    def close(self) -> None:
        del self.rows
        self.manager.shutdown()


@pytest.fixture
def memory(cluster) -> Iterator[Callable[..., Memory]]:
    memories: list[Memory] = []

    def make(engine: VllmConfig | None = None, **settings: object) -> Memory:
        # A late answer is a miss, so the defaults would make results depend on the machine's load.
        settings.setdefault("lookup_timeout_ms", 10_000)
        settings.setdefault("load_timeout_ms", 10_000)
        memories.append(Memory([node.addr for node in cluster], engine, **settings))
        return memories[-1]

    yield make
    for memory in memories:
        memory.close()


def chunks(count: int, hashes: Iterable[bytes] = ()) -> dict[bytes, np.ndarray]:
    return {
        make_offload_key(block, 0): np.frombuffer(os.urandom(CHUNK_BYTES), np.int8)
        for block in hashes or [os.urandom(32) for _ in range(count)]
    }


def asked(tokens: list[int], hashes: list[bytes], adapter: LoRARequest | None = None) -> ReqContext:
    """Returns the context of a request for a tier."""
    name = os.urandom(8).hex()
    request = Request(name, tokens, SamplingParams(), None, lora_request=adapter, block_hasher=lambda _: hashes)
    context = ReqContext(name)
    REQUESTS[name] = request
    for number, block in enumerate(hashes, 1):
        context._offload_key_positions[make_offload_key(block, 0)] = number * BLOCK_TOKENS
    return context


def test_another_engine_loads_chunks_unchanged(memory):
    stored = chunks(CHUNKS)
    memory().store(ReqContext("first"), stored)
    other, request = memory(), ReqContext("second")
    other.add(request)
    assert other.lookup(request, list(stored)) == [LookupResult.HIT] * CHUNKS
    spec = other.manager.prepare_load(list(stored), request)
    for row, chunk in zip(spec.chunk_ids, stored.values(), strict=True):
        assert (other.rows[row] == chunk).all()


@pytest.mark.parametrize("is_canonical", [True, False])
def test_engines_with_other_parallel_sizes_share_only_canonical_chunks(memory, is_canonical):
    stored = chunks(2)
    memory(ranks=4, is_canonical=is_canonical).store(ReqContext("first"), stored)
    other, request = memory(ranks=8, is_canonical=is_canonical), ReqContext("second")
    other.add(request)
    assert other.lookup(request, list(stored)) == [LookupResult.HIT if is_canonical else LookupResult.MISS] * 2


@pytest.mark.parametrize(
    ("difference", "reason"),
    [
        ({"dtype": "float16"}, "model_config.dtype: 'torch.float16' here"),
        ({"kv_cache_dtype_skip_layers": ["0"]}, "kv_cache_dtype_skip_layers: "),
        ({"prefix_caching_hash_algo": "xxhash"}, "prefix_caching_hash_algo: 'xxhash' here"),
        ({"model": write_model("other", b"other weights")}, "weights: "),
    ],
    ids=["dtype", "layers", "hashes", "weights"],
)
def test_an_engine_that_differs_loads_nothing_and_logs_why(memory, difference, reason, caplog):
    # No other test has engines of this model, whose differences might be logged instead.
    name = os.urandom(8).hex()
    model = {"model": write_model(name, name.encode()), "served_model_name": name}
    stored = chunks(2)
    memory(served(**model)).store(ReqContext("first"), stored)
    other, request = memory(served(**model | difference)), ReqContext("second")
    other.add(request)
    assert other.lookup(request, list(stored)) == [LookupResult.MISS] * 2
    until(lambda: reason in caplog.text)


def test_the_tier_is_used_once_the_weights_are_read(memory):
    stored, early = chunks(1), chunks(1)
    memory().store(ReqContext("first"), stored)
    with slow_digests():
        ours, other = memory(), memory()
        other.store(ReqContext("early"), early)
        request = ReqContext("second")
        ours.add(request)
        assert ours.lookup(request, list(early)) == [LookupResult.MISS], "their weights may differ"
    request = ReqContext("third")
    ours.add(request)
    assert ours.lookup(request, list(stored)) == [LookupResult.HIT]


def test_a_model_is_the_same_under_any_name(memory):
    stored = chunks(2)
    memory().store(ReqContext("first"), stored)
    renamed, request = memory(served(write_model("renamed"))), ReqContext("second")
    renamed.add(request)
    assert renamed.lookup(request, list(stored)) == [LookupResult.HIT] * 2


@pytest.mark.parametrize(
    ("chunk_bytes", "error", "reason"),
    [((64 << 20) + 1, UnsupportedError, "block_size"), (CHUNK_BYTES, ValueError, "kv_connector_module_path")],
)
def test_a_tier_with_unusable_settings_is_refused(chunk_bytes, error, reason):
    view = memoryview(np.zeros((1, chunk_bytes), np.int8))
    with pytest.raises(error, match=reason):
        ChunkStore(None, view, Settings.read({"addr": "127.0.0.1:1"}), Guard("vLLM"), None)


def test_the_connector_passes_the_configuration_to_tiers(monkeypatch):
    configurations, engine = [], served()

    def make(*_: object) -> None:
        configurations.append(get_current_vllm_config_or_none())

    monkeypatch.setattr(offloading_connector.OffloadingConnector, "__init__", make)
    engine.kv_transfer_config.kv_connector_extra_config["blocks_per_chunk"] = 1
    OffloadingConnector(engine, KVConnectorRole.SCHEDULER, None)
    assert configurations == [engine] and get_current_vllm_config_or_none() is None


@pytest.mark.parametrize(("layers", "chosen", "expected"), [(2, {}, 16), (320, {}, 6), (2, {"block_size": 16}, 1)])
def test_a_chunk_is_as_long_as_a_segment(layers: int, chosen: dict[str, int], expected: int):
    engine = served(block_size=16, enable_prefix_caching=True)
    engine.kv_transfer_config.kv_connector_extra_config = chosen
    cache = cache_of(engine, {f"layer {number}": attention(heads=2, head_size=128) for number in range(layers)})
    choose_chunk_length(engine, cache)
    assert build_offloading_config(engine, cache).cache.blocks_per_chunk == expected


def test_the_scheduler_and_the_workers_choose_the_same_chunks_for_unequal_layers():
    engine, chosen = served(block_size=16, enable_prefix_caching=True), []
    for known in caches_of(engine, {str(size): attention(head_size=size, is_latent=True) for size in (576, 128)}):
        options = engine.kv_transfer_config.kv_connector_extra_config = {}
        choose_chunk_length(engine, known)
        chosen.append(options)
    assert chosen == [{"blocks_per_chunk": 16}] * 2


def test_the_connector_passes_the_request_to_tiers(monkeypatch):
    passed, request = [], Request("request", [1], SamplingParams(), None)
    monkeypatch.setattr(offloading_connector.OffloadingConnector, "on_new_request", lambda *_: passed.append(current_request()))
    OffloadingConnector.__new__(OffloadingConnector).on_new_request(request)
    assert passed == [request] and current_request() is None


def test_a_request_that_the_connector_has_not_passed_finds_nothing(memory):
    """Its adapter is unknown."""
    stored, other, stranger = chunks(1), memory(), ReqContext("stranger")
    memory().store(ReqContext("first"), stored)
    other.manager.on_new_request(stranger)
    assert other.lookup(stranger, list(stored)) == [LookupResult.MISS]


def test_chunks_are_stored_in_the_order_of_the_prompt():
    """The last chunks of a prompt are evicted first."""
    hashes = [os.urandom(32) for _ in range(8)]
    context, keys = asked([1], hashes), [make_offload_key(block, 0) for block in hashes]
    given = {keys[place]: place for place in (5, 0, 2, 6, 1)}
    job = SimpleNamespace(keys=given.keys(), chunk_ids=np.array([*given.values()]), req_context=context)
    found = [(run.first, run.keys, run.rows) for run in chunk_runs(job, {0: BLOCK_TOKENS})]
    assert found == [(0, keys[:3], [0, 1, 2]), (5, keys[5:7], [5, 6])]


def test_a_retrained_adapter_loads_no_old_chunks(memory, tmp_path):
    tokens, stored = list(range(2 * BLOCK_TOKENS)), chunks(2)
    hashes = [key[:-4] for key in stored]

    def found(number: int) -> set[LookupResult]:
        request, other = asked(tokens, hashes, LoRARequest("adapter", 200 + number, str(tmp_path))), memory()
        other.add(request)
        return set(other.lookup(request, list(stored)))

    (tmp_path / "adapter_model.safetensors").write_bytes(b"weights")
    settings = tmp_path / "adapter_config.json"
    settings.write_text('{"lora_alpha": 8}')
    memory().store(asked(tokens, hashes, LoRARequest("adapter", 201, str(tmp_path))), stored)
    assert found(1) == {LookupResult.HIT}
    settings.write_text('{"lora_alpha": 16}')
    assert found(2) == {LookupResult.MISS}


def test_nothing_is_in_flight_after_a_reset(memory, monkeypatch):
    ours, request = memory(), ReqContext("first")
    stored = chunks(2)
    ours.add(request)
    output = ours.manager.prepare_store(list(stored), request, **STORE_OPTIONS)
    ours.manager.complete_store(output.keys_to_store, request, **STORE_OPTIONS)
    tier = ours.manager.secondary_tiers[0]._store
    # The tier is notified some time after the end of a job.
    looks = [tier._process_completions, lambda: None, lambda: None]

    def process_completions_late() -> None:
        look = looks.pop() if len(looks) > 1 else looks[0]
        return look()

    monkeypatch.setattr(tier, "_process_completions", process_completions_late)
    ours.reset()


@pytest.mark.parametrize("call", ["pause", "reset"])
def test_a_control_call_ends_a_save_to_a_frozen_store(memory, cluster, monkeypatch, call: str):
    """INV-HARMLESS. vLLM completes neither call while the tier has a job."""
    ours, request = memory(save_timeout_ms=60_000), ReqContext("stalled")
    ours.store(ReqContext("first"), chunks(1))
    ours.add(request)
    for node in cluster:
        node.pause()
    try:
        began = time.monotonic()
        output = ours.manager.prepare_store(list(chunks(2)), request, **STORE_OPTIONS)
        ours.manager.complete_store(output.keys_to_store, request, **STORE_OPTIONS)
        ours.step()
        assert ours.manager.has_pending_work()
        if call == "pause":
            monkeypatch.setattr(ControlCalls, "is_paused", True)
        else:
            ours.reset()
        until(lambda: ours.step() or not ours.manager.has_pending_work())
        assert SAVE_GRACE_SECONDS <= time.monotonic() - began < 30
    finally:
        for node in cluster:
            node.resume()


def test_after_a_reset_nothing_older_is_loaded(memory):
    """The weights may have changed. Chunks of the old weights remain for engines that still use them."""
    ours, other, stored = memory(), memory(), chunks(2)
    ours.store(ReqContext("first"), stored)
    ours.reset()
    request = ReqContext("second")
    ours.add(request)
    assert ours.lookup(request, list(stored)) == [LookupResult.MISS] * 2
    ours.store(ReqContext("third"), dict(zip(stored, chunks(2).values(), strict=True)))
    request = ReqContext("fourth")
    other.add(request)
    assert other.lookup(request, list(stored)) == [LookupResult.HIT] * 2
    for row, chunk in zip(other.manager.prepare_load(list(stored), request).chunk_ids, stored.values(), strict=True):
        assert (other.rows[row] == chunk).all()


def test_requests_that_may_have_chunks_of_earlier_weights_store_nothing(memory):
    """vLLM keeps the chunks of earlier weights in its own memory until its external caches are reset."""
    ours, tokens, hashes = memory(run="run"), [1] * 4 * BLOCK_TOKENS, [os.urandom(32) for _ in range(4)]
    tier = ours.manager.secondary_tiers[0]._store
    ours.store(asked(tokens, hashes), chunks(2, hashes[:2]))
    tier._weights._set_version(lambda _: None, "1")
    continued, new = chunks(2, hashes[2:]), chunks(2)
    ours.store(asked(tokens, hashes), continued)
    ours.store(asked(tokens, [key[:-4] for key in new]), new)
    until(lambda: tier._client.exists([*continued, *new]) == [False, False, True, True])


def test_a_request_that_is_kept_during_an_update_stores_again_after_the_reset(memory):
    ours, hashes = memory(run="run"), [os.urandom(32) for _ in range(2)]
    tier, kept = ours.manager.secondary_tiers[0]._store, asked([1] * 2 * BLOCK_TOKENS, hashes)
    ours.add(kept)
    tier._weights._set_version(lambda _: None, "1")
    assert not tier._is_current(kept)
    ours.reset()
    assert tier._is_current(kept)


def test_a_silent_store_is_a_miss_on_time(memory, cluster):
    stored = chunks(2)
    writer = memory(save_timeout_ms=500)
    writer.store(ReqContext("first"), stored)
    other = memory(lookup_timeout_ms=200, load_timeout_ms=200)
    for node in cluster:
        node.pause()
    try:
        request, began = ReqContext("second"), time.monotonic()
        other.add(request)
        assert other.lookup(request, list(stored)) == [LookupResult.MISS] * 2
        assert time.monotonic() - began < 1
        began = time.monotonic()
        writer.store(ReqContext("third"), chunks(2))
        assert time.monotonic() - began < 1.5
    finally:
        for node in cluster:
            node.resume()


def test_hints_set_the_retention_of_chunks(memory):
    action = KvHintAction("1", "kv.retain", "1.0", {"priority": 90, "duration_ms": 60_000})
    request = ReqContext("first", kv_hints=KvHintsEnvelope("1.0", "1", [action]))
    ours = memory()
    ours.add(request)
    hints = ours.manager.secondary_tiers[0]._store._requests["first"].hints
    assert list(hints.retentions(0, 1, BLOCK_TOKENS)) == [(0, 1, Retention(90, 60_000))]
    stored = chunks(1)
    ours.store(ReqContext("second", kv_hints=request.kv_hints), stored)
    other = memory()
    later = ReqContext("third")
    other.add(later)
    assert other.lookup(later, list(stored)) == [LookupResult.HIT]


def test_the_urgency_in_the_parameters_of_an_http_request_applies_to_its_loads(memory, monkeypatch):
    stored = chunks(1)
    memory().store(ReqContext("first"), stored)
    other, urgencies, submit_get = memory(), [], Client.submit_get

    def record(*arguments, **options):
        # The compatibility check also reads blocks, in the background and without a queue.
        if options.get("queue") is not None:
            urgencies.append(options["urgency"])
        return submit_get(*arguments, **options)

    monkeypatch.setattr(Client, "submit_get", record)
    action = {"action_type": "hearth.load", "action_version": "1.0", "payload": {"urgency": "urgent"}}
    request = ReqContext("second", kv_transfer_params={"kv_hints": {"actions": [action]}})
    other.add(request)
    assert other.lookup(request, list(stored)) == [LookupResult.HIT]
    assert urgencies == ["urgent"]
