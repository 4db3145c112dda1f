"""Tests of the connector in the scheduler without an engine."""

import os
import time
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from configuration import served
from nodes import Node, until
from vllm import SamplingParams
from vllm.lora.request import LoRARequest
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request

import hearth
from hearth.client import KEYS_MAX
from hearth.vllm import Settings
from hearth.vllm.connector.plan import BlockTransfer, StagingReport
from hearth.vllm.connector.scheduler import Scheduler
from hearth.vllm.kv_events import StoredBlocks
from hearth.vllm.layout import WorkerRegistration, _adapter_digest, adapter_of
from hearth.vllm.lookup import ATTEMPTS_MAX

BLOCK_TOKENS, BLOCKS, BATCH = 4, 12, 2
STEP_TOKENS = 4 * BLOCK_TOKENS
PROMPT = list(range(BLOCKS * BLOCK_TOKENS + 1))
WORKERS = [hearth.Layout("scheduler", tensor_parallel=(rank, 2)) for rank in range(2)]


def make_scheduler(node: Node, lookup_timeout_ms: int) -> Scheduler:
    """Creates a scheduler with two workers that publishes the stored blocks."""
    group = SimpleNamespace(kv_cache_spec=SimpleNamespace(block_size=BLOCK_TOKENS))
    cache = SimpleNamespace(prefix_cacheable_group_ids=[0], kv_cache_groups=[group], hash_block_size=BLOCK_TOKENS)
    config = SimpleNamespace(
        **vars(served()),
        kv_events_config=SimpleNamespace(enable_kv_cache_events=True),
        scheduler_config=SimpleNamespace(max_num_batched_tokens=STEP_TOKENS),
    )
    options = {"addr": node.addr, "lookup_timeout_ms": lookup_timeout_ms, "enable_kv_events": True}
    scheduler = Scheduler(config, cache, Settings.read(options))
    scheduler.register([WorkerRegistration(layout, {}, BATCH) for layout in WORKERS])
    return scheduler


@pytest.fixture
def scheduler(cluster: list[Node]) -> Iterator[Scheduler]:
    scheduler = make_scheduler(cluster[0], 10_000)
    yield scheduler
    scheduler.close()


@pytest.fixture
def asked() -> Request:
    keys = [os.urandom(32) for _ in range(BLOCKS)]
    return Request("request", PROMPT, SamplingParams(), None, block_hasher=lambda _: keys)


def loadable(scheduler: Scheduler, request: Request) -> int:
    """Returns the number of blocks that the request can load."""
    until(lambda: scheduler.loadable_tokens(request, 0) is not None)
    return scheduler.loadable_tokens(request, 0) // BLOCK_TOKENS


def step(scheduler: Scheduler, request: Request, computed: int, tokens: int) -> list[BlockTransfer]:
    """Returns the blocks to save in a step that computes `tokens` tokens of the request after the first `computed`."""
    output = SimpleNamespace(
        scheduled_new_reqs=[SimpleNamespace(req_id=request.request_id, num_computed_tokens=computed)],
        scheduled_cached_reqs=SimpleNamespace(req_ids=[], num_computed_tokens=[]),
        num_scheduled_tokens={request.request_id: tokens},
        total_num_scheduled_tokens=tokens,
        kv_connector_block_state=SimpleNamespace(get_block_ids=lambda _: (list(range(1, BLOCKS + 2)),)),
    )
    return scheduler.plan(output).saves


def store(node: Node, request: Request) -> None:
    """Stores the blocks of a request for both workers."""
    for layout in WORKERS:
        with hearth.Client(node.addr, layout=layout, deadline_ms=10_000) as client:
            client.put_from(request.block_hashes, [bytes(4_096)] * BLOCKS)
            until(lambda: client.lookup(request.block_hashes).prefix == BLOCKS)


def test_blocks_that_one_worker_failed_to_load_are_not_retried(cluster, scheduler, asked):
    """One worker reports the failure at once, while the other one is still loading."""
    store(cluster[0], asked)
    assert loadable(scheduler, asked) == BLOCKS
    pages = SimpleNamespace(get_block_ids=lambda: (list(range(1, BLOCKS + 2)),))
    scheduler.plan_load(asked, pages, BLOCKS * BLOCK_TOKENS)
    scheduler.take_output(KVConnectorOutput(invalid_block_ids={1}))
    scheduler.take_output(KVConnectorOutput(finished_recving={asked.request_id}))
    assert loadable(scheduler, asked) == 0


def test_loads_belong_to_the_trace_of_their_request(cluster, scheduler, asked):
    asked.trace_headers = {"traceparent": f"00-{'a' * 32}-{'b' * 16}-01"}
    store(cluster[0], asked)
    assert loadable(scheduler, asked) == BLOCKS
    pages = SimpleNamespace(get_block_ids=lambda: (list(range(1, BLOCKS + 2)),))
    scheduler.plan_load(asked, pages, BLOCKS * BLOCK_TOKENS)
    assert [load.traceparent for load in scheduler._loads] == [asked.trace_headers["traceparent"]]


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
    pages = SimpleNamespace(get_block_ids=lambda: (list(range(1, BLOCKS + 2)),))
    scheduler.plan_load(asked, pages, BLOCKS * BLOCK_TOKENS)
    assert {load.urgency for load in scheduler._loads} == {urgency}


