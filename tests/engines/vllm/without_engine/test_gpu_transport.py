"""The start of the GPU transport and its self-test, with the fake CUDA driver and real nodes."""

import json
import logging
import os
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from configuration import served
from fake_gpu import LIBRARY, FakeGpu, shorten_self_test
from test_segments import engine, prompt
from vllm.config import KVTransferConfig
from vllm.v1.worker.worker_base import WorkerWrapperBase

import hearth
from hearth.engine.device import path_in_use, reserve, self_test, transport, worker_transfers
from hearth.engine.device.loader import SegmentLoader
from hearth.engine.device.pages import CachePages
from hearth.engine.device.staging import UNIT_BYTES, DirectStream, StagingBuffer
from hearth.engine.device.transfer import CacheId, PlannedLoad, SegmentTransfer
from hearth.engine.device.transport import DeviceTransport
from hearth.engine.interface import Guard, UnsupportedError
from hearth.vllm import Settings, install_plugin
from hearth.vllm.connector import reservation
from hearth_testkit import Node, until

__all__ = ["engine"]

CPU, PAGES = torch.device("cpu"), 9
LAYOUTS = ["LBHNC", "LBNHC", "LHBNC", "BLHNC", "BLNHC", "BHLNC"]


@pytest.fixture
def fake_gpu(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeGpu]:
    yield (gpu := FakeGpu(monkeypatch))
    gpu.inject("Reset")


@pytest.fixture
def start(cluster: list[Node], fake_gpu: FakeGpu, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., DeviceTransport]]:
    """Starts transports with a registered cache, by default without the child process."""
    started, check_in_child = [], self_test.check_in_child

    def make(cache: CachePages | None = None, blocks: int = 1, *, has_child: bool = False, addr: str = "") -> DeviceTransport:
        monkeypatch.setattr(self_test, "check_in_child", check_in_child if has_child else lambda *_: self_test.SelfTestResult())
        started.append(DeviceTransport(CPU, Settings(addr or cluster[0].addr), {"ring_bytes": 8 << 20}))
        started[-1].register([(cache or CachePages([list(layers_in("LBHNC"))], [1]), blocks)], PAGES)
        return started[-1]

    yield make
    for each in started:
        each.close()


def layers_in(layout: str) -> torch.Tensor:
    """Returns a cache with the memory order of one of vLLM's layouts. *Shape*: layers, pages, heads, tokens, content."""
    sizes = {"L": 3, "B": PAGES, "H": 2, "N": 16, "C": 64}
    memory = torch.randint(1 << 15, [sizes[name] for name in layout], dtype=torch.int16)
    return memory.permute([layout.index(name) for name in "LBHNC"])


def reports() -> list[dict[str, Any]]:
    return [json.loads(path.read_text()) for path in Path(hearth._hearth.socket_dir()).glob("*.gpu")]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_both_paths_store_the_same_bytes_in_every_layout(start, layout: str):
    layers, keys = layers_in(layout), [os.urandom(32) for _ in range(2)]
    cache, before = CachePages([list(layers)], [1]), layers.clone()
    ours = start(cache, 2)
    assert torch.equal(layers, before), "the self-test restores the pages"
    with ours.connect() as client:
        portable, stored = torch.empty((2, 2, 2 * cache.block_bytes), dtype=torch.uint8)
        cache.gather([[1, 4, 2, 3]], portable.view(-1))
        counters = hearth.process_counters()
        assert client.put_from(keys, ours.gpu.snapshot(cache.gpu_blocks([[1, 4, 2, 3]], 2), 0), deadline_ms=30_000).prefix == 2
        assert hearth.process_counters() == counters, "no CPU has copied a byte, and nothing was registered"
        assert client.get_into(keys, cache.gpu_blocks([[0, 8, 5, 7]], 2), deadline_ms=30_000).prefix == 2
        counters["cpu_bytes"] += portable.numel()
        assert hearth.process_counters() == counters, "a local load is copied once, and registers nothing"
        assert client.get_into(keys, stored.numpy(), deadline_ms=30_000).prefix == 2 and torch.equal(stored, portable)
    before[:, [8, 5, 7]] = before[:, [4, 2, 3]]
    assert torch.equal(layers, before)
    assert ours.take_loaded_bytes(0) == {"loopback": 0, "shm": portable.numel(), "gpudirect": 0, "rdma_host": 0, "tcp": 0}


