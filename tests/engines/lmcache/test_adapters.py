"""Hearth as L2 storage of LMCache: servers load the chunks that others have stored, and every failure of the store is
only a miss.
"""

import json
import re
import sys
import time
from contextlib import closing
from functools import partial
from threading import Thread

import pytest
import torch
from adapters import (
    LAYOUT,
    LONG_TIMEOUTS,
    SHAPE,
    Adapter,
    adapter_config,
    clear_servers,
    content,
    new_chunks,
    new_keys,
    new_storage,
)
from engine_log import client_lines
from lmcache.v1.distributed.api import MemoryLayoutDesc
from lmcache.v1.distributed.storage_manager import l1_owners_of

from hearth.lmcache.layout import RELEASE
from hearth_testkit import until

COUNT = 8
GRACE_SECONDS = 0.5


def call_within(call, seconds):
    """Returns the result of a call, and checks that it takes at most `seconds`."""
    began = time.monotonic()
    result = call()
    assert time.monotonic() - began < seconds + GRACE_SECONDS
    return result


def test_servers_load_what_another_has_stored(adapter):
    keys, stored, loaded = new_keys(COUNT), new_chunks(COUNT), new_chunks(COUNT + 1)
    assert adapter().store(keys, stored)
    other, keys = adapter(), [*new_keys(1), *keys]
    assert other.lookup(keys) == other.load(keys, loaded) == [False] + [True] * COUNT
    assert content(loaded[1:]) == content(stored)


def test_calls_take_thousands_of_chunks(adapter):
    # On a busy machine calls of this size take longer than the default timeouts.
    ours = adapter(**LONG_TIMEOUTS)
    layout = MemoryLayoutDesc([torch.Size([1, 32])], [torch.bfloat16])
    keys, stored, loaded = new_keys(5_000), new_chunks(5_000, layout), new_chunks(5_000, layout)
    assert ours.store(keys, stored)
    assert all(ours.lookup(keys, layout)) and all(ours.load(keys, loaded))
    assert content(loaded) == content(stored)
    assert ours.store([], []) and ours.lookup([]) == ours.load([], []) == []


def test_chunks_of_other_revisions_are_not_found(adapter):
    keys = new_keys(COUNT)
    assert adapter().store(keys, new_chunks(COUNT))
    other = adapter(revision="other")
    assert not any(other.lookup(keys)) and not any(other.load(keys, new_chunks(COUNT)))


def test_servers_without_a_revision_share_no_chunks(adapter, cluster, caplog):
    ours, keys = adapter(revision=""), new_keys(COUNT)
    assert ours.store(keys, new_chunks(COUNT)) and all(ours.lookup(keys))
    assert caplog.text.count('"revision" is not set') == 1
    until(lambda: '"revision" is not set' in cluster[0].findings().get("engine_alone", ""))
    assert not any(adapter(revision="").lookup(keys))


def test_servers_of_other_patch_releases_share_no_chunks(adapter, monkeypatch):
    keys = new_keys(COUNT)
    assert adapter().store(keys, new_chunks(COUNT))
    monkeypatch.setattr("hearth.lmcache.layout.RELEASE", f"{RELEASE}.1")
    assert not any(adapter().lookup(keys))


def test_a_cleared_server_neither_loads_nor_stores_chunks_of_its_revision(adapter, caplog):
    ours = adapter()
    batches = [new_keys(COUNT) for _ in range(3)]
    for keys in batches[:2]:
        assert ours.store(keys, new_chunks(COUNT))
        clear_servers()
        assert not any(ours.lookup(keys))
    assert ours.store(batches[2], new_chunks(COUNT))
    other = adapter()
    assert [any(other.lookup(keys)) for keys in batches] == [True, False, False]
    assert "was cleared" in caplog.text


