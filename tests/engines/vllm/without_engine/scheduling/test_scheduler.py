"""Tests of the connector in the scheduler without an engine. A segment has one block here, unlike in `test_segments.py`."""

import os
from collections.abc import Iterator
from copy import copy
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
from configuration import served
from runner import CreatingScheduler
from vllm import PoolingParams, SamplingParams
from vllm.config import VllmConfig
from vllm.lora.request import LoRARequest
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request

import hearth
from hearth.client import KEYS_MAX, LOOKUP_KEYS_MAX, AdapterClient
from hearth.engine.device.transfer import CacheId, SegmentTransfer
from hearth.engine.identity.epochs import EpochWatcher
from hearth.engine.interface import Guard
from hearth.engine.jobs.lookup import ATTEMPTS_MAX
from hearth.engine.reports.problem_reporter import ProblemReporter
from hearth.engine.weights import adapter_id
from hearth.vllm import Settings
from hearth.vllm.connector.plan import LoadMeasurement, WorkerReport
from hearth.vllm.connector.scheduler import Scheduler
from hearth.vllm.connector.scheduling.saves.staging import RETRIED_BYTES_MIN
from hearth.vllm.connector.segment_format import SegmentFormat
from hearth.vllm.control_calls import ControlCalls
from hearth.vllm.layout import WorkerRegistration
from hearth.vllm.names import names_of
from hearth.vllm.requests.adapters import adapter_of, add_adapter, forget_unknown_adapters
from hearth.vllm.weights.changes import EngineWeights
from hearth_testkit import Node, until

BLOCK_TOKENS, BLOCKS, BATCH = 4, 12, 2
STEP_TOKENS = 4 * BLOCK_TOKENS
PROMPT = list(range(BLOCKS * BLOCK_TOKENS + 1))
REGISTRATIONS = [
    WorkerRegistration(
        hearth.Layout("scheduler", block_tokens=BLOCK_TOKENS, tensor_parallel=(rank, 2)),
        {},
        (rank,),
        RETRIED_BYTES_MIN // BATCH,
        segment_caches=[CacheId()],
    )
    for rank in range(2)
]
PAGES = SimpleNamespace(get_block_ids=lambda: (list(range(1, BLOCKS + 2)),))


class FullAttentionSpec(SimpleNamespace):
    """Stands in for vLLM's class of this name, which newer releases lack."""


def make_cache(config: VllmConfig, pages: int = 1_000, *, is_divided: bool = False) -> SimpleNamespace:
    """Returns a cache with one group of layers, in a form that all releases of vLLM accept."""
    spec = FullAttentionSpec(block_size=BLOCK_TOKENS, dcp_sharded=is_divided)
    group = SimpleNamespace(**vars(spec), kv_cache_spec=spec, kv_cache_specs={"layer": spec}, manager_cls=FullAttentionManager)
    spec.page_size_bytes = 1
    spec.max_memory_usage_bytes = group.max_allocated_blocks_per_request = lambda _: 1 << 20
    hash_tokens = BLOCK_TOKENS * (config.parallel_config.decode_context_parallel_size if is_divided else 1)
    return SimpleNamespace(
        prefix_cacheable_group_ids=[0],
        kv_cache_groups=[group],
        hash_block_size=hash_tokens,
        cache_hit_alignment_tokens=hash_tokens,
        num_blocks=pages,
    )


def make_scheduler(
    node: Node, lookup_timeout_ms: int, config: VllmConfig | None = None, *, is_registered: bool = True, **cache: Any
) -> Scheduler:
    """Creates a scheduler with two workers."""
    config = config or served()
    config.scheduler_config.max_num_batched_tokens, config.parallel_config.tensor_parallel_size = STEP_TOKENS, 2
    options = {"addr": node.addr, "lookup_timeout_ms": lookup_timeout_ms}
    control_calls = ControlCalls(ProblemReporter(lambda: names_of(config)))
    create = partial(Scheduler, config, make_cache(config, **cache), Settings.read(options), Guard("vLLM"), control_calls)
    scheduler = CreatingScheduler(create).created
    blocks = [SimpleNamespace(block_id=page) for page in PAGES.get_block_ids()[0]]
    scheduler.gpu_cache.manager = SimpleNamespace(get_blocks=lambda _: SimpleNamespace(blocks=[blocks]))
    if is_registered:
        report(scheduler, registrations=REGISTRATIONS)
    return scheduler


