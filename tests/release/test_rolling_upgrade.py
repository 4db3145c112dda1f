"""A rolling upgrade under load, from a release to a build with newer versions of frames and commands (INV-WIRE)."""

import json
import os
import socket
import struct
import subprocess
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import load
import pytest
from programs import TIMEOUT_SECONDS, Build

from hearth_testkit import Node, until

REPLICAS = 2
HITS_PER_STEP = 5
"""Rounds without a miss that each client must complete after each stop and each start of a node."""
REPLICATED_HASHES = [key.hex() for key in load.REPLICATED_KEYS]


class LoadClient:
    """A process of `load.py`."""

    def __init__(self, build: Build, addresses: list[str], output: Path, variables: dict[str, str]) -> None:
        self._output = output
        command = [build.python, load.__file__, *addresses]
        with output.open("wb") as file:
            environment = os.environ | build.variables | variables
            self.process = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=file)

    def wait_for_hits(self) -> None:
        """Waits until the client has completed further rounds without a miss."""
        wanted_count = self._count_hits() + HITS_PER_STEP
        until(lambda: self._count_hits() >= wanted_count, TIMEOUT_SECONDS)

    def finish(self) -> None:
        """Ends the load, and waits until the client has found all blocks that it has stored."""
        self.process.stdin.close()
        assert self.process.wait(TIMEOUT_SECONDS) == 0

    def _count_hits(self) -> int:
        assert self.process.poll() is None, "a client has failed; its message is in the captured output"
        return self._output.read_text().count("hit")


class Cluster:
    """Three directory nodes and a storage node. The operator's commands and the clients always remain those of the release."""

    def __init__(self, release: Build, folder: Path) -> None:
        self.release = release
        self.folder = folder
        self.directory_nodes = [release.create_node(folder, f"directory-{number}") for number in range(3)]
        self.storage_node = release.create_node(folder, "storage")
        self.nodes = [*self.directory_nodes, self.storage_node]
        self.clients: list[LoadClient] = []

        self.join_flag = "--join=" + ",".join(node.addr for node in self.directory_nodes)
        for node in self.nodes:
            # The default would replace leaders that are only slow, as they are in an emulator.
            node.flags += [self.join_flag, "--election-timeout-ms=1000"]
        for node in self.directory_nodes:
            node.flags.append("--expect=3")
        self.storage_node.flags.append("--storage-only=true")

    def start(self) -> None:
        """Forms the cluster, and gives it a policy, a namespace and a pinned chain with replicas."""
        for node in self.nodes:
            self.release.begin(node)
        for node in self.nodes:
            node.wait()

        addr_flag = self.nodes[0].addr_flag
        self.release.cli(addr_flag, "policy", "set", f"--replicas={REPLICAS}")
        self.release.cli(addr_flag, "namespace", "put", "team-a", "--quota=1GiB", "--priority=60")
        chain = self.folder / "chain"
        chain.write_bytes(b"".join(load.content_of(key) for key in load.REPLICATED_KEYS))
        hash_flags = [f"--hash={prefix_hash}" for prefix_hash in REPLICATED_HASHES]
        self.release.cli(addr_flag, "put", chain, f"--block-bytes={load.BLOCK_BYTES}", *hash_flags)
        self.wait_for_replicas()
        self.release.cli(addr_flag, "pin", *REPLICATED_HASHES)

    def start_clients(self) -> None:
        """Starts a client that uses shared memory and prefers the storage node, and one that uses TCP and a directory node."""
        addresses = [node.addr for node in self.nodes]
        self.clients.append(LoadClient(self.release, addresses[::-1], self.folder / "shm.rounds", {}))
        self.clients.append(LoadClient(self.release, addresses, self.folder / "tcp.rounds", {"HEARTH_SOCKET_DIR": "off"}))
        self.wait_for_hits()

    def stop_node(self, node: Node) -> None:
        """Stops a node, and checks that the clients store and load blocks without it."""
        node.stop()
        self.wait_for_hits()

    def start_node(self, node: Node, build: Build) -> None:
        """Starts a node, and waits until the next one may be stopped."""
        build.start(node)
        self.wait_for_replicas()
        self.wait_for_hits()

    def restart_node(self, node: Node, build: Build) -> None:
        self.stop_node(node)
        self.start_node(node, build)

    def wait_for_hits(self) -> None:
        for client in self.clients:
            client.wait_for_hits()

    def wait_for_replicas(self) -> None:
        """Waits until the directory lists each block of the replicated chain on the disks of enough nodes."""
        until(lambda: self._count_replicas() >= REPLICAS, TIMEOUT_SECONDS)

    def finalized_version(self, node: Node) -> int:
        """Returns the command version of the cluster, as `node` knows it."""
        return self.release.cli(node.addr_flag, "policy", "show")["finalized_version"]

    def metadata(self, node: Node) -> dict[str, Any]:
        """Returns what an upgrade must not change, as `node` knows it."""
        members = self.release.cli(node.addr_flag, "nodes")["nodes"]
        return {
            "members": [(member["node_id"], member["name"]) for member in members],
            "namespaces": self.release.cli(node.addr_flag, "namespace", "list")["namespaces"],
            "pins": self.release.cli(node.addr_flag, "pins")["pins"],
        }

    def kill(self) -> None:
        for client in self.clients:
            client.process.kill()
            client.process.wait()
        for node in self.nodes:
            node.kill()

    def _count_replicas(self) -> int:
        """Returns the number of disks that have the least replicated block of the replicated chain."""
        located = self.release.run_cli(self.nodes[0].addr_flag, "locate", "--linearizable", *REPLICATED_HASHES)
        # The command fails while a block has no replica.
        if located.returncode != 0:
            return 0
        counts = []
        for block in json.loads(located.stdout)["blocks"]:
            counts.append(sum(replica["tier"] == "nvme" for replica in block["replicas"]))
        return min(counts)


