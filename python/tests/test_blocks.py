"""Blocks are read as they were put, into any kind of buffer."""

import ctypes
import mmap
import os
import subprocess
import sys
from array import array
from pathlib import Path

import numpy as np
import pytest
from conftest import BLOCK_BYTES

import hearth
from hearth_testkit import until
from hearth_testkit.tensors import Tensor


def buffers(count: int) -> list[bytearray]:
    return [bytearray(BLOCK_BYTES) for _ in range(count)]


def test_a_segment_is_found_and_changed_with_all_of_its_parts(client, blocks):
    (keys, put), whole, got = blocks(3), client.with_parts(3), buffers(1)
    for part in range(3):
        # The last segment lacks a part.
        count = 2 if part == 1 else 3
        assert all(client.with_parts(3, part).put_from(keys[:count], [put[part]] * count))
    assert whole.lookup(keys).statuses == ["host", "host", "not_stored"]
    assert client.with_parts(3, 2).get_into(keys[:1], got).prefix == 1 and got == put[2:]
    assert not any(client.exists(keys) + client.with_parts(2).exists(keys))
    assert whole.remove(keys[:1]) == [True]
    until(lambda: not any(client.with_parts(3, part).exists(keys[:1])[0] for part in range(3)))


def test_blocks_come_back_as_they_were_put(client, blocks):
    keys, put = blocks(24)
    assert list(client.put_from(keys, put)) == [True] * 24
    got = buffers(24)
    hits = client.get_into(keys, got)
    assert hits.prefix == 24 and set(hits.statuses) == {"host"}
    assert got == put


def test_the_example_reads_the_blocks_that_it_stored(cluster):
    example = Path(__file__).parents[2] / "examples/python/put_and_get.py"
    output = subprocess.check_output([sys.executable, example, cluster[0].addr], text=True)
    assert "stored: [True, True]\nread: [True, True]" in output


def test_missing_blocks_are_misses_and_the_rest_arrives(client, blocks):
    keys, put = blocks(6)
    client.put_from(keys[::2], put[::2])
    assert client.exists(keys) == [True, False] * 3
    got = buffers(6)
    hits = client.get_into(keys, got)
    assert list(hits) == [True, False] * 3
    assert (hits.prefix, hits[-1], len(hits)) == (1, False, 6)
    assert hits.statuses[1] == "not_stored"
    assert got[::2] == put[::2] and not any(got[1])


def test_a_put_reports_existing_blocks(client, blocks):
    keys, put = blocks(2)
    assert client.put_from(keys[:1], put[:1], durable=True, priority=90, retention_ms=60_000).statuses == ["stored"]
    assert client.put_from(keys, put).statuses == ["existed", "stored"]


def test_the_first_version_of_a_block_stays(client, blocks):
    keys, put = blocks(2)
    client.put_from(keys, put)
    assert client.put_from(keys, [put[1], put[0][:-1]]).statuses == ["existed", "failed"]
    got = buffers(2)
    assert all(client.get_into(keys, got)) and got == put


def test_demoted_blocks_stay_readable(client, blocks):
    keys, put = blocks(4)
    client.put_from(keys[:3], put[:3])
    assert client.demote(keys, 1) == [True, True, False]
    assert client.submit_demote(keys).result().statuses == ["demoted"] * 3 + ["not_stored"]
    got = buffers(3)
    assert client.get_into(keys[:3], got).prefix == 3 and got == put[:3]


def test_blocks_are_prefetched_to_memory(client, blocks):
    keys, put = blocks(4)
    client.put_from(keys[:3], put[:3])
    assert client.prefetch(keys).statuses == ["host"] * 3 + ["not_stored"]
    assert client.prefetch(keys, node=99).statuses == ["unknown_node"] * 4
    with pytest.raises(hearth.RequestError, match="host or nvme"):
        client.prefetch(keys, tier="gpu")


def test_one_client_claims_missing_blocks_and_others_wait(client, blocks):
    keys, put = blocks(3)
    client.put_from(keys[:1], put[:1])
    assert client.claim(keys, b"first", ttl_ms=120_000).statuses == ["stored", "claimed", "not_stored"]
    assert client.claim(keys, b"first", ttl_ms=120_000).statuses == ["stored", "claimed", "not_stored"]
    # The node answers when a tenth of the deadline is left, and that time must suffice on a busy machine.
    waiting = client.claim(keys, b"second", ttl_ms=120_000, deadline_ms=10_000)
    assert waiting.statuses == ["stored", "claimed_by_other", "not_stored"]
    job = client.submit_claim(keys, b"second", ttl_ms=120_000, deadline_ms=10_000)
    # The claimed block comes last, or the waiting client could claim the one behind it.
    client.put_from(keys[2:], put[2:])
    client.put_from(keys[1:2], put[1:2])
    assert job.result().statuses == ["stored"] * 3


def test_stored_blocks_are_retained_and_pinned(client, blocks):
    keys, put = blocks(2)
    client.put_from(keys, put)
    assert client.retain(keys, priority=90, duration_ms=60_000).statuses == ["retained"] * 2
    assert client.pin(keys, ttl_ms=5_000).statuses == ["pinned"] * 2
    assert client.pin(keys, ttl_ms=1).statuses == ["refused"] * 2
    with pytest.raises(hearth.RequestError, match="101"):
        client.retain(keys, priority=101)


