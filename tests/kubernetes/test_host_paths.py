"""A release with the default storage: a DaemonSet with hostPaths for the blocks and the socket."""

import json
from collections.abc import Iterator

import pytest
from release import TOOLS_IMAGE, Release, client_pod, wait

HOST = "gpu-1"
STORAGE = "app.kubernetes.io/component=storage"


@pytest.fixture(scope="module")
def release() -> Iterator[Release]:
    with Release("hearth", [HOST]).in_namespace(pod_security="privileged") as release:
        release.create_certificates()
        release.helm({"storage": {"hostPath": str(release.folder)}, "zone": {"label": "example.com/rack", "image": TOOLS_IMAGE}})
        stranger = client_pod("without-group")
        del stranger["spec"]["securityContext"]
        release.create(stranger)
        release.create(client_pod("client"))
        wait(lambda: release.kubectl("wait", "--for=condition=Ready", "pods", "--all"))
        release.wait_complete()
        yield release


def test_a_first_install_reads_the_zone_and_logs_no_error(release: Release) -> None:
    assert set(release.members("zone").values()) == {"rack-1"}
    assert release.errors() == []


@pytest.mark.parametrize("pod", ["client", "without-group"])
def test_an_engine_of_another_user_needs_the_group_for_shared_memory(release: Release, pod: str) -> None:
    output = release.kubectl("exec", pod, "--", "sh", "-c", "hearth -o json fabric probe --block-bytes=4KiB --blocks=1 || true")
    working = {probe["transport"] for probe in json.loads(output)["transports"] if "error" not in probe}
    assert working and ("shm" in working) == (pod == "client")


def test_an_upgrade_drains_the_node_and_the_next_pod_cancels_the_drain(release: Release) -> None:
    hashes, ids = release.put(), release.members("node_id")
    release.helm({"storage": {"shutdownSeconds": 30}})
    release.wait_complete()
    assert "no longer being drained" in release.kubectl("logs", "daemonset/hearth-storage")
    assert release.members("node_id") == ids
    release.assert_readable(hashes)


def test_the_drain_of_an_operator_outlasts_a_restart(release: Release) -> None:
    release.hearth("node", "drain", HOST)
    wait(lambda: "draining" in release.kubectl("exec", "daemonset/hearth-storage", "--", "hearth", "nodes"))
    release.kubectl("delete", "pods", "--selector", STORAGE)
    wait(release.is_ready)
    assert release.members("state")[HOST] == "draining"
    release.hearth("node", "undrain", HOST)
    release.wait_complete()


def test_a_host_that_returns_after_its_removal_erases_its_drives_and_joins(release: Release) -> None:
    release.put()
    release.kubectl("label", "node", HOST, "hearth/storage=off")
    wait(lambda: not release.pods(STORAGE))
    release.hearth("node", "remove", HOST, "--force")
    release.kubectl("label", "node", HOST, "hearth/storage-")
    release.wait_complete()
    assert "all blocks are erased" in release.kubectl("logs", "--previous", "daemonset/hearth-storage")
    assert release.hearth("purge", "--status")["unerased_nodes"]["named"] == []
    release.assert_readable(release.put())


def test_a_host_that_is_retired_as_documented_erases_its_drives_and_stays_out(release: Release) -> None:
    release.put()
    assert not release.hearth("node", "remove", HOST, "--force", "--wait")["may_be_unerased"]
    wait(lambda: "was removed from the cluster and stops" in release.kubectl("logs", "--previous", "daemonset/hearth-storage"))
    wait(lambda: "CrashLoopBackOff" in release.kubectl("get", "pods", "--selector", STORAGE))
    assert HOST not in release.members("state")
    release.kubectl("delete", "pods", "--selector", STORAGE)
    release.wait_complete()


def test_a_host_path_of_another_cluster_is_refused_until_its_id_is_given(release: Release) -> None:
    old_id = release.hearth("nodes")["cluster_id"]
    release.kubectl("delete", "statefulsets,daemonsets,persistentvolumeclaims", "--all", "--cascade=foreground")
    release.helm({}, waits=False)
    wait(lambda: f"storage.eraseCluster={old_id}" in release.kubectl("describe", "pods", "--selector", STORAGE))
    assert (release.folder / "hearth-hearth/node/identity.json").exists()
    release.helm({"storage": {"eraseCluster": old_id}})
    release.wait_complete()
    release.assert_readable(release.put())
