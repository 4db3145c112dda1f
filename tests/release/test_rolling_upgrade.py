"""Rolling upgrades under load: from the previous release, and to a build with newer frames and commands (INV-WIRE)."""

import os
import socket
import struct
import subprocess
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import load
from programs import TIMEOUT_SECONDS, Build

from hearth_testkit import Node, until

REPLICAS = 2
HITS_PER_STEP = 5
"""Rounds without a miss that each client must complete after each stop and each start of a node."""
REPLICATED_HASHES = [key.hex() for key in load.REPLICATED_KEYS]
ROUTER_RESPONSE = "no worker is registered"
"""The router's error for a lookup in a cluster without engines, which shows that the call was allowed."""


class TrafficClient:
    """A process of `load.py`."""

    def __init__(self, build: Build, addresses: list[str], output: Path) -> None:
        self._output = output
        command = [build.python, load.__file__, *addresses]
        with output.open("wb") as file:
            environment = os.environ | build.variables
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

    def __init__(self, release: Build, folder: Path, *, has_tls: bool) -> None:
        self.release = release
        self.folder = folder
        self.directory_nodes = [release.create_node(folder, f"directory-{number}") for number in range(3)]
        self.storage_node = release.create_node(folder, "storage")
        self.nodes = [*self.directory_nodes, self.storage_node]
        self.clients: list[TrafficClient] = []

        self.join_flag = "--join=" + ",".join(node.addr for node in self.directory_nodes)
        for node in self.nodes:
            # The default would replace leaders that are only slow, as they are in an emulator.
            node.flags += [self.join_flag, "--election-timeout-ms=1000"]
        for node in self.directory_nodes:
            node.flags.append("--expect=3")
        self.storage_node.flags.append("--storage-only=true")

        self.operator = release
        self.users = [release]
        """The programs of each namespace that has clients."""
        if has_tls:
            certificates = folder / "certificates"
            release.issue_certificates(certificates, ["team-a"])
            self.operator = release.with_certificate(certificates / "operator")
            self.users = [release.with_certificate(certificates / name) for name in ("default", "team-a")]
            for node in self.nodes:
                node.use_tls(certificates / "node")

    def start(self) -> None:
        """Forms the cluster, and gives it a policy and a tenant. Each user pins a chain with replicas."""
        self.release.start_all(self.nodes)
        addr_flag = self.nodes[0].addr_flag
        self.operator.cli(addr_flag, "policy", "set", f"--replicas={REPLICAS}")
        self.operator.cli(addr_flag, "namespace", "put", "team-a", "--quota=1GiB", "--pin-quota=1MiB", "--priority=60")

        chain = self.folder / "chain"
        chain.write_bytes(b"".join(load.content_of(key) for key in load.REPLICATED_KEYS))
        hash_flags = [f"--hash={prefix_hash}" for prefix_hash in REPLICATED_HASHES]
        for user in self.users:
            user.cli(addr_flag, "put", chain, f"--block-bytes={load.BLOCK_BYTES}", *hash_flags)
        self.wait_for_replicas()
        for user in self.users:
            user.cli(addr_flag, "pin", *REPLICATED_HASHES)

    def start_clients(self) -> None:
        """Starts two clients for each user: one prefers the storage node and shared memory, one a directory node and TCP."""
        addresses = [node.addr for node in self.nodes]
        for index, user in enumerate(self.users):
            self.clients.append(TrafficClient(user, addresses[::-1], self.folder / f"shm-{index}.rounds"))
            without_shm = user.with_variables({"HEARTH_SOCKET_DIR": "off"})
            self.clients.append(TrafficClient(without_shm, addresses, self.folder / f"tcp-{index}.rounds"))
        self.wait_for_hits()

    def finish_clients(self) -> None:
        """Checks that the clients still work, and that they find every chain that they have stored."""
        self.wait_for_hits()
        for client in self.clients:
            client.finish()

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
        node = self.nodes[0]
        until(lambda: all(user.count_replicas(node, *REPLICATED_HASHES) >= REPLICAS for user in self.users), TIMEOUT_SECONDS)

    def finalized_version(self, node: Node) -> int:
        """Returns the command version of the cluster, as `node` knows it."""
        return self.operator.cli(node.addr_flag, "policy", "show")["finalized_version"]

    def metadata(self, node: Node) -> dict[str, Any]:
        """Returns what an upgrade must not change, as `node` knows it."""
        members = self.operator.cli(node.addr_flag, "nodes")["nodes"]
        namespaces = self.operator.cli(node.addr_flag, "namespace", "list")["namespaces"]
        for namespace in namespaces:
            # The usage is no metadata: it changes with every put.
            namespace.pop("usage", None)
        return {
            "members": [(member["node_id"], member["name"]) for member in members],
            "namespaces": namespaces,
            "pins": [pin for user in self.users for pin in user.cli(node.addr_flag, "pins")["pins"]],
        }

    def kill(self) -> None:
        for client in self.clients:
            client.process.kill()
            client.process.wait()
        for node in self.nodes:
            node.kill()


