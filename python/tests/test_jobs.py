"""Jobs: callers need not wait, and the buffers are released at the end."""

import asyncio
import os
import select
import threading
import time

import numpy as np
import pytest
from conftest import BLOCK_BYTES

import hearth


def test_a_queue_returns_jobs_that_have_ended(client, blocks):
    keys, put = blocks(4)
    client.put_from(keys, put)
    queue, got = hearth.CompletionQueue(), [bytearray(BLOCK_BYTES) for _ in keys]
    assert queue.drain() == []
    jobs = {client.submit_get([key], [buffer], queue=queue): key for key, buffer in zip(keys, got, strict=True)}
    poll = select.poll()
    poll.register(queue.fileno(), select.POLLIN)
    while jobs:
        assert poll.poll(10_000), "the eventfd is readable when a job has ended"
        for job in queue.drain():
            assert job.done() and job.result().prefix == 1
            del jobs[job]
    assert got == put
    assert poll.poll(0) == [] and queue.drain() == []


def test_a_finished_job_is_queued_at_once(client):
    job, queue = client.submit_lookup([b"k" * 32]), hearth.CompletionQueue()
    assert job.wait()
    job.notify(queue)
    assert queue.drain() == [job]


def test_asyncio_waits_for_many_jobs_at_a_time(client, blocks):
    async def all_of_them():
        keys, put = blocks(16)
        stored = await asyncio.gather(*(client.submit_put([k], [b]) for k, b in zip(keys, put, strict=True)))
        assert all(result.prefix for result in stored)
        got = [bytearray(BLOCK_BYTES) for _ in keys]
        await asyncio.gather(*(client.submit_get([k], [b]) for k, b in zip(keys, got, strict=True)))
        assert got == put
        job = client.submit_lookup(keys)
        twice = await asyncio.gather(job, job)
        assert [result.prefix for result in twice] == [16, 16]
        assert (await client.submit_remove(keys)).prefix == 16

    asyncio.run(all_of_them())
    asyncio.run(all_of_them())


def test_buffers_are_released_with_the_result(client, blocks):
    keys, put = blocks(1)
    source, target = bytearray(put[0]), bytearray(BLOCK_BYTES)
    client.put_from(keys, [source])
    source.clear()
    job = client.submit_get(keys, [target])
    job.result()
    target.clear()


def test_a_cancelled_wait_releases_the_buffers(node, blocks):
    keys, put = blocks(8)
    client = hearth.Client(node.addr, deadline_ms=5_000)
    client.put_from(keys, put)
    node.pause()
    try:
        buffers = [bytearray(BLOCK_BYTES) for _ in keys]
        job = client.submit_get(keys, buffers)
        with pytest.raises(BufferError):
            buffers[0].clear()

        async def wait_briefly():
            await asyncio.wait_for(job, 0.05)

        with pytest.raises(TimeoutError):
            asyncio.run(wait_briefly())
        for buffer in buffers:
            buffer.clear()
        assert job.done() and job.result().prefix == 0
    finally:
        node.resume()


def test_changes_after_a_cancelled_put_are_never_stored(client):
    """The put is cancelled while checksums are computed, while bytes are sent, and afterwards."""
    blocks = np.zeros((16, 2 << 20), np.uint8)
    got, stored = np.zeros_like(blocks), 0
    began = time.monotonic()
    client.put_from([os.urandom(32) for _ in blocks], blocks)
    put_seconds = time.monotonic() - began
    for value in range(1, 41):
        keys = [os.urandom(32) for _ in blocks]
        blocks[:] = value
        job = client.submit_put(keys, blocks)
        # The cancellations are spread over the duration of a put on this machine. The last one follows its end.
        job.wait(put_seconds * (value - 1) / 40 if value < 40 else None)
        job.cancel()
        blocks[:] = 255
        hits = list(client.get_into(keys, got))
        assert (got[hits] == value).all()
        stored += sum(hits)
    assert 0 < stored < 40 * len(blocks), "some puts are cancelled before they are sent, and others after that"


def test_other_threads_run_while_one_waits(client):
    counted, end = 0, threading.Event()

    def count():
        nonlocal counted
        while not end.is_set():
            counted += 1

    thread = threading.Thread(target=count)
    thread.start()
    for _ in range(20):
        client.exists([os.urandom(32)])
    end.set()
    thread.join()
    assert counted > 1_000


def test_a_forked_process_has_connections_of_its_own(client, blocks):
    keys, put = blocks(2)
    client.put_from(keys, put)
    job = client.submit_get(keys, [bytearray(BLOCK_BYTES) for _ in keys], deadline_ms=200)
    child = os.fork()
    if child == 0:
        got = [bytearray(BLOCK_BYTES) for _ in keys]
        is_correct = client.get_into(keys, got).prefix == 2 and got == put
        job.result()
        client.close()
        os._exit(0 if is_correct else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert client.exists(keys) == [True, True]