def report(scheduler: Scheduler, **content: Any) -> None:
    """Passes a report of workers with free staging memory to the scheduler."""
    scheduler.take_output(KVConnectorOutput(kv_connector_worker_meta=WorkerReport({}, BLOCKS, **content)))


def client_of(node: Node, workers: list[WorkerRegistration] = REGISTRATIONS, **selected: Any) -> AdapterClient:
    """Returns a client for the format of some workers with the weights of the tests."""
    identity = EngineWeights(served(), Settings.read({"addr": "unused"}), Guard("vLLM"), lambda: None).identity
    client = AdapterClient(node.addr, deadline_ms=10_000)
    identity.attach(EpochWatcher(client), lambda _: [])
    segment_format = SegmentFormat.of_workers(workers, BLOCK_TOKENS, BLOCK_TOKENS)
    return segment_format.client_for(client, identity.refresh(), **{"is_checkpoint": False} | selected)


@pytest.fixture
def scheduler(cluster: list[Node]) -> Iterator[Scheduler]:
    scheduler = make_scheduler(cluster[0], 10_000)
    yield scheduler
    scheduler.close()


@pytest.fixture
def asked() -> Request:
    keys = [os.urandom(32) for _ in range(BLOCKS)]
    return Request("request", PROMPT, SamplingParams(), None, block_hasher=lambda _: keys)


def loadable(scheduler: Scheduler, request: Request, cached_tokens: int = 0) -> int:
    """Returns the number of blocks that the request can load."""
    until(lambda: scheduler.loadable_tokens(request, cached_tokens) is not None)
    return scheduler.loadable_tokens(request, cached_tokens) // BLOCK_TOKENS


def step(scheduler: Scheduler, request: Request, computed: int, tokens: int) -> list[SegmentTransfer]:
    """Returns the blocks to save in a step that computes `tokens` tokens of the request after the first `computed`."""
    output = SimpleNamespace(
        scheduled_new_reqs=[SimpleNamespace(req_id=request.request_id, num_computed_tokens=computed)],
        scheduled_cached_reqs=SimpleNamespace(req_ids=[], num_computed_tokens=[]),
        num_scheduled_tokens={request.request_id: tokens},
        total_num_scheduled_tokens=tokens,
    )
    return scheduler.plan(output).saves


def store(node: Node, request: Request) -> None:
    """Stores the blocks of a request for both workers."""
    for part in range(2):
        with client_of(node, part=part) as client:
            client.put_from(request.block_hashes, [bytes(4_096)] * BLOCKS)
            until(lambda: client.lookup(request.block_hashes).prefix == BLOCKS)


def test_blocks_that_one_worker_failed_to_load_are_not_retried(cluster, scheduler, asked):
    """One worker reports the failure at once, while the other one is still loading."""
    store(cluster[0], asked)
    assert loadable(scheduler, asked) == BLOCKS
    scheduler.plan_load(asked, PAGES, BLOCKS * BLOCK_TOKENS)
    scheduler.take_output(KVConnectorOutput(invalid_block_ids={1}))
    scheduler.take_output(KVConnectorOutput(finished_recving={asked.request_id}))
    assert loadable(scheduler, asked) == 0


def test_loads_belong_to_the_trace_of_their_request(cluster, scheduler, asked):
    asked.trace_headers = {"traceparent": f"00-{'a' * 32}-{'b' * 16}-01"}
    store(cluster[0], asked)
    assert loadable(scheduler, asked) == BLOCKS
    scheduler.plan_load(asked, PAGES, BLOCKS * BLOCK_TOKENS)
    assert [load.transfers[0].traceparent for load in scheduler._sharing.loads._planned] == [asked.trace_headers["traceparent"]]


@pytest.mark.parametrize(
    ("priority", "hint", "urgency"),
    [(-1, None, "urgent"), (0, None, "normal"), (1, None, "background"), (0, "urgent", "urgent")],
)
def test_the_priority_of_a_request_applies_to_its_loads(cluster, scheduler, asked, priority, hint, urgency):
    store(cluster[0], asked)
    asked.priority = priority
    action = {"action_type": "hearth.load", "action_version": "1.0", "payload": {"urgency": hint}}
    asked.kv_transfer_params = {"kv_hints": {"actions": [action]}} if hint else None
    assert loadable(scheduler, asked) == BLOCKS
    scheduler.plan_load(asked, PAGES, BLOCKS * BLOCK_TOKENS)
    assert {load.urgency for load in scheduler._sharing.loads._planned} == {urgency}


