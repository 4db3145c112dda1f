"""The cluster in `cluster.tar.gz` of each release loses nothing in an upgrade (INV-UPGRADE)."""

import json
import mmap
import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from programs import TIMEOUT_SECONDS, Build
from record.archive import unpack
from record.cluster import Chain, Cluster

from hearth_testkit import until

NOT_FOUND = 3
"""The exit status of `hearth get` for a miss."""


class GoldenCluster(Cluster):
    """A recorded cluster. Its programs have the time of the recording, so that no pin has expired."""

    def __init__(self, build: Build, golden: Path, folder: Path) -> None:
        unpack(golden / "cluster.tar.gz", folder)
        self.folder = folder
        self.recorded = json.loads((folder / "contents.json").read_text())
        self.chains = {name: Chain(**fields) for name, fields in self.recorded["chains"].items()}
        super().__init__(build.with_variables(clock_variables(self.recorded["recorded_at_s"] + 3_600)), folder)

    def assert_served(self, name: str) -> None:
        chain = self.chains[name]
        self.wait_for_replicas(chain)
        self.client(chain.namespace).cli(self.nodes[0].addr_flag, "get", "--out", self.folder / "copy", *chain.arguments)
        assert (self.folder / "copy").read_bytes() == chain.content, name

    def is_on_a_drive(self, name: str) -> bool:
        """Whether a slab has the bytes of any block of a chain."""
        for slab in self.folder.rglob("*.slab"):
            for region in data_regions(slab):
                if any(prefix_hash.encode() * 2 in region for prefix_hash in self.chains[name].hashes):
                    return True
        return False

    def wait_for_purges(self) -> None:
        operator = self.client("operator")
        until(lambda: operator.run_cli(self.nodes[0].addr_flag, "purge", "--status").returncode == 0, TIMEOUT_SECONDS)


def data_regions(path: Path) -> Iterator[bytes]:
    """Yields the parts of a file between its holes."""
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as content:
        end = 0
        while True:
            try:
                start = file.seek(end, os.SEEK_DATA)
            except OSError:
                return
            end = file.seek(start, os.SEEK_HOLE)
            yield content[start:end]


def clock_variables(now_s: int) -> dict[str, str]:
    """Returns the variables with which libfaketime sets the time of day of a process."""
    if "QEMU_LD_PREFIX" in os.environ:
        pytest.skip("libfaketime is not installed for the emulated architecture")
    library = next(Path("/usr").glob("lib*/**/libfaketime.so.1"), None)
    assert library is not None, "install libfaketime"
    offset = f"{now_s - int(time.time()):+}"
    return {"LD_PRELOAD": str(library), "FAKETIME": offset, "FAKETIME_DONT_FAKE_MONOTONIC": "1", "FAKETIME_DISABLE_SHM": "1"}


def assert_contains(actual: object, recorded: object) -> None:
    """Checks that a document of `hearth` has what it had at the recording. A later release may add fields."""
    if isinstance(recorded, dict):
        for name, value in recorded.items():
            assert_contains(actual[name], value)
    elif isinstance(recorded, list):
        for actual_item, recorded_item in zip(actual, recorded, strict=True):
            assert_contains(actual_item, recorded_item)
    else:
        assert actual == recorded


@pytest.fixture
def cluster(release: Build, golden: Path, tmp_path: Path) -> Iterator[GoldenCluster]:
    cluster = GoldenCluster(release, golden, tmp_path)
    yield cluster
    cluster.kill()


def test_blocks_pins_tenants_and_purges_remain(cluster: GoldenCluster):
    assert cluster.is_on_a_drive("purged while its node is down")
    # The second start reads what the first one has written.
    for _ in range(2):
        cluster.build.start_all(cluster.nodes)
        cluster.wait_for_purges()
        for name, chain in cluster.chains.items():
            if chain.is_purged:
                assert not cluster.is_on_a_drive(name), name
            else:
                cluster.assert_served(name)

        metadata = cluster.metadata()
        assert_contains(metadata, {name: cluster.recorded[name] for name in metadata})
        assert "blocks_discarded" not in json.dumps(cluster.operate("status")["findings"])
        cluster.kill()


def test_the_purge_of_a_model_erases_its_earlier_blocks_and_no_others(cluster: GoldenCluster):
    cluster.build.start_all(cluster.nodes)
    purges = {"model-a in default": "--model=model-a", "model-a in team-a": "--all-models --namespace=team-a"}
    for name, flags in purges.items():
        cluster.assert_served(name)
        assert cluster.is_on_a_drive(name)
        cluster.operate(f"purge --wait-for-zeros {flags}")

        chain = cluster.chains[name]
        assert (
            cluster.client(chain.namespace).run_cli(cluster.nodes[0].addr_flag, "get", *chain.arguments).returncode == NOT_FOUND
        )
        assert not cluster.is_on_a_drive(name)

    for name in ("model-b in default", "on node 0", "with a marker", "replicated"):
        cluster.assert_served(name)


def test_the_backup_of_one_of_three_voters_is_restored(cluster: GoldenCluster):
    node = cluster.nodes[0]
    # A backup has only `identity.json` and `meta` (docs/operations/maintenance.md).
    original = node.data_dir.rename(cluster.folder / "original")
    shutil.copytree(original / "meta", node.data_dir / "meta")
    shutil.copy(original / "identity.json", node.data_dir)

    cluster.client("node").cli("recover", f"--data-dir={node.data_dir}", "--yes")
    cluster.build.start(node)
    assert_contains(cluster.metadata(), {name: cluster.recorded[name] for name in ("namespaces", "pins")})
