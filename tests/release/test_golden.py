"""Nodes continue with the data folders in `folders.tar.gz` of each release. If a test fails, correct the code."""

import json
import shutil
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from programs import TIMEOUT_SECONDS, Build
from record.archive import unpack
from record.folders import BLOCKS, ENGINE, PURGED, connect

from hearth_testkit import Node, until

TEAM_A = {
    "namespace_id": 1,
    "name": "team-a",
    "quota_bytes": 3 << 30,
    "pin_quota_bytes": 1 << 30,
    "default_priority": 60,
    "default_duration_ms": 90_000,
    "replicas": 2,
}


@pytest.fixture
def nodes(release: Build, golden: Path, tmp_path: Path) -> Iterator[tuple[Node, Node]]:
    """The directory node and the storage node of the golden folders, with new addresses. They do not run yet."""
    unpack(golden / "folders.tar.gz", tmp_path)
    directory = release.create_node(tmp_path, "directory")
    storage = release.create_node(tmp_path, "storage")
    storage.flags += [f"--join={directory.addr}", "--storage-only=true"]
    yield directory, storage
    storage.kill()
    directory.kill()


def assert_has_metadata(build: Build, node: Node) -> None:
    """Checks what `record/folders.py` has entered, except for its pin, which has expired by now."""
    default, team_a = build.cli(node.addr_flag, "namespace", "list")["namespaces"]
    assert default["name"] == "default"
    assert {name: team_a[name] for name in TEAM_A} == TEAM_A

    policy = build.cli(node.addr_flag, "policy", "show")
    assert (policy["transfer_bytes_per_second"], policy["ramp_ms"]) == (1 << 30, 7_000)


def registered_engines(node: Node) -> list[str]:
    """Returns the names of the engines that the router follows, which are none until a node has become the router."""
    try:
        with urllib.request.urlopen(f"http://{node.http}/workers", timeout=TIMEOUT_SECONDS) as response:
            return [worker["instance_id"] for worker in json.load(response)]
    except OSError:
        return []


def test_nodes_continue_with_the_data_folders_of_a_release(release: Build, nodes: tuple[Node, Node]):
    directory, storage = nodes
    for node in nodes:
        release.start(node)

    # A node that cannot read its metadata would have joined again, with another id.
    members = release.cli(directory.addr_flag, "nodes")["nodes"]
    assert [(member["node_id"], member["name"]) for member in members] == [(1, "directory"), (2, "storage")]
    assert_has_metadata(release, directory)
    assert_has_metadata(release, storage)
    until(lambda: registered_engines(directory) == [ENGINE["instance_id"]], TIMEOUT_SECONDS)

    # The client derives the keys itself, so a changed layout id or block key is a miss here.
    keys = [block.key for block in BLOCKS]
    buffers = [bytearray(len(block.content)) for block in BLOCKS]
    with connect(directory) as client:
        until(lambda: all(client.exists(keys)), TIMEOUT_SECONDS)
        assert all(client.get_into(keys, buffers))
        assert client.exists([PURGED.key]) == [False]
    assert buffers == [block.content for block in BLOCKS]


def test_the_backup_of_a_release_is_restored(release: Build, nodes: tuple[Node, Node]):
    directory, _ = nodes
    # A backup has only `identity.json` and `meta` (docs/operations/maintenance.md). The guide of 0.1.0 lets the only
    # voter start without `hearth recover`.
    shutil.rmtree(directory.data_dir / "blocks")
    (directory.data_dir / "purged.json").unlink()

    release.start(directory)
    assert_has_metadata(release, directory)
