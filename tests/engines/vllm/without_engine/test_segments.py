"""vLLM's scheduler and the connectors of several ranks with real nodes. In place of a model, each step writes numbers that
identify the token, the layer and the shard, and verifies all pages that a model would read (INV-SAME).
"""

import itertools
import json
import os
import random
import time
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from math import gcd, lcm
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, Mock, create_autospec

import pytest
import torch
from configuration import (
    Layer,
    attention,
    cache_of,
    caches_of,
    chunked_attention,
    deepseek_v4_layers,
    first_attended,
    is_state,
    served,
    spec_of,
    state,
)
from fake_gpu import FakeGpu, shorten_self_test
from renaming import SUFFIX as RENAMED_SUFFIX
from runner import Runner
from vllm import SamplingParams
from vllm.config import ModelConfig, VllmConfig
from vllm.distributed import parallel_state
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.lora.request import LoRARequest
from vllm.utils.hashing import sha256_cbor
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor.uniproc_executor import UniProcExecutor
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.request import Request, RequestStatus
from vllm.v1.structured_output import StructuredOutputManager
from vllm.v1.worker.utils import allocate_kv_cache

import hearth
from hearth.client import AdapterClient
from hearth.engine.device.load_deadline import LoadDeadline
from hearth.engine.device.saver import SegmentSaver
from hearth.engine.device.staging import CopyStream, DirectStream
from hearth.engine.hints import FinishedHints
from hearth.engine.jobs import lookup
from hearth.vllm.connector.geometry import BlockGeometry
from hearth.vllm.connector.replicas import count_replicas
from hearth.vllm.connector.scheduling import shared_prefill
from hearth.vllm.internals.caches import HAS_GROUP_MANAGERS
from hearth_testkit import Node, start_node, until

PAGE_TOKENS, SEGMENT_TOKENS, RANKS = 16, 256, 4
ANSWER_SECONDS_MAX = 120
STATE = state()
MODELS: dict[str, tuple[dict[str, Layer], int]] = {
    "a head for each rank": ({"a": attention(heads=2), "b": attention(heads=2)}, RANKS),
    "two KV heads": ({"a": attention(), "b": attention()}, 2),
    "latent attention": ({"a": attention(is_latent=True)}, 1),
    "sliding window": ({"a": attention(), "b": attention(window=100)}, 2),
    "states": ({"a": attention(), "b": STATE, "c": STATE}, 2),
}
"""The layers of each kind of model, and the number of its distinct shards. The configuration has two KV heads."""
WINDOW_MODELS: dict[str, tuple[dict[str, Layer], int]] = {
    "sliding window": MODELS["sliding window"],
    "long window": ({"a": attention(), "b": attention(window=700), "c": attention(window=700)}, 2),
    "chunks": ({"a": attention(), "b": chunked_attention(400)}, 2),
    "two windows": ({"a": attention(window=512), "b": attention(window=20)}, 2),
    "DeepSeek-V4": (deepseek_v4_layers([0, 0, 4, 128]), 1),
}
OTHER_MODELS: dict[str, tuple[dict[str, Layer], int]] = {
    "two groups in segments": ({name: attention() for name in "abcd"} | {name: attention(window=100) for name in "ef"}, 2),
    "only a window": ({"a": attention(window=300)}, 2),
    "window and states": ({"a": attention(), "b": attention(window=100), "c": STATE}, 2),
}


def prompt(tokens: int) -> list[int]:
    return random.choices(range(3, 4_096), k=tokens)


def use_own_layers(patch: pytest.MonkeyPatch) -> None:
    """Declares that the model has vLLM's own layers. Newer releases run Llama with those of Transformers."""
    patch.setattr(ModelConfig, "using_transformers_backend", lambda _: False)


class StandInWorker(Mock):
    """A worker that does nothing. Like vLLM's, it has none of the names that `renamed` invents."""

    def __getattr__(self, name: str) -> Any:
        if name.endswith(RENAMED_SUFFIX):
            raise AttributeError(f"the worker has no attribute {name!r}")
        return super().__getattr__(name)


class StandInCore(EngineCore):
    """vLLM's core and its executor, with a worker that has a few parameters and does nothing."""

    def __init__(self, config: VllmConfig, make_scheduler: Callable[[], Any]) -> None:
        self.vllm_config = config
        self.model = torch.nn.Embedding.from_pretrained(torch.arange(32.0).view(8, 4))
        self.model.load_weights = lambda weights: None
        self.model_executor = UniProcExecutor.__new__(UniProcExecutor)
        self.model_executor.driver_worker = StandInWorker(
            get_model=lambda: self.model,
            get_draft_model=lambda: None,
            device=torch.device("cpu"),
            parallel_config=config.parallel_config,
        )
        self.model_executor.sleeping_tags = set()
        self.scheduler = make_scheduler()


