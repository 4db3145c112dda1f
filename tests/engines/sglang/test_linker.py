"""Tests of the linker with SGLang's radix tree, pools and requests, real nodes, and the fake CUDA driver."""

import logging
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import sglang
import torch
from engine import of_rank, prompt
from fake_gpu import LIBRARY, FakeGpu, shorten_self_test
from linked import SEGMENT_TOKENS, LinkedEngine, on_all_ranks
from listed import ENTRIES, is_patched, names_in, patched_functions
from models import PAGE_TOKENS, TOKENS, write_checkpoint
from purge_scenarios import PurgedEngine, VersionScenarios, served_name, wait_for_epochs, without_epochs
from renaming import PACKAGE, attribute_names, imported_names, renamed
from scheduler import ModellessScheduler, finish_request
from sglang.srt.managers.req import Req
from sglang.srt.mem_cache.kv_cache_configurator import KVCacheConfigurator
from sglang.srt.mem_cache.unified_cache.unified_cache_linker import TransferReady
from sglang_passes import logits, run_forward_pass
from slow_weights import slow_digests

from hearth import Client, ConfigError, Job
from hearth.engine.device import pages, reserve
from hearth.engine.device.saver import SegmentSaver
from hearth.engine.reports.causes import SAVES_FAIL
from hearth.patches import entry, table
from hearth.sglang import install_plugin
from hearth.sglang.linker import device_pool, saver
from hearth.sglang.linker.linker import HearthLinker
from hearth.sglang.weights import changes as weight_changes
from hearth_testkit import Node, until
from hearth_testkit.cuda import Driver

SEGMENT_PAGES = SEGMENT_TOKENS // PAGE_TOKENS


@pytest.fixture
def linked(cluster: list[Node], tmp_path: Path) -> Iterator[Callable[..., LinkedEngine]]:
    """Returns a function that creates engines. By default they use one node of the shared cluster and the same checkpoint."""
    engines: list[LinkedEngine] = []
    checkpoint = write_checkpoint(tmp_path / "model")

    def make(*kind: str, node: Node = cluster[0], model: str = checkpoint, **options: Any) -> LinkedEngine:
        # Each engine stands for a new process.
        weight_changes.STARTED_NS = time.time_ns()
        weight_changes._observers.clear()
        # A late answer is a miss, so the defaults would make results depend on the machine's load.
        options = {"lookup_timeout_ms": 10_000, "load_timeout_ms": 20_000} | options
        engines.append(LinkedEngine([node.addr], model, *kind, **options))
        return engines[-1]

    yield make
    for engine in engines:
        engine.close()


@pytest.fixture
def fake_gpu(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeGpu]:
    """Gives later engines the GPU transport."""
    gpu = FakeGpu(monkeypatch)
    shorten_self_test(monkeypatch)
    # On a GPU, PyTorch gives the saver's thread a context, and waits for its stream.
    monkeypatch.setattr(saver, "use_own_stream", lambda _: Driver(LIBRARY))
    monkeypatch.setattr(saver, "wait_for_device", lambda _: gpu.finish_step())
    yield gpu
    gpu.inject("Reset")


