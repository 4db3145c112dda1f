"""A slow, silent or stopped store looks like an empty one, by the deadline (INV-HARMLESS)."""

import logging
import signal
import time

import pytest
from conftest import BLOCK_BYTES

import hearth
from hearth_testkit import until

GRACE_SECONDS = 0.05
# Additional delay on a busy machine.
NOISE_SECONDS = 0.25


def buffers(count: int) -> list[bytearray]:
    return [bytearray(BLOCK_BYTES) for _ in range(count)]


def timed(call):
    began = time.monotonic()
    return call(), time.monotonic() - began


def test_without_a_store_every_block_is_a_miss():
    client = hearth.Client("127.0.0.1:1", deadline_ms=500)
    keys = [b"k" * 32] * 3
    for call in (
        lambda: client.lookup(keys),
        lambda: client.get_into(keys, buffers(3)),
        lambda: client.put_from(keys, buffers(3)),
    ):
        results, seconds = timed(call)
        assert not any(results) and set(results.statuses) == {"unreachable"}
        assert seconds < 0.5 + GRACE_SECONDS + NOISE_SECONDS
    gone, seconds = timed(lambda: client.remove(keys))
    assert gone == [False] * 3 and seconds < 0.5 + GRACE_SECONDS + NOISE_SECONDS


class LookupOnLog(logging.Handler):
    """Calls the client from within its own log messages."""

    def __init__(self, client: hearth.Client) -> None:
        super().__init__()
        self.lookup = client.lookup

    def emit(self, record: logging.LogRecord) -> None:
        self.lookup([b"k" * 32])


def test_a_silent_store_costs_one_deadline_and_comes_back(node, blocks, caplog, monkeypatch):
    caplog.set_level(logging.INFO, "hearth")
    keys, put = blocks(4)
    client = hearth.Client(node.addr, deadline_ms=300)
    monkeypatch.setattr(logging.getLogger("hearth"), "handlers", [LookupOnLog(client)])

    def loads_all_blocks() -> bool:
        # With the short deadline, a busy machine could cause a second outage.
        return client.get_into(keys, buffers(4), deadline_ms=10_000).prefix == 4

    assert client.put_from(keys, put, deadline_ms=10_000).prefix == 4
    assert loads_all_blocks()
    node.pause()
    late = buffers(4)
    hits, seconds = timed(lambda: client.get_into(keys, late))
    assert hits.prefix == 0 and seconds < 0.3 + GRACE_SECONDS + NOISE_SECONDS
    until(lambda: client.is_unavailable)
    for _ in range(50):
        hits, seconds = timed(lambda: client.get_into(keys, buffers(4)))
        assert hits.statuses == ["unreachable"] * 4 and seconds < NOISE_SECONDS
    node.resume()
    # Waits for the recovery: the circuit breaker admits calls in steps.
    until(loads_all_blocks)
    until(lambda: all(loads_all_blocks() for _ in range(8)))
    assert not any(map(any, late)), "late blocks are not written to the buffers"
    until(lambda: "Hearth is available again" in caplog.text)
    changes = [record for record in caplog.records if record.getMessage().startswith("Hearth is ")]
    assert [record.levelname for record in changes] == ["WARNING", "INFO"]
    assert f"at {node.addr}: no response in time" in changes[0].getMessage()


def test_a_killed_node_comes_back_with_its_blocks(node, blocks):
    keys, put = blocks(4)
    client = hearth.Client(node.addr, deadline_ms=1_000)
    assert client.put_from(keys, put, durable=True, deadline_ms=30_000).prefix == 4
    node.kill()
    hits, seconds = timed(lambda: client.get_into(keys, buffers(4)))
    assert hits.prefix == 0 and seconds < 1 + GRACE_SECONDS + NOISE_SECONDS
    node.start()
    got = buffers(4)
    # Waits for the recovery: the circuit breaker admits calls in steps.
    until(lambda: client.get_into(keys, got).prefix == 4)
    assert got == put


def test_with_one_node_of_three_silent_the_others_serve(cluster, blocks):
    keys, put = blocks(4)
    client = hearth.Client([node.addr for node in cluster], deadline_ms=2_000)
    client.put_from(keys, put, deadline_ms=10_000)
    cluster[2].pause()
    try:
        assert client.get_into(keys, buffers(4)).prefix == 4
        assert not client.is_unavailable
    finally:
        cluster[2].resume()


class Interrupted(Exception):
    """The exception that the signal handler raises."""


def test_a_signal_interrupts_a_waiting_call(node):
    client = hearth.Client(node.addr, deadline_ms=10_000)
    until(lambda: client.lookup([b"k" * 32]).statuses == ["not_stored"])

    def interrupt(*_):
        raise Interrupted

    before = signal.signal(signal.SIGALRM, interrupt)
    node.pause()
    try:
        buffer, began = bytearray(BLOCK_BYTES), time.monotonic()
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        with pytest.raises(Interrupted):
            client.get_into([b"k" * 32], [buffer])
        assert time.monotonic() - began < 1
        buffer.clear()
    finally:
        node.resume()
        signal.signal(signal.SIGALRM, before)


def test_jobs_in_flight_are_bounded(node):
    client = hearth.Client(node.addr, deadline_ms=3_000)
    until(lambda: client.lookup([b"k" * 32]).statuses == ["not_stored"])
    node.pause()
    try:
        jobs, seconds = timed(lambda: [client.submit_lookup([b"k" * 32]) for _ in range(1_100)])
        assert seconds < 3, "submitting a job never waits for the deadline of an earlier one"
        assert [job.done() for job in jobs[1_024:]] == [True] * 76
        assert jobs[-1].result().statuses == ["overloaded"]
        _, seconds = timed(lambda: [job.result() for job in jobs])
        assert seconds < 3 + GRACE_SECONDS + NOISE_SECONDS
    finally:
        node.resume()
