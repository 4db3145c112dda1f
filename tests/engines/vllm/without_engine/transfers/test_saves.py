"""Tests of a worker's saves without an engine: the time of copies, and blocks that do not fit the staging buffer."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest
import torch

import hearth
from hearth.client import AdapterClient
from hearth.engine.device.pages import CachePages
from hearth.engine.device.saver import SegmentSaver
from hearth.engine.device.staging import UNIT_BYTES, CopyStream, StagingBuffer
from hearth.engine.device.transfer import CacheId, SegmentTransfer, WorkerPart
from hearth.engine.identity.origin import BlockOrigin
from hearth.vllm import HearthConnector
from hearth.vllm.connector.connector import StepFailures
from hearth.vllm.connector.plan import TransferPlan, WorkerReport
from hearth.vllm.connector.scheduling.machines.save_queue import SaveQueue
from hearth.vllm.connector.segment_format import SegmentFormat
from hearth.vllm.connector.worker import Worker
from hearth.vllm.layout import WorkerRegistration
from hearth_testkit import Node, until
from hearth_testkit.memory import check_in_fork, read_mappings

BLOCKS, STAGED_BLOCKS = 12, 5
CPU = torch.device("cpu")
REGISTRATION = WorkerRegistration(hearth.Layout("saves"), {}, (0,), UNIT_BYTES, segment_caches=[CacheId()])
FORMAT = SegmentFormat.of_workers([REGISTRATION], hash_tokens=1, match_tokens=1)


def caches() -> list[torch.Tensor]:
    """Returns the caches of two layers, with a page for each block after the unused page 0."""
    return [torch.randint(0, 255, (BLOCKS + 1, UNIT_BYTES // 2), dtype=torch.uint8) for _ in range(2)]


def transfer_of(keys: list[bytes], first: int, last: int) -> SegmentTransfer:
    return SegmentTransfer("request", keys[first:last], [list(range(first + 1, last + 1))], depth=first)


def mock_client() -> Mock:
    client = Mock()
    client.with_trace.return_value = client.with_layout.return_value = client.with_parts.return_value = client
    return client


def make_saver(layers: list[torch.Tensor], blocks: int) -> SegmentSaver:
    """Returns a saver with staging memory for some blocks."""
    staging, stream = StagingBuffer(blocks * UNIT_BYTES, CPU), CopyStream(CPU, blocks * UNIT_BYTES)
    return SegmentSaver({CacheId(): CachePages([layers], [1])}, staging, stream, 10_000)


def make_connector(saver: SegmentSaver, client: Mock) -> HearthConnector:
    """Returns the connector of a worker that has only a saver."""
    connector, worker = object.__new__(HearthConnector), Worker(Mock(), Mock(kv_cache_groups=[]), Mock())
    connector._worker = worker
    connector._lost_saves = Mock()
    connector._guard = nullcontext()
    connector._problems = Mock()
    connector._running_loads, connector._failed_loads = set(), set()
    connector._failures = StepFailures(Mock(parallel_config=Mock(data_parallel_size=1)))
    worker.registration = REGISTRATION
    worker._transfers = Mock(saver=saver, save_client=client)
    worker._caches = {CacheId(): Mock()}
    worker._format = FORMAT
    return connector


def test_blocks_wait_until_the_staging_buffer_has_space(cluster: list[Node]):
    layers, queue, keys = caches(), SaveQueue(0), [os.urandom(32) for _ in range(BLOCKS)]
    client = AdapterClient([node.addr for node in cluster], deadline_ms=10_000)
    saver, reader = make_saver(layers, STAGED_BLOCKS), FORMAT.client_for(client, BlockOrigin(), is_checkpoint=False)

    def step() -> dict[tuple[str, int], int]:
        """Runs one step of the worker. Returns the skipped runs."""
        saver.process_completions()
        runs = queue.take(BLOCKS, saver.free_bytes // UNIT_BYTES)
        saver.save([(transfer_of(keys, *run), WorkerPart(0)) for run in runs], partial(FORMAT.client_for_transfer, client))
        skipped = saver.take_skipped()
        for (_, end), first in skipped.items():
            queue.put_back(first, end)
        return skipped

    assert step() == {("request", BLOCKS): STAGED_BLOCKS}
    until(lambda: not step() and reader.lookup(keys).prefix == BLOCKS)
    got = torch.zeros((BLOCKS, UNIT_BYTES), dtype=torch.uint8)
    assert reader.get_into(keys, got).prefix == BLOCKS
    assert torch.equal(got, torch.cat([cache[1:] for cache in layers], dim=1))
    saver.close()
    client.close()


def test_a_worker_reports_that_its_staging_buffer_is_full():
    """Otherwise the scheduler would use the free space of other workers, which would store blocks repeatedly."""
    worker = make_connector(make_saver(caches(), STAGED_BLOCKS), mock_client())._worker
    assert [worker.take_report() for _ in range(2)] == [WorkerReport({}, STAGED_BLOCKS), None]
    worker.save(TransferPlan([], [transfer_of([os.urandom(32) for _ in range(BLOCKS)], 0, STAGED_BLOCKS)]))
    assert [worker.take_report() for _ in range(3)] == [WorkerReport({}, 0)] * 3


def test_a_block_for_which_others_wait_is_stored_last():
    keys, stored = [os.urandom(32) for _ in range(BLOCKS)], []

    def put(batch: list[bytes], *_: object, **__: object) -> Mock:
        return Mock(wait=lambda _: stored.extend(key for key in batch if key not in stored))

    client = mock_client()
    client.submit_put.side_effect = put
    saver = make_saver(caches(), BLOCKS)
    saver.save([(replace(transfer_of(keys, 0, BLOCKS), is_awaited=True), WorkerPart(0))], lambda *_: client)
    saver._sender.shutdown()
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
    connector = make_connector(make_saver(layers, BLOCKS), client)
    connector.bind_connector_metadata(TransferPlan([], [transfer_of([os.urandom(32) for _ in range(BLOCKS)], 0, BLOCKS)]))
    for number, cache in enumerate(layers):
        connector.save_kv_layer(str(number), cache, None)
        cache[BLOCKS // 2 :] = number
    connector.wait_for_save()
    connector._worker._transfers.saver.close()
    _, rows = client.submit_put.call_args.args
    assert torch.equal(torch.from_numpy(rows), torch.cat([cache[1:] for cache in layers], dim=1))


def test_nothing_is_saved_after_a_step_that_failed():
    saver = Mock()
    connector = make_connector(saver, mock_client())
    connector.bind_connector_metadata(TransferPlan([], [transfer_of([os.urandom(32)], 0, 1)]))
    with pytest.raises(RuntimeError), step_context(connector):
        raise RuntimeError("the model failed")
    saver.save.assert_not_called()
    with step_context(connector):
        pass
    saver.save.assert_called_once()


def test_staged_blocks_are_in_no_core_file_and_no_child():
    staged = StagingBuffer(UNIT_BYTES, CPU).take(1, UNIT_BYTES).fill_(7).numpy()
    (mapping,) = [mapping for mapping in read_mappings(os.getpid()) if staged.ctypes.data in mapping.addresses]
    assert "dd" in mapping.flags

    def has_zeros() -> None:
        assert not staged.any()

    check_in_fork(has_zeros)
    assert staged.all()


def test_scattered_free_rows_are_used():
    staging = StagingBuffer(8 * UNIT_BYTES, CPU)
    taken = [staging.take(2, UNIT_BYTES) for _ in range(4)]
    assert (staging.free_bytes, staging.take(1, 1)) == (0, None)
    staging.release(taken[0])
    staging.release(taken[2])
    assert staging.free_bytes == 4 * UNIT_BYTES
    assert [len(staging.take(4, UNIT_BYTES)) for _ in range(2)] == [2, 2]