@pytest.fixture
def cluster(release: Build, tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(release, tmp_path)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.kill()


def newest_frame_version(node: Node) -> int:
    """Offers a node all versions of the block protocol, and returns its choice (docs/internals/wire-protocol.md)."""
    hello = struct.pack("<HH16x", 1, 0xFFFF)
    header = struct.pack("<4sHBxQIII", b"HRTF", 1, 1, 0, len(hello), 0, zlib.crc32(hello))
    with socket.create_connection(("127.0.0.1", node.data_port), TIMEOUT_SECONDS) as connection:
        connection.sendall(header + struct.pack("<I", zlib.crc32(header)) + hello)
        answer = connection.makefile("rb").read(34)
    kind, version = struct.unpack("<6xB25xH", answer)
    assert kind == 2, "the answer is no HelloAck"
    return version


def assert_refused(result: subprocess.CompletedProcess[str], text: str) -> None:
    assert result.returncode != 0 and text in result.stderr, result


def check_mixed_cluster(cluster: Cluster, next_release: Build) -> None:
    """Upgrades the storage node and one directory node, checks how old and new builds treat each other, and returns."""
    upgraded, old = cluster.directory_nodes[:2]
    cluster.restart_node(cluster.storage_node, next_release)
    cluster.restart_node(upgraded, next_release)
    assert newest_frame_version(upgraded) > newest_frame_version(old)

    # A newer client stores a block on an old node.
    (block,) = next_release.cli(old.addr_flag, "put", __file__)["blocks"]
    next_release.cli(old.addr_flag, "get", block["hash"], "--out", cluster.folder / "copy")
    assert (cluster.folder / "copy").read_bytes() == Path(__file__).read_bytes()

    # In the next release, a change of the policy has the new version. In the log, it would stop the old nodes.
    assert_refused(cluster.release.run_cli(upgraded.addr_flag, "policy", "set", "--ramp=9"), "upgrade these nodes")

    # The release reads the folders that the next release has written.
    cluster.restart_node(upgraded, cluster.release)
    cluster.restart_node(cluster.storage_node, cluster.release)


def check_release_is_refused(cluster: Cluster, next_release: Build) -> None:
    """Checks that the release can neither use the folder of a member nor join, and that the members are unharmed."""
    for node in (cluster.directory_nodes[0], cluster.storage_node):
        cluster.stop_node(node)
        assert "newer build" in cluster.release.start_refused(node)
        cluster.start_node(node, next_release)

    newcomer = cluster.release.create_node(cluster.folder, "newcomer")
    newcomer.flags.append(cluster.join_flag)
    try:
        assert "newer build" in cluster.release.start_refused(newcomer)
    finally:
        newcomer.kill()


def test_a_cluster_is_upgraded_while_old_clients_use_it(cluster: Cluster, release: Build, next_release: Build):
    first = cluster.nodes[0]
    old_version = cluster.finalized_version(first)
    metadata = cluster.metadata(first)
    assert len(metadata["pins"]) == 1 and len(metadata["namespaces"]) == 2
    cluster.start_clients()

    check_mixed_cluster(cluster, next_release)

    for node in cluster.nodes:
        refusal = release.run_cli(first.addr_flag, "upgrade", "finalize", f"--version={old_version + 1}")
        assert_refused(refusal, f"{node.data_dir.name} (knows {old_version})")
        cluster.restart_node(node, next_release)
        assert cluster.finalized_version(node) == old_version

    new_version = release.cli(first.addr_flag, "upgrade", "finalize")["version"]
    assert new_version > old_version
    until(lambda: all(cluster.finalized_version(node) == new_version for node in cluster.nodes), TIMEOUT_SECONDS)

    # The finalization alone excludes the release: no command of the new version is in the log yet.
    check_release_is_refused(cluster, next_release)
    release.cli(first.addr_flag, "policy", "set", "--ramp=9")

    for node in cluster.nodes:
        assert cluster.metadata(node) == metadata
    cluster.wait_for_hits()
    for client in cluster.clients:
        client.finish()
