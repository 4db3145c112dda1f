"""Loads from other hosts, with the real loader: their bytes on the link, and the nodes that can delay them."""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from unittest.mock import ANY, Mock

import pytest
import torch

import hearth
from hearth.client import Load
from hearth.engine.device.loader import LoadResult, SegmentLoader
from hearth.engine.device.pages import CachePages
from hearth.engine.device.staging import CopyStream, StagingBuffer
from hearth.engine.device.transfer import CacheId, PlannedLoad, SegmentTransfer
from hearth_testkit import Node, until
from hearth_testkit.nodes import RARE_HEARTBEATS

RANKS, SEGMENTS, SEGMENT_BYTES = 8, 48, 2 << 20
PROMPT_BYTES = SEGMENTS * SEGMENT_BYTES
BATCH_BYTES = 2 * SEGMENT_BYTES
LINK_BYTES_PER_SECOND = 60_000_000
TIMEOUT_MS = 20_000
CPU = torch.device("cpu")
PUT_PROGRAM = f"""
import sys
import hearth

keys = [bytes.fromhex(key) for key in sys.argv[2:]]
segments = [sys.stdin.buffer.read({SEGMENT_BYTES}) for _ in keys]
with hearth.Client([sys.argv[1]], layout=hearth.Layout("remote loads"), deadline_ms={TIMEOUT_MS}) as client:
    assert client.put_from(keys, segments).prefix == len(keys)
"""
"""Stores the segments of its input on the node of its first argument. The other arguments are their keys."""

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can create network namespaces")


@dataclass
class Prompt:
    keys: list[bytes]
    segments: torch.Tensor


class Rank:
    """The loader of one rank, with its own client and its own pages."""

    def __init__(self, node: Node, cleanup: ExitStack, timeout_ms: int = TIMEOUT_MS) -> None:
        self.client = cleanup.enter_context(connect(node))
        self.pages = torch.zeros((SEGMENTS + 1, SEGMENT_BYTES), dtype=torch.uint8)
        staging, stream = StagingBuffer(4 * BATCH_BYTES, CPU), CopyStream(CPU, BATCH_BYTES)
        self.loader = SegmentLoader({CacheId(): CachePages([[self.pages]], [1])}, staging, stream, timeout_ms)
        cleanup.enter_context(closing(self.loader))
        self.results: list[LoadResult] = []

    def start(self, prompt: Prompt, *, is_shared: bool = True, compute_seconds: float | None = None) -> None:
        self.pages.zero_()
        self.results.clear()
        transfer = SegmentTransfer("request", prompt.keys, [list(range(1, len(prompt.keys) + 1))], is_shared=is_shared)
        self.loader.submit([(PlannedLoad("request", [transfer], compute_seconds), [self.client])], self.results.append)

    def locate(self, own_node: Node, prompt: Prompt, **options: float) -> Event:
        """Starts a load and waits for its lookup. Its gets wait for a step of the engine, which ends when the result is set."""
        engine_step = Event()
        self.loader._stream.record_engine_event = lambda: SimpleNamespace(query=engine_step.is_set)
        lookup_count = own_node.count_lookups()
        self.start(prompt, **options)
        until(lambda: own_node.count_lookups() > lookup_count)
        return engine_step

    def wait_for_first_segment(self) -> None:
        until(lambda: self.pages[1, 0] != 0)

    def wait(self, prompt: Prompt) -> int:
        """Waits for the end of the load, verifies the segments that it reports, and returns their number."""
        until(lambda: self.results, 60)
        count = self.results[0].keys
        assert torch.equal(self.pages[1 : count + 1], prompt.segments[:count])
        return count


def connect(node: Node) -> hearth.Client:
    return hearth.Client([node.addr], layout=hearth.Layout("remote loads"), deadline_ms=TIMEOUT_MS)


def random_prompt(count: int) -> Prompt:
    return Prompt([os.urandom(32) for _ in range(count)], torch.randint(1, 255, (count, SEGMENT_BYTES), dtype=torch.uint8))


def store(node: Node, count: int = SEGMENTS) -> Prompt:
    prompt = random_prompt(count)
    with connect(node) as client:
        assert client.put_from(prompt.keys, prompt.segments).prefix == count
    return prompt


def wait_until_listed(prompt: Prompt, ranks: list[Rank]) -> None:
    for rank in ranks:
        until(lambda rank=rank: rank.client.lookup(prompt.keys, is_use=False).prefix == len(prompt.keys))


