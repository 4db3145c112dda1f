"""Tests of a worker's loads without an engine."""

import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from nodes import Node, until
from vllm.v1 import kv_cache_interface
from vllm.v1.core import single_type_kv_cache_manager as managers

import hearth
from hearth.vllm import Settings
from hearth.vllm.connector.metrics import HearthStats
from hearth.vllm.connector.plan import BlockTransfer, TransferPlan
from hearth.vllm.connector.staging import CachePages
from hearth.vllm.connector.transfer import BlockLoader
from hearth.vllm.connector.worker import Worker

BLOCKS, ROOM = 6, 2
PAGE = 2, 8 << 10
HEADS = {"block_size": 16, "num_kv_heads": 1, "head_size": 8, "dtype": torch.float32}


def test_staging_rows_are_reused_once_the_device_has_read_them(cluster: list[Node], monkeypatch: pytest.MonkeyPatch):
    """Two groups of layers. One has two pages per block and needs only the last ones."""
    groups = [[torch.zeros(2 * BLOCKS + 1, *PAGE, dtype=torch.bfloat16)] for _ in range(2)]
    pages, moment = CachePages(groups, [1, 2]), Mock()
    monkeypatch.setattr(pages, "record_event", lambda: moment)
    moment.query.return_value = False
    keys = [os.urandom(32) for _ in range(BLOCKS)]
    blocks = torch.randn((BLOCKS, 3, *PAGE), dtype=torch.bfloat16)
    numbers = [list(range(1, BLOCKS + 1)), [0] * BLOCKS + list(range(1, BLOCKS + 1))]
    with hearth.Client([node.addr for node in cluster], layout=hearth.Layout("loads"), deadline_ms=10_000) as client:
        client.put_from(keys, blocks.view(torch.uint8).reshape(BLOCKS, -1))
        until(lambda: client.lookup(keys).prefix == BLOCKS)
        settings = Settings.read({"addr": cluster[0].addr, "load_timeout_ms": 30_000})
        loads, move = BlockLoader(client, pages, settings, HearthStats(), ROOM), BlockTransfer("request", keys, numbers)
        loads.begin(move)
        until(lambda: loads.take_finished() or moment.query.called)
        assert not groups[0][0][ROOM + 1 :].any(), "the staging buffer has no more rows"
        moment.query.return_value = True
        ended = []
        until(lambda: ended.extend(loads.take_finished()) or ended)
    assert ended == [(move, BLOCKS)]
    assert torch.equal(groups[0][0][1 : BLOCKS + 1], blocks[:, 0])
    assert torch.equal(groups[1][0][1 : BLOCKS + 1], blocks[BLOCKS // 2 :, 1:].flatten(0, 1))
    assert not groups[1][0][0].any(), "page 0 is not written"


def test_a_failed_load_is_logged_with_its_trace(cluster: list[Node], caplog: pytest.LogCaptureFixture):
    pages = CachePages([[torch.zeros(2, *PAGE, dtype=torch.bfloat16)]], [1])
    with hearth.Client(cluster[0].addr) as client:
        loads = BlockLoader(client, pages, Settings.read({"addr": cluster[0].addr}), HearthStats(), ROOM)
        loads.begin(BlockTransfer("request", [os.urandom(32)], [[1]], traceparent=f"00-{'a' * 32}-{'b' * 16}-01"))
        until(loads.take_finished)
    assert f"request='request' trace_id={'a' * 32}" in caplog.text


def layers(has_window: bool) -> SimpleNamespace:
    """Returns a group of layers in the form of this release of vLLM, which 0.35 has changed."""
    if not hasattr(kv_cache_interface, "FullAttentionSpec"):
        manager = managers.SlidingWindowManager if has_window else managers.FullAttentionManager
        return SimpleNamespace(manager_cls=manager)
    if has_window:
        return SimpleNamespace(kv_cache_spec=kv_cache_interface.SlidingWindowSpec(**HEADS, sliding_window=64))
    return SimpleNamespace(kv_cache_spec=kv_cache_interface.FullAttentionSpec(**HEADS))


@pytest.mark.parametrize(
    ("has_window", "failed", "invalid"), [(False, set(), {7, 8}), (True, {"request"}, set())], ids=["all tokens", "window"]
)
def test_a_partial_load_within_a_window_fails(has_window: bool, failed: set[str], invalid: set[int]):
    """Blocks before the window have no pages. Their placeholder, page 0, is shared by all requests."""
    worker = object.__new__(Worker)
    worker._cache = SimpleNamespace(kv_cache_groups=[layers(has_window)])
    transfer = BlockTransfer("request", [b""] * 6, [[0, 0, 5, 6, 7, 8]])
    worker._loaders, worker._loading, worker._failed, worker._invalid = [Mock()], {}, set(), set()
    worker._needs_registration = False
    worker.load(TransferPlan([transfer], []))
    worker._loaders[0].take_finished.return_value = [(transfer, 4)]
    assert worker.finished_loads() == ({"request"}, failed)
    assert worker.take_invalid_pages() == invalid
