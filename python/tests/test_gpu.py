"""Blocks in GPU memory, with the CUDA driver that `HEARTH_CUDA` names, which may be the fake one."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from conftest import BLOCK_BYTES

import hearth
from hearth.client import AdapterClient
from hearth_testkit import Node, start_node, until
from hearth_testkit.cuda import Array, Driver, Memory, Pieces, Tensor

KINDS = [Array, Tensor, Pieces]
KEY = b"k" * 32


@pytest.fixture(scope="module")
def driver() -> Driver:
    """The CUDA driver that `HEARTH_CUDA` names. The tests fail if it does not load or has no GPU."""
    return Driver(os.environ["HEARTH_CUDA"])


def client_buffer(memory: Any) -> Any:
    """Returns the buffer to pass to the client."""
    return memory.pieces if isinstance(memory, Pieces) else memory


@pytest.mark.parametrize("kind", KINDS)
def test_blocks_from_a_gpu_come_back(client, blocks, driver, kind):
    """This includes buffers to which the GPU still writes when the call starts."""
    keys, put = blocks(4)
    assert client.put_from(keys, [client_buffer(kind(driver, block)) for block in put]).statuses == ["stored"] * 4
    on_host = [bytearray(BLOCK_BYTES) for _ in keys]
    assert client.get_into(keys, on_host).prefix == 4 and on_host == put
    memory = [kind(driver, b"before" + bytes(BLOCK_BYTES - 6)) for _ in keys]
    assert client.get_into(keys, [client_buffer(buffer) for buffer in memory]).statuses == ["host"] * 4
    assert [bytes(buffer) for buffer in memory] == put


def test_torch_tensors_round_trip(client, blocks):
    torch = pytest.importorskip("torch")
    if not torch.cuda.is_available():
        pytest.skip("torch finds no GPU")
    keys, put = blocks(4)
    rows = torch.frombuffer(bytearray(b"".join(put)), dtype=torch.uint8).reshape(4, -1).to("cuda:0")
    client.put_from(keys, rows)
    got = torch.zeros_like(rows)
    assert client.get_into(keys, got).prefix == 4
    assert torch.equal(got, rows)


def test_the_self_test_of_a_worker_passes(hearthd: Path, tmp_path: Path):
    """`HEARTH_TEST_RDMA` is the address and a free port of an RDMA device, if there is one."""
    torch = pytest.importorskip("torch")
    if not torch.cuda.is_available():
        pytest.skip("torch finds no GPU")
    from hearth.engine.device.self_test import SelfTestResult, check_in_child

    rdma = os.environ.get("HEARTH_TEST_RDMA")
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {"HEARTH_RDMA_LISTEN": rdma, "HEARTH_INSECURE": "true"}.items() if rdma else ():
            patch.setenv(name, value)
        node = start_node(hearthd, tmp_path / "node")
    try:
        result = check_in_child([node.addr], None, torch.device("cuda:0"))
        assert result == SelfTestResult(["shm", "gpudirect", "tcp"] if rdma else ["shm", "tcp"])
    finally:
        node.kill()


def test_pages_of_a_cache_come_back_with_one_copy_by_the_cpu(cluster: list[Node], driver):
    """Two layers have four pages each."""
    gpu, pages, keys = hearth.Gpu(0, ring_bytes=8 << 20), [os.urandom(8_192) for _ in range(8)], [os.urandom(32)]
    memory = Memory(driver, b"".join(pages))
    assert bytes(memory) == b"".join(pages)
    cache = hearth.GpuCache(gpu, [(memory.address, memory.length, memory)], [(0, 0, at, 8_192, 8_192) for at in (0, 32_768)])
    with AdapterClient(cluster[0].addr, gpu=gpu, deadline_ms=10_000) as client:
        assert client.probe_gpu("shm", *cache.blocks([0, 0], 2)) == "shm"
        counters = hearth.process_counters()
        assert client.put_from(keys, gpu.snapshot(cache.blocks([3, 0], 1), 0)).prefix == 1
        assert hearth.process_counters() == counters
        assert client.get_into(keys, cache.blocks([1, 2], 1)).prefix == 1
        assert hearth.process_counters() == {**counters, "cpu_bytes": counters["cpu_bytes"] + 4 * 8_192}
    assert bytes(memory) == b"".join(pages[number] for number in (0, 3, 0, 3, 4, 7, 4, 7))
    with pytest.raises(hearth.BufferError, match="bytes were requested"):
        cache.blocks([4], 1)
    with pytest.raises(hearth.BufferError, match="overlap"):
        hearth.GpuCache(gpu, [(memory.address, memory.length, memory)], [(0, 0, 0, 100, 8_192)])


def test_a_client_returns_to_shared_memory_when_the_socket_appears(node: Node, driver, monkeypatch, tmp_path: Path):
    """A node that restarts opens its port before its socket."""
    gpu, memory, keys, sockets = hearth.Gpu(0, ring_bytes=8 << 20), Memory(driver, bytes(4_096)), [KEY], tmp_path / "sockets"
    assert bytes(memory) == bytes(4_096)
    blocks = hearth.GpuCache(gpu, [(memory.address, 4_096, memory)], [(0, 0, 0, 4_096, 4_096)]).blocks([0], 1)
    real_sockets = os.environ["HEARTH_SOCKET_DIR"]
    monkeypatch.setenv("HEARTH_SOCKET_DIR", str(sockets))
    with hearth.Client(node.addr, gpu=gpu, deadline_ms=10_000) as client:
        assert client.put_from(keys, blocks).prefix == client.get_into(keys, blocks).prefix == 1
        assert gpu.loaded_bytes["tcp"] and not gpu.loaded_bytes["shm"]
        sockets.symlink_to(real_sockets)
        until(lambda: client.get_into(keys, blocks).prefix and gpu.loaded_bytes["shm"])


def strided(driver: Driver) -> Array:
    array = Array(driver, bytes(800))
    array.strides = (8,)
    return array


def read_only(driver: Driver) -> Array:
    array = Array(driver, bytes(800))
    array.is_read_only = True
    return array


def on_host(driver: Driver) -> Array:
    array = Array(driver, bytes(800))
    array.room = bytearray(800)
    array.address = id(array.room)
    return array


def too_long(driver: Driver) -> Tensor:
    tensor = Tensor(driver, bytes(800))
    tensor.length = BLOCK_BYTES * 64
    return tensor


BUFFERS: dict[str, tuple[Callable[[Driver], Any], type[hearth.Error], str]] = {
    "read-only": (read_only, hearth.BufferError, "read-only"),
    "columns": (strided, hearth.BufferError, "not contiguous"),
    "memory of the host": (on_host, hearth.DeviceError, "not in memory of"),
    "longer than its memory": (too_long, hearth.BufferError, "bytes were requested"),
    "in both memories": (lambda driver: [bytearray(8), Tensor(driver, bytes(8))], hearth.BufferError, "not in both"),
}


@pytest.mark.parametrize("name", BUFFERS)
def test_unusable_gpu_buffers_are_refused(client, driver, name):
    make, error, text = BUFFERS[name]
    with pytest.raises(error, match=text) as raised:
        client.get_into([KEY, KEY], [Tensor(driver, bytes(8)), make(driver)])
    assert "block 1" in str(raised.value)


def test_read_only_arrays_can_be_put(client, driver):
    assert client.put_from([os.urandom(32)], [read_only(driver)]).statuses == ["stored"]


def test_a_gpu_buffer_of_the_wrong_size_is_reported(client, blocks, driver):
    keys, put = blocks(2)
    client.put_from(keys, put)
    memory = [Tensor(driver, bytes(BLOCK_BYTES + 1)), Tensor(driver, bytes(BLOCK_BYTES - 1))]
    assert client.get_into(keys, memory).statuses == ["wrong_size"] * 2
    sized = client.with_layout(client.layout, block_bytes=BLOCK_BYTES)
    with pytest.raises(hearth.BufferError, match="blocks have 262144"):
        sized.put_from(keys, memory)


def test_a_cancelled_job_no_longer_writes_to_its_buffers(client, blocks, driver):
    """The job is cancelled before a block has arrived, while the GPU copies it, and afterwards."""
    keys, put = blocks(8)
    client.put_from(keys, put)
    memory = [Tensor(driver, bytes(BLOCK_BYTES)) for _ in keys]
    for turn in range(40):
        for buffer in memory:
            buffer.write(bytes(BLOCK_BYTES))
        job = client.submit_get(keys, memory)
        job.wait(turn / 5_000)
        job.cancel()
        left = [bytes(buffer) for buffer in memory]
        assert client.get_into(keys, [bytearray(BLOCK_BYTES) for _ in keys]).prefix == 8, "earlier transfers have ended"
        assert [bytes(buffer) for buffer in memory] == left


RELEASE_PROGRAM = """
import ctypes, os, sys
from hearth_testkit.cuda import Driver, Tensor
from hearth_testkit import until
import hearth