def test_a_clear_also_removes_the_chunks_that_are_being_saved_to_a_frozen_node(node):
    """INV-SAME. An engine would load these chunks after an update of its weights."""
    config = adapter_config([node.addr], save_timeout_ms=60_000)
    with closing(new_storage("--l2-adapter", json.dumps(config))) as storage:
        node.pause()
        try:
            keys = new_keys(COUNT)
            storage.finish_write(keys, l1_owners_of(storage.reserve_write(keys, LAYOUT)))
            until(lambda: storage.report_status()["store_controller"]["in_flight_task_count"])
            # LMCache's own method is the control.
            storage.hearth_clear()
            assert storage.get_l1_usage()[0] > 0
            storage.clear()
            assert storage.get_l1_usage()[0] == 0
        finally:
            node.resume()


@pytest.mark.parametrize(
    "layout",
    [
        MemoryLayoutDesc([SHAPE], [torch.float16]),
        MemoryLayoutDesc([torch.Size(reversed(SHAPE))], [torch.bfloat16]),
        MemoryLayoutDesc([SHAPE, SHAPE], [torch.uint8, torch.uint8]),
    ],
    ids=["type", "shape", "groups"],
)
def test_chunks_of_other_types_and_shapes_are_not_found(cluster, layout):
    config = adapter_config([node.addr for node in cluster], lookup_timeout_ms=10_000, load_timeout_ms=10_000)
    ours, keys = Adapter(config), new_keys(COUNT)
    assert ours.store(keys, new_chunks(COUNT))
    assert not any(ours.lookup(keys, layout)) and not any(ours.load(keys, new_chunks(COUNT, layout)))
    assert all(ours.lookup(keys))
    ours.close()


def test_a_server_with_several_formats_is_not_alone(adapter, node):
    first, second = adapter([node.addr]), adapter([node.addr])
    layouts = [MemoryLayoutDesc([SHAPE], [dtype]) for dtype in (torch.bfloat16, torch.float16, torch.float32)]
    first.lookup(new_keys(1), layouts[0])
    second.lookup(new_keys(1), layouts[1])
    until(lambda: "engine_alone" in node.findings())
    first.lookup(new_keys(1), layouts[1])
    first.lookup(new_keys(1), layouts[2])
    until(lambda: sum(model["engines"] for model in node.models().values()) == 4)
    until(lambda: "engine_alone" not in node.findings())


def test_servers_that_share_no_chunks_log_the_reason(node, caplog):
    servers = [Adapter(adapter_config([node.addr])) for _ in range(2)]
    for server, dtype in zip(servers, (torch.bfloat16, torch.float16), strict=True):
        server.lookup(new_keys(1), MemoryLayoutDesc([SHAPE], [dtype]))
    until(lambda: "does not share blocks" in caplog.text)
    assert "torch.bfloat16" in caplog.text and "torch.float16" in caplog.text
    for server in servers:
        server.close()


def test_serialized_chunks_are_found(adapter):
    ours, keys = adapter(), new_keys(COUNT)
    serialized = MemoryLayoutDesc([torch.Size([SHAPE.numel()])], [torch.uint8])
    stored, loaded = new_chunks(COUNT, serialized), new_chunks(COUNT, serialized)
    assert ours.store(keys, stored)
    assert all(ours.lookup(keys, LAYOUT)) and all(ours.load(keys, loaded))
    assert content(loaded) == content(stored)


def test_a_silent_store_is_a_miss_on_time(adapter, node):
    ours = adapter([node.addr], **LONG_TIMEOUTS)
    keys, stored = new_keys(COUNT), new_chunks(COUNT)
    ours.wait_for_epochs()
    assert ours.store(keys, stored)
    assert all(ours.lookup(keys))
    ours.set_timeouts(lookup_timeout_ms=200, load_timeout_ms=300, save_timeout_ms=500)
    loaded = new_chunks(COUNT)
    before = content(loaded)
    node.pause()
    try:
        assert not any(call_within(lambda: ours.load(keys, loaded), 0.3))
        assert not call_within(lambda: ours.store(new_keys(COUNT), new_chunks(COUNT)), 0.5)
        assert not any(call_within(lambda: ours.lookup(keys), 0.2))
        assert ours.inner.report_status()["is_healthy"], "the adapter is healthy without a store"
    finally:
        node.resume()
    # Waits for the recovery: the circuit breaker admits calls in steps.
    until(lambda: all(ours.load(keys, stored)))
    assert content(loaded) == before, "late data is not written to the chunks"


