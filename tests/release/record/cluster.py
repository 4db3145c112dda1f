"""`cluster.tar.gz`: a cluster with TLS and a tenant, with all that an upgrade must keep.

The archive describes itself in `contents.json`, so a later release may record more.
"""

import hashlib
import json
import shutil
import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from programs import DEADLINE_MS, TIMEOUT_SECONDS, Build

import hearth
from hearth.client import AdapterClient
from hearth_testkit import until

TENANTS = ["team-a", "deleted"]
BLOCK_BYTES = 6_400
PIN_SECONDS = 30 * 86_400
MARKED_LAYOUT = "11" * 32
MARKED_HASH = f"{53891:064x}"
"""With `MARKED_LAYOUT`, this gives a digest that has the marker of an epoch by chance."""


@dataclass(frozen=True)
class Chain:
    """Consecutive blocks, whose bytes repeat their hashes."""

    namespace: str
    layout: str
    hashes: list[str]
    replicas: int = 1
    is_purged: bool = False

    @property
    def arguments(self) -> list[str]:
        """The arguments that name the blocks for `hearth get` and similar commands."""
        return [f"--layout={self.layout}", *self.hashes]

    @property
    def content(self) -> bytes:
        return "".join(prefix_hash * (BLOCK_BYTES // len(prefix_hash)) for prefix_hash in self.hashes).encode()


class Cluster:
    """Three directory nodes, and a storage node with two drives. They have new ports and certificates, and do not run yet."""

    def __init__(self, build: Build, folder: Path) -> None:
        self.build = build
        self.certificates = folder / "certificates"
        build.issue_certificates(self.certificates, TENANTS)

        self.nodes = [build.create_node(folder, f"directory-{number}") for number in range(3)]
        join_flag = "--join=" + ",".join(node.addr for node in self.nodes)
        for node in self.nodes:
            node.flags.append("--expect=3")
        storage = build.create_node(folder, "storage", drives=2)
        storage.flags.append("--storage-only=true")
        self.nodes.append(storage)
        for node in self.nodes:
            node.flags += [join_flag, "--election-timeout-ms=1000"]
            node.use_tls(self.certificates / "node")

    def client(self, role: str) -> Build:
        """Returns the programs with the certificate of a namespace, or that of the `operator`."""
        return self.build.with_certificate(self.certificates / role)

    def operate(self, command: str) -> dict:
        """Runs a command of the operator, which must succeed."""
        return self.client("operator").cli(self.nodes[0].addr_flag, *command.split())

    def wait_for_replicas(self, chain: Chain) -> None:
        client = self.client(chain.namespace)
        until(lambda: client.count_replicas(self.nodes[0], *chain.arguments) >= chain.replicas, TIMEOUT_SECONDS)

    def metadata(self) -> dict:
        """Returns what the operator and the tenants have entered."""
        pins = [self.client(name).cli(self.nodes[0].addr_flag, "pins")["pins"] for name in ("default", "team-a")]
        namespaces = self.operate("namespace list")["namespaces"]
        for namespace in namespaces:
            # The usage is no metadata: it changes with every put.
            namespace.pop("usage", None)
        return {
            "members": [[member["node_id"], member["name"]] for member in self.operate("nodes")["nodes"]],
            "namespaces": namespaces,
            "pins": pins,
        }

    def kill(self) -> None:
        for node in self.nodes:
            node.kill()


class Recorder:
    """Stores chains in a running cluster, and remembers them by their names."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.cluster = cluster
        self.chains: dict[str, Chain] = {}
        self._file = folder / "chain.log"

    def put(self, name: str, *flags: str, node: int = 0, namespace: str = "default", layout: str = "") -> None:
        """Stores three blocks. By default they have a layout of their own."""
        hashes = [hashlib.sha256(f"{name} {index}".encode()).hexdigest() for index in range(3)]
        if layout == MARKED_LAYOUT:
            hashes[0] = MARKED_HASH
        chain = Chain(namespace, layout or hearth.Layout(name).id.hex(), hashes, replicas=2 if namespace == "team-a" else 1)
        self._file.write_bytes(chain.content)
        chain_flags = [f"--layout={chain.layout}", f"--block-bytes={BLOCK_BYTES}", *(f"--hash={text}" for text in hashes)]
        self.cluster.client(namespace).cli(self.cluster.nodes[node].addr_flag, "put", self._file, *chain_flags, *flags)
        self.cluster.wait_for_replicas(chain)
        self.chains[name] = chain

    def put_as_engine(self, name: str, model: str, namespace: str) -> None:
        """Registers the layout of a served model as an adapter does, and stores a chain in it."""
        layout = hearth.Layout(f"weights of {model}", epoch=1)
        described = {"models": [model], "kind": "test", "model_tag": layout.id[:4].hex(), "epoch": 1, "block_tokens": 16}
        tls_dir = self.cluster.certificates / namespace
        with AdapterClient(self.cluster.nodes[0].addr, tls_dir=tls_dir, deadline_ms=DEADLINE_MS) as client:
            assert client.report_engine({"process": name, "models": [model], "layout": described, "traits": "{}"})
        self.put(name, namespace=namespace, layout=layout.id.hex())

    def use(self, name: str, command: str, *flags: str) -> None:
        """Runs a command of `hearth` on a stored chain."""
        chain = self.chains[name]
        self.cluster.client(chain.namespace).cli(self.cluster.nodes[0].addr_flag, command, *flags, *chain.arguments)

    def purge(self, name: str, command: str) -> None:
        """Runs the operator's command that erases a chain."""
        self.cluster.operate(command)
        self.chains[name] = replace(self.chains[name], is_purged=True)

    def fill(self) -> None:
        self.cluster.operate("namespace put team-a --quota=3GiB --pin-quota=1GiB --priority=60 --replicas=2")
        self.cluster.operate("namespace put deleted")
        self.put("of a deleted tenant", namespace="deleted")
        self.purge("of a deleted tenant", "namespace delete deleted")
        # A build that repeats this purge loses the second chain.
        self.put("purged")
        purged_layout = self.chains["purged"].layout
        self.purge("purged", f"purge --layout={purged_layout}")
        self.put("after a purge", layout=purged_layout)

        for node in range(len(self.cluster.nodes)):
            self.put(f"on node {node}", node=node)
        self.put("with a marker", layout=MARKED_LAYOUT)
        self.put("with a priority", "--priority=80")
        self.put("read")
        self.use("read", "get")
        self.put("demoted")
        self.use("demoted", "demote")
        self.put("replicated", namespace="team-a")
        for namespace in ("default", "team-a"):
            self.put(f"pinned by {namespace}", namespace=namespace)
            self.use(f"pinned by {namespace}", "pin", f"--ttl={PIN_SECONDS}")
            self.put_as_engine(f"model-a in {namespace}", "model-a", namespace)
        self.put_as_engine("model-b in default", "model-b", "default")
        self.put("purged while its node is down", node=3)


def write_cluster(build: Build, folder: Path) -> None:
    """Leaves the data folders and `contents.json` in `folder`. Two nodes have stopped, and two were killed."""
    cluster = Cluster(build, folder)
    recorder = Recorder(cluster, folder)
    try:
        build.start_all(cluster.nodes)
        recorder.fill()
        metadata = cluster.metadata()

        cluster.nodes[3].stop()
        name = "purged while its node is down"
        recorder.purge(name, f"purge --layout={recorder.chains[name].layout}")
        cluster.nodes[0].stop()
    finally:
        cluster.kill()

    shutil.rmtree(cluster.certificates)
    chains = {name: asdict(chain) for name, chain in recorder.chains.items()}
    contents = {"recorded_at_s": int(time.time()), "chains": chains, **metadata}
    (folder / "contents.json").write_text(json.dumps(contents, indent=1))
