"""`HearthHiCache` as storage of SGLang's cache: engines load the pages that others have stored, and every failure of
the store is only a miss.
"""

import logging
import re
import threading
import time
from array import array
from functools import partial
from itertools import pairwise
from threading import Thread, Timer
from typing import Any
from unittest.mock import Mock, patch

import pytest
import torch
from engine import PROMPT_TOKENS, hashes_of, of_rank, prompt
from engine_log import client_lines
from models import PAGE_TOKENS
from prometheus_client import REGISTRY
from scheduler import ModellessScheduler
from sglang.srt.layers.logits_processor import LogitsProcessorOutput
from sglang.srt.layers.pooler import EmbeddingPoolerOutput
from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.mem_cache import hicache_storage
from sglang.srt.mem_cache.base_prefix_cache import CacheRequestHandle, MatchPrefixParams
from sglang.srt.mem_cache.hicache_storage import STORAGE_BATCH_SIZE, HiCacheStorageExtraInfo, PoolName
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.mem_cache.utils import get_storage_hash_str
from sglang.srt.model_executor.forward_batch_info import ForwardMode, PPProxyTensors
from sglang_passes import BATCH_TOKENS, logits, run_forward_pass
from sglang_releases import needs_1_0

from hearth import Client
from hearth.engine.jobs import cutoff
from hearth.sglang import layout
from hearth.sglang.hicache import host_pool
from hearth.sglang.hicache.host_pool import key_of
from hearth.sglang.releases import has_hicache_transfers
from hearth_testkit import until

HEADS = 2
GRACE_SECONDS = 0.5


@pytest.mark.parametrize(
    "kind",
    [
        ("mha", "page_first"),
        ("mha", "page_first_direct"),
        ("mha", "page_head"),
        ("mha", "layer_first"),
        ("mla", "page_first"),
        ("mla", "page_first_direct"),
        ("mla", "layer_first"),
    ],
)
def test_another_engine_loads_pages_unchanged(engine, kind):
    tokens = prompt()
    stored = engine(*kind).save(tokens)
    assert stored[1] == PROMPT_TOKENS
    assert engine(*kind).load(tokens) == stored


@pytest.mark.parametrize("kind", ["swa", "mamba", "indexer"])
def test_a_model_with_two_pools_loads_the_pages_of_both(engine, kind):
    tokens = prompt()
    stored, _ = engine(kind).save(tokens)
    loaded, count = engine(kind).load(tokens)
    assert count == PROMPT_TOKENS
    assert {name for name, _ in loaded} == {"kv", kind}
    assert loaded.items() <= stored.items()


@pytest.mark.parametrize("kind", [("mamba", "page_first"), ("mha", "layer_first")])
def test_a_page_that_exceeds_a_block_is_stored_in_several(engine, monkeypatch, kind):
    """A state of Qwen3.5-397B has 90 MiB on each of two ranks, unless it is in bfloat16."""
    monkeypatch.setattr(host_pool, "BLOCK_BYTES_MAX", 3_000)
    tokens, writer = prompt(), engine(*kind)
    assert all(pool.blocks * 3_000 >= pool.page_bytes for pool in writer.controller.storage_backend._pools.values())
    stored = writer.save(tokens)
    assert engine(*kind).load(tokens) == stored


