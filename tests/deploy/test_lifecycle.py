"""Events that need several hosts, IPv6 or cert-manager, with real nodes in imitated pods. tests/kubernetes has the others.

`pytest test_lifecycle.py -s` prints the table of docs/operations/kubernetes.md.
"""

import json
import os
import re
import ssl
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from xmlrpc.client import ServerProxy

import pytest
import yaml
from kubelet.cluster import Cluster, in_parallel, running_cluster
from kubelet.helm import NAMESPACE, ROOT
from kubelet.pod import Pod

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="pods need root, for network and mount namespaces")

VOTERS = [f"hearth-voter-{index}" for index in range(3)]
# A tenant with two replicas of each block. The default namespace has one.
TENANT = "twice"
VALUES = {
    "storage": {
        "hostCapacity": "128Mi",
        "nvmeCapacity": "4Gi",
        # The lowest limit that the chart accepts, which hearthd must accept too.
        "resources": {"limits": {"memory": "712Mi"}},
    },
    "tls": {"engineNamespaces": ["default", TENANT]},
}
TABLE_HEAD = """
| event | ready after | misses, one replica | misses, two replicas | blocks lost, one / two replicas |
|---|---|---|---|---|"""


def add_gpu_host(cluster: Cluster, number: int) -> str:
    cluster.add_host(f"gpu-{number}", {"nvidia.com/gpu.present": "true", "topology.kubernetes.io/zone": f"zone-{number}"})
    return f"gpu-{number}"


def hearth(pod: Pod, *arguments: str) -> dict:
    done = pod.exec("hearth", "--deadline-ms", "30000", "-o", "json", *arguments)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def members(cluster: Cluster) -> dict[str, dict]:
    nodes = hearth(cluster.pods[VOTERS[0]], "nodes")["nodes"]
    return {node["name"]: node for node in nodes if node["state"] != "removed"}


def is_complete(cluster: Cluster) -> bool:
    """Whether every pod is up at its current address, and exactly the voters vote."""
    nodes = members(cluster)
    return {name for name, node in nodes.items() if node["voter"]} == set(VOTERS) and all(
        name in nodes
        and nodes[name]["state"] == "up"
        and (name in VOTERS or nodes[name]["control_address"] == f"{cluster.pods[name].address}:7400")
        for name in cluster.wanted_pods()
    )


def start_all(cluster: Cluster) -> None:
    in_parallel(cluster.create, cluster.wanted_pods())
    cluster.wait_ready()


def engine_template(*command: str) -> dict:
    """The pod of the guide with another command."""
    guide = (ROOT / "docs/operations/kubernetes.md").read_text()
    [text] = re.findall(r"```yaml\n(apiVersion: v1\nkind: Pod\n.*?)```", guide, re.S)
    pod = yaml.safe_load(text.replace("/run/hearth-hearth", f"/run/hearth-{NAMESPACE}"))
    pod["spec"]["containers"][0]["command"] = command
    return pod