def test_after_a_reset_nothing_older_is_loaded(cluster, scheduler, asked):
    """The weights may have changed. Blocks of the old weights remain for engines that still use them."""
    store(cluster[0], asked)
    assert loadable(scheduler, asked) == BLOCKS
    (before,) = step(scheduler, asked, 0, len(PROMPT))
    scheduler.reset()
    assert loadable(scheduler, asked) == 0
    (after,) = step(scheduler, asked, 0, len(PROMPT))
    assert (before.depth, len(before.keys)) == (after.depth, len(after.keys)) == (0, BLOCKS)
    assert before.keys == asked.block_hashes and not {*before.keys} & {*after.keys}
    assert [key[-8:] for key in before.keys] == [key[-8:] for key in after.keys], "routers use these bytes"


def test_skipped_blocks_do_not_lengthen_a_short_step(scheduler, asked):
    loadable(scheduler, asked)
    step(scheduler, asked, 0, len(PROMPT))
    crowded = StagingReport({("request", BLOCKS): 0}, BLOCKS)
    scheduler.take_output(KVConnectorOutput(kv_connector_worker_meta=crowded))
    again = step(scheduler, asked, len(PROMPT), 1)
    assert [(move.depth, len(move.keys)) for move in again] == [(0, BATCH)]


def test_a_block_is_published_once_every_worker_has_stored_it(scheduler, asked):
    loadable(scheduler, asked)
    (move,) = step(scheduler, asked, 0, len(PROMPT))

    def count_published_after(worker: hearth.Layout) -> int:
        stored = StoredBlocks([(worker.id, key) for key in move.keys])
        scheduler.take_output(KVConnectorOutput(kv_cache_events=stored))
        return len(scheduler.take_events())

    assert [count_published_after(worker) for worker in (WORKERS[0], WORKERS[0], WORKERS[1])] == [0, 0, BLOCKS]


@dataclass
class Busy:
    """A client that refuses its first lookups and then finds all blocks."""

    refuses: int = 0
    deadlines_ms: list[int] = field(default_factory=list)

    def with_trace(self, _traceparent: str) -> "Busy":
        return self

    def submit_lookup(self, keys: list[bytes], *, deadline_ms: int) -> SimpleNamespace:
        assert len(keys) <= KEYS_MAX
        self.deadlines_ms.append(deadline_ms)
        outcome = MagicMock(prefix=len(keys), statuses=["host"] * len(keys))
        if len(self.deadlines_ms) <= self.refuses:
            outcome = MagicMock(prefix=0, statuses=["overloaded"] * len(keys))
        outcome.__len__.return_value = len(keys)
        return SimpleNamespace(done=lambda: True, wait=lambda _: True, result=lambda: outcome)


def test_a_prompt_longer_than_one_call_is_loaded_whole(scheduler):
    scheduler._clients, blocks = [[Busy()], [Busy()]], 2 * KEYS_MAX + 5
    keys = [os.urandom(32) for _ in range(blocks)]
    tokens = [7] * (blocks * BLOCK_TOKENS + 1)
    request = Request("request", tokens, SamplingParams(), None, block_hasher=lambda _: keys)
    assert loadable(scheduler, request) == blocks


@pytest.mark.parametrize(("refuses", "found"), [(2, BLOCKS), (ATTEMPTS_MAX, 0)])
def test_a_refused_lookup_is_retried_until_its_deadline(scheduler, asked, refuses, found):
    timeout_ms = 400
    client = Busy(refuses)
    scheduler._clients, scheduler._settings = [[client]], replace(scheduler._settings, lookup_timeout_ms=timeout_ms)
    began = time.monotonic()
    assert loadable(scheduler, asked) == found
    assert time.monotonic() - began < 2 * timeout_ms / 1_000
    assert 1 < len(client.deadlines_ms) <= ATTEMPTS_MAX
    assert client.deadlines_ms == sorted(client.deadlines_ms, reverse=True), "a retry does not extend the deadline"


def test_a_retrained_adapter_has_blocks_of_its_own(scheduler, tmp_path: Path):
    """vLLM's hashes include only the name and path of an adapter, not its weights."""
    hashes = [os.urandom(32) for _ in range(BLOCKS)]

    def keys(number: int) -> list[bytes]:
        """Returns the keys of an engine that loads the adapter now."""
        lora = LoRARequest("adapter", number, str(tmp_path))
        request = Request(
            str(number), PROMPT, SamplingParams(), None, lora_request=lora, block_hasher=lambda _: hashes
        )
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


def test_blocks_of_an_unknown_adapter_are_not_shared(tmp_path: Path):
    def adapter() -> bytes:
        lora = LoRARequest("adapter", 1, str(tmp_path / "gone"))
        return adapter_of(Request("request", PROMPT, SamplingParams(), None, lora_request=lora))

    ours = adapter()
    assert adapter() == ours
    # Simulates another process.
    _adapter_digest.cache_clear()
    assert adapter() != ours