@contextmanager
def running_cluster(release: Build, folder: Path, *, has_tls: bool) -> Iterator[Cluster]:
    cluster = Cluster(release, folder, has_tls=has_tls)
    try:
        cluster.start()
        cluster.start_clients()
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


def look_up_prompt(cluster: Cluster, release: Build, role: str) -> str:
    """Returns the error of a lookup with a certificate of this role."""
    authority = cluster.folder / "certificates"
    if not (authority / role).exists():
        release.cli("certs", "issue", f"--authority={authority}", role, authority / role)
    caller = release.with_certificate(authority / role)
    return caller.run_cli(cluster.nodes[0].addr_flag, "lookup", "--model=m", "--tokens=1,2,3").stderr


def test_the_previous_release_is_upgraded_while_its_clients_use_it(previous_release: Build, release: Build, tmp_path: Path):
    with running_cluster(previous_release, tmp_path, has_tls=True) as cluster:
        first = cluster.nodes[0]
        metadata = cluster.metadata(first)
        assert len(metadata["pins"]) == 2 and len(metadata["namespaces"]) == 2

        # Before the finalization, an operator may return, also after all nodes have run the new build.
        for build in (release, previous_release, release):
            for node in cluster.nodes:
                cluster.restart_node(node, build)
            assert cluster.metadata(first) == metadata

        # Gateways keep their old role until the finalization. The operator's lookup waits for the election of a router.
        until(lambda: ROUTER_RESPONSE in look_up_prompt(cluster, release, "operator"), TIMEOUT_SECONDS)
        assert ROUTER_RESPONSE in look_up_prompt(cluster, release, "reader")
        assert ROUTER_RESPONSE in look_up_prompt(cluster, release, "router")
        cluster.operator.cli(first.addr_flag, "upgrade", "finalize")
        assert "use one with the role router" in look_up_prompt(cluster, release, "reader")
        for node in cluster.nodes:
            assert cluster.metadata(node) == metadata
        cluster.finish_clients()

        new_tenant = release.with_certificate(tmp_path / "certificates/team-a")
        new_tenant.cli(first.addr_flag, "get", "--out", tmp_path / "copy", *REPLICATED_HASHES)
        assert (tmp_path / "copy").read_bytes() == (tmp_path / "chain").read_bytes()


def test_newer_frames_and_commands_are_used_only_where_all_know_them(release: Build, next_release: Build, tmp_path: Path):
    with running_cluster(release, tmp_path, has_tls=False) as cluster:
        first = cluster.nodes[0]
        old_version = cluster.finalized_version(first)
        metadata = cluster.metadata(first)
        assert len(metadata["pins"]) == 1 and len(metadata["namespaces"]) == 2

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
        cluster.finish_clients()
