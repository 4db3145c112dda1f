"""Tests of a worker's loads without an engine."""

import os
import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from engine_log import client_lines

import hearth
from hearth.engine.device.loader import LoadResult, SegmentLoader
from hearth.engine.device.pages import CachePages
from hearth.engine.device.staging import UNIT_BYTES, CopyStream, StagingBuffer
from hearth.engine.device.transfer import CacheId, PlannedLoad, SegmentTransfer
from hearth_testkit import Node, until

BLOCKS, STAGED_BLOCKS = 6, 2
CPU = torch.device("cpu")


@pytest.mark.parametrize("order", ["LBHNC", "LBNHC", "LHBNC", "BLHNC", "BLNHC", "BHLNC", "apart"])
def test_indexed_copies_equal_plain_indexing(order: str):
    """Two groups of three layers, in each of vLLM's memory orders. One has two pages per block and needs only some."""
    sizes = {"L": 6, "B": 9, "H": 2, "N": 4, "C": 3}

    def allocate() -> list[torch.Tensor]:
        if order == "apart":
            return [torch.randn([sizes[axis] for axis in "BHNC"], dtype=torch.bfloat16) for _ in range(sizes["L"])]
        memory = torch.randn([sizes[axis] for axis in order], dtype=torch.bfloat16)
        return list(memory.permute([order.index(axis) for axis in "LBHNC"]))

    source, target = allocate(), allocate()
    expected = [layer.clone() for layer in target]
    for number, layer in enumerate(expected):
        written, read = ([8, 2], [3, 1]) if number < 3 else ([1, 7], [5, 6])
        layer[written] = source[number][read]
    reader, writer = (CachePages([layers[:3], layers[3:]], [1, 2]) for layers in (source, target))
    assert reader.block_bytes == 9 * source[0][0].nbytes
    buffer = torch.empty(2 * reader.block_bytes, dtype=torch.uint8)
    reader.gather([[3, 1], [4, 5, 2, 6]], buffer)
    writer.scatter(buffer, [[8, 2], [0, 1, 0, 7]])
    assert all(map(torch.equal, target, expected))


@dataclass
class Loads:
    """A loader with little staging memory, whose device's events pass when the test allows it, and stored blocks."""

    loader: SegmentLoader
    client: hearth.Client
    stream: CopyStream
    cache: torch.Tensor
    keys: list[bytes]
    blocks: torch.Tensor
    results: list[LoadResult] = field(default_factory=list)

    def submit(self, *planned: tuple[str, str], keys: list[bytes] | None = None, **options: Any) -> None:
        """Starts loads of all blocks, each with its request and its urgency."""
        transfer = SegmentTransfer("", keys or self.keys, [list(range(1, BLOCKS + 1))], **options)
        client = self.client.with_trace(transfer.traceparent)
        loads = [(PlannedLoad(request, [transfer], urgency=urgency), [client]) for request, urgency in planned]
        self.loader.submit(loads, self.results.append)

    def wait(self, count: int = 1) -> list[tuple[str, int]]:
        """Returns the request and the loaded keys of all results, once there are `count`."""
        until(lambda: len(self.results) >= count)
        return [(result.planned.request, result.keys) for result in self.results]


@pytest.fixture
def loads(cluster: list[Node], request: pytest.FixtureRequest) -> Iterator[Loads]:
    keys, blocks = [os.urandom(32) for _ in range(BLOCKS)], torch.randint(1, 255, (BLOCKS, UNIT_BYTES), dtype=torch.uint8)
    cache, stream = torch.zeros((BLOCKS + 1, UNIT_BYTES), dtype=torch.uint8), CopyStream(CPU, UNIT_BYTES)
    staging, timeout_ms = StagingBuffer(STAGED_BLOCKS * UNIT_BYTES, CPU), getattr(request, "param", 30_000)
    loader = SegmentLoader({CacheId(): CachePages([[cache]], [1])}, staging, stream, timeout_ms)
    with hearth.Client([node.addr for node in cluster], layout=hearth.Layout("loads"), deadline_ms=10_000) as client:
        client.put_from(keys, blocks)
        until(lambda: client.lookup(keys).prefix == BLOCKS)
        yield Loads(loader, client, stream, cache, keys, blocks)
    loader.close()


def pending_event() -> Mock:
    return Mock(**{"query.return_value": False})


def test_a_load_needs_no_further_call_of_the_engine(loads: Loads):
    loads.submit(("request", "normal"))
    until(lambda: torch.equal(loads.cache[1:], loads.blocks))
    assert loads.wait() == [("request", BLOCKS)] and not loads.cache[0].any()


def test_no_page_is_written_before_the_earlier_work_of_the_engine(loads: Loads):
    event = pending_event()
    loads.stream.record_engine_event = lambda: event
    loads.submit(("request", "normal"))
    until(lambda: event.query.call_count > 20)
    assert not loads.cache.any()
    event.query.return_value = True
    assert loads.wait() == [("request", BLOCKS)]


@pytest.mark.parametrize("is_aborted", [False, True])
def test_staging_memory_and_pages_are_released_only_after_the_copies(loads: Loads, *, is_aborted: bool):
    event, copy = pending_event(), loads.stream.to_device
    loads.stream.to_device = lambda *arguments: copy(*arguments) or event
    loads.submit(("request", "normal"))
    staged_pages = loads.cache[1 : STAGED_BLOCKS + 1]
    until(staged_pages.all)
    loads.loader.cancel(["request"] * is_aborted)
    calls = event.query.call_count
    until(lambda: event.query.call_count > calls + 20)
    assert not loads.cache[STAGED_BLOCKS + 1 :].any() and not loads.results
    event.query.return_value = True
    assert loads.wait() == [("request", STAGED_BLOCKS if is_aborted else BLOCKS)]