def test_a_prompt_is_loaded_as_far_as_it_is_stored(engine):
    tokens = prompt()
    stored = engine().save(tokens)
    assert engine().load(tokens + prompt()) == stored
    reader = engine()
    hashes = hashes_of(prompt()) + hashes_of(tokens)
    indices = reader.pools[PoolName.KV].alloc(len(hashes) * PAGE_TOKENS)
    there = reader.controller.storage_backend.batch_get_v1(hashes, indices)
    assert there == [False] * (PROMPT_TOKENS // PAGE_TOKENS) + [True] * (PROMPT_TOKENS // PAGE_TOKENS)


@needs_1_0("access to the ancestors of a node")
def test_the_backup_thread_waits_for_the_scheduler_without_its_lease(engine, monkeypatch):
    ours, calls, hashes = engine(), Mock(), hashes_of(prompt(2 * PAGE_TOKENS))
    storage, pool = ours.controller.storage_backend, ours.pools[PoolName.KV]
    calls.wait.return_value = pool.alloc(PAGE_TOKENS)
    monkeypatch.setattr(host_pool, "shared_host_layout_domains", lambda _: [calls])
    monkeypatch.setattr(storage._tree, "host_indices_before", calls.wait)
    assert storage.batch_set_v1(hashes[1:], pool.alloc(PAGE_TOKENS), HiCacheStorageExtraInfo(prefix_keys=hashes[:1])) == [True]
    assert [name for name, *_ in calls.mock_calls] == [
        "release_layout",
        "wait",
        "acquire_layout",
        "release_layout",
        "acquire_layout",
    ]
    until(lambda: storage.batch_exists(hashes) == 2)


def test_the_earlier_pages_are_looked_up_once_for_all_batches_of_a_save(engine):
    ours, end = engine(), 2 * STORAGE_BATCH_SIZE + 2
    storage, page = ours.controller.storage_backend, ours.pools[PoolName.KV].alloc(PAGE_TOKENS)
    hashes = hashes_of(prompt((end + 1) * PAGE_TOKENS))
    with patch.object(storage, "_save_lost_pages") as check:
        for first, last in pairwise([*range(1, end, STORAGE_BATCH_SIZE), end, end + 1]):
            earlier = HiCacheStorageExtraInfo(prefix_keys=hashes[:first])
            assert all(storage.batch_set_v1(hashes[first:last], page.repeat(last - first), earlier))
    assert [len(call.args[2]) for call in check.mock_calls] == [1, end]


def test_half_a_page_is_a_miss(engine):
    ours = engine()
    storage, indices = ours.controller.storage_backend, ours.pools[PoolName.KV].alloc(PAGE_TOKENS)
    hashes, pool = hashes_of(prompt(PAGE_TOKENS)), storage._pools[PoolName.KV]
    keys, memory = list(map(key_of, hashes)), pool.memory(indices)
    for half in (0, 1):
        assert storage.batch_exists(hashes) == 0
        assert storage.batch_get_v1(hashes, indices) == [False]
        assert list(pool.clients[half].put_from(keys, memory[half : half + 1], deadline_ms=10_000)) == [True]
    assert storage.batch_get_v1(hashes, indices) == [True]


@pytest.mark.parametrize(
    "other",
    [
        {"dtype": torch.float16},
        {"memory_layout": "page_first_direct"},
        {"revision": "other"},
        {"rank": (1, 2)},
        {"rank": (0, 1)},
    ],
    ids=str,
)
def test_pages_of_other_layouts_are_not_found(engine, other):
    tokens = prompt()
    ours = {"rank": (0, 2)}
    stored = engine(**ours).save(tokens)
    assert engine(**ours | other).load(tokens) == ({}, 0)
    assert engine(**ours).load(tokens) == stored


def test_engines_that_share_no_pages_log_the_reason(engine, node, caplog):
    engine(addr=[node.addr])
    engine(addr=[node.addr], revision="other")
    until(lambda: "does not share blocks" in caplog.text)
    assert "revision: " in caplog.text


@pytest.mark.parametrize("kind", ["mha", "mla", "swa", "mamba"])
def test_the_router_predicts_the_tokens_that_an_engine_loads(engine, node, kind):
    """A model with a window or a state can continue only at the end of the stored prompt."""
    tokens, options = prompt(), {"addr": [node.addr], "served": {"served_model_name": "m"}, "lookup_timeout_ms": 10_000}
    engine(kind, **options).save(tokens)
    longer, branch = tokens + prompt(), tokens[:PAGE_TOKENS] + prompt()
    until(lambda: node.stored_tokens("m", longer) == PROMPT_TOKENS)

    has_second_pool = kind in ("swa", "mamba")
    assert node.stored_tokens("m", branch) == (0 if has_second_pool else PAGE_TOKENS)


@pytest.mark.parametrize("is_bigram", [False, True])
def test_the_router_repeats_the_hashes_of_sglang(engine, node, is_bigram):
    ours = engine(is_eagle=is_bigram, addr=[node.addr], served={"served_model_name": "m"})
    for salt in (None, "sält"):
        tokens = prompt(2 * PAGE_TOKENS + is_bigram)
        key = RadixKey(array("q", tokens), cache_salt=salt, is_bigram=is_bigram)
        hashes = get_storage_hash_str(key, None, page_size=PAGE_TOKENS)
        assert all(ours.controller.storage_backend.batch_set_v1(hashes, ours.pools[PoolName.KV].alloc(2 * PAGE_TOKENS)))
        until(lambda tokens=tokens, salt=salt: node.stored_tokens("m", tokens, cache_salt=salt or "") == 2 * PAGE_TOKENS)


def test_ranks_with_equal_pages_share_them(engine):
    tokens = prompt()
    stored = engine("mla", rank=(0, 2)).save(tokens)
    assert engine("mla", rank=(1, 2)).load(tokens) == stored


def test_engines_with_other_parallel_sizes_share_groups_of_heads(engine):
    """Two ranks with a head each have stored what one rank with both heads loads, and the other way round."""

    def of_ranks(count: int) -> list[Any]:
        return [engine("mha", "page_head", rank=(rank, count), heads=HEADS // count, tp_lcm_size=HEADS) for rank in range(count)]

    for writers, readers in ((1, HEADS), (HEADS, 1)):
        tokens = prompt()
        stored = [ours.save(tokens)[0] for ours in of_ranks(writers)]
        loaded = [ours.load(tokens)[0] for ours in of_ranks(readers)]
        for page in stored[0]:
            assert heads_of([pages[page] for pages in stored]) == heads_of([pages[page] for pages in loaded])
    assert engine("mha", "page_head", rank=(0, 2), heads=1).load(tokens) == ({}, 0), "the heads are not divided"


def heads_of(pages: list[bytes]) -> list[bytes]:
    """Returns the keys and values of each head, from the pages of all ranks."""
    parts = HEADS // len(pages)
    halves = [page[half * len(page) // 2 : (half + 1) * len(page) // 2] for half in (0, 1) for page in pages]
    return [part[head * len(part) // parts : (head + 1) * len(part) // parts] for part in halves for head in range(parts)]


def test_a_silent_store_is_a_miss_on_time(engine, node, caplog):
    tokens = prompt()
    ours = engine(addr=[node.addr], lookup_timeout_ms=10_000)
    stored = ours.save(tokens)
    storage = ours.controller.storage_backend
    hashes, indices = hashes_of(tokens), ours.pools[PoolName.KV].alloc(PROMPT_TOKENS)
    until(lambda: storage.batch_exists(hashes) == len(hashes))
    ours.set_timeouts(lookup_timeout_ms=200, load_timeout_ms=300, save_timeout_ms=500)
    caplog.clear()
    node.pause()
    try:
        for seconds, call in (
            (0.3, lambda: storage.batch_get_v1(hashes, indices)),
            (0.5, lambda: storage.batch_set_v1(hashes_of(prompt()), indices)),
            (0.2, lambda: [storage.batch_exists(hashes) > 0]),
        ):
            began = time.monotonic()
            assert not any(call())
            assert time.monotonic() - began < seconds + GRACE_SECONDS
        assert ours.load(tokens) == ({}, 0)
        until(lambda: any("every block is a miss" in line and node.addr in line for line in caplog.messages))
    finally:
        node.resume()
    assert len([line for line in caplog.messages if "every block is a miss" in line and node.addr in line]) == 1
    # Waits for the recovery: the circuit breaker admits calls in steps.
    until(lambda: ours.load(tokens) == stored)


def test_the_log_of_sglang_has_the_lines_of_the_client_with_time_and_level(node):
    setup = """
import types, hearth.sglang
from sglang.srt.utils import configure_logger
configure_logger(types.SimpleNamespace(log_level="info"))
"""
    failure, connection = client_lines(setup, node)
    assert re.search(r"\d\d:\d\d:\d\d\] WARNING: ", failure), failure
    assert re.search(r"\d\d:\d\d:\d\d\] INFO: ", connection), connection


@pytest.mark.parametrize("is_frozen", [False, True])
@pytest.mark.parametrize("kind", ["FlushCacheReqInput", "PauseGenerationReqInput", "UpdateWeightFromDiskReqInput"])
def test_a_control_call_ends_all_transfers(engine, node, monkeypatch, tmp_path, kind: str, *, is_frozen: bool):
    """INV-HARMLESS. SGLang refuses a flush while it has transfers. A healthy node still receives the pages."""
    if not is_frozen:
        monkeypatch.setattr(cutoff, "SAVE_GRACE_SECONDS", 30)
    ours = engine(addr=[node.addr], lookup_timeout_ms=60_000, load_timeout_ms=60_000, save_timeout_ms=60_000)
    tree, tokens = ours.cache, prompt()
    assert ours.save(prompt())[1] == PROMPT_TOKENS
    scheduler = ModellessScheduler(ours)
    had_transfers = []
    monkeypatch.setattr(tree, "reset", lambda: had_transfers.append(has_hicache_transfers(tree)))
    if is_frozen:
        node.pause()
    key, indices = RadixKey(array("q", tokens)), ours.pools[PoolName.KV].alloc(PROMPT_TOKENS)
    tree.tree_core.insert_host(tree.root_node_handle(), key, indices, hashes_of(tokens))
    tree.write_backup_storage(tree.match_prefix(MatchPrefixParams(key=key)).last_host_node)
    tree.prefetch_from_storage(CacheRequestHandle("queued", 0), tree.root_node_handle(), array("q", prompt()))
    assert tree.ongoing_backup and tree.ongoing_prefetch

    fields = {"model_path": str(tmp_path / "model")} if kind.startswith("Update") else {}
    scheduler.receive(kind, **fields)
    assert not has_hicache_transfers(tree) and not any(had_transfers)
    if not is_frozen:
        ours.owner.step()
        assert ours.controller.storage_backend.batch_exists(hashes_of(tokens)) == PROMPT_TOKENS // PAGE_TOKENS


def test_an_engine_that_ends_during_a_load_leaves_no_thread_and_the_pages_intact(engine, node, monkeypatch):
    """INV-LEAK."""
    options = {"addr": [node.addr], "lookup_timeout_ms": 10_000, "load_timeout_ms": 10_000}
    other, tokens = engine(**options), prompt()
    stored = other.save(tokens)
    threads = set(threading.enumerate())
    ours = engine(**options)
    ours.set_timeouts(load_timeout_ms=200)
    submit_get, is_loading = Client.submit_get, threading.Event()

    def freeze_and_submit(*args: Any, **kwargs: Any) -> Any:
        if not is_loading.is_set():
            node.pause()
            is_loading.set()
        return submit_get(*args, **kwargs)

    with monkeypatch.context() as during_load:
        during_load.setattr(Client, "submit_get", freeze_and_submit)
        ours.cache.prefetch_from_storage(CacheRequestHandle("last", 0), ours.cache.root_node_handle(), array("q", tokens))
        until(lambda: ours.cache.check_hicache_events() or is_loading.is_set())
        ours.close()
    node.resume()
    until(lambda: set(threading.enumerate()) <= threads)
    assert engine(**options).load(tokens) == stored


def test_pages_are_saved_after_a_short_stall(engine, node):
    ours, tokens = engine(addr=[node.addr]), prompt()
    ours.save(prompt())
    storage = ours.controller.storage_backend
    node.pause()
    try:
        until(lambda: storage.exists("a page") or storage._client.is_unavailable)
    finally:
        Timer(0.2, node.resume).start()
    assert ours.save(tokens)[1] == PROMPT_TOKENS


def test_an_engine_starts_and_serves_without_a_store(engine):
    ours = engine(addr=["127.0.0.1:1"], save_timeout_ms=500)
    assert ours.load(prompt()) == ({}, 0)
    assert ours.save(prompt())[1] == 0


def test_an_engine_that_would_copy_pages_serves_without_the_store(engine, caplog):
    tokens = prompt()
    engine().save(tokens)
    ours = engine(interface_v1=0)
    assert 'set "interface_v1": 1' in caplog.text
    assert ours.load(tokens) == ({}, 0)
    assert ours.save(prompt())[1] == 0


def test_a_killed_node_causes_misses_and_nothing_else(engine, node):
    prompts = [prompt() for _ in range(12)]
    ours = engine(addr=[node.addr])
    stored = [ours.save(tokens) for tokens in prompts]
    reader = engine(addr=[node.addr], lookup_timeout_ms=10_000, load_timeout_ms=10_000)
    loaded = []
    killer = Thread(target=lambda: until(lambda: len(loaded) > 3) or node.kill())
    killer.start()
    while killer.is_alive() or len(loaded) < len(prompts):
        index = len(loaded) % len(prompts)
        loaded.append(reader.load(prompts[index]))
        assert loaded[-1][0].items() <= stored[index][0].items()
    killer.join()
    assert loaded[:3] == stored[:3]
    assert reader.load(prompt()) == ({}, 0)
    ours.set_timeouts(save_timeout_ms=1_000)
    assert ours.save(prompt())[1] == 0


@needs_1_0("injection of failures")
def test_loaded_pages_are_right_under_injected_failures(engine, monkeypatch):
    monkeypatch.setenv("SGLANG_TEST_HICACHE_BACKEND_RANDOM_DELAY", "0.02")
    monkeypatch.setenv("SGLANG_TEST_HICACHE_BACKEND_RANDOM_FAILURE", "0.3")
    writer, reader = engine(), engine()
    assert isinstance(reader.controller.storage_backend, hicache_storage.HiCacheStorageFailureInjector)
    counts = set()
    for _ in range(40):
        tokens = prompt()
        stored, saved = writer.save(tokens)
        loaded, count = reader.load(tokens)
        assert count in (0, saved)
        assert loaded == (stored if count else {})
        counts.add(count)
    assert counts == {0, PROMPT_TOKENS}


def test_sglang_reports_its_metrics(engine):
    tokens = prompt()
    ours = engine(has_metrics=True)
    ours.save(tokens)
    ours.load(tokens)
    ours.cache.check_hicache_events()
    samples = {sample.name: sample.value for metric in REGISTRY.collect() for sample in metric.samples}
    for name in ("backup", "prefetch"):
        assert samples[f"sglang:{name}_pgs_sum"] == PROMPT_TOKENS // PAGE_TOKENS
        assert samples[f"sglang:{name}_bandwidth_sum"] > 0


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"load_seconds": 1}, "load_seconds"),
        ({"lookup_timeout_ms": "soon"}, "lookup_timeout_ms"),
        ({"save_timeout_ms": 0}, "save_timeout_ms"),
        ({"addr": ["nowhere"]}, "nowhere"),
    ],
    ids=str,
)
def test_invalid_settings_are_named_in_the_error(engine, settings, message):
    with pytest.raises(ValueError, match=message):
        engine(**settings)


def test_an_engine_cannot_clear_the_shared_store(engine, caplog):
    tokens = prompt()
    ours = engine()
    ours.save(tokens)
    scheduler = ModellessScheduler(ours)
    scheduler.inner.clear_hicache_storage_wrapped.side_effect = partial(Scheduler.clear_hicache_storage_wrapped, scheduler.inner)
    with caplog.at_level(logging.ERROR):
        assert not scheduler.send("ClearHiCacheReqInput").success
    assert "for all engines" in caplog.text
    assert ours.load(tokens)[1] == PROMPT_TOKENS


def envelope(action, **payload):
    from sglang.srt.managers.kv_hints import decode_kv_hints_envelope

    actions = [{"action_id": "1", "action_type": action, "action_version": "1.0", "payload": payload}]
    return decode_kv_hints_envelope({"protocol_version": "1.0", "message_id": "1", "actions": actions})


def spy(method):
    return patch.object(Client, method, autospec=True, side_effect=getattr(Client, method))


@needs_1_0("hints for backends")
def test_a_hint_sets_the_urgency_of_loads(engine):
    tokens = prompt()
    stored = engine().save(tokens)
    with spy("submit_get") as get:
        assert engine().load(tokens, kv_hints=envelope("hearth.load", urgency="urgent")) == stored
    assert "urgent" in [call.kwargs.get("urgency") for call in get.call_args_list]


@needs_1_0("hints for backends")
def test_a_hint_retains_pages_that_are_stored_after_the_lookup(engine):
    tokens, ours = prompt(), engine()
    pool = ours.controller.storage_backend._pools[PoolName.KV]
    with spy("submit_retain") as retain:
        ours.load(tokens, kv_hints=envelope("kv.retain", priority=80, token_end=2 * PAGE_TOKENS))
        ours.save(tokens)
        until(lambda: retain.call_count == pool.blocks)
    assert {key for call in retain.call_args_list for key in call.args[1]} == set(map(key_of, hashes_of(tokens)[:2]))
    assert retain.call_args.kwargs["priority"] == 80


def stage_output(nan_row: int) -> PPProxyTensors:
    """Returns the output of a pipeline stage, with one row of padding."""
    hidden_states = torch.zeros(BATCH_TOKENS + 1, 4)
    hidden_states[nan_row] = torch.nan
    return PPProxyTensors({"hidden_states": hidden_states})


def scores(value: float) -> LogitsProcessorOutput:
    return LogitsProcessorOutput(next_token_logits=None, input_token_ids_logprobs_val=[torch.tensor([value])])


PASSES = {
    "finite logits": (logits(1.0), {}, True),
    "logits": (logits(torch.nan), {}, False),
    "verification of drafts": (logits(torch.nan), {"mode": ForwardMode.TARGET_VERIFY}, False),
    "draft model": (logits(torch.nan), {"is_draft": True}, True),
    "idle batch": (logits(torch.nan), {"mode": ForwardMode.IDLE}, True),
    "pipeline stage": (stage_output(nan_row=BATCH_TOKENS - 1), {}, False),
    "padding of a pipeline stage": (stage_output(nan_row=BATCH_TOKENS), {}, True),
    "finite embeddings": (EmbeddingPoolerOutput([torch.ones(4)]), {}, True),
    "embeddings": (EmbeddingPoolerOutput(torch.full((1, 4), torch.nan)), {}, False),
    "finite scores": (scores(-1.0), {}, True),
    "scores": (scores(torch.nan), {}, False),
    "no logits": (LogitsProcessorOutput(next_token_logits=None), {}, False),
    "unknown output": (object(), {}, False),
}


@pytest.mark.parametrize("name", PASSES)
def test_a_save_depends_on_the_output_of_the_earlier_passes(engine, name: str):
    output, options, is_saved = PASSES[name]
    ours, tokens = engine(), prompt()
    run_forward_pass(output, **options)
    with of_rank(0, 1):
        ours.save(tokens)
    assert ours.load(tokens)[1] == (PROMPT_TOKENS if is_saved else 0)


def test_the_check_leaves_the_logits_unchanged(engine):
    engine()
    output = logits(torch.nan)
    run_forward_pass(output)
    torch.testing.assert_close(output.next_token_logits, logits(torch.nan).next_token_logits, equal_nan=True)


def test_pages_that_were_stored_unchecked_are_misses(engine, monkeypatch):
    tokens, argument_traits = prompt(), layout.argument_traits

    def earlier_traits(settings: object) -> dict[str, str]:
        traits = argument_traits(settings)
        del traits["checked for NaN"]
        return traits

    with monkeypatch.context() as patch:
        patch.setattr(layout, "argument_traits", earlier_traits)
        earlier = engine()
        assert earlier.save(tokens) == earlier.load(tokens)
    assert engine().load(tokens)[1] == 0