def test_a_load_is_located_once_and_advances_without_its_thread(start, cluster: list[Node]):
    layers, keys = layers_in("LBHNC"), [os.urandom(32) for _ in range(4)]
    cache = CachePages([list(layers)], [1])
    ours = start(cache)
    stream = DirectStream(CPU, cache.block_bytes, ours.gpu)
    # The window has space for one get at a time.
    loader = SegmentLoader({CacheId(): cache}, StagingBuffer(UNIT_BYTES, torch.device("meta")), stream, timeout_ms=30_000)
    loader._staging.size_bytes = cache.block_bytes
    receive, may_receive, results = loader._receive, threading.Event(), []
    loader._receive = lambda *arguments: may_receive.wait() and receive(*arguments)

    with ours.connect() as client, closing(loader):
        assert client.put_from(keys, cache.gpu_blocks([[1, 2, 3, 4]], 4), deadline_ms=30_000).prefix == 4
        lookup_count = cluster[0].count_lookups()
        loader.submit([(PlannedLoad("request", [SegmentTransfer("request", keys, [[5, 6, 7, 8]])]), [client])], results.append)
        try:
            until(lambda: torch.equal(layers[:, 5:], layers[:, 1:5]))
        finally:
            may_receive.set()
        until(lambda: results)
    assert results[0].keys == 4
    assert cluster[0].count_lookups() == lookup_count + 1