def test_lmcache_starts_and_ends_without_a_store(caplog):
    ours, keys = Adapter(adapter_config(["127.0.0.1:1"], save_timeout_ms=500)), new_keys(COUNT)
    for _ in range(3):
        assert not any(call_within(lambda: ours.lookup(keys), 0.1))
        assert not any(call_within(lambda: ours.load(keys, new_chunks(COUNT)), 2))
        assert not call_within(lambda: ours.store(keys, new_chunks(COUNT)), 0.5)
    outage = "every block is a miss: 127.0.0.1:1: connection refused"
    until(lambda: outage in caplog.text)
    ours.close()
    assert [record.levelname for record in caplog.records if outage in record.getMessage()] == ["WARNING"]
    assert "ERROR" not in {record.levelname for record in caplog.records}


def test_the_log_of_lmcache_has_the_lines_of_the_client_with_time_and_level(node):
    failure, connection = client_lines("import lmcache, hearth.lmcache", node)
    assert re.search(r"\d\d:\d\d:\d\d,\d+\] LMCache WARNING:", failure), failure
    assert re.search(r"\d\d:\d\d:\d\d,\d+\] LMCache INFO:", connection), connection


def test_a_killed_node_causes_misses_and_nothing_else(adapter, node):
    ours = adapter([node.addr], load_timeout_ms=5_000)
    prompts = [(new_keys(COUNT), new_chunks(COUNT)) for _ in range(12)]
    assert all(ours.store(keys, chunks) for keys, chunks in prompts)
    loads = []
    killer = Thread(target=lambda: until(lambda: len(loads) > 3) or node.kill())
    killer.start()
    while killer.is_alive() or len(loads) < len(prompts):
        keys, stored = prompts[len(loads) % len(prompts)]
        chunks = new_chunks(COUNT)
        there = call_within(lambda keys=keys, chunks=chunks: ours.load(keys, chunks), 5)
        for is_there, got, put in zip(there, content(chunks), content(stored), strict=True):
            assert got == put or not is_there
        loads.append(there)
    killer.join()
    assert all(map(all, loads[:3]))
    assert not any(ours.lookup(prompts[0][0])) and not ours.store(*prompts[0])


def test_a_chunk_that_is_too_large_is_not_stored(adapter, cluster, caplog):
    ours, layout = adapter(), MemoryLayoutDesc([torch.Size([65, 1 << 20])], [torch.int8])
    for _ in range(2):
        assert not ours.store(new_keys(1), new_chunks(1, layout))
    assert caplog.text.count("--chunk-size") == 1
    until(lambda: "--chunk-size" in cluster[0].findings().get("engine_limited", ""))


def test_deleted_chunks_are_gone_for_all_servers(adapter):
    ours, other, keys, more = adapter(), adapter(), new_keys(COUNT), new_keys(1)
    chunks = new_chunks(COUNT + 1)
    assert ours.store(keys + more, chunks) and other.store(more, chunks[COUNT:])
    ours.inner.delete(keys)
    assert not any(ours.lookup(keys)) and all(ours.lookup(more))
    until(lambda: not any(other.lookup(keys)))
    other.inner.delete(more)
    ours.inner.delete(more)
    assert ours.inner.get_usage().total_bytes_used == 0, "chunks that others have deleted are not counted"
    assert not ours.inner.supports_global_eviction, "LMCache must not evict from Hearth"