class Release:
    """Five pods, and an engine on gpu-1 that reads blocks of both GPU hosts during events."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        for index in range(3):
            cluster.add_host(f"cpu-{index}", {})
        for number in (1, 2):
            add_gpu_host(cluster, number)
        cluster.apply(VALUES)
        began = time.monotonic()
        start_all(cluster)
        self.rows = [f"| first start of five pods | {time.monotonic() - began:.0f} s | | | |"]
        hearth(cluster.pods[VOTERS[0]], "namespace", "put", TENANT, "--replicas", "2")
        template = engine_template(sys.executable, "-c", (Path(__file__).parent / "kubelet/engine.py").read_text())
        [container] = template["spec"]["containers"]
        container["env"] = [{"name": "PYTHONPATH", "value": os.environ["PYTHONPATH"]}]
        container["volumeMounts"].append({"name": "tenant", "mountPath": "/etc/hearth/tenant"})
        template["spec"]["volumes"].append({"name": "tenant", "secret": {"secretName": f"hearth-engine-{TENANT}"}})
        self.engine_pod = cluster.create("engine", template, cluster.hosts["gpu-1"])
        cluster.wait(lambda: "listening" in self.engine_pod.log)
        self.engine = ServerProxy(f"http://{self.engine_pod.ip}:8000")

    def put(self, prompt: str, host: str) -> str:
        """Stores a prompt on a host, and waits for the second replicas."""
        addr = "" if host == "gpu-1" else f"{self.cluster.pods[host].address}:7400"
        self.cluster.wait(lambda: self.engine.put(prompt, addr))
        hashes = self.engine.put(prompt, addr)

        def has_replicas(tls_dir: str, count: int) -> bool:
            done = self.engine_pod.exec("hearth", "--tls-dir", tls_dir, "-o", "json", "locate", *hashes)
            blocks = json.loads(done.stdout)["blocks"] if done.returncode == 0 else [{"replicas": []}]
            hosts = [{copy["node_name"] for copy in block["replicas"] if copy["tier"] == "nvme"} for block in blocks]
            return all(host in names and len(names) >= count for names in hosts)

        self.cluster.wait(lambda: has_replicas("/etc/hearth/tls", 1) and has_replicas("/etc/hearth/tenant", 2))
        return prompt

    def measure(self, event: str, action: Callable[[], object], lost_host: str | None = None) -> None:
        """Adds a row to the table. Afterwards all blocks must be readable, except single replicas of `lost_host`."""
        cluster = self.cluster
        prompts = {host: self.put(f"{event} {host}", host) for host in cluster.wanted_pods() if host not in VOTERS}
        everything = list(prompts.values())
        cluster.wait(lambda: self.engine.misses(everything) == [0, 0])
        self.engine.start_reading(everything)
        began = time.monotonic()
        action()
        cluster.wait_ready()
        seconds = time.monotonic() - began
        kept = [prompt for host, prompt in prompts.items() if host != lost_host]
        cluster.wait(lambda: self.engine.misses(kept) == [0, 0] and self.engine.misses(everything)[1] == 0)
        shares = [f"{misses:,} of {reads:,}" for misses, reads in self.engine.stop_reading()]
        lost = self.engine.misses([prompts[lost_host]]) if lost_host else [0, 0]
        cluster.wait(lambda: is_complete(cluster))
        assert [(pod.name, pod.log) for pod in cluster.pods.values() if pod.has_exited] == [], "no container has crashed"
        self.rows.append(f"| {event} | {seconds:.0f} s | {shares[0]} | {shares[1]} | {lost[0]} / {lost[1]} |")


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory, binaries: Path) -> Iterator[Release]:
    with running_cluster(tmp_path_factory.mktemp("kubernetes"), binaries) as cluster:
        release = Release(cluster)
        yield release
        print(TABLE_HEAD, *release.rows, sep="\n")


def test_pods_form_one_cluster_with_the_zones_of_their_hosts(release: Release) -> None:
    cluster = release.cluster
    cluster.wait(lambda: is_complete(cluster))
    assert len({hearth(cluster.pods[name], "nodes")["cluster_id"] for name in cluster.wanted_pods()}) == 1
    zones = {name: node["zone"] for name, node in members(cluster).items()}
    assert zones == dict.fromkeys(VOTERS, "") | {"gpu-1": "zone-1", "gpu-2": "zone-2"}


def test_the_cluster_recovers_from_each_event(release: Release) -> None:
    cluster = release.cluster

    def lose_host() -> None:
        cluster.pods.pop("gpu-2").kill()
        del cluster.hosts["gpu-2"]
        cluster.create(add_gpu_host(cluster, 3))

    def renew() -> None:
        for (kind, _), item in cluster.manifests.items():
            if kind == "Certificate" and not item["spec"].get("isCA"):
                cluster.issue(item["spec"])
        for name in cluster.wanted_pods():
            address = (cluster.pods[name].ip, 7402)
            cluster.wait(lambda address=address: ssl.get_server_certificate(address) == cluster.secrets["hearth-node"]["tls.crt"])

    def lose_power() -> None:
        in_parallel(Pod.kill, map(cluster.pods.get, cluster.wanted_pods()))
        start_all(cluster)

    release.measure("a GPU host is lost for good, another is added", lose_host, lost_host="gpu-2")
    release.measure("certificates renewed", renew)
    release.measure("all pods killed at once", lose_power)
    lost = members(cluster)["gpu-2"]
    release.measure("the lost host returns with an empty disk", lambda: cluster.create(add_gpu_host(cluster, 2)))
    assert lost["state"] == "down" and members(cluster)["gpu-2"]["node_id"] != lost["node_id"]


def test_pods_form_a_cluster_with_ipv6_and_encryption_and_without_tls(tmp_path: Path, binaries: Path) -> None:
    with running_cluster(tmp_path, binaries) as cluster:
        cluster.is_ipv6, cluster.secrets["key"] = True, {"key": os.urandom(32).hex()}
        for index in range(3):
            cluster.add_host(f"cpu-{index}", {})
        add_gpu_host(cluster, 1)
        cluster.apply(VALUES | {"tls": {"source": "none"}, "encryptionSecret": "key"})
        start_all(cluster)
        cluster.wait(lambda: is_complete(cluster))
