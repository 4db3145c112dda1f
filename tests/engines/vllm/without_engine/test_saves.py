"""Tests of a worker's saves without an engine: the time of copies, and blocks that do not fit the staging buffer."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import Mock

import pytest
import torch
from nodes import Node, until

import hearth
from hearth.vllm import HearthConnector, Settings
from hearth.vllm.connector.metrics import HearthStats
from hearth.vllm.connector.plan import BlockTransfer, TransferPlan, WorkerReport
from hearth.vllm.connector.scheduling.save_queue import SaveQueue
from hearth.vllm.connector.staging import CachePages, StagingBuffer
from hearth.vllm.connector.transfer import BlockSaver
from hearth.vllm.connector.worker import Worker

BLOCKS, ROOM = 12, 5
PART_BYTES = 32 << 10
SETTINGS = Settings.read({"addr": "127.0.0.1:1"})


def caches() -> list[torch.Tensor]:
    """Returns the caches of two layers, with a page for each block after the unused page 0."""
    return [torch.randint(0, 255, (BLOCKS + 1, PART_BYTES), dtype=torch.uint8) for _ in range(2)]


def move(keys: list[bytes], first: int, last: int) -> BlockTransfer:
    return BlockTransfer("request", keys[first:last], [list(range(first + 1, last + 1))], first)


def mock_client() -> Mock:
    client = Mock(layout=hearth.Layout("saves"))
    client.with_trace.return_value = client.with_layout.return_value = client
    return client


def test_blocks_wait_until_the_staging_buffer_has_space(cluster: list[Node]):
    layers = caches()
    pages, offers, room = CachePages([layers], [1]), SaveQueue(0), 0
    keys = [os.urandom(32) for _ in range(BLOCKS)]
    client = hearth.Client([node.addr for node in cluster], layout=hearth.Layout("saves"), deadline_ms=10_000)
    saves = BlockSaver(client, pages, SETTINGS, HearthStats(), ROOM)

    def step() -> WorkerReport | None:
        """Runs one step of the worker."""
        nonlocal room
        saves.save([move(keys, *run) for run in offers.take(BLOCKS, room)])
        crowded = saves.take_staging_report()
        if crowded:
            room = crowded.free_blocks
            for (_, end), first in crowded.skipped.items():
                offers.put_back(first, end)
        return crowded

    assert step() == WorkerReport({("request", BLOCKS): ROOM}, 0)
    until(lambda: not step() and client.lookup(keys).prefix == BLOCKS)
    got = torch.zeros((BLOCKS, pages.block_bytes), dtype=torch.uint8)
    assert client.get_into(keys, got).prefix == BLOCKS
    assert torch.equal(got, torch.cat([cache[1:] for cache in layers], dim=1))
    saves.drain()
    client.close()


def test_a_worker_reports_that_its_staging_buffer_is_full():
    """Otherwise the scheduler would use the free space of other workers, which would store blocks repeatedly."""
    saves = BlockSaver(mock_client(), CachePages([caches()], [1]), SETTINGS, HearthStats(), ROOM)
    assert saves.take_staging_report() is None
    saves.save([move([os.urandom(32) for _ in range(ROOM)], 0, ROOM)])
    assert [saves.take_staging_report() for _ in range(3)] == [WorkerReport({}, 0)] * 3
    saves.drain()


def test_a_block_for_which_others_wait_is_stored_last():
    keys, stored = [os.urandom(32) for _ in range(BLOCKS)], []

    def put(batch: list[bytes], *_: object, **__: object) -> Mock:
        return Mock(wait=lambda _: stored.extend(key for key in batch if key not in stored))

    client = mock_client()
    client.submit_put.side_effect = put
    saves = BlockSaver(client, CachePages([caches()], [1]), SETTINGS, HearthStats(), BLOCKS)
    saves.save([replace(move(keys, 0, BLOCKS), is_awaited=True)])
    saves._sender.shutdown()
    assert client.submit_put.call_args.args[0] == keys[:1]
    assert stored == keys[1:]


def test_workers_skip_blocks_that_one_of_them_cannot_stage():
    one, other = WorkerReport({("a", 8): 5}, 3), WorkerReport({("a", 8): 2, ("b", 4): 0}, 7)
    assert one.aggregate(other) == WorkerReport({("a", 8): 2, ("b", 4): 0}, 3)


@contextmanager
def step_context(connector: HearthConnector) -> Iterator[None]:
    """Ends a step as vLLM does, also if it fails."""
    try:
        yield
    finally:
        connector.wait_for_save()


def test_pages_are_read_after_the_whole_step_is_computed():
    """In a step with microbatches, vLLM reports a layer as computed after the first microbatch."""
    layers, client = caches(), mock_client()
    connector, worker = object.__new__(HearthConnector), object.__new__(Worker)
    connector._part = worker
    worker._savers = [BlockSaver(client, CachePages([layers], [1]), SETTINGS, HearthStats(), BLOCKS)]
    connector.bind_connector_metadata(TransferPlan([], [move([os.urandom(32) for _ in range(BLOCKS)], 0, BLOCKS)]))
    for number, cache in enumerate(layers):
        connector.save_kv_layer(str(number), cache, None)
        cache[BLOCKS // 2 :] = number
    connector.wait_for_save()
    worker._savers[0].drain()
    _, rows = client.submit_put.call_args.args
    assert torch.equal(torch.from_numpy(rows), torch.cat([cache[1:] for cache in layers], dim=1))


def test_nothing_is_saved_after_a_step_that_failed():
    connector, saver = object.__new__(HearthConnector), Mock()
    connector._part = object.__new__(Worker)
    connector._part._savers = [saver]
    connector.bind_connector_metadata(TransferPlan([], []))
    with pytest.raises(RuntimeError), step_context(connector):
        raise RuntimeError("the model failed")
    saver.save.assert_not_called()
    with step_context(connector):
        pass
    saver.save.assert_called_once()


def test_scattered_free_rows_are_used():
    room = StagingBuffer(8, PART_BYTES, torch.device("cpu"))
    taken = [room.take(2) for _ in range(4)]
    assert (room.free_blocks, len(room.take(1))) == (0, 0)
    room.release(taken[0])
    room.release(taken[2])
    assert room.free_blocks == 4
    assert [len(room.take(4)) for _ in range(3)] == [2, 2, 0]