def transport_lines(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Returns the lines of the Python code. Those of the native library arrive at any time, also from earlier tests."""
    return [record.getMessage() for record in caplog.records if not record.filename.endswith(".rs")]


def test_the_log_and_the_doctor_show_the_paths(start, cluster: list[Node], caplog: pytest.LogCaptureFixture):
    with caplog.at_level(logging.INFO, "hearth"):
        ours = start(has_child=True)
    (line,) = transport_lines(caplog)
    assert re.fullmatch(r"cpu loads from Hearth through shm \([\d.]+ GB/s\), tcp \([\d.]+ GB/s\)", line)
    command = [Path(os.environ["HEARTHD"]).with_name("hearth"), "--addr", cluster[0].addr, "doctor"]
    findings = subprocess.run(command, capture_output=True, text=True).stdout
    assert re.search(rf"the worker {os.getpid()} on cpu loads through shm \([\d.]+ GB/s\)", findings)
    ours.close()
    assert reports() == []


class ScriptedGpu:
    """The counters of a GPU and the clock, both of which a test advances."""

    def __init__(self, patch: pytest.MonkeyPatch, tested: self_test.SelfTestResult) -> None:
        self.now = 0.0
        loaded_bytes = {"loopback": 0, "shm": 1, "gpudirect": 0, "rdma_host": 0, "tcp": 0}
        self.gpu = Mock(loaded_bytes=loaded_bytes, gpudirect_problem=None, path_rates={})
        patch.setattr(transport, "time", SimpleNamespace(monotonic=lambda: self.now))
        patch.setattr(transport, "Gpu", Mock(return_value=self.gpu))
        patch.setattr(transport, "AdapterClient", Mock())
        patch.setattr(transport, "is_nvidia", lambda _: True)
        patch.setattr(self_test, "check_in_child", lambda *_: self_test.SelfTestResult())
        patch.setattr(self_test, "check_paths", lambda *_: tested)
        self.transport = DeviceTransport(CPU, Settings("127.0.0.1:1"), {"ring_bytes": 8 << 20})
        self.transport.register([], PAGES)

    def load(self, **sizes: int) -> tuple[list[str], str | None]:
        """Loads bytes during one period. Returns the paths and the problem that `hearth doctor` reads afterwards."""
        self.now += path_in_use.PERIOD_SECONDS
        self.gpu.loaded_bytes = {path: size + sizes.get(path, 0) for path, size in self.gpu.loaded_bytes.items()}
        self.transport.take_loaded_bytes(0)
        (report,) = reports()
        return report["paths"], report["problem"]


@pytest.mark.usefixtures("cluster")
def test_the_report_follows_the_path_that_loads_take(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture):
    healthy = (["shm", "gpudirect", "tcp"], None)
    ours = ScriptedGpu(monkeypatch, self_test.SelfTestResult(healthy[0]))
    with closing(ours.transport):
        assert ours.load(tcp=100) == healthy, "one load may use TCP while RDMA connects"
        assert ours.load(gpudirect=90, tcp=10) == ours.load(gpudirect=90, tcp=10) == healthy
        assert ours.load(shm=1_000, gpudirect=60, tcp=40) == ours.load(shm=1_000) == healthy
        paths, problem = ours.load(shm=1_000, tcp=100)
        assert paths == ["shm", "tcp"] and "changed from gpudirect to tcp" in problem
        assert ours.load(tcp=100) == (paths, problem)
        (line,) = transport_lines(caplog)
        assert problem in line
        ours.load(gpudirect=100)
        assert ours.load(gpudirect=100) == healthy

        ours.gpu.gpudirect_problem = "turn off ACS"
        assert ours.load(gpudirect=100) == (["shm", "rdma_host", "tcp"], "RDMA passes through host memory: turn off ACS")
        ours.gpu.gpudirect_problem = None
        assert ours.load(rdma_host=100) == healthy


@pytest.mark.usefixtures("cluster")
def test_the_report_follows_the_path_from_the_local_node(monkeypatch: pytest.MonkeyPatch):
    ours = ScriptedGpu(monkeypatch, self_test.SelfTestResult(["shm"]))
    with closing(ours.transport):
        ours.load(loopback=100)
        assert ours.load(loopback=100) == (["loopback"], None)
        ours.load(shm=100)
        paths, problem = ours.load(shm=100)
        assert paths == ["shm"] and "CPUs now copy" in problem


@pytest.mark.usefixtures("cluster")
def test_a_fabric_that_was_dead_at_the_start_is_reported_until_it_works(monkeypatch: pytest.MonkeyPatch):
    ours = ScriptedGpu(monkeypatch, self_test.SelfTestResult(["shm", "tcp"], rdma_problem="rdma does not work"))
    with closing(ours.transport):
        assert ours.load(tcp=100) == ours.load(gpudirect=100) == (["shm", "tcp"], "rdma does not work")
        assert ours.load(gpudirect=100) == (["shm", "gpudirect", "tcp"], None)


@pytest.mark.parametrize(
    ("fault", "text"),
    [
        ("KernelFaults", "context was destroyed or has failed"),
        ("KernelMisplaces", "different bytes"),
        ("OldVersion", "too old: install"),
        ("Crashes", "signal"),
        ("Hangs", "did not finish"),
    ],
)
def test_a_failure_in_the_child_selects_the_portable_path(start, monkeypatch, caplog, fault: str, text: str):
    monkeypatch.setenv("FAKE_CUDA_FAULT", fault)
    monkeypatch.setattr(transport, "Gpu", Mock(side_effect=AssertionError("the worker must not run the kernel")))
    if fault == "Hangs":
        monkeypatch.setattr(self_test, "CHILD_SECONDS_MAX", 1)
    ours = start(has_child=True)
    (line,) = transport_lines(caplog)
    assert ours.gpu is None and "the portable path" in line and text in line
    assert ours.take_loaded_bytes(7) == {"portable": 7}


@pytest.mark.parametrize(
    ("fault", "blocks", "text"),
    [("NoMemory", 1, "smaller ring"), ("NoPins", 1, "ulimit -l"), ("Reset", 200, "four times its size")],
)
def test_a_lack_of_memory_names_the_fix(start, fake_gpu: FakeGpu, caplog, fault: str, blocks: int, text: str):
    fake_gpu.inject(fault)
    assert start(blocks=blocks).gpu is None
    (line,) = transport_lines(caplog)
    assert text in line and text in reports()[0]["problem"]


def test_a_gpu_without_read_only_pins_needs_no_setting(start, fake_gpu: FakeGpu, caplog):
    fake_gpu.inject("NoReadOnlyPins")
    assert start().gpu.loaded_bytes["shm"] and not transport_lines(caplog)


def test_wrong_bytes_by_gpudirect_select_the_next_path(fake_gpu: FakeGpu):
    """The client stands in for a NIC whose writes do not reach the GPU. The lab tests the real transport."""
    gpu = hearth.Gpu(0, ring_bytes=8 << 20)

    def probe_gpu(kind: str, source: hearth.GpuBlock, target: hearth.GpuBlock, **_: int) -> str | None:
        if kind == "rdma" and gpu.gpudirect_problem:
            gpu.write(target, gpu.snapshot([source], 0)[0].read()[0])
            return "rdma_host"
        return "gpudirect" if kind == "rdma" else None

    result = self_test.check_paths(gpu, SimpleNamespace(probe_gpu=probe_gpu), CPU)
    assert result.paths == ["rdma_host"] and "iommu=pt" in result.gpudirect_problem


def test_an_engine_starts_before_its_store(start, caplog):
    assert start(addr="127.0.0.1:1").gpu is not None and "No node has responded" in caplog.text


def test_a_forked_process_is_refused_and_the_parent_continues(start):
    cache, key = CachePages([list(layers_in("LBHNC"))], [1]), os.urandom(32)
    with start(cache).connect() as client:
        blocks = cache.gpu_blocks([[1]], 1)
        if (child := os.fork()) == 0:
            try:
                client.get_into([key], blocks)
            except hearth.DeviceError as error:
                os._exit(0 if "spawn" in str(error) else 1)
            finally:
                os._exit(2)
        assert os.waitpid(child, 0)[1] == 0
        assert client.put_from([key], blocks, deadline_ms=30_000).prefix == 1


@pytest.mark.parametrize("connector", [None, "HearthConnector", "MultiConnector"])
@pytest.mark.parametrize("is_portable", [False, True])
def test_the_plugin_takes_its_memory_before_vllm_measures_what_is_free(monkeypatch, connector: str | None, *, is_portable: bool):
    calls, options, config = Mock(), {"addr": "127.0.0.1:1", "ring_bytes": 64 << 20}, served(max_num_batched_tokens=8_192)
    ours = {"kv_connector": "HearthConnector", "kv_role": "kv_both", "kv_connector_extra_config": options}
    both = {**ours, "kv_connector": connector, "kv_connector_extra_config": {"connectors": [{"kv_connector": "B"}, ours]}}
    config.kv_transfer_config = connector and KVTransferConfig(**(both if connector == "MultiConnector" else ours))
    monkeypatch.setattr(WorkerWrapperBase, "init_device", WorkerWrapperBase.init_device)
    monkeypatch.setattr(reserve, "DeviceTransport", calls.open)
    monkeypatch.setattr(reserve, "torch", calls.torch)
    if is_portable:
        calls.open.return_value.gpu = None
    install_plugin()
    install_plugin()
    wrapper = WorkerWrapperBase()
    wrapper.vllm_config, wrapper.worker, calls.worker.device = config, calls.worker, torch.device("cuda:3")
    wrapper.init_device()
    wrapper.determine_available_memory()
    between = ["open", "torch.empty"] if connector else []
    assert [name for name, *_ in calls.mock_calls] == ["worker.init_device", *between, "worker.determine_available_memory"]
    if connector:
        reserved = reservation.take_transport(config, Settings.read(options), CPU)
        assert calls.open.call_count == 1
        model, sizes = config.model_config.hf_config, calls.open.call_args.args[2]
        token_bytes = 2 * model.num_hidden_layers * model.num_key_value_heads * model.head_dim * 2
        assert (sizes["ring_bytes"], sizes["step_bytes"]) == (64 << 20, 8_192 * token_bytes)
        assert reserved.save_batch_bytes >= sizes["step_bytes"]
        # The self-test of the cache may still select the portable path.
        reserved.release().gpu = None
        assert calls.torch.empty.call_args.args == (reserved.save_batch_bytes + reserve.COPY_DEVICE_BYTES,)


def test_the_error_of_the_plugin_is_the_reported_cause(monkeypatch):
    config, options, guard = served(), {"addr": "127.0.0.1:1"}, Guard("vLLM")
    config.kv_transfer_config = SimpleNamespace(kv_connector="HearthConnector", kv_connector_extra_config=options)
    config.cache_config = SimpleNamespace(enable_extensible_kv_cache=True, gpu_memory_utilization=None)
    monkeypatch.setattr(reserve, "ReservedTransport", Mock(side_effect=torch.OutOfMemoryError("CUDA out of memory")))
    with pytest.raises(torch.OutOfMemoryError):
        reservation.reserve_transports(config, CPU)
    with guard:
        reservation.take_transport(config, Settings.read(options), CPU)
    assert "CUDA out of memory" in guard.problem.cause and "leave more memory free" in guard.problem.fix


def test_a_refused_engine_frees_its_reservation(engine, cluster: list[Node], fake_gpu: FakeGpu, monkeypatch):
    shorten_self_test(monkeypatch)
    reserve.reserve_transport(CPU, Settings(cluster[0].addr, ring_bytes=8 << 20, staging_bytes=128 << 20))
    reserved = reserve._reserved[-1].release()
    assert reserved.gpu
    monkeypatch.setattr("hearth.vllm.connector.connector.check_supported", Mock(side_effect=UnsupportedError("cause", "fix")))
    engine(ranks=1)
    assert reserved.gpu is None and not reserve._reserved


def test_the_temporary_copies_of_a_gather_stay_within_their_limit(monkeypatch):
    layers = [layer.clone() for layer in layers_in("LBHNC")]
    limit_bytes, numbers = 3 * layers[0][0].nbytes, [5, 1, 7, 2, 8]
    monkeypatch.setattr("hearth.engine.device.pages.GATHER_BYTES_MAX", limit_bytes)
    expected = torch.stack(layers, dim=1)[numbers].view(torch.uint8).view(-1)
    gathered, sizes = torch.empty_like(expected), []

    def select(*arguments: Any) -> torch.Tensor:
        copy = torch.index_select(*arguments)
        sizes.append(copy.nbytes)
        return copy

    monkeypatch.setattr(torch.Tensor, "index_select", select)
    CachePages([layers], [1]).gather([numbers], gathered)
    assert torch.equal(gathered, expected) and max(sizes) <= limit_bytes


def test_without_the_plugin_no_memory_is_taken_that_the_engine_needs():
    config = served()
    config.cache_config = SimpleNamespace(enable_extensible_kv_cache=True, gpu_memory_utilization=None)
    with pytest.raises(UnsupportedError, match="VLLM_PLUGINS"):
        reservation.take_transport(config, Settings("127.0.0.1:1"), CPU)
    config.cache_config.gpu_memory_utilization = 0.95
    assert reservation.take_transport(config, Settings("127.0.0.1:1"), CPU)


@pytest.mark.parametrize(("limit_bytes", "loaded"), [(1 << 20, 512), (1_000, 0)])
def test_the_portable_path_pins_less_after_a_refusal(engine, monkeypatch, caplog, limit_bytes: int, loaded: int):
    def pin(size_bytes: int, device: torch.device) -> StagingBuffer:
        if size_bytes > limit_bytes:
            raise RuntimeError("CUDA error: out of memory")
        return StagingBuffer(size_bytes, device)

    tokens = prompt(513)
    engine(ranks=1).serve(tokens)
    monkeypatch.setattr(worker_transfers, "StagingBuffer", pin)
    monkeypatch.setattr(torch.accelerator, "empty_host_cache", Mock())
    assert engine(ranks=1).answer(tokens) == loaded
    assert "ulimit -l" in caplog.text


def test_a_worker_uses_only_the_memory_that_the_gpu_transport_has_pinned(engine, fake_gpu: FakeGpu, monkeypatch, caplog):
    tokens = prompt(513)
    engine(ranks=1, gpu_transport="portable").serve(tokens)
    shorten_self_test(monkeypatch)
    monkeypatch.setattr(transport, "Gpu", lambda ordinal, **_: hearth.Gpu(ordinal, ring_bytes=8 << 20, staging_bytes=128 << 20))
    ours = engine(ranks=1)
    assert ours.answer(tokens) == 512
    assert "loaded_portable_bytes" not in ours.counters and "pins only" in caplog.text


PIN_WITH_LITTLE_MEMORY = """
import ctypes, sys, hearth
ctypes.CDLL(sys.argv[1]).hearth_fake_cuda_control(b"LeaveFreeBytes", ctypes.c_uint64(84 << 20))
print(hearth.Gpu(0, ring_bytes=64 << 20, staging_bytes=4 << 30).staging_bytes)
"""


def test_a_refused_pin_is_tried_again_with_less():
    """The transport takes about 80 MiB of the GPU, and the page tables of 4 GiB would take 8 MiB more.

    In a new process, no earlier test frees memory meanwhile.
    """
    pinned_bytes = int(subprocess.check_output([sys.executable, "-c", PIN_WITH_LITTLE_MEMORY, LIBRARY]))
    assert 0 < pinned_bytes <= 2 << 30