control = ctypes.CDLL(os.environ["HEARTH_CUDA"]).hearth_fake_cuda_control
driver = Driver(os.environ["HEARTH_CUDA"])
keys = [os.urandom(32) for _ in range(6)]
memory = [Tensor(driver, bytes(200_000)) for _ in keys]
with hearth.Client(sys.argv[1], deadline_ms=20_000) as client:
    assert client.put_from(keys, memory).prefix == client.get_into(keys, memory).prefix == len(keys)
    for turn in range(12):
        job = client.submit_get(keys, memory)
        job.wait(turn * turn / 5_000)
        job.cancel()
    assert control(b"ContextReferences", ctypes.c_uint64(0)) > 1
del job, client
until(lambda: control(b"ContextReferences", ctypes.c_uint64(0)) == 1)

# The fake driver ends the process if objects are left when the last user releases the context.
for buffer in memory:
    buffer.free()
driver.cuCtxPopCurrent_v2(ctypes.byref(ctypes.c_void_p()))
driver.cuDevicePrimaryCtxRelease_v2(ctypes.c_int(0))
"""


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_a_closed_client_leaves_nothing_on_the_gpu(cluster: list[Node], transport: str, monkeypatch):
    """INV-LEAK, also after cancelled jobs. A process of its own has no other users of the GPU."""
    if "fake" not in Path(os.environ["HEARTH_CUDA"]).name:
        pytest.skip("only the fake driver reports its objects")
    if transport == "tcp":
        monkeypatch.setenv("HEARTH_SOCKET_DIR", "off")
    subprocess.run([sys.executable, "-c", RELEASE_PROGRAM, cluster[0].addr], check=True)