def test_loads_end_in_the_order_of_their_priority(loads: Loads):
    loads.submit(("background", "background"), ("first", "normal"), ("second", "normal"), ("urgent", "urgent"))
    assert loads.wait(4) == [(request, BLOCKS) for request in ("urgent", "first", "second", "background")]


@pytest.mark.parametrize("loads", [500], indirect=True)
def test_all_loads_end_together_if_the_store_stalls(loads: Loads, cluster: list[Node]):
    try:
        for node in cluster:
            node.pause()
        began = time.monotonic()
        loads.submit(*((str(number), "normal") for number in range(16)))
        assert {keys for _, keys in loads.wait(16)} == {0}
        assert time.monotonic() - began < 16 / 4 * 0.5, "the timeouts of waiting loads do not add up"
    finally:
        for node in cluster:
            node.resume()


@contextmanager
def slowed(cluster: list[Node]) -> Iterator[None]:
    """Lets the nodes run for only one of a hundred milliseconds."""
    stop = threading.Event()
    is_slowed = threading.Event()

    def throttle() -> None:
        while not stop.is_set():
            for node in cluster:
                node.pause()
            is_slowed.set()
            time.sleep(0.099)
            for node in cluster:
                node.resume()
            time.sleep(0.001)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        until(is_slowed.is_set)
        yield
    finally:
        stop.set()
        thread.join()


@pytest.mark.parametrize("loads", [500], indirect=True)
def test_loads_from_a_slow_store_end_with_a_correct_prefix(loads: Loads, cluster: list[Node]):
    """The engine computes the blocks after that prefix, so a slow store costs it no more than the timeout."""
    with slowed(cluster):
        began = time.monotonic()
        loads.submit(*((str(number), "normal") for number in range(16)))
        results = loads.wait(16)
        assert time.monotonic() - began < 16 / 2 * 0.5, "the timeouts of waiting loads do not add up"
    assert sorted(int(request) for request, _ in results) == list(range(16))
    loaded = max(keys for _, keys in results)
    assert torch.equal(loads.cache[1 : 1 + loaded], loads.blocks[:loaded])

    def loads_all_blocks() -> bool:
        earlier_count = len(loads.results)
        loads.submit(("afterwards", "normal"))
        return loads.wait(earlier_count + 1)[-1] == ("afterwards", BLOCKS)

    # Waits for the recovery: the circuit breaker admits calls in steps.
    until(loads_all_blocks)
    assert torch.equal(loads.cache[1:], loads.blocks)


def test_a_load_from_a_stalled_node_does_not_hold_back_the_others(loads: Loads, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("hearth.engine.device.loader.FIRST_BYTES_MAX", UNIT_BYTES)
    transfer = SegmentTransfer("", loads.keys, [list(range(1, BLOCKS + 1))])
    stalled_client = Mock(**{"_with_load.return_value.submit_get.side_effect": lambda *_, **__: Mock()})
    loads.loader.submit([(PlannedLoad("stalled", [transfer], urgency="urgent"), [stalled_client])], loads.results.append)
    loads.submit(("later", "normal"))
    assert loads.wait() == [("later", BLOCKS)]


def test_a_load_ends_before_a_missing_block_and_logs_its_trace(loads: Loads, caplog: pytest.LogCaptureFixture):
    keys = [*loads.keys[:3], os.urandom(32), *loads.keys[4:]]
    loads.submit(("request", "normal"), keys=keys, traceparent=f"00-{'a' * 32}-{'b' * 16}-01")
    assert loads.wait() == [("request", 3)]
    assert f"request='request' trace_id={'a' * 32}" in caplog.text


@pytest.mark.parametrize(("loads", "is_aborted"), [(500, False), (30_000, True)], indirect=["loads"])
def test_a_stalled_load_is_logged_unless_its_request_is_aborted(
    loads: Loads, cluster: list[Node], caplog: pytest.LogCaptureFixture, *, is_aborted: bool
):
    loads.stream.load_buffers = Mock(wraps=loads.stream.load_buffers)
    try:
        for node in cluster:
            node.pause()
        loads.submit(("request", "normal"))
        until(lambda: loads.stream.load_buffers.called)
        loads.loader.cancel(["request"] * is_aborted)
        assert loads.wait() == [("request", 0)]
    finally:
        for node in cluster:
            node.resume()
    assert ("a load from Hearth failed" in caplog.text) != is_aborted


def test_an_error_of_the_device_is_a_miss_and_later_loads_work(loads: Loads):
    loads.stream.to_device = Mock(side_effect=torch.OutOfMemoryError())
    loads.submit(("failed", "normal"))
    assert loads.wait() == [("failed", 0)]
    del loads.stream.to_device
    loads.submit(("later", "normal"))
    assert loads.wait(2)[1] == ("later", BLOCKS)


def test_the_log_of_vllm_has_the_lines_of_the_client_with_time_and_level(cluster: list[Node]):
    # vLLM may load its plugins before it configures the log.
    setup = """
import hearth.vllm
from vllm.config.logging import LoggingConfig
from vllm.logger import configure_logging
configure_logging(LoggingConfig())
"""
    failure, connection = client_lines(setup, cluster[0])
    assert re.search(r"WARNING \d\d-\d\d \d\d:\d\d:\d\d ", failure), failure
    assert re.search(r"INFO \d\d-\d\d \d\d:\d\d:\d\d ", connection), connection