def test_unpin_ends_only_the_pin_with_its_id(client, blocks):
    keys, put = blocks(2)
    client.put_from(keys, put)
    pin_ids = [os.urandom(16), os.urandom(16)]
    for pin_id in pin_ids:
        assert all(client.pin(keys, ttl_ms=600_000, pin_id=pin_id))
    for pin_id in pin_ids:
        assert client.unpin(pin_id) is True
        assert client.unpin(pin_id) is False
    assert all(client.exists(keys))
    with pytest.raises(hearth.RequestError, match="5 bytes"):
        client.unpin(b"short")


def test_unpin_without_a_store_has_an_unknown_result():
    with hearth.Client("127.0.0.1:1", deadline_ms=500) as client:
        assert client.unpin(os.urandom(16)) is None


def test_calls_without_keys_return_nothing(client):
    assert len(client.get_into([], [])) == len(client.put_from([], [])) == len(client.lookup([])) == 0


def test_a_block_can_be_requested_twice_in_one_call(client, blocks):
    keys, put = blocks(1)
    client.put_from(keys, put)
    got = buffers(2)
    assert list(client.get_into(keys * 2, got)) == [True] * 2
    assert got == put * 2


def test_any_buffer_type_is_accepted(client, blocks):
    keys, put = blocks(6)
    client.put_from(keys, put)
    pages = mmap.mmap(-1, BLOCK_BYTES)
    numbers = array("d", bytes(BLOCK_BYTES))
    matrix = np.zeros((4, BLOCK_BYTES // 2), np.float16)
    tensor = Tensor(np.zeros(BLOCK_BYTES // 4, np.float32))
    view = memoryview(bytearray(3 * BLOCK_BYTES))[BLOCK_BYTES : 2 * BLOCK_BYTES]
    room = np.zeros(BLOCK_BYTES, np.uint8)
    address = (ctypes.c_uint8 * BLOCK_BYTES).from_address(room.ctypes.data)
    memory = [pages, numbers, matrix[2], tensor, view, address]
    assert list(client.get_into(keys, memory)) == [True] * 6
    assert [bytes(buffer) for buffer in (pages, numbers, matrix[2], tensor.array, view, room)] == put
    assert not matrix[[0, 1, 3]].any()


def test_rows_of_an_array_are_blocks(client, blocks):
    keys, put = blocks(4)
    rows = np.frombuffer(b"".join(put), np.int8).reshape(4, BLOCK_BYTES)
    client.put_from(keys, rows)
    got = np.zeros_like(rows)
    assert client.get_into(keys, got).prefix == 4
    assert (got == rows).all()


def test_a_block_can_consist_of_several_buffers(client, blocks):
    keys, put = blocks(2)
    layers = np.frombuffer(b"".join(put), np.uint8).reshape(2, 8, -1).swapaxes(0, 1).copy()
    client.put_from(keys, [list(layers[:, block]) for block in range(2)])
    whole = buffers(2)
    client.get_into(keys, whole)
    assert whole == put
    scattered = np.zeros_like(layers)
    client.get_into(keys, [tuple(scattered[:, block]) for block in range(2)])
    assert (scattered == layers).all()


def test_a_buffer_of_the_wrong_size_is_not_filled(client, blocks):
    keys, put = blocks(2)
    client.put_from(keys, put)
    longer, shorter = bytearray(BLOCK_BYTES + 1), bytearray(BLOCK_BYTES - 1)
    assert client.get_into(keys, [longer, shorter]).statuses == ["wrong_size"] * 2
    assert not any(shorter)


def test_blocks_of_different_layouts_are_separate(client, blocks):
    keys, put = blocks(1)
    llama = hearth.Layout("llama", dtype="bf16", block_tokens=64, shape=(32, 2, 64, 8, 128))
    client.with_layout(llama).put_from(keys, put)
    assert client.exists(keys) == [False]
    other_rank = hearth.Layout("llama", dtype="bf16", block_tokens=64, tensor_parallel=(1, 2))
    assert client.with_layout(other_rank).exists(keys) == [False]
    assert client.with_layout(llama).exists(keys) == [True]
    assert len(llama.id) == 32


def test_blocks_of_one_node_are_found_through_the_others(cluster, blocks):
    keys, put = blocks(3)
    with hearth.Client(cluster[0].addr, deadline_ms=10_000) as one, hearth.Client(cluster[2].addr, deadline_ms=10_000) as other:
        one.put_from(keys, put)
        # On a busy machine, the other nodes may learn of the blocks a little after the client.
        until(lambda: all(other.exists(keys)))
        got = buffers(3)
        assert other.get_into(keys, got).prefix == 3
    assert got == put


@pytest.mark.parametrize("urgency", ["normal", "urgent", "background"])
def test_gets_accept_every_urgency(client, blocks, urgency):
    keys, put = blocks(1)
    client.put_from(keys, put)
    assert client.get_into(keys, buffers(1), urgency=urgency).prefix == 1


def test_removed_blocks_are_gone_from_every_node(cluster, client, blocks):
    keys, put = blocks(4)
    client.put_from(keys[:3], put[:3])
    assert client.remove(keys) == [True, True, True, False]
    with hearth.Client(cluster[2].addr, deadline_ms=10_000) as other:
        until(lambda: not any(other.exists(keys)))
    results = client.submit_remove(keys).result()
    assert (list(results), results.statuses) == ([False] * 4, ["not_stored"] * 4)
    assert client.remove([]) == []
    assert client.put_from(keys, put).statuses == ["stored"] * 4, "removed blocks can be put again"
