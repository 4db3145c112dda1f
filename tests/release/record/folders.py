"""`folders.tar.gz`: the data folders of two nodes, whose Raft logs have many kinds of commands.

Later changes may add to the contents, if `test_golden.py` expects the additions only from later releases.
"""

import hashlib
import json
import urllib.request
from dataclasses import dataclass
from pathlib import Path

from programs import DEADLINE_MS, Build

import hearth
from hearth.client import AdapterClient
from hearth_testkit import Node

LAYOUT = hearth.Layout("golden", "r1", "bf16", 16, (1, 2), (2, 3), (4, 2, 16, 8), "page_first")
PART_COUNT = 2
ENGINE = {"instance_id": "a", "model_name": "golden", "block_size": 16, "endpoint": "tcp://127.0.0.1:1"}


@dataclass(frozen=True)
class Block:
    """A block that the folders contain. It is the last part of a segment, so that its key also depends on the parts."""

    key: bytes
    content: bytes


def noise(size_bytes: int) -> bytes:
    """Returns bytes that cannot be compressed."""
    return hashlib.shake_128(str(size_bytes).encode()).digest(size_bytes)


# The directory node compresses blocks, and the storage node does not.
COMPRESSED = Block(b"compressed", b"keys and values " * 10_000 + noise(1_000))
INCOMPRESSIBLE = Block(b"incompressible", noise(5_000))
UNCOMPRESSED = Block(b"uncompressed", noise(4_096))
BEFORE_CRASH = Block(b"before a crash", noise(100))
BLOCKS = [COMPRESSED, INCOMPRESSIBLE, UNCOMPRESSED, BEFORE_CRASH]
PURGED = Block(b"purged block", noise(200))


def connect(node: Node) -> AdapterClient:
    """Returns a client for the blocks of the folders."""
    return AdapterClient(node.addr, layout=LAYOUT, deadline_ms=DEADLINE_MS).with_parts(PART_COUNT, PART_COUNT - 1)


def put(node: Node, block: Block) -> None:
    with connect(node) as client:
        assert all(client.put_from([block.key], [block.content], priority=80, durable=True))


def write_metadata(build: Build, directory: Node) -> None:
    """Runs the commands of an operator and an engine, so that the Raft logs have many kinds of commands."""
    commands = [
        "policy set --transfer-rate=1GiB --ramp=7",
        "namespace put team-a --quota=3GiB --pin-quota=1GiB --priority=60 --ttl=90 --replicas=2",
        "namespace put deleted",
        "namespace delete deleted --wait-for-zeros",
        "node drain storage",
        "node undrain storage",
    ]
    for command in commands:
        build.cli(directory.addr_flag, *command.split())

    headers = {"content-type": "application/json"}
    urllib.request.urlopen(
        urllib.request.Request(f"http://{directory.http}/register", json.dumps(ENGINE).encode(), headers)
    ).close()
    with connect(directory) as client:
        layout = {"models": ["golden"], "kind": "test", "model_tag": LAYOUT.id[:4].hex(), "epoch": 1, "block_tokens": 16}
        assert client.report_engine({"process": "1", "models": ["golden"], "layout": layout, "traits": "{}"})
        build.cli(directory.addr_flag, "purge", "--wait-for-zeros", "--model=golden")
        assert all(client.pin([COMPRESSED.key], ttl_ms=3_600_000))
        assert client.claim([b"claimed block"], b"an engine", ttl_ms=60_000).statuses == ["claimed"]


def write_folders(build: Build, folder: Path) -> None:
    """Leaves the data folders `directory` and `storage` of a small cluster in `folder`."""
    # The folders record these addresses, and a restored node calls them. No test listens there.
    directory = build.create_node(folder, "directory", [7500, 7501, 7502])
    storage = build.create_node(folder, "storage", [7510, 7511, 7512])
    directory.flags += ["--cluster-name=golden", "--compression=lz4"]
    storage.flags += [f"--join={directory.addr}", "--storage-only=true", "--zone=b"]
    try:
        build.start(directory)
        build.start(storage)
        # The later blocks have the purged layout too, so a build that repeats the purge loses them.
        put(directory, PURGED)
        build.cli(directory.addr_flag, "purge", "--wait-for-zeros", f"--layout={LAYOUT.id.hex()}")
        put(directory, COMPRESSED)
        put(directory, INCOMPRESSIBLE)
        write_metadata(build, directory)
        put(storage, UNCOMPRESSED)

        # At a start, RocksDB moves its data to tables. What follows is only in its write-ahead logs.
        for node in (storage, directory):
            node.stop()
            build.start(node)
        put(directory, BEFORE_CRASH)
    finally:
        storage.kill()
        directory.kill()
