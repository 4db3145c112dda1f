"""A release on several hosts, with the chart's own certificates and an engine that reads during each event.

The voters and the engine run on gpu-1. The tests run in order, and each continues with the hosts of the previous one.
"""

import json
import os
import ssl
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from xmlrpc.client import ServerProxy

import pytest
from cluster.certificates import Certificates
from cluster.hosts import Host, freeze
from release import TOOLS_IMAGE, VOTERS, Release, example_pod, wait

# A tenant with two replicas of each block. The default namespace has one.
TENANT = "twice"
TENANT_TLS_DIR = "/etc/hearth/tenant"
ON_FIRST_HOST = {"nodeSelector": {"kubernetes.io/hostname": "gpu-1"}}
VALUES = {
    "voters": ON_FIRST_HOST,
    "storage": {
        "hostPath": "/run/disk",
        "socketHostPath": "/run/hearth-hearth",
        "nvmeCapacity": "4Gi",
        # The lowest limit that the chart accepts, which hearthd must accept too.
        "resources": {"limits": {"memory": "712Mi"}},
    },
}
TLS_VALUES = {"tls": {"engineNamespaces": ["default", TENANT]}}


def engine_pod() -> dict:
    """Returns the engine's pod of the guide, which runs engine.py with the Python of this machine."""
    pod = example_pod("engine")
    pod["spec"] |= ON_FIRST_HOST
    [container] = pod["spec"]["containers"]
    container["image"] = TOOLS_IMAGE
    container["command"] = [sys.executable, "-c", Path(__file__).with_name("engine.py").read_text()]
    container["env"] += [{"name": "PYTHONPATH", "value": f"{os.environ['BINARIES']}/python"}]
    pod["spec"]["volumes"].append({"name": "tenant", "secret": {"secretName": f"hearth-engine-{TENANT}"}})
    container["volumeMounts"].append({"name": "tenant", "mountPath": TENANT_TLS_DIR})
    for index, folder in enumerate(sorted({"/usr", sys.prefix, sys.base_prefix, os.environ["BINARIES"]})):
        pod["spec"]["volumes"].append({"name": f"machine-{index}", "hostPath": {"path": folder}})
        container["volumeMounts"].append({"name": f"machine-{index}", "mountPath": folder, "readOnly": True})
    return pod


class Engine:
    """The pod of engine.py. Its lists of misses have the default namespace first, and then the tenant."""

    def __init__(self, release: Release) -> None:
        self._release = release
        release.create(engine_pod())
        wait(lambda: "listening" in release.kubectl("logs", "engine"))
        self._program = ServerProxy(f"http://{release.pods('app=engine')['engine']['status']['podIP']}:8000")

    @contextmanager
    def reading(self, event: str, lost_host: str | None = None) -> Iterator[None]:
        """Stores blocks on every host, and reads them during an event.

        Afterwards the cluster must be complete, and all blocks readable except the single replicas of `lost_host`.
        """
        prompts = {host: f"{event} {host}" for host in self._release.storage}
        for host, prompt in prompts.items():
            self._put(prompt, host)
        all_prompts = list(prompts.values())
        kept_prompts = [prompt for host, prompt in prompts.items() if host != lost_host]
        wait(lambda: self._program.misses(all_prompts) == [0, 0])
        self._program.start_reading(all_prompts)

        yield

        self._release.wait_complete()
        wait(lambda: self._program.misses(kept_prompts) == [0, 0])
        wait(lambda: self._program.misses(all_prompts)[1] == 0)
        print(f"{event}: misses and reads with one and two replicas: {self._program.stop_reading()}")
        assert_addresses_are_current(self._release)
        for name, pod in self._release.pods("").items():
            statuses = pod["status"]["containerStatuses"] + pod["status"].get("initContainerStatuses", [])
            assert all(status["ready"] and status["restartCount"] == 0 for status in statuses), f"{name} has crashed"

    def _put(self, prompt: str, host: str) -> None:
        """Stores a prompt on a host, and waits for the second replicas."""
        # Without an address, the engine must find the node of its own host through hearth-local.
        addr = "" if host == "gpu-1" else f"{self._release.storage_pod(host)['status']['podIP']}:7400"
        wait(lambda: self._program.put(prompt, addr))
        hashes = self._program.put(prompt, addr)
        wait(lambda: self._has_replicas(hashes, host, "/etc/hearth/tls", 1))
        wait(lambda: self._has_replicas(hashes, host, TENANT_TLS_DIR, 2))

    def _has_replicas(self, hashes: list[str], host: str, tls_dir: str, count: int) -> bool:
        """Whether each block is on the disks of `count` hosts, including `host`."""
        command = [f"{os.environ['BINARIES']}/hearth", f"--tls-dir={tls_dir}", "--output=json", "locate", *hashes]
        for block in json.loads(self._release.kubectl("exec", "engine", "--", *command))["blocks"]:
            hosts = {replica["node_name"] for replica in block["replicas"] if replica["tier"] == "nvme"}
            if host not in hosts or len(hosts) < count:
                return False
        return True