class TwoHosts:
    """The node of this host, and a source node in a network namespace. The link limits what the source sends."""

    def __init__(self, folder: Path, cleanup: ExitStack, **own_options: str | None) -> None:
        self._namespace = f"hearth-loads-{os.getpid()}"
        subnet, link = f"10.222.{os.getpid() % 250}", f"hl{os.getpid()}"
        run(f"ip netns add {self._namespace}")
        cleanup.callback(run, f"ip netns del {self._namespace}")
        run(f"ip link add {link} up mtu 9000 type veth peer name eth0 mtu 9000 netns {self._namespace}")
        cleanup.callback(run, f"ip link del {link}")
        run(f"ip address add {subnet}.1/24 dev {link}")
        run(f"ip -n {self._namespace} address add {subnet}.2/24 dev eth0")
        for device in "eth0", "lo":
            run(f"ip -n {self._namespace} link set {device} up")
        run(f"tc -n {self._namespace} qdisc add dev eth0 root tbf rate {LINK_BYTES_PER_SECOND}bps burst 256k latency 100ms")

        self.source = node_at(f"{subnet}.2", folder / "source", nvme_capacity=None, host_capacity="1GiB")
        self.source.flags[:0] = ["netns", "exec", self._namespace, str(self.source.program)]
        self.source.program = Path("ip")
        self.source.environment = os.environ | {"HEARTH_SOCKET_DIR": str(folder)}
        self.own = node_at(f"{subnet}.1", folder / "own", join=self.source.addr, **own_options)
        self.own.flags.append("--storage-only")
        for node in self.source, self.own:
            node.start()
            cleanup.callback(node.kill)
        self.prompt = self.store_on_source()

    def store_on_source(self, count: int = SEGMENTS) -> Prompt:
        """Stores a prompt from a process in the namespace, because a client puts blocks on the node of its own host."""
        prompt = random_prompt(count)
        command = ["ip", "netns", "exec", self._namespace, sys.executable, "-c", PUT_PROGRAM, self.source.addr]
        command += [key.hex() for key in prompt.keys]
        subprocess.run(command, input=prompt.segments.numpy().tobytes(), check=True)
        return prompt

    def sent_bytes(self) -> int:
        """Returns the bytes that have passed the link, with the headers of their packets."""
        (queue,) = json.loads(run(f"tc -n {self._namespace} -s -j qdisc show dev eth0"))
        return queue["bytes"]


def run(command: str) -> str:
    return subprocess.check_output(command.split(), text=True)


def node_at(address: str, data_dir: Path, **options: str | None) -> Node:
    node = Node(Path(os.environ["HEARTHD"]), data_dir, flags=["--insecure", *RARE_HEARTBEATS], **options)
    node.flags = [flag.replace("127.0.0.1", address) for flag in node.flags]
    node.addr, node.http = (each.replace("127.0.0.1", address) for each in (node.addr, node.http))
    return node


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    # The ranks share the cores of this machine.
    torch.set_num_threads(1)
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def start_hosts(tmp_path: Path, cleanup: ExitStack) -> Callable[..., tuple[TwoHosts, list[Rank]]]:
    def start(rank_count: int, timeout_ms: int = TIMEOUT_MS, **own_options: str | None) -> tuple[TwoHosts, list[Rank]]:
        hosts = TwoHosts(tmp_path, cleanup, **own_options)
        ranks = [Rank(hosts.own, cleanup, timeout_ms) for _ in range(rank_count)]
        wait_until_listed(hosts.prompt, ranks)
        return hosts, ranks

    return start


def measure_load(hosts: TwoHosts, ranks: list[Rank], prompt: Prompt, *, is_shared: bool) -> tuple[float, float]:
    """Returns the bytes on the link as a multiple of the prompt's, and the seconds of the slowest rank."""
    wait_until_listed(prompt, ranks)
    bytes_before = hosts.sent_bytes()
    for rank in ranks:
        rank.start(prompt, is_shared=is_shared)
    until(lambda: all(rank.results for rank in ranks), 60)
    assert [rank.wait(prompt) for rank in ranks] == [len(prompt.keys)] * len(ranks)
    return (hosts.sent_bytes() - bytes_before) / prompt.segments.numel(), max(rank.results[0].seconds for rank in ranks)


@needs_root
def test_a_byte_enters_a_host_once(start_hosts):
    """`-s` shows the figures. Both tiers of the local node are full."""
    hosts, ranks = start_hosts(RANKS, host_capacity="384MiB", nvme_capacity="384MiB")
    for _ in range(5):
        store(hosts.own)
    single_ratio, single_seconds = measure_load(hosts, ranks[:1], hosts.store_on_source(), is_shared=False)
    shared_ratio, shared_seconds = measure_load(hosts, ranks, hosts.prompt, is_shared=True)
    direct_ratio, _ = measure_load(hosts, ranks, hosts.store_on_source(4), is_shared=False)

    print(f"bytes: one rank {single_ratio:.2f}, all ranks {shared_ratio:.2f}, without the local node {direct_ratio:.2f}")
    print(f"seconds: one rank {single_seconds:.2f}, all ranks {shared_seconds:.2f}")
    assert shared_ratio <= 1.1
    assert direct_ratio >= RANKS / 2, "the control pulls the bytes for each rank"