def test_hints_under_dynamos_name_apply(cluster, scheduler, asked):
    store(cluster[0], asked)
    action = {"action_type": "hearth.load", "action_version": "1.0", "payload": {"urgency": "urgent"}}
    asked.kv_transfer_params = {"kv_hint": {"actions": [action]}}
    assert loadable(scheduler, asked) == BLOCKS
    scheduler.plan_load(asked, PAGES, BLOCKS * BLOCK_TOKENS)
    assert {load.urgency for load in scheduler._sharing.loads._planned} == {"urgent"}


def test_after_a_reset_nothing_older_is_loaded(cluster, scheduler, asked):
    """The weights may have changed. Blocks of the old weights remain for engines that still use them."""
    store(cluster[0], asked)
    assert loadable(scheduler, asked) == BLOCKS
    (before,) = step(scheduler, asked, 0, len(PROMPT))
    scheduler.reset()
    assert loadable(scheduler, asked) == 0
    (after,) = step(scheduler, asked, 0, len(PROMPT))
    assert (before.depth, len(before.keys)) == (after.depth, len(after.keys)) == (0, BLOCKS)
    assert before.origin != after.origin
    assert before.keys == after.keys == asked.block_hashes, "routers use these bytes"


def test_skipped_blocks_do_not_lengthen_a_short_step(scheduler, asked):
    loadable(scheduler, asked)
    step(scheduler, asked, 0, len(PROMPT))
    crowded = WorkerReport({("request", BLOCKS): 0}, BLOCKS)
    scheduler.take_output(KVConnectorOutput(kv_connector_worker_meta=crowded))
    again = step(scheduler, asked, len(PROMPT), 1)
    assert [(move.depth, len(move.keys)) for move in again] == [(0, BATCH)]


def test_requests_wait_until_the_workers_have_registered(cluster, asked):
    store(cluster[0], asked)
    scheduler = make_scheduler(cluster[0], 10_000, is_registered=False)
    for registration in reversed(REGISTRATIONS):
        assert scheduler.loadable_tokens(asked, 0) is None
        report(scheduler, registrations=[registration])
    assert loadable(scheduler, asked) == BLOCKS
    scheduler.close()


def test_a_consumer_loads_but_neither_claims_nor_saves(cluster, asked):
    scheduler = make_scheduler(cluster[0], 10_000, served(role="kv_consumer"))
    assert loadable(scheduler, asked) == 0
    assert step(scheduler, asked, 0, len(PROMPT)) == []
    assert scheduler._requests[asked.request_id].calls.prefill_claim is None
    scheduler.forget(asked)
    store(cluster[0], asked)
    assert loadable(scheduler, asked) == BLOCKS
    scheduler.close()


@pytest.mark.parametrize(
    ("sampling", "pooling", "loaded"),
    [
        (SamplingParams(logprobs=1), None, BLOCKS),
        (SamplingParams(prompt_logprobs=1), None, 0),
        (SamplingParams(skip_reading_prefix_cache=True), None, 0),
        (None, PoolingParams(task="token_embed", skip_reading_prefix_cache=True), 0),
    ],
    ids=["log probabilities of the answer", "those of the prompt", "no cache", "an embedding for each token"],
)
def test_a_request_that_needs_more_than_the_cache_loads_nothing(cluster, scheduler, asked, sampling, pooling, loaded):
    store(cluster[0], asked)
    request = Request("other", PROMPT, sampling, pooling, block_hasher=lambda _: asked.block_hashes)
    assert loadable(scheduler, request) == loaded


def test_cached_blocks_that_the_store_lacks_are_saved_once(cluster, scheduler, asked):
    """The store has evicted the first blocks, which only the engine's own cache has served for a long time."""
    store(cluster[0], asked)
    with client_of(cluster[0], part=1) as client:
        client.remove(asked.block_hashes[:BATCH])
        until(lambda: not any(client.exists(asked.block_hashes[:BATCH])))
    other = Request("other", PROMPT, SamplingParams(), None, block_hasher=lambda _: asked.block_hashes)
    cached = BLOCKS * BLOCK_TOKENS
    for request in (asked, other):
        assert loadable(scheduler, request, cached) == 0
        until(scheduler._requests[request.request_id].calls.cached_lookup.result)
    saves = step(scheduler, asked, cached, 1) + step(scheduler, other, cached, 1)
    assert [(move.request, move.keys) for move in saves] == [("request", asked.block_hashes[:BATCH])]


