"""A cold node on a FUSE mount of SeaweedFS, as docs/operations/remote-storage.md sets it up."""

import signal
import statistics
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event, Thread

import numpy as np
import pytest

import hearth
from hearth_testkit import Node, free_ports, until
from hearth_testkit.nodes import RARE_HEARTBEATS

BLOCKS, BLOCK_BYTES = 4, 1 << 20
WARM_PROMPTS = 60
"""The prompts that fit on the disk of the other node, beside the space that it keeps free."""


class Site:
    """A file server, a cold node on a mount of it, and another node with a client."""

    def __init__(self, hearthd: Path, folder: Path, cleanup: ExitStack) -> None:
        self._hearthd = hearthd
        self.folder = folder
        self._cleanup = cleanup
        names = [f"{role}.{port}" for role in ("master", "volume", "filer") for port in ("port", "port.grpc")]
        self._ports = dict(zip(names, free_ports(len(names)), strict=True))
        flags = [f"-{name}={port}" for name, port in self._ports.items()]
        sizes = ["-master.volumeSizeLimitMB=512", "-volume.max=64"]
        self._server_arguments = ["server", "-filer", "-ip=127.0.0.1", f"-dir={folder}", *sizes, *flags]
        # A node cannot exit while it waits for the file system, so the server ends last.
        self._server_cleanup = cleanup.enter_context(ExitStack())
        self.start_server()

        self.warm = Node(hearthd, folder / "warm", host_capacity="128MiB", flags=RARE_HEARTBEATS)
        self.warm.start()
        cleanup.callback(self.warm.kill)
        self.client = cleanup.enter_context(hearth.Client([self.warm.addr], layout=hearth.Layout("cold"), deadline_ms=20_000))

    def start_server(self) -> None:
        self.server = self._start_weed(self._server_cleanup, *self._server_arguments)

    def mount(self, name: str) -> Path:
        """Mounts the file system as a further host would, with caches of its own."""
        path = self.folder / name
        path.mkdir()
        filer = f"127.0.0.1:{self._ports['filer.port']}.{self._ports['filer.port.grpc']}"
        self._cleanup.callback(subprocess.run, ["fusermount", "-uz", path], check=False)
        self._start_weed(
            self._cleanup, "mount", f"-filer={filer}", f"-dir={path}", f"-cacheDir={path}-cache", "-cacheCapacityMB=0"
        )
        until(path.is_mount, 120)
        return path

    def cold_node(self, mount: Path) -> Node:
        flags = ["--cold", "--name=cold", *RARE_HEARTBEATS]
        node = Node(self._hearthd, mount / "hearth", join=self.warm.addr, nvme_capacity="1GiB", flags=flags)
        node.log = self.folder / f"cold-{node.data_port}.log"
        self._cleanup.callback(node.kill)
        return node

    def put(self, number: int) -> None:
        assert self.client.put_from(keys_of(number), content_of(number), durable=True).prefix == BLOCKS

    def tiers(self, number: int) -> set[str]:
        """Returns where the blocks of a prompt are, without using them."""
        return set(self.client.lookup(keys_of(number), is_use=False).statuses)

    def read(self, number: int) -> float:
        """Reads and verifies a prompt. Returns the seconds of the read."""
        blocks = np.ones((BLOCKS, BLOCK_BYTES), np.uint8)
        began = time.monotonic()
        assert self.client.get_into(keys_of(number), blocks).prefix == BLOCKS, number
        seconds = time.monotonic() - began
        assert np.array_equal(blocks, content_of(number))
        return seconds

    @contextmanager
    def server_running_for(self, share: float) -> Iterator[None]:
        """Suspends the file server except for a share of the time."""
        has_ended = Event()

        def throttle() -> None:
            while not has_ended.wait(0.1 * (1 - share)):
                if share:
                    self.server.send_signal(signal.SIGCONT)
                    time.sleep(0.1 * share)
                    self.server.send_signal(signal.SIGSTOP)

        self.server.send_signal(signal.SIGSTOP)
        thread = Thread(target=throttle)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()
            self.server.send_signal(signal.SIGCONT)

    def put_and_read(self, first_number: int) -> float:
        """Replaces all prompts of the other node, and checks that it has the new ones. Returns the median seconds of a read."""
        numbers = range(first_number, first_number + WARM_PROMPTS)
        for number in numbers:
            self.put(number)
        return statistics.median(self.read(number) for number in numbers)

    def _start_weed(self, cleanup: ExitStack, *arguments: str) -> subprocess.Popen:
        with (self.folder / "weed.log").open("ab") as log:
            process = subprocess.Popen(["weed", f"-logdir={self.folder}", *arguments], stdout=log, stderr=log, cwd=self.folder)
        cleanup.callback(process.wait)
        cleanup.callback(process.kill)
        return process