@needs_root
def test_a_rank_that_ends_takes_no_bytes_from_the_others(start_hosts):
    hosts, (leaving, staying) = start_hosts(2)
    bytes_before = hosts.sent_bytes()
    leaving.start(hosts.prompt)
    staying.start(hosts.prompt)
    leaving.wait_for_first_segment()
    leaving.loader.cancel(["request"])
    assert leaving.wait(hosts.prompt) < SEGMENTS
    leaving.pages.zero_()

    assert staying.wait(hosts.prompt) == SEGMENTS
    assert hosts.sent_bytes() - bytes_before <= 1.1 * PROMPT_BYTES
    assert not leaving.pages.any(), "no page is written after the end of a load"


@needs_root
@pytest.mark.parametrize("fault", ["full", "frozen", "killed"])
def test_ranks_load_directly_if_their_node_cannot_help(start_hosts, fault: str):
    hosts, ranks = start_hosts(2, host_capacity="128MiB", nvme_capacity=None)
    if fault == "full":
        # In a last tier, copies get only half of the free memory.
        store(hosts.own)
    for rank in ranks:
        rank.start(hosts.prompt)
    ranks[0].wait_for_first_segment()
    if fault == "frozen":
        hosts.own.pause()
    elif fault == "killed":
        hosts.own.kill()
    assert [rank.wait(hosts.prompt) for rank in ranks] == [SEGMENTS] * 2


@needs_root
def test_a_load_bypasses_a_frozen_own_node_within_its_slack(start_hosts, monkeypatch: pytest.MonkeyPatch):
    hosts, (rank,) = start_hosts(1)
    new_load = Mock(wraps=Load)
    monkeypatch.setattr("hearth.engine.device.loader.Load", new_load)
    prompt = hosts.store_on_source(1)
    wait_until_listed(prompt, [rank])
    # A busy machine can exceed a short slack. A unit test of the client checks that a short one ends the wait earlier.
    engine_step = rank.locate(hosts.own, prompt, compute_seconds=60)
    hosts.own.pause()
    engine_step.set()
    assert rank.wait(prompt) == 1
    new_load.assert_called_once_with(ANY, TIMEOUT_MS, 15_000)


@needs_root
@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("change", ["moved", "evicted"])
def test_blocks_may_leave_their_node_after_the_lookup(start_hosts, change: str, *, is_shared: bool):
    hosts, (rank,) = start_hosts(1)
    prompt = hosts.store_on_source(8)
    wait_until_listed(prompt, [rank])
    engine_step = rank.locate(hosts.own, prompt, is_shared=is_shared)
    with connect(hosts.own) as client:
        client.remove(prompt.keys[5:])
        if change == "moved":
            assert client.put_from(prompt.keys[5:], prompt.segments[5:]).prefix == 3
    engine_step.set()
    assert rank.wait(prompt) == (8 if change == "moved" else 5)


@needs_root
def test_a_load_from_a_frozen_source_is_a_miss_and_the_next_one_works(start_hosts, cleanup: ExitStack):
    hosts, (rank,) = start_hosts(1, timeout_ms=1_000)
    rank.start(hosts.prompt)
    rank.wait_for_first_segment()
    hosts.source.pause()
    assert rank.wait(hosts.prompt) < SEGMENTS
    rank.pages.zero_()

    hosts.source.resume()
    patient = Rank(hosts.own, cleanup)
    # The source also has the directory, which the local node may not reach immediately.
    wait_until_listed(hosts.prompt, [patient])
    patient.start(hosts.prompt)
    assert patient.wait(hosts.prompt) == SEGMENTS
    assert not rank.pages.any(), "no page is written after the end of a load"


def test_running_loads_complete_while_any_directory_node_is_paused(tmp_path: Path, cleanup: ExitStack):
    nodes: list[Node] = []
    for index in range(5):
        flags = [f"--storage-only={str(index >= 3).lower()}", *RARE_HEARTBEATS]
        seed = nodes[0].addr if nodes else None
        # A full source would pass blocks on to the nodes that are paused.
        node = Node(Path(os.environ["HEARTHD"]), tmp_path / str(index), join=seed, nvme_capacity="2GiB", flags=flags)
        node.start()
        cleanup.callback(node.kill)
        nodes.append(node)
    rank = Rank(nodes[3], cleanup)
    receive = rank.loader._receive

    def pause_and_receive(node: Node, *arguments: object) -> None:
        """Pauses a node when the first get of a load ends, and 20 further ones have yet to start."""
        node.pause()
        rank.loader._receive = receive
        receive(*arguments)

    for number in range(20):
        # Copies of a popular prompt would reach the local node.
        if number % 3 == 0:
            prompt = store(nodes[4])
        wait_until_listed(prompt, [rank])
        paused = nodes[number % 3]
        rank.loader._receive = partial(pause_and_receive, paused)
        rank.start(prompt, is_shared=number % 3 == 2)
        assert rank.wait(prompt) == SEGMENTS
        paused.resume()