def test_a_late_load_on_eight_ranks_counts_once(cluster, scheduler, asked):
    store(cluster[0], asked)
    scheduler._cost.compute.record(1_000, 1, 1)
    assert loadable(scheduler, asked) == BLOCKS
    scheduler.plan_load(asked, PAGES, BLOCKS * BLOCK_TOKENS)
    scheduler._cost.record_load = record = MagicMock()
    for rank in range(8):
        report(scheduler, loads=[LoadMeasurement(asked.request_id, BLOCKS - rank, rank)])
    scheduler.take_output(KVConnectorOutput(finished_recving={asked.request_id}))
    assert [call.args[1:3] for call in record.call_args_list] == [((BLOCKS - 7) * BLOCK_TOKENS, 7)]


def test_a_load_waits_until_all_loads_could_be_computed_instead(cluster, asked):
    store(cluster[0], asked)
    scheduler = make_scheduler(cluster[0], 10_000, pages=2 * (BLOCKS + 1))
    other = Request("other", PROMPT, SamplingParams(), None, block_hasher=lambda _: asked.block_hashes)
    assert loadable(scheduler, other) == loadable(scheduler, asked) == BLOCKS
    # The load of a sliding window needs few pages.
    scheduler.plan_load(asked, SimpleNamespace(get_block_ids=lambda: ([0] * (BLOCKS - 2) + [1, 2],)), BLOCKS * BLOCK_TOKENS)
    assert scheduler.loadable_tokens(other, 0) is None
    step(scheduler, asked, BLOCKS * BLOCK_TOKENS, 1)
    assert loadable(scheduler, other) == BLOCKS
    scheduler.close()