class Puts:
    """Observes the puts of all engines."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.jobs: list[tuple[Client, list[bytes], Job]] = []
        submit_put = Client.submit_put

        def record(client: Client, keys: list[bytes], *arguments: Any, **options: Any) -> Job:
            job = submit_put(client, keys, *arguments, **options)
            self.jobs.append((client, keys, job))
            return job

        patch.setattr(Client, "submit_put", record)
        # A save ends before its puts begin, so each sender's thread is awaited.
        self._savers: list[SegmentSaver] = []
        save = SegmentSaver.save

        def record_saver(saver: SegmentSaver, *arguments: Any) -> bool:
            self._savers.append(saver)
            return save(saver, *arguments)

        patch.setattr(SegmentSaver, "save", record_saver)

    def wait(self) -> int:
        """Waits until the directory lists all blocks, and returns their number."""
        while self._savers:
            self._savers.pop()._sender.submit(int).result()
        for client, keys, job in self.jobs:
            assert all(job.result()), job.result().statuses
            until(lambda client=client, keys=keys: all(client.exists(keys)))
        return sum(len(keys) for _, keys, _ in self.jobs)


@pytest.fixture
def puts(monkeypatch: pytest.MonkeyPatch) -> Puts:
    return Puts(monkeypatch)


@pytest.mark.parametrize("kind", ["mha", "mla", "indexer"])
def test_the_gpu_transport_and_the_portable_path_exchange_pages(linked, fake_gpu, puts, monkeypatch, caplog, kind):
    with caplog.at_level(logging.INFO, "hearth"):
        direct = linked(kind)
    assert "loads from Hearth through shm" in caplog.text
    portable = linked(kind, gpu_transport="portable")
    ours, theirs = prompt(SEGMENT_TOKENS), prompt(2 * SEGMENT_TOKENS)
    their_pages = portable.compute(theirs)
    with monkeypatch.context() as patch:
        # PyTorch must not copy a page of this engine.
        patch.delattr(pages.CachePages, "gather")
        patch.delattr(pages.CachePages, "scatter")
        our_pages = direct.compute(ours)
        assert puts.wait() == 3
        direct.compute(theirs[:PAGE_TOKENS], seed=1)
        own_page = direct.cached(theirs)
        assert direct.load(theirs) == own_page + their_pages[1:]
    assert portable.load(ours) == our_pages


def test_a_gpu_without_free_memory_takes_the_portable_path(linked, fake_gpu, puts, caplog):
    tokens = prompt(SEGMENT_TOKENS)
    stored = linked(gpu_transport="portable").compute(tokens)
    puts.wait()
    fake_gpu.inject("NoMemory")
    ours = linked()
    assert "loads from Hearth through the portable path" in caplog.text
    assert ours.load(tokens) == stored


def test_the_plugin_opens_the_transport_before_sglang_measures_the_free_memory(linked, monkeypatch):
    # This engine publishes the server's arguments.
    linked()
    open_transport = Mock(wraps=reserve.DeviceTransport)
    monkeypatch.setattr(reserve, "DeviceTransport", open_transport)
    monkeypatch.setattr(KVCacheConfigurator, "_profile_available_bytes", lambda *_: open_transport.call_count)
    install_plugin()
    assert KVCacheConfigurator._profile_available_bytes(SimpleNamespace(device="cpu", gpu_id=0), 0) == 1
    linked()
    assert open_transport.call_count == 1, "the linker takes the reserved transport"


def test_an_engine_serves_while_its_weights_are_read_and_shares_afterwards(linked, puts):
    tokens = prompt(SEGMENT_TOKENS)
    stored = linked().compute(tokens)
    with slow_digests():
        ours = linked()
        ours.compute(prompt(SEGMENT_TOKENS))
        assert puts.wait() == 1
        assert ours.load(tokens) == []
    assert ours.load(tokens) == stored


def test_segments_do_not_depend_on_the_nodes_of_the_tree(linked, puts):
    tokens, first = prompt(14 * PAGE_TOKENS), linked()
    for page_count in (1, 3, 6, 7, 14):
        stored = first.compute(tokens[: page_count * PAGE_TOKENS])
    assert puts.wait() == 3
    for own_count in (0, 1, 4, 7, 11):
        # The smallest staging memory holds one segment for loads.
        second = linked(staging_bytes=1 << 20)
        own = second.compute(tokens[: own_count * PAGE_TOKENS], seed=1) if own_count else []
        assert second.load(tokens) == own + stored[own_count:12]
    branch = tokens[: 6 * PAGE_TOKENS] + prompt(4 * PAGE_TOKENS)
    assert linked().load(branch) == stored[:4]


def test_a_cache_with_the_heads_before_the_tokens_is_loaded(linked, puts, monkeypatch):
    monkeypatch.setenv("SGLANG_USE_HND_KVCACHE", "1")
    tokens, first = prompt(SEGMENT_TOKENS), linked()
    assert first.pool.kv_cache_layout == "hnd"
    stored = first.compute(tokens)
    puts.wait()
    assert linked().load(tokens) == stored


def test_a_load_waits_for_the_step_that_may_write_its_pages(linked, puts, monkeypatch):
    tokens, ours = prompt(SEGMENT_TOKENS), linked()
    stored = linked().compute(tokens)
    puts.wait()
    step = pending_step(monkeypatch)
    request = ours.enqueue(tokens)
    until(lambda: ours.cache.check_hicache_events() or step.query.call_count > 20)
    for tensor in ours.pool.k_buffer:
        tensor.zero_()
    step.query.return_value = True
    ours.admit(request)
    assert ours.cached(tokens) == stored


def pending_step(patch: pytest.MonkeyPatch) -> Mock:
    """Returns the event of a forward pass, which all later loads await. It has not passed yet."""
    step = Mock(**{"query.return_value": False})
    patch.setattr(HearthLinker, "record_transfer_ready", lambda _: TransferReady(torch.cpu.Event(), step))
    return step


@pytest.mark.parametrize(("logit", "is_saved"), [(1.0, True), (float("nan"), False)])
def test_a_save_depends_on_the_logits_of_the_step_that_it_awaits(linked, puts, monkeypatch, logit: float, *, is_saved: bool):
    ours = linked()
    pending_step(monkeypatch).synchronize.side_effect = lambda: run_forward_pass(logits(logit))
    ours.compute(prompt(SEGMENT_TOKENS))
    puts.wait()
    assert bool(puts.jobs) == is_saved


def start_load(ours: LinkedEngine, prompts: list[list[int]]) -> list[Req]:
    """Receives requests at once, and returns them when all have found their pages and the first one loads."""
    requests = [ours.enqueue(tokens) for tokens in prompts]
    states = list(ours.cache.linker.prefetches.values())
    until(lambda: all(state.lookup_future._found.done() for state in states))
    ours.cache.check_hicache_events()
    assert states[0].load_future
    return requests


@pytest.mark.parametrize("is_first_aborted", [False, True])
def test_twelve_requests_load_their_prefix_once_and_share_its_pages(linked, puts, monkeypatch, *, is_first_aborted: bool):
    system, ours = prompt(SEGMENT_TOKENS), linked()
    stored = linked().compute(system)
    puts.wait()
    gets = Mock(wraps=Client.submit_get)
    # The lambda is necessary, because a mock in a class would not receive the client as its first argument.
    monkeypatch.setattr(Client, "submit_get", lambda *arguments, **options: gets(*arguments, **options))  # noqa: PLW0108
    step = pending_step(monkeypatch)
    first, *others = start_load(ours, [system + prompt(PAGE_TOKENS) for _ in range(12)])
    assert ours.allocator.available_size() == TOKENS - SEGMENT_TOKENS
    if is_first_aborted:
        ours.cache.linker.release_request(first.cache_request_handle)
        until(lambda: ours.cache.check_hicache_events() or first.cache_request_handle not in ours.cache.linker.prefetches)
    step.query.return_value = True
    for request in others:
        ours.admit(request)
        assert ours.cached(system) == stored
    assert (gets.call_count, ours.allocator.available_size()) == (1, TOKENS - SEGMENT_TOKENS)


def test_requests_do_not_repeat_a_load_that_has_failed(linked, puts, monkeypatch):
    tokens, ours = prompt(SEGMENT_TOKENS), linked()
    linked().compute(tokens)
    puts.wait()
    loads = Mock(wraps=ours.linker.prefetch)
    monkeypatch.setattr(ours.linker, "prefetch", loads)
    step = pending_step(monkeypatch)
    requests = start_load(ours, [tokens] * 3)
    ((client, keys, _),) = puts.jobs
    assert client.remove(keys, deadline_ms=10_000) == [True]
    step.query.return_value = True
    for request in requests:
        ours.admit(request)
    assert (loads.call_count, ours.cached(tokens), ours.allocator.available_size()) == (1, [], TOKENS)


def test_loads_leave_pages_for_running_requests(linked, puts, monkeypatch):
    """INV-HARMLESS. The two prompts would fill the pool."""
    prompts, ours = [prompt(TOKENS // 2), prompt(TOKENS // 2)], linked()
    stored = [linked().compute(tokens) for tokens in prompts]
    puts.wait()
    step = pending_step(monkeypatch)
    requests = start_load(ours, prompts)
    assert ours.allocator.available_size() == SEGMENT_TOKENS
    step.query.return_value = True
    for request in requests:
        ours.admit(request)
    assert [ours.cached(tokens) for tokens in prompts] == [stored[0], stored[1][:SEGMENT_PAGES]]


def test_a_save_works_after_the_device_has_had_no_memory(linked, puts, monkeypatch):
    """The staging memory holds one segment, so the second segment waits for the put of the first."""
    monkeypatch.setattr(saver, "WAIT_SECONDS_MAX", 20)
    tokens, ours = prompt(2 * SEGMENT_TOKENS), linked(staging_bytes=1 << 20)
    with monkeypatch.context() as patch:
        patch.setattr(pages.CachePages, "gather", Mock(side_effect=torch.OutOfMemoryError()))
        ours.compute(tokens[:SEGMENT_TOKENS])
    stored = ours.compute(tokens)
    assert puts.wait() == 2
    assert linked().load(tokens) == stored


def test_ranks_with_unknown_weights_load_their_own_pages(linked, puts):
    """Each rank has a random id for such weights, so the ranks cannot take turns."""
    tokens = prompt(2 * SEGMENT_TOKENS)
    ranks = [linked("mla", rank=(rank, 2), served={"load_format": "dummy"}) for rank in (0, 1)]
    stored = on_all_ranks(ranks, lambda rank: rank.compute(tokens))
    assert puts.wait() == 4
    on_all_ranks(ranks, LinkedEngine.flush)
    assert on_all_ranks(ranks, lambda rank: rank.load(tokens)) == stored


def test_ranks_with_latent_attention_store_each_segment_once(linked, puts):
    tokens, ranks = prompt(3 * SEGMENT_TOKENS), [linked("mla", rank=(rank, 2)) for rank in range(2)]
    on_all_ranks(ranks, lambda rank: rank.compute(tokens[:SEGMENT_TOKENS]))
    stored, _ = on_all_ranks(ranks, lambda rank: rank.compute(tokens))
    assert puts.wait() == 3
    assert linked("mla").load(tokens) == stored


@pytest.mark.parametrize(("architecture", "part_count"), [("Qwen3MoeForCausalLM", 2), ("UnknownForCausalLM", 4)])
def test_ranks_with_the_same_head_store_it_once(linked, puts, monkeypatch, architecture, part_count):
    model = SimpleNamespace(hf_config=SimpleNamespace(architectures=[architecture]), get_total_num_kv_heads=lambda: 2)
    monkeypatch.setattr(device_pool, "process_model_config", lambda: model)
    tokens = prompt(2 * SEGMENT_TOKENS)
    first = [linked(rank=(rank, 4), heads=1) for rank in range(4)]
    stored = on_all_ranks(first, lambda rank: rank.compute(tokens, seed=first.index(rank) * part_count // 4))
    assert puts.wait() == 2 * part_count
    second = [linked(rank=(rank, 4), heads=1) for rank in range(4)]
    assert on_all_ranks(second, lambda rank: rank.load(tokens)) == stored


def test_ranks_load_only_what_all_of_them_find(linked, puts):
    tokens = prompt(3 * SEGMENT_TOKENS)
    longer = linked(rank=(0, 2)).compute(tokens)
    shorter = linked(rank=(1, 2)).compute(tokens[:SEGMENT_TOKENS])
    puts.wait()
    ranks = [linked(rank=(rank, 2)) for rank in range(2)]
    assert on_all_ranks(ranks, lambda rank: rank.load(tokens)) == [longer[:SEGMENT_PAGES], shorter]


def test_ranks_stay_in_step_after_an_error_in_one_of_them(linked, puts, caplog):
    ranks, tokens = [linked(rank=(rank, 2)) for rank in range(2)], prompt(SEGMENT_TOKENS)
    ranks[1].linker._store.save = None
    on_all_ranks(ranks, lambda rank: rank.compute(tokens))
    assert "serves without the store" in caplog.text and puts.wait() == 1
    on_all_ranks(ranks, LinkedEngine.flush)
    assert on_all_ranks(ranks, lambda rank: rank.load(tokens)) == [[], []]


@pytest.mark.parametrize("fault", ["eviction", "stall", "flush", "pause", "timeout of SGLang"])
def test_a_load_that_fails_after_its_lookup_is_a_miss(linked, node, fake_gpu, puts, fault):
    """INV-HARMLESS. With the last three faults, the load would exceed the limit of the test unless it is cancelled."""
    tokens = prompt(2 * SEGMENT_TOKENS)
    linked(node=node, gpu_transport="portable").compute(tokens)
    puts.wait()
    options = {"prefetch_policy": "timeout"} if fault == "timeout of SGLang" else {}
    ours = linked(node=node, load_timeout_ms=500 if fault in ("eviction", "stall") else 600_000, options=options)
    request = ours.enqueue(tokens)
    (state,) = ours.cache.linker.prefetches.values()
    until(state.lookup_future.done)
    assert state.lookup_future.result() == [SEGMENT_PAGES, 2 * SEGMENT_PAGES]
    if fault == "eviction":
        client, keys, _ = puts.jobs[-1]
        assert client.remove(keys[-1:], deadline_ms=10_000) == [True]
    else:
        node.pause()
    ours.cache.check_hicache_events()
    if fault == "flush":
        ours.flush()
    if fault == "pause":
        ModellessScheduler(ours).receive("PauseGenerationReqInput", mode="retract")
        assert not ours.cache.linker.prefetches
    ours.admit(request)
    until(lambda: ours.cache.check_hicache_events() or not ours.cache.linker.prefetches)
    assert ours.cached(tokens) == [] and ours.allocator.available_size() == TOKENS


def test_a_stalled_node_holds_neither_requests_nor_pages(linked, node, puts):
    """INV-HARMLESS. The puts would outlast the test, and the last prompt finds the staging memory full."""
    ours = linked(node=node, staging_bytes=4 << 20, lookup_timeout_ms=100, save_timeout_ms=600_000)
    ours.compute(prompt(SEGMENT_TOKENS))
    puts.wait()
    node.pause()
    ours.compute(prompt(SEGMENT_TOKENS))
    ours.compute(prompt(2 * SEGMENT_TOKENS))
    assert ours.cache.evictable_size() == TOKENS
    ours.flush()
    assert ours.load(prompt(SEGMENT_TOKENS)) == []


def test_pages_that_were_not_saved_are_saved_with_the_next_turn(linked, puts, monkeypatch):
    tokens, ours = prompt(2 * SEGMENT_TOKENS), linked()
    with monkeypatch.context() as patch:
        patch.setattr(Client, "is_unavailable", True)
        ours.compute(tokens[:SEGMENT_TOKENS])
    assert puts.wait() == 0
    stored = ours.compute(tokens)
    assert puts.wait() == 2 and linked().load(tokens) == stored


def test_pages_follow_the_weights(linked, puts, tmp_path):
    """INV-SAME."""
    tokens, other = prompt(SEGMENT_TOKENS), write_checkpoint(tmp_path / "other", 1)
    ours = linked()
    scheduler = ModellessScheduler(ours)
    scheduler.inner.flush_cache = scheduler.inner.weight_updater.flush_cache = lambda **_: ours.flush() or True
    old = ours.compute(tokens)
    puts.wait()
    scheduler.flush()
    assert ours.load(tokens) == old
    ours.compute(prompt(SEGMENT_TOKENS))

    scheduler.update_from_disk(other, flush_cache=False)
    ours.compute(tokens + prompt(SEGMENT_TOKENS))
    assert puts.wait() == 2, "pages that were computed from those of the former weights are not stored"
    scheduler.flush()
    assert ours.load(tokens) == []
    new = ours.compute(tokens, seed=1)
    puts.wait()

    scheduler.update("tensor")
    scheduler.flush()
    assert ours.load(tokens) == []
    assert linked(model=other).load(tokens) == new
    assert linked().load(tokens) == old


def test_only_engines_with_equal_bytes_share(linked, puts):
    tokens = prompt(SEGMENT_TOKENS)
    stored = linked().compute(tokens)
    puts.wait()
    assert linked(instance="other", save_timeout_ms=9_000, served={"port": 1234}).load(tokens) == stored
    assert linked(revision="other").load(tokens) == []
    assert linked(served={"quantization": "fp8"}).load(tokens) == []
    assert linked(segment_tokens=2 * PAGE_TOKENS).load(tokens) == []
    assert linked(rank=(0, 2)).load(tokens) == []


def test_the_router_predicts_the_tokens_that_an_engine_loads(linked, node):
    tokens = prompt(2 * SEGMENT_TOKENS + PAGE_TOKENS)
    for rank in range(2):
        linked(node=node, rank=(rank, 2), served={"served_model_name": "m"}).compute(tokens)
    until(lambda: node.stored_tokens("m", tokens + prompt()) == 2 * SEGMENT_TOKENS)


@pytest.mark.parametrize(
    ("kind", "options", "message"),
    [
        ("swa", {}, "sliding windows or states; use Hearth's backend for HiCache"),
        ("mamba", {}, "sliding windows or states; use Hearth's backend for HiCache"),
        ("mha", {"served": {"speculative_algorithm": "EAGLE"}}, "draft model; use Hearth's backend for HiCache"),
    ],
)
def test_an_engine_that_needs_hicache_serves_without_the_store_and_is_a_finding(linked, node, kind, options, message):
    ours = linked(kind, node=node, **options)
    ours.admit(ours.enqueue(prompt()))
    until(lambda: all(part in node.findings().get("engine_off", "") for part in message.split("; ")))


def test_any_rank_reports_its_slow_path_and_its_lost_saves(linked, node, fake_gpu, monkeypatch):
    fake_gpu.inject("NoMemory")
    ours = linked(node=node, rank=(1, 2))
    until(lambda: "the portable path" in node.findings().get("engine_limited", ""))
    ours.close()
    fake_gpu.inject("Reset")

    ours = linked(node=node, rank=(1, 2), gpu_transport="portable")
    monkeypatch.setattr(SegmentSaver, "take_counts", lambda _: {"save_failed_blocks": 1})
    monkeypatch.setattr("hearth.engine.reports.causes.LOST_SAVES_MIN", 1)
    with of_rank(1, 2):
        ours.compute(prompt(SEGMENT_TOKENS))
        until(lambda: SAVES_FAIL.cause in node.findings().get("engine_limited", ""))


def test_a_refused_linker_frees_its_reservation(linked, monkeypatch):
    reserved = Mock()
    monkeypatch.setattr(reserve, "_reserved", [reserved])
    linked("swa")
    reserved.release().release_gpu.assert_called_once()


def test_stored_tokens_that_a_request_computes_count_as_late(linked, node):
    ours, tokens = linked(node=node, served={"served_model_name": "m"}), prompt(SEGMENT_TOKENS)
    ours.compute(tokens)
    until(lambda: node.stored_tokens("m", tokens) == SEGMENT_TOKENS)
    ours.flush()
    longer = tokens + prompt(300)
    request = ours.enqueue(longer)
    ours.admit(request)
    finish_request(request.rid, longer)
    until(lambda: node.models()["m"]["tokens"].items() >= {("late_or_failed", SEGMENT_TOKENS), ("not_stored", 300)})


@pytest.mark.parametrize(
    ("kind", "options", "message"),
    [
        ("mha", {"options": {"load_mode": "layer_wise"}}, "load_mode .* remove this key"),
        ("mha", {"options": {"prefetch_async_lookup": False}}, "prefetch_async_lookup .* remove this key"),
        ("mha", {"staging_bytes": 512 << 10}, f"a worker needs {1 << 20}"),
        ("mha", {"gpu_transport": "fast"}, "gpu_transport in linker_extra_config"),
    ],
)
def test_a_wrong_setting_is_refused_at_the_start(linked, kind, options, message):
    with pytest.raises(ConfigError, match=message):
        linked(kind, **options)


FILES = set(PACKAGE.glob("sglang/linker/*.py")) - {PACKAGE / "sglang/linker/no_storage.py"}
OVERRIDES = {name for name in vars(HearthLinker) if not name.startswith("_")} - {"close", "load", "lookup", "reset"}
"""Other classes also have methods with the omitted names."""
NEEDED = imported_names("sglang", FILES) | OVERRIDES
UNLISTED = NEEDED | attribute_names("sglang", FILES, [torch.Tensor, Event, ThreadPoolExecutor])
UNLISTED -= {name.member for name in names_in(ENTRIES)}


@pytest.fixture(scope="module")
def stored_prompt(cluster: list[Node], tmp_path_factory: pytest.TempPathFactory) -> tuple[str, list[int], list[bytes]]:
    """A checkpoint, and a prompt that was stored with it, with its pages."""
    model, tokens = write_checkpoint(tmp_path_factory.mktemp("stored") / "model"), prompt(SEGMENT_TOKENS)
    weight_changes.STARTED_NS = time.time_ns()
    with pytest.MonkeyPatch.context() as patch, closing(LinkedEngine([cluster[0].addr], model)) as first:
        puts = Puts(patch)
        stored = first.compute(tokens)
        assert puts.wait() == 1
    return model, tokens, stored


@pytest.mark.parametrize("name", names_in(table.SGLANG_LINKER_NEEDS), ids=lambda name: name.label)
def test_an_engine_without_a_listed_name_serves_unchanged(linked, stored_prompt, own_hooks, monkeypatch, caplog, name):
    model, tokens, _ = stored_prompt
    exists = entry.exists
    monkeypatch.setattr(entry, "exists", lambda path: path != name.path and exists(path))
    ours = linked(model=model)
    assert f"{sglang.__version__}, so this engine serves without the store: InterfaceError: {name.label} is" in caplog.text
    assert ours.load(tokens) == []
    assert len(ours.compute(tokens)) == SEGMENT_PAGES
    assert not any(is_patched(*function) for function in patched_functions())


@pytest.mark.parametrize("name", sorted(UNLISTED))
def test_an_engine_serves_without_a_name(linked, stored_prompt, own_hooks, monkeypatch, caplog, name: str):
    """Like the test of HiCache in `test_missing_names.py`."""
    model, tokens, stored = stored_prompt
    monkeypatch.setattr("psutil.Process.create_time", lambda _: time.time())
    with renamed("sglang", name):
        ours = linked(model=model)
        loaded = ours.load(tokens)
        ours.compute(prompt(SEGMENT_TOKENS))
        ours.flush()
        if f"does not work with SGLang {sglang.__version__}, so this engine serves without the store" in caplog.text:
            assert loaded in ([], stored) and ours.load(tokens) == []
        else:
            assert loaded == stored and name not in NEEDED


class TestPurges(VersionScenarios):
    @pytest.fixture
    def start(self, linked, node):
        def start_engine():
            ours = linked(node=node, run="run")
            scheduler = ModellessScheduler(ours)
            saver = ours.linker._store._transfers.saver

            def compute(tokens):
                ours.compute(tokens)
                until(lambda: saver.process_completions() or saver.is_idle)

            return PurgedEngine(
                ours.linker._store._identity,
                compute,
                load=lambda tokens: len(ours.load(tokens)) * PAGE_TOKENS,
                empty=ours.flush,
                set_version=lambda version: scheduler.send("UpdateWeightVersionReqInput", new_version=version),
            )

        return start_engine


def test_ranks_that_learn_of_a_purge_on_both_sides_of_a_flush_stay_in_step(linked, node, puts):
    tokens, ranks = prompt(2 * SEGMENT_TOKENS), [linked(node=node, rank=(rank, 2)) for rank in (0, 1)]
    early, late = (rank.linker._store._identity for rank in ranks)
    with without_epochs(late):
        node.purge(served_name(node))
        wait_for_epochs(node, early)
        on_all_ranks(ranks, LinkedEngine.flush)
        on_all_ranks(ranks, lambda rank: rank.compute(tokens[:SEGMENT_TOKENS]))
    wait_for_epochs(node, late)
    with of_rank(1, 2):
        on_all_ranks(ranks, lambda rank: rank.compute(tokens))
    until(lambda: "so none is stored" in node.findings().get("engine_limited", ""))
    on_all_ranks(ranks, LinkedEngine.flush)
    assert on_all_ranks(ranks, lambda rank: rank.load(tokens)) == [[], []]

    puts.jobs.clear()
    tokens = prompt(SEGMENT_TOKENS)
    stored = on_all_ranks(ranks, lambda rank: rank.compute(tokens))
    puts.wait()
    on_all_ranks(ranks, LinkedEngine.flush)
    assert on_all_ranks(ranks, lambda rank: rank.load(tokens)) == stored