def has_failed_drive(node: Node) -> bool:
    return any("completes no transfers" in facts for facts in node.findings().values())


def keys_of(number: int) -> list[bytes]:
    return [f"{number:016}{index:016}".encode() for index in range(BLOCKS)]


def content_of(number: int) -> np.ndarray:
    return np.random.default_rng(number).integers(0, 256, (BLOCKS, BLOCK_BYTES), np.uint8)


@pytest.fixture
def site(hearthd: Path, tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as cleanup:
        yield Site(hearthd, tmp_path, cleanup)


@pytest.fixture
def cold(site: Site) -> Node:
    """A cold node to which the oldest of 80 prompts have moved."""
    node = site.cold_node(site.mount("first"))
    node.data_dir.mkdir()
    node.start()
    for number in range(80):
        site.put(number)
        # The file system is slower than this client, and blocks that cannot move in time are evicted.
        until(lambda count=number + 1: sum(site.tiers(each) != {"remote"} for each in range(count)) <= WARM_PROMPTS + 2, 60)
    return node


def test_another_host_takes_over_the_blocks_but_no_second_node_starts_beside_the_first(site: Site, cold: Node):
    second = site.cold_node(cold.data_dir.parent)
    with pytest.raises(AssertionError, match="another"):
        second.start()

    cold.kill()
    site.cold_node(site.mount("second")).start()
    until(lambda: site.tiers(0) == {"remote"})
    site.read(0)
    until(lambda: site.tiers(0) <= {"host", "nvme"})
    for number in range(1, 10):
        site.read(number)


def test_a_slow_or_frozen_file_server_costs_the_other_node_no_hits(site: Site, cold: Node):
    """`-s` shows the times of the loads from the other node."""
    seconds: dict[str, list[float]] = {"as usual": [], "ten times slower": [], "frozen": []}
    for first_number in range(1_000, 6_000, 1_000):
        seconds["as usual"].append(site.put_and_read(first_number))
        with site.server_running_for(0.1):
            seconds["ten times slower"].append(site.put_and_read(first_number + 100))
        with site.server_running_for(0):
            seconds["frozen"].append(site.put_and_read(first_number + 200))
    print({name: f"{1_000 * statistics.median(times):.1f} ms" for name, times in seconds.items()})


def test_a_frozen_file_server_costs_only_its_own_blocks_until_it_returns(site: Site, cold: Node):
    with site.server_running_for(0):
        site.put_and_read(100)
        until(lambda: site.client.get_into(keys_of(1), content_of(1), deadline_ms=500).statuses[0] == "not_stored", 60)
        until(lambda: has_failed_drive(site.warm), 60)
    # The client pauses its calls to a node that has not answered.
    until(lambda: site.client.get_into(keys_of(0), content_of(0)).prefix == BLOCKS, 60)
    site.read(0)
    until(lambda: not has_failed_drive(cold), 60)


def test_the_blocks_return_with_a_killed_file_server(site: Site, cold: Node):
    site.server.kill()
    site.server.wait()
    # Reads find the failure, and so does the node's probe.
    until(lambda: site.client.get_into(keys_of(10), content_of(10), deadline_ms=500).statuses[0] == "not_stored", 120)
    until(lambda: "blocks are hidden" in site.warm.findings().get("cold_blocks_lost", ""), 60)

    site.start_server()
    until(lambda: site.client.get_into(keys_of(0), content_of(0)).prefix == BLOCKS, 180)
    for number in range(10):
        site.read(number)
    until(lambda: "cold_blocks_lost" not in site.warm.findings(), 60)


def test_a_node_whose_mount_is_missing_creates_nothing(hearthd: Path, tmp_path: Path):
    result = subprocess.run([hearthd, "--cold", f"--data-dir={tmp_path}/hearth"], capture_output=True, text=True, check=False)
    assert result.returncode != 0 and "mount the file system" in result.stderr
    assert not list(tmp_path.iterdir())