def test_with_context_parallelism_a_page_number_covers_the_tokens_of_all_ranks(cluster):
    config, keys = served(), [os.urandom(32) for _ in range(BLOCKS // 2)]
    config.parallel_config.decode_context_parallel_size = 2
    scheduler = make_scheduler(cluster[0], 10_000, config, is_registered=False, is_divided=True)
    workers = [replace(worker, layout=replace(worker.layout, block_tokens=2 * BLOCK_TOKENS)) for worker in REGISTRATIONS]
    report(scheduler, registrations=workers)
    request = Request("request", PROMPT, SamplingParams(), None, block_hasher=lambda _: keys)
    loadable(scheduler, request)
    (move,) = step(scheduler, request, 0, len(PROMPT) - 2)
    assert (move.keys, list(map(list, move.pages))) == (keys[:-1], [[1, 2, 3, 4, 5]])
    scheduler.close()


@dataclass
class Busy:
    """A client that refuses its first lookups and then finds all blocks."""

    refuses: int = 0
    parts: int = 8
    deadlines_ms: list[int] = field(default_factory=list)
    layout = SimpleNamespace(id=b"")

    @property
    def _native(self) -> "Busy":
        return self

    def with_trace(self, _traceparent: str) -> "Busy":
        return self

    def submit_lookup(self, chains: list[tuple[Any, bytes, list[bytes], bool, bool]], deadline_ms: int) -> SimpleNamespace:
        keys = [key for _, _, chain_keys, *_ in chains for key in chain_keys]
        assert len(keys) * self.parts <= LOOKUP_KEYS_MAX
        self.deadlines_ms.append(deadline_ms)
        outcome = MagicMock(prefix=len(keys), statuses=["host"] * len(keys))
        if len(self.deadlines_ms) <= self.refuses:
            outcome = MagicMock(prefix=0, statuses=["overloaded"] * len(keys))
        outcome.__len__.return_value = len(keys)
        return SimpleNamespace(done=lambda: True, wait=lambda _: True, result=lambda: outcome)


def test_a_prompt_longer_than_one_call_is_loaded_whole(scheduler):
    scheduler._sharing.store.segments, blocks = Busy(), 2 * KEYS_MAX + 5
    keys = [os.urandom(32) for _ in range(blocks)]
    tokens = [7] * (blocks * BLOCK_TOKENS + 1)
    request = Request("request", tokens, SamplingParams(), None, block_hasher=lambda _: keys)
    assert loadable(scheduler, request) == blocks


@pytest.mark.parametrize(("refuses", "found"), [(2, BLOCKS), (ATTEMPTS_MAX, 0)])
def test_a_refused_lookup_is_retried_until_its_deadline(scheduler, asked, monkeypatch, refuses, found):
    timeout_ms = 400
    client = Busy(refuses)
    scheduler._sharing.store.segments = client
    scheduler._sharing.lookups._timeout_ms = timeout_ms
    now_ms = 0
    monkeypatch.setattr("hearth.engine.jobs.lookup.time", SimpleNamespace(monotonic=lambda: now_ms / 1_000))
    while scheduler.loadable_tokens(asked, 0) is None:
        now_ms += 20
        assert now_ms <= timeout_ms
    assert loadable(scheduler, asked) == found
    assert 1 < len(client.deadlines_ms) <= ATTEMPTS_MAX
    assert client.deadlines_ms == sorted(client.deadlines_ms, reverse=True), "a retry does not extend the deadline"


def test_a_retrained_adapter_has_blocks_of_its_own(scheduler, tmp_path: Path):
    """vLLM's hashes include only the name and path of an adapter, not its weights."""
    hashes = [os.urandom(32) for _ in range(BLOCKS)]

    def keys(number: int) -> list[bytes]:
        """Returns the keys of an engine that loads the adapter now."""
        lora = LoRARequest("adapter", number, str(tmp_path))
        request = Request(str(number), PROMPT, SamplingParams(), None, lora_request=lora, block_hasher=lambda _: hashes)
        loadable(scheduler, request)
        (move,) = step(scheduler, request, 0, len(PROMPT))
        return move.keys

    (tmp_path / "adapter_model.safetensors").write_bytes(b"old weights")
    old = keys(1)
    assert keys(2) == old != hashes
    (tmp_path / "adapter_model.safetensors").write_bytes(b"new weights")
    new = keys(3)
    assert not {*old} & {*new}
    # vLLM can reload the files at any time without a new id.
    assert keys(4) == new
    (tmp_path / "adapter_config.json").write_text('{"lora_alpha": 16}')
    assert not {*new} & {*keys(5)}


def test_a_request_stores_nothing_after_its_adapter_was_replaced(scheduler, asked, tmp_path: Path):
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "adapter_model.safetensors").write_text(name)
    asked.lora_request = LoRARequest("adapter", 101, str(tmp_path / "old"))
    loadable(scheduler, asked)
    assert step(scheduler, asked, 0, STEP_TOKENS)
    add_adapter(LoRARequest("adapter", 101, str(tmp_path / "new"), load_inplace=True), lambda: None)
    assert not step(scheduler, asked, STEP_TOKENS, STEP_TOKENS)


def test_an_adapter_that_is_overwritten_while_it_is_added_has_no_digest(asked, tmp_path: Path):
    file = tmp_path / "adapter_model.safetensors"
    file.write_text("old")
    began_ns, asked.lora_request = file.stat().st_ctime_ns, LoRARequest("adapter", 102, str(tmp_path))
    add_adapter(asked.lora_request, lambda: until(lambda: file.write_text("new") and file.stat().st_ctime_ns > began_ns))
    assert adapter_of(asked).hex() != adapter_id(str(tmp_path))


@pytest.mark.parametrize("tokens", [BLOCK_TOKENS - 1, STEP_TOKENS])
@pytest.mark.parametrize("in_multi_connector", [False, True])
def test_blocks_after_those_of_another_connector_are_not_stored(scheduler, asked, in_multi_connector, tokens):
    """Without another connector, only the engine itself can have supplied the first tokens."""
    scheduler._is_in_multi_connector = in_multi_connector
    assert loadable(scheduler, asked) == 0
    scheduler.plan_load(asked, PAGES, 0)
    assert bool(step(scheduler, asked, tokens, STEP_TOKENS)) != in_multi_connector


def test_the_load_of_another_connector_counts_even_if_its_request_never_runs(scheduler, asked):
    scheduler._is_in_multi_connector = True
    assert loadable(scheduler, asked) == 0
    scheduler.plan_load(asked, PAGES, 0)
    scheduler.take_output(KVConnectorOutput(finished_recving={asked.request_id}))
    scheduler.forget(asked)

    later = copy(asked)
    later.request_id = "later"
    assert loadable(scheduler, later) == 0
    scheduler.plan_load(later, PAGES, 0)
    assert not step(scheduler, later, 0, STEP_TOKENS)


def test_blocks_of_an_unknown_adapter_are_not_shared(tmp_path: Path):
    def adapter() -> bytes:
        lora = LoRARequest("adapter", 100, str(tmp_path / "gone"))
        return adapter_of(Request("request", PROMPT, SamplingParams(), None, lora_request=lora))

    ours = adapter()
    assert adapter() == ours
    forget_unknown_adapters()
    assert adapter() != ours