def test_usage_includes_chunks_that_a_silent_store_keeps(adapter, node):
    ours, keys = adapter([node.addr], **LONG_TIMEOUTS), new_keys(COUNT)
    ours.wait_for_epochs()
    assert ours.store(keys, new_chunks(COUNT))
    ours.set_timeouts(save_timeout_ms=500)
    used = ours.inner.get_usage().total_bytes_used
    node.pause()
    try:
        call_within(lambda: ours.inner.delete(keys), 0.5)
        assert ours.inner.get_usage().total_bytes_used == used > 0
    finally:
        node.resume()
    # Waits for the recovery: the circuit breaker admits calls in steps.
    until(lambda: ours.inner.delete(keys) or not ours.inner.get_usage().total_bytes_used)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"load_seconds": 1}, "load_seconds"),
        ({"lookup_timeout_ms": "soon"}, "lookup_timeout_ms"),
        ({"run": "training"}, "weight versions"),
        ({"harmless": ["VLLM_TEAM_NAME"]}, 'remove "harmless"'),
        ({"instance": "a"}, 'remove "instance"'),
        ({"addr": ["nowhere"]}, "nowhere"),
    ],
    ids=str,
)
def test_invalid_settings_are_named_in_the_error(adapter, settings, message):
    with pytest.raises(ValueError, match=message):
        adapter(**settings)


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("lmcache.v1.distributed.l2_adapters.native_connector_l2_adapter", "NativeConnectorL2Adapter"),
        ("lmcache.v1.distributed.api", "MemoryResidency"),
        ("lmcache.v1.memory_management", "MemoryObjMetadata"),
        ("lmcache.v1.distributed.storage_manager", "StorageManager.clear"),
    ],
)
def test_a_release_without_a_required_name_serves_without_the_store(adapter, cluster, monkeypatch, caplog, module, name):
    other, stored_keys, more_keys = adapter(), new_keys(COUNT), new_keys(COUNT)
    assert other.store(stored_keys, new_chunks(COUNT))
    with monkeypatch.context() as patch:
        patch.delattr(f"{module}.{name}")
        patch.delitem(sys.modules, "hearth.lmcache.adapter")
        ours = adapter()
    assert f"does not work with LMCache {RELEASE}" in caplog.text and name in caplog.text
    until(lambda: name in cluster[0].findings().get("engine_off", ""))
    assert ours.lookup(stored_keys) == ours.load(stored_keys, new_chunks(COUNT)) == [False] * COUNT
    assert not ours.store(more_keys, new_chunks(COUNT)) and not any(other.lookup(more_keys))
    assert ours.inner.report_status()["is_healthy"]


def test_calls_without_types_and_shapes_share_no_chunks(adapter):
    """A later release could call the client from a method that the adapter does not override."""
    ours, keys = adapter(), new_keys(COUNT)
    base = type(ours.inner).__base__
    ours.inner.submit_store_task = partial(base.submit_store_task, ours.inner)
    assert not ours.store(keys, new_chunks(COUNT))
    assert not any(ours.lookup(keys))


def test_a_closed_adapter_writes_to_no_memory(node):
    ours = Adapter(adapter_config([node.addr], **LONG_TIMEOUTS))
    keys, loaded = new_keys(COUNT), new_chunks(COUNT)
    ours.wait_for_epochs()
    assert ours.store(keys, new_chunks(COUNT))
    ours.set_timeouts(load_timeout_ms=300, save_timeout_ms=500)
    before = content(loaded)
    node.pause()
    try:
        ours.inner.submit_load_task(keys, loaded)
        ours.inner.submit_store_task(new_keys(COUNT), new_chunks(COUNT))
        call_within(ours.close, 1)
    finally:
        node.resume()
    other = Adapter(adapter_config([node.addr], **LONG_TIMEOUTS))
    other.wait_for_epochs()
    assert all(other.load(keys, new_chunks(COUNT)))
    other.close()
    assert content(loaded) == before
