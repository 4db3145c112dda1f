"""A release without TLS whose pods and services have only IPv6 addresses."""

import json
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from cluster.hosts import Host
from release import VOTERS, Release, client_pod, wait

HOST = "gpu-6"
ON_HOST = {"nodeSelector": {"kubernetes.io/hostname": HOST}}


@pytest.fixture(scope="module")
def release() -> Iterator[Release]:
    with ExitStack() as stack:
        stack.callback(Host(6, is_ipv6=True).destroy)
        release = stack.enter_context(Release("ipv6", [HOST]).in_namespace(pod_security="privileged"))
        release.helm({"tls": {"source": "none"}, "voters": ON_HOST, "storage": ON_HOST | {"hostPath": "/run/disk"}}, waits=False)

        # Services get the first IP family of the cluster, which is IPv4 here. It is fixed at their creation.
        for service in json.loads(release.kubectl("get", "services", "--output=json"))["items"]:
            service["spec"]["ipFamilies"] = ["IPv6"]
            if service["spec"]["clusterIP"] != "None":
                del service["spec"]["clusterIP"], service["spec"]["clusterIPs"]
            release.kubectl("replace", "--force", "--filename=-", input=json.dumps(service))

        pod = client_pod("client")
        pod["spec"] |= ON_HOST
        # The pod needs neither the socket nor a certificate.
        del pod["spec"]["volumes"], pod["spec"]["containers"][0]["volumeMounts"]
        release.create(pod)
        wait(lambda: release.kubectl("wait", "--for=condition=Ready", "pod/client"))
        release.wait_complete()
        yield release


def test_the_pods_form_one_cluster_and_serve_a_client(release: Release) -> None:
    pod = release.storage_pod(HOST)
    assert release.members("control_address")[HOST] == f"[{pod['status']['podIP']}]:7400"
    assert len({release.hearth("nodes", pod=name)["cluster_id"] for name in [*VOTERS, pod["metadata"]["name"]]}) == 1
    release.assert_readable(release.put())