def assert_addresses_are_current(release: Release) -> None:
    addresses = release.members("control_address")
    for host in release.storage:
        assert addresses[host] == f"{release.storage_pod(host)['status']['podIP']}:7400"


@pytest.fixture(scope="module")
def hosts() -> Iterator[dict[str, Host]]:
    """The running hosts other than gpu-1."""
    hosts = {"gpu-2": Host(2)}
    yield hosts
    for host in hosts.values():
        host.destroy()


@pytest.fixture(scope="module")
def release(hosts: dict[str, Host]) -> Iterator[Release]:
    with Release("several-hosts", ["gpu-1", *hosts]).in_namespace(pod_security="privileged") as release:
        yield release


@pytest.fixture(scope="module")
def certificates(release: Release) -> Certificates:
    return Certificates(release, TLS_VALUES)


@pytest.fixture(scope="module", autouse=True)
def engine(release: Release, certificates: Certificates) -> Engine:
    """Installs the chart, and starts the engine."""
    release.helm(VALUES)
    release.wait_complete()
    release.hearth("namespace", "put", TENANT, "--replicas=2")
    return Engine(release)


def test_pods_form_one_cluster_with_the_zones_of_their_hosts(release: Release) -> None:
    assert len({release.hearth("nodes", pod=name)["cluster_id"] for name in release.pods()}) == 1
    assert_addresses_are_current(release)
    # gpu-1 has no label for its zone.
    assert release.members("zone") == dict.fromkeys([*VOTERS, "gpu-1"], "") | {"gpu-2": "zone-2"}


def test_a_lost_host_costs_only_single_replicas(release: Release, engine: Engine, hosts: dict[str, Host]) -> None:
    with engine.reading("lost host", lost_host="gpu-2"):
        hosts.pop("gpu-2").destroy()
        hosts["gpu-3"] = Host(3)
        release.storage = ["gpu-1", "gpu-3"]
        release.lost = ["gpu-2"]


def test_renewed_certificates_need_no_restart(release: Release, engine: Engine, certificates: Certificates) -> None:
    with engine.reading("renewed certificates"):
        certificates.renew()
        for pod in release.pods().values():
            address = (pod["status"]["podIP"], 7402)
            wait(lambda address=address: ssl.get_server_certificate(address) == certificates.current("hearth-node"))
        read_file = ["exec", "engine", "--", "cat", "/etc/hearth/tls/tls.crt"]
        wait(lambda: release.kubectl(*read_file) == certificates.current("hearth-engine-default"))


def test_all_pods_return_with_their_blocks_after_a_power_failure(release: Release, engine: Engine) -> None:
    with engine.reading("power failure"):
        pods = release.pods()
        for pod in pods.values():
            freeze(pod)
        release.delete(*(f"pod/{name}" for name in pods), flags=("--now",))
    old_addresses = {pod["status"]["podIP"] for pod in pods.values()}
    assert old_addresses.isdisjoint(pod["status"]["podIP"] for pod in release.pods().values())


def test_a_lost_host_that_returns_with_an_empty_disk_is_a_new_node(
    release: Release, engine: Engine, hosts: dict[str, Host]
) -> None:
    assert release.members("state")["gpu-2"] == "down"
    old_id = release.members("node_id")["gpu-2"]
    with engine.reading("returned host"):
        hosts["gpu-2"] = Host(2)
        release.storage.append("gpu-2")
        release.lost = []
    assert release.members("node_id")["gpu-2"] != old_id