class Engine:
    """The scheduler and the workers of an engine. A rank in `dead_ranks` saves nothing."""

    def __init__(
        self,
        node: Node,
        model: str,
        patch: pytest.MonkeyPatch,
        pages: int = 600,
        ranks: int = RANKS,
        step_tokens: int = 600,
        match_tokens: int | None = None,
        **settings: Any,
    ) -> None:
        self._layers, self._shards = (MODELS | WINDOW_MODELS | OTHER_MODELS)[model]
        page_sizes = [spec_of(layer).block_size for layer in self._layers.values()]
        self.block_tokens, self._hash_tokens = lcm(*page_sizes), match_tokens or gcd(*page_sizes)
        use_own_layers(patch)
        config = served(block_size=PAGE_TOKENS, enable_prefix_caching=True, max_num_batched_tokens=step_tokens, max_num_seqs=16)
        if self.block_tokens != PAGE_TOKENS:
            # vLLM packs pages of different sizes into one block only in this order.
            config.cache_config.kv_cache_layout = "BLHNC"
        config.cache_config.block_size = max(PAGE_TOKENS, min(page_sizes))
        config.cache_config.prefix_match_unit = match_tokens
        config.cache_config.prefix_caching_hash_algo = "sha256_cbor"
        self.model = config.model_config.served_model_name
        config.parallel_config.tensor_parallel_size, config.scheduler_config.async_scheduling = ranks, False
        if not HAS_GROUP_MANAGERS:
            config.cache_config.mamba_cache_mode = "align" if any(map(is_state, self._layers.values())) else "none"
        timeouts = {"lookup_timeout_ms": 10_000, "load_timeout_ms": 10_000}
        config.kv_transfer_config.kv_connector_extra_config = {"addr": node.addr, **timeouts, **settings}
        cache, self._cache = caches_of(config, self._layers, pages)
        cache.hash_block_size = self._cache.hash_block_size = self._hash_tokens
        cache.cache_hit_alignment_tokens = match_tokens or self.block_tokens
        self.workers, self._runners, self._tensors, self.dead_ranks = [], [], [], set()
        patch.setattr(parallel_state, "_PP", SimpleNamespace(rank_in_group=0, world_size=1))
        for rank in range(ranks):
            patch.setattr(parallel_state, "_TP", SimpleNamespace(rank_in_group=rank, world_size=ranks))
            order = config.cache_config.get_resolved_kv_cache_layout()
            self._tensors.append(allocate_kv_cache(self._cache, torch.device("cpu"), order))
            self.workers.append(KVConnectorFactory.create_connector(config, KVConnectorRole.WORKER, self._cache))
            self._runners.append(Runner(config, self._cache, self.workers[-1], self._tensors[-1]))
        init_none_hash(sha256_cbor)
        grammars = StructuredOutputManager(config)
        self.core = StandInCore(config, lambda: Scheduler(config, cache, grammars, self.block_tokens, self._hash_tokens))
        self.scheduler = self.core.scheduler
        if part := getattr(self.scheduler.connector, "_scheduler", None):
            # These steps take no time, so that no load would be worthwhile.
            patch.setattr(part._cost.compute, "record", lambda *_: None)
        self._aggregator, self.computed_tokens, self.counters = KVOutputAggregator(ranks), 0, {}

    def add(self, tokens: list[int], new_tokens: int = 1, adapter: LoRARequest | None = None, **options: Any) -> Request:
        sampling = SamplingParams(max_tokens=new_tokens, ignore_eos=True, **options)
        hasher = get_request_block_hasher(self._hash_tokens, sha256_cbor)
        request = Request(os.urandom(8).hex(), tokens, sampling, None, lora_request=adapter, block_hasher=hasher)
        self.scheduler.add_request(request)
        return request

    def answer(self, tokens: list[int], new_tokens: int = 1, **options: Any) -> int:
        """Serves a prompt. Returns the number of tokens that were not computed."""
        request, self.computed_tokens = self.add(tokens, new_tokens, **options), 0
        deadline = time.monotonic() + ANSWER_SECONDS_MAX
        while not request.is_finished():
            assert time.monotonic() < deadline, f"the request is still {request.status.name}"
            self.step()
        return len(tokens) + new_tokens - 1 - self.computed_tokens

    def serve(self, tokens: list[int], new_tokens: int = 1, **options: Any) -> int:
        """Like `answer`, and waits for the saves of the prompt."""
        cached = self.answer(tokens, new_tokens, **options)
        self.finish_saves()
        return cached

    def finish_saves(self) -> None:
        until(lambda: self.step() or all(each._worker._transfers.saver.is_idle for each in self.workers))

    def wait_for_puts(self) -> None:
        """Waits for the saves that the scheduler has released. Unlike `finish_saves`, this runs no step."""
        for worker in self.workers:
            saver = worker._worker._transfers.saver
            # The saver's thread submits the puts in order.
            saver._sender.submit(lambda: None).result()
            until(lambda saver=saver: saver.process_completions() or not saver._sent)

    def close(self) -> None:
        for connector in (self.scheduler.connector, *self.workers):
            connector.shutdown()

    def step(self) -> None:
        self.scheduler.update_from_output(*self.execute_step())

    def execute_step(self) -> tuple[SchedulerOutput, ModelRunnerOutput]:
        """Plans and computes a step, whose output the scheduler does not receive yet."""
        output = self.scheduler.schedule()
        names, outputs = list(output.num_scheduled_tokens), []
        requests = [self.scheduler.requests[name] for name in names]
        sampled = [[5] * (request.num_computed_tokens >= request.num_tokens) for request in requests]
        self.computed_tokens += output.total_num_scheduled_tokens
        for rank, runner in enumerate(self._runners):
            if rank in self.dead_ranks:
                self.workers[rank].wait_for_save = lambda: None
            model = SimpleNamespace(prepare_pages=partial(self._prepare_pages, rank), forward=partial(self._forward, rank))
            report = runner.execute(output, model)
            stats, report.kv_connector_stats = report.kv_connector_stats, None
            for name, count in getattr(stats, "data", {}).items():
                self.counters[name] = self.counters.get(name, 0) + count
            # Newer releases derive the indices.
            indices = {} if HAS_GROUP_MANAGERS else {"req_id_to_index": {name: index for index, name in enumerate(names)}}
            outputs.append(ModelRunnerOutput(names, **indices, sampled_token_ids=sampled, kv_connector_output=report))
        combined = self._aggregator.aggregate(outputs)
        combined.num_nans_in_logits = dict.fromkeys(names, 0)
        return output, combined

    def _prepare_pages(self, rank: int, output: SchedulerOutput) -> None:
        for name, cache in self._tensors[rank].items():
            if output.new_block_ids_to_zero and not is_state(self._layers[name]):
                cache[output.new_block_ids_to_zero] = 0
        for cache in self._tensors[rank].values():
            for copy in output.kv_cache_block_copies or ():
                cache[copy.dst_block_id] = cache[copy.src_block_id]

    def _forward(self, rank: int, output: SchedulerOutput) -> None:
        for name, tokens in output.num_scheduled_tokens.items():
            request = self.scheduler.requests[name]
            self._compute(rank, request, request.num_computed_tokens - tokens)

    def _compute(self, rank: int, request: Request, first: int) -> None:
        """Verifies the pages of the tokens before `first`, and writes those of the scheduled ones."""
        end, tables = request.num_computed_tokens, self.scheduler.kv_cache_manager.get_block_ids(request.request_id)
        sums = torch.tensor(request.all_token_ids[:end]).cumsum(0)
        for group, table in zip(self._cache.kv_cache_groups, tables, strict=True):
            for name in group.layer_names:
                layer, spec = self._layers[name], spec_of(self._layers[name])
                shard = rank if is_state(layer) else rank * self._shards // len(self.workers)
                numbers = (sums * 31 + zlib.crc32(name.encode()) + shard).to(torch.int16)
                cache, pages = self._tensors[rank][name].view(torch.int16), torch.tensor(table)
                if is_state(layer):
                    earlier = cache[pages[(first - 1) // spec.block_size]]
                    assert not first or (earlier == numbers[first - 1]).all(), f"state {name} at {first}"
                    cache[pages[(end - 1) // spec.block_size]] = numbers[-1]
                    continue
                # A layer that compresses tokens has an entry only for the last one of each run.
                tokens = torch.arange(spec.tokens_per_state - 1, max(end, spec.tokens_per_state - 1), spec.tokens_per_state)
                if HAS_GROUP_MANAGERS and group.manager_cls.__name__ == "DFlashSlidingWindowManager":
                    # This draft model attends only from the end of a step.
                    tokens = tokens[first_attended(layer, end) :]
                read, written = tokens[(tokens >= first_attended(layer, first)) & (tokens < first)], tokens[tokens >= first]
                found = cache[pages[read // spec.block_size], :, read % spec.block_size // spec.tokens_per_state]
                assert (found == numbers[read, None, None]).all(), f"layer {name} of rank {rank} before {first}"
                entries = written % spec.block_size // spec.tokens_per_state
                cache[pages[written // spec.block_size], :, entries] = numbers[written, None, None]
                assert not cache[0].any(), "page 0 is not written"

    @property
    def used_pages(self) -> int:
        pool = self.scheduler.kv_cache_manager.block_pool
        return pool.num_gpu_blocks - 1 - pool.get_num_free_blocks()

    def stored_segments(self, tokens: list[int], part: int | None = None) -> tuple[AdapterClient, list[bytes]]:
        """Returns a client for the segments of a prompt, and their keys."""
        request, ours = self.add(tokens), self.scheduler.connector._scheduler
        self.scheduler.finish_requests(request.request_id, RequestStatus.FINISHED_ABORTED)
        client = ours._sharing.store.format.client_for(ours._client, ours._identity.origin, is_checkpoint=False, part=part)
        return client, ours._sharing.store.geometry.segment_hashes(request, 0, len(tokens))


@pytest.fixture
def engine(cluster: list[Node], monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Engine]]:
    engines: list[Engine] = []
    # Threads only slow down operations of this size.
    torch.set_num_threads(1)

    def make(model: str = "two KV heads", **settings: Any) -> Engine:
        engines.append(Engine(cluster[0], model, monkeypatch, **settings))
        return engines[-1]

    yield make
    for each in engines:
        each.close()


@pytest.fixture
def own_node(tmp_path: Path) -> Iterator[Node]:
    """A cluster of one node. In the shared cluster, blocks may also come from the other nodes."""
    # A test uses only a small part of the arena.
    flags = ["--prefault-arena=false"]
    node = start_node(Path(os.environ["HEARTHD"]), tmp_path / "node", host_capacity="1GiB", nvme_capacity="1GiB", flags=flags)
    yield node
    node.kill()


@pytest.mark.parametrize("model", MODELS)
def test_each_shard_is_stored_once_and_loaded_by_all_of_its_ranks(engine: Callable[..., Engine], model: str):
    """A snapshot has the blocks behind the last segment."""
    first, tokens, (layers, shards) = engine(model), prompt(1_500), MODELS[model]
    loaded = 1_488
    assert first.serve(tokens) == 0
    assert engine(model).serve(tokens) == loaded
    expected_bytes = 0
    for layer in layers.values():
        if is_state(layer):
            expected_bytes += RANKS * spec_of(layer).page_size_bytes
        else:
            pages = loaded // PAGE_TOKENS - first_attended(layer, loaded) // PAGE_TOKENS
            expected_bytes += shards * pages * spec_of(layer).page_size_bytes
    assert first.counters["saved_bytes"] == expected_bytes


@pytest.mark.parametrize("model", MODELS)
def test_a_conversation_moves_between_two_engines(engine: Callable[..., Engine], model: str):
    """Each engine has the start of a segment in its own cache, and answers complete segments."""
    engines, tokens = [engine(model), engine(model)], prompt(300)
    for turn in range(4):
        known = len(tokens)
        tokens = tokens + prompt(185)
        cached = engines[turn % 2].serve(tokens, new_tokens=60)
        assert cached > known - SEGMENT_TOKENS or not turn
        tokens += [5] * 60


@pytest.mark.parametrize(("next_prompt_tokens", "stored_tokens"), [(100, 512), (590, 496)])
def test_a_block_with_a_late_hash_is_saved_after_its_request_unless_its_page_is_reused(
    engine: Callable[..., Engine], monkeypatch: pytest.MonkeyPatch, next_prompt_tokens: int, stored_tokens: int
):
    """The longer of the next prompts needs the released pages in the step that would save them."""
    ours, tokens = engine(pages=140), prompt(512)
    pool = ours.scheduler.kv_cache_manager.block_pool
    pool.get_new_blocks(pool.get_num_free_blocks() - 40)
    with monkeypatch.context() as patch:
        patch.setattr(BlockGeometry, "hashed_tokens", lambda _, request: (request.num_tokens - 1) // PAGE_TOKENS * PAGE_TOKENS)
        ours.answer(tokens)
    # Without a lookup, the next request starts in the next step.
    monkeypatch.setattr(ours.scheduler.connector._scheduler, "_decide_load", lambda _: 0)
    ours.serve(prompt(next_prompt_tokens))
    assert engine().serve(tokens + prompt(50)) == stored_tokens


def test_a_load_writes_only_the_pages_between_the_cached_blocks_and_the_last_token(engine: Callable[..., Engine]):
    """Other requests may be reading the cached pages of the first segment."""
    ours, tokens = engine(), prompt(1_024)
    engine().serve(tokens)
    assert ours.serve(tokens[:100]) == 0, "the prompt is shorter than a segment"
    begin_step = ours.workers[0]._worker.begin_step = Mock(wraps=ours.workers[0]._worker.begin_step)
    assert ours.serve(tokens) == 1_024 - PAGE_TOKENS
    (pages,) = next(call.args[0].loads for call in begin_step.call_args_list if call.args[0].loads)[0].transfers[0].pages
    assert list(map(bool, pages)) == [False] * 6 + [True] * 57 + [False]


def test_a_segment_without_one_part_is_a_miss_and_is_stored_again(engine: Callable[..., Engine]):
    dying, tokens = engine("a head for each rank"), prompt(1_100)
    dying.serve(tokens[:600])
    dying.dead_ranks.add(2)
    dying.serve(tokens)
    assert [engine("a head for each rank").serve(tokens) for _ in range(2)] == [592, 1_088]


def test_a_snapshot_without_one_state_falls_back_to_an_earlier_one(engine: Callable[..., Engine]):
    dying, tokens = engine("states"), prompt(900)
    dying.serve(tokens[:600])
    dying.dead_ranks.add(3)
    dying.serve(tokens)
    assert engine("states").serve(tokens) == 592


def test_a_snapshot_at_the_end_of_a_lost_segment_leaves_no_gap(engine: Callable[..., Engine]):
    first, tokens = engine("states"), prompt(1_300)
    first.serve(tokens[:1_030])
    client, keys = first.stored_segments(tokens)
    assert client.remove(keys[3:4], deadline_ms=10_000) == [True]
    until(lambda: not any(client.exists(keys[3:4])))
    assert [engine("states").serve(tokens) for _ in range(2)] == [0, 1_296]


@pytest.mark.parametrize(("model", "loaded"), [("two KV heads", 512), ("sliding window", 0)])
def test_a_part_that_vanishes_before_its_load_is_computed(engine: Callable[..., Engine], model: str, loaded: int):
    """Blocks before a window have no pages, so that model cannot compute only the missing blocks."""
    first, ours, tokens = engine(model), engine(model), prompt(1_100)
    first.serve(tokens)
    client, keys = first.stored_segments(tokens, part=1)
    ours.serve([3])
    plan_load = ours.scheduler.connector._scheduler.plan_load

    def remove_and_plan(*arguments: Any) -> None:
        client.remove(keys[2:3], deadline_ms=10_000)
        plan_load(*arguments)

    ours.scheduler.connector._scheduler.plan_load = remove_and_plan
    assert (ours.serve(tokens), ours.used_pages) == (loaded, 0)


@pytest.mark.parametrize("model", MODELS)
def test_requests_that_are_aborted_during_their_loads_release_all_pages(engine: Callable[..., Engine], model: str):
    ours, tokens = engine(model, staging_bytes=1 << 20), prompt(1_500)
    engine(model).serve(tokens)
    request = ours.add(tokens)
    until(lambda: ours.step() or request.status == RequestStatus.WAITING_FOR_REMOTE_KVS)
    ours.scheduler.finish_requests(request.request_id, RequestStatus.FINISHED_ABORTED)
    until(lambda: ours.step() or not ours.used_pages)
    for worker in ours.workers:
        staging = worker._worker._transfers.loader._staging
        assert staging.free_bytes == staging.size_bytes
    assert ours.serve(tokens) == 1_488


def test_a_preempted_request_loads_what_it_had_computed(engine: Callable[..., Engine]):
    ours = engine()
    request = ours.add(prompt(760), new_tokens=200)
    end_tokens = 752 - 2 * SEGMENT_TOKENS
    until(lambda: ours.step() or ours.counters.get("saved_blocks") == 2 * (768 + end_tokens) // PAGE_TOKENS, 120)
    assert ours.scheduler.reset_prefix_cache(reset_running_requests=True)
    until(lambda: ours.step() or request.is_finished(), 120)
    assert (ours.counters["loaded_blocks"], ours.used_pages) == (RANKS * 768 // PAGE_TOKENS, 0)


@pytest.mark.parametrize("model", ["two KV heads", "sliding window", "states"])
def test_concurrent_requests_with_aborts_have_right_pages_after_copies_through_a_device_buffer(engine, monkeypatch, model: str):
    """The copies take the path of a GPU, with streams that do nothing. The cache is small, so requests are preempted."""
    create = CopyStream.__init__

    def create_with_stream(stream: CopyStream, device: torch.device, batch_bytes: int) -> None:
        create(stream, device, batch_bytes)
        stream._stream, stream._buffer = MagicMock(), torch.empty(batch_bytes, dtype=torch.uint8)

    monkeypatch.setattr(CopyStream, "__init__", create_with_stream)
    monkeypatch.setattr(torch.accelerator, "current_stream", Mock(return_value=Mock()))
    monkeypatch.setattr(torch.accelerator, "set_device_index", lambda _: None)
    serve_concurrently_with_aborts(engine(model, pages=200, staging_bytes=8 << 20), random.Random(model))


@pytest.mark.parametrize("model", ["two KV heads", "sliding window", "states"])
def test_concurrent_requests_with_aborts_have_right_pages_with_the_gpu_transport(engine, monkeypatch, own_node, model: str):
    """An engine on the portable path loads what the transport has saved."""
    portable, fake_gpu, to_host = engine(model, addr=own_node.addr), FakeGpu(monkeypatch), DirectStream.to_host
    shorten_self_test(monkeypatch)
    monkeypatch.setattr(DirectStream, "to_host", lambda *given: to_host(*given) or fake_gpu.finish_step())
    ours = engine(model, addr=own_node.addr, pages=200, staging_bytes=8 << 20, ring_bytes=8 << 20)
    before = hearth.process_counters()
    known = serve_concurrently_with_aborts(ours, random.Random(model))
    after = hearth.process_counters()
    assert after["registrations"] == before["registrations"]
    # Aborted loads are copied too. `test_gpu_transport.py` counts the exact bytes of saves and loads.
    assert after["cpu_bytes"] - before["cpu_bytes"] >= ours.counters["loaded_shm_bytes"]
    assert ours.counters["loaded_shm_bytes"] >= ours.counters["loaded_bytes"] and "loaded_portable_bytes" not in ours.counters
    assert portable.serve(known[0]) >= 1_248 and portable.counters["loaded_portable_bytes"] == portable.counters["loaded_bytes"]


def test_an_engine_continues_after_its_gpu_transport_has_failed(engine, monkeypatch, caplog):
    fake_gpu, tokens = FakeGpu(monkeypatch), prompt(600)
    shorten_self_test(monkeypatch)
    engine(gpu_transport="portable").serve(tokens)
    ours = engine(ring_bytes=8 << 20, staging_bytes=8 << 20)
    for worker in ours.workers:
        worker._worker._transfers.saver._stream._gpu = Mock(**{"snapshot.side_effect": hearth.DeviceError("the GPU is gone")})
    fake_gpu.inject("FlippedBit")
    assert ours.serve(tokens + prompt(600)) < 512
    assert ours.counters["load_failed_blocks"] and ours.counters["save_failed_blocks"] and "the GPU is gone" in caplog.text


def serve_concurrently_with_aborts(ours: Engine, dice: random.Random) -> list[list[int]]:
    """Returns the prompts whose prefixes were served."""
    known = [prompt(1_300) for _ in range(3)]
    for _ in range(4):
        lengths = [dice.randrange(1, 6) * SEGMENT_TOKENS + dice.choice([-17, -16, 0, 1, 16]) for _ in range(6)]
        requests = [ours.add(dice.choice(known)[:length] + prompt(dice.choice([0, 40])), 8) for length in lengths]
        while not all(request.is_finished() for request in requests):
            if dice.random() < 0.02:
                ours.scheduler.finish_requests(dice.choice(requests).request_id, RequestStatus.FINISHED_ABORTED)
            ours.step()
        until(lambda: ours.step() or ours.scheduler.reset_prefix_cache())
    for tokens in known:
        ours.serve(tokens)
        assert ours.scheduler.reset_prefix_cache() and ours.serve(tokens) >= 1_248
    return known


def make_claims_synchronous(ours: Engine) -> None:
    """Makes an engine wait for each of its claims. Its steps take no time, so their saves could otherwise overtake a claim."""
    # The scheduler creates its `SharedPrefill` after the first step.
    ours.serve([3])
    claims = ours.scheduler.connector._scheduler._sharing.claims._shared_prefill
    submit_claim = claims._claim

    def claim_and_wait(*arguments: Any) -> hearth.Job:
        job = submit_claim(*arguments)
        job.wait()
        return job

    claims._claim = claim_and_wait


@pytest.mark.parametrize("tokens", [900, 1_500, 2_000])
def test_an_engine_waits_for_the_snapshot_of_a_prompt_that_another_one_computes(engine, monkeypatch, tokens: int):
    # Neither a claim nor the wait for it expires during the test.
    monkeypatch.setattr(shared_prefill, "CLAIM_SECONDS_MIN", ANSWER_SECONDS_MAX)
    first, second = (engine("states", lookup_timeout_ms=1_000 * ANSWER_SECONDS_MAX) for _ in range(2))
    # The wait for the last parts of a block is far shorter than a step, so only a claim keeps the second engine waiting.
    monkeypatch.setattr(shared_prefill, "CLAIM_SHARE", 0.001)
    make_claims_synchronous(first)

    asked = prompt(tokens)
    computing = first.add(asked)
    until(lambda: first.step() or computing.num_computed_tokens)
    waiting = second.add(asked)
    until(lambda: second.step() or second.scheduler.connector._scheduler._tracked(waiting).calls.prefill_claim)
    while not computing.is_finished():
        # The second engine has this time to start too early.
        step_end = time.monotonic() + 0.15
        until(lambda step_end=step_end: second.step() or time.monotonic() > step_end)
        first.step()
        first.wait_for_puts()
    first.finish_saves()
    until(lambda: second.step() or waiting.is_finished())
    assert second.computed_tokens <= PAGE_TOKENS


@pytest.mark.parametrize("model", ["two KV heads", "states"])
def test_the_loser_of_a_claim_holds_no_pages_while_it_waits(engine, monkeypatch, model: str):
    monkeypatch.setattr(shared_prefill, "CLAIM_SECONDS_MIN", ANSWER_SECONDS_MAX)
    first, second = (engine(model, lookup_timeout_ms=1_000 * ANSWER_SECONDS_MAX) for _ in range(2))
    make_claims_synchronous(first)
    asked = prompt(2_000)
    first.serve(asked[:700])
    computing = first.add(asked)
    until(lambda: first.step() or computing.num_computed_tokens > 700)
    first.wait_for_puts()

    # The first engine has the claim and takes no further step, so the claim of the second one gets no answer.
    waiting = second.add(asked)
    tracked = second.scheduler.connector._scheduler._tracked(waiting)
    until(lambda: second.step() or tracked.calls.prefill_claim)
    for _ in range(10):
        second.step()
    assert (second.used_pages, second.computed_tokens) == (0, 0)

    until(lambda: first.step() or computing.is_finished())
    first.finish_saves()
    until(lambda: second.step() or waiting.is_finished())
    assert second.computed_tokens <= PAGE_TOKENS


@pytest.mark.parametrize("cached_tokens", [0, 700])
@pytest.mark.parametrize("model", ["a head for each rank", "latent attention", "sliding window", "states"])
def test_a_hit_makes_two_lookups_and_one_for_each_rank(engine, cluster: list[Node], monkeypatch, model: str, cached_tokens: int):
    # Each segment is a get of its own, as it would be in a long prompt.
    monkeypatch.setattr(LoadDeadline, "batch_bytes_max", 1)
    # This follows the saves of a turn, and is no part of its hit.
    monkeypatch.setattr(FinishedHints, "demote_superseded", Mock())
    first, second = engine(model), engine(model)
    asked = prompt(1_700)
    first.serve(asked)
    second.serve(asked[:cached_tokens] or [3])

    lookup_count = cluster[0].count_lookups()
    assert second.serve([*asked, *prompt(300)]) >= 1_700 - 2 * PAGE_TOKENS
    assert cluster[0].count_lookups() - lookup_count <= 2 + RANKS


@pytest.mark.parametrize("model", ["a head for each rank", "sliding window", "states"])
def test_a_claim_that_is_won_in_a_later_step_costs_no_lookup(engine, cluster: list[Node], monkeypatch, model: str):
    monkeypatch.setattr(FinishedHints, "demote_superseded", Mock())
    monkeypatch.setattr(shared_prefill, "CLAIM_SECONDS_MIN", ANSWER_SECONDS_MAX)
    first, second = (engine(model, lookup_timeout_ms=1_000 * ANSWER_SECONDS_MAX) for _ in range(2))
    asked = prompt(2_000)
    first.serve(asked[:700])
    second.serve([3])
    scheduler = second.scheduler.connector._scheduler
    submit_claim = scheduler._sharing.claims._shared_prefill._claim

    def claim_slowly(*arguments: Any) -> Mock:
        job = submit_claim(*arguments)
        polls = itertools.count()
        return Mock(wraps=job, done=lambda: next(polls) >= 3 and job.done())

    scheduler._sharing.claims._shared_prefill._claim = claim_slowly
    lookup_count = cluster[0].count_lookups()
    assert second.serve(asked) == 688
    assert cluster[0].count_lookups() - lookup_count <= 2 + RANKS
    assert first.serve(asked) >= 2_000 - 2 * PAGE_TOKENS, "the new blocks are saved"


@pytest.mark.parametrize(("model", "is_shared"), [("a head for each rank", False), ("latent attention", True)])
def test_only_ranks_with_equal_data_load_through_their_node(engine, monkeypatch, model: str, *, is_shared: bool):
    begin_load = Mock(wraps=hearth.client.Load)
    monkeypatch.setattr("hearth.engine.device.loader.Load", begin_load)
    asked = prompt(700)
    for _ in range(2):
        engine(model).serve(asked)
    assert {chain.is_shared for call in begin_load.call_args_list for chain in call.args[0]} == {is_shared}


def test_the_simulation_of_large_clusters_makes_the_calls_of_a_turn(engine, cluster: list[Node], monkeypatch):
    monkeypatch.setattr(FinishedHints, "demote_superseded", demote := Mock())
    first, second = (engine("a head for each rank", step_tokens=2_048) for _ in range(2))
    asked = prompt(1_000)
    first.serve(asked)
    make_claims_synchronous(second)
    demote.reset_mock()
    calls = {}
    for name, owner, method in [("scheduler", lookup, "submit_lookups"), ("claims", AdapterClient, "submit_claim")]:
        calls[name] = create_autospec(getattr(owner, method), side_effect=getattr(owner, method))
        monkeypatch.setattr(owner, method, calls[name])

    lookups_before, put_lookups_before = cluster[0].count_lookups(), cluster[0].count_lookups("put")
    assert second.serve([*asked, *prompt(1_024)]) >= 1_000 - PAGE_TOKENS
    counts = {
        "scheduler_lookups": calls["scheduler"].call_count,
        "claims": calls["claims"].call_count,
        "lookups_per_rank": (cluster[0].count_lookups() - lookups_before - calls["scheduler"].call_count) / RANKS,
        "put_lookups_per_rank": (cluster[0].count_lookups("put") - put_lookups_before) / RANKS,
        "demoted_snapshots": demote.call_count,
    }
    assert counts == json.loads((Path(__file__).parents[4] / "chaos/src/scale/turn_calls.json").read_text())


def test_a_pin_waits_for_the_snapshot_and_names_only_existing_ones(engine: Callable[..., Engine], monkeypatch):
    ours, jobs, pin, send = engine("states"), [], hearth.Client.submit_pin, SegmentSaver._send
    monkeypatch.setattr(hearth.Client, "submit_pin", lambda *given, **named: jobs.append(pin(*given, **named)) or jobs[-1])
    monkeypatch.setattr(SegmentSaver, "_send", lambda *given: time.sleep(0.3) or send(*given))
    action = {"action_type": "kv.pin", "action_version": "1.0", "payload": {"duration_ms": 1_000}}
    ours.serve(prompt(200), extra_args={"kv_transfer_params": {"kv_hints": {"actions": [action]}}})
    until(lambda: jobs)
    assert jobs[0].result().statuses == ["pinned"]


CHANGES_OF_WEIGHTS = {
    "update": lambda core: core.collective_rpc("update_weights", kwargs={"update_info": {}}),
    "reload of tensors": lambda core: core.collective_rpc("reload_weights", kwargs={"weights_iterator": []}),
    "reload with an unknown argument": lambda core: core.collective_rpc("reload_weights", kwargs={"tensors": []}),
    "deep sleep": lambda core: core.model_executor.sleep(2),
    "version": lambda core: core.set_weight_version("2"),
    "direct write": lambda core: core.model.weight.neg_(),
    "trainer in the process": lambda core: core.model.load_weights([]),
}


@pytest.mark.parametrize("change", CHANGES_OF_WEIGHTS)
def test_each_way_to_change_weights_passes_a_hook(engine: Callable[..., Engine], change: str):
    ours, tokens = engine(ranks=1), prompt(300)
    ours.serve(tokens)
    ours.core.model_executor.sleep(1)
    ours.core.model_executor.wake_up()
    assert ours.core.reset_prefix_cache() and ours.serve(tokens) == 288
    CHANGES_OF_WEIGHTS[change](ours.core)
    assert ours.core.reset_prefix_cache() and ours.serve(tokens) == 0


def test_engines_with_different_segments_share_nothing(engine: Callable[..., Engine], caplog):
    tokens = prompt(1_100)
    engine().serve(tokens)
    assert engine(segment_tokens=512).serve(tokens) == 0
    until(lambda: "tokens of a segment: '512' here, '256' there" in caplog.text)


def test_too_little_staging_memory_is_refused_at_the_start(engine: Callable[..., Engine]):
    with pytest.raises(hearth.ConfigError, match="staging_bytes is 200000, but a worker needs 262144"):
        engine(staging_bytes=200_000)


def test_a_hint_concerns_all_parts_of_the_segments_in_its_range(engine: Callable[..., Engine], monkeypatch):
    ours, tokens, pinned = engine(), prompt(1_100), []
    pin = hearth.Client.submit_pin
    monkeypatch.setattr(hearth.Client, "submit_pin", lambda *all, **named: pinned.append(all) or pin(*all, **named))
    action = {"action_type": "kv.pin", "action_version": "1.0", "payload": {"token_end": 300, "duration_ms": 1_000}}
    ours.serve(tokens, extra_args={"kv_transfer_params": {"kv_hints": {"actions": [action]}}})
    until(lambda: pinned)
    assert [(client.parts, keys) for client, keys in pinned] == [(2, ours.stored_segments(tokens)[1][:2])]


@pytest.mark.parametrize(
    ("overrides", "context_ranks", "replicas"),
    [
        ({}, 1, 4),
        ({}, 2, 1),
        ({"num_key_value_heads": 1, "linear_num_key_value_heads": 8}, 1, 8),
        ({"swa_num_key_value_heads": 4}, 1, 2),
        ({"per_layer": [{"num_kv_heads": 8}]}, 1, 1),
        ({"block_configs": [{"attention": {"n_heads_in_group": 2}}]}, 1, 1),
    ],
    ids=str,
)
def test_ranks_are_replicas_only_if_they_are_in_every_layer(monkeypatch, overrides: dict, context_ranks: int, replicas: int):
    use_own_layers(monkeypatch)
    config = served(block_size=PAGE_TOKENS, hf_overrides=overrides)
    cache = cache_of(config, {"a": attention()})
    config.parallel_config.tensor_parallel_size, config.parallel_config.decode_context_parallel_size = 8, context_ranks
    assert count_replicas(config, cache, [0]) == replicas
