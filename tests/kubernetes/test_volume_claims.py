"""A release with volume claims and a gateway, in a namespace that enforces Pod Security `restricted`."""

import json
from collections.abc import Iterator

import pytest
import zmq
from release import SMALL, VOTERS, CommandFailed, Release, client_pod, run, wait

STORAGE = ["hearth-storage-0", "hearth-storage-1"]
# The scripted engine listens only on the loopback address.
ENGINE = "scripted_engine 8001 /tmp /dev/null & exec nc -ll -p 8000 -e nc 127.0.0.1 8001"


@pytest.fixture(scope="module")
def release() -> Iterator[Release]:
    with Release("restricted", STORAGE).in_namespace(pod_security="restricted") as release:
        release.create_certificates()
        pod = client_pod("client")
        [container] = pod["spec"]["containers"]
        # The first volume is the socket.
        del pod["spec"]["volumes"][0], container["volumeMounts"][0]
        container["command"] = ["sh", "-c", ENGINE]
        release.create(pod)
        release.kubectl("expose", "pod/client", "--name=vllm", "--port=8000", "--cluster-ip=None")
        release.kubectl("create", "secret", "generic", "gateway-keys", "--from-literal=keys=key-of-the-test-agent")
        gateway = {"enabled": True, "apiKeysSecret": "gateway-keys", "settings": {"engine": ["vllm=dns+http://vllm:8000"]}}
        release.helm({"storage": {"volumeClaim": {"enabled": True, "replicas": len(STORAGE)}}, "gateway": gateway})
        release.wait_complete()
        yield release


def test_a_first_install_forms_one_cluster_and_logs_no_error(release: Release) -> None:
    assert len({release.hearth("nodes", pod=name)["cluster_id"] for name in VOTERS + STORAGE}) == 1
    assert release.errors() == []


def test_the_namespace_refuses_host_paths(release: Release) -> None:
    with pytest.raises(CommandFailed, match=r'violates PodSecurity "restricted.*hostPath'):
        release.create(client_pod("with-socket"))


def test_a_second_release_in_the_namespace_is_refused(release: Release) -> None:
    with pytest.raises(CommandFailed, match='has the release "hearth" of Hearth already'):
        release.helm({}, name="second")


def test_a_client_puts_and_gets_only_with_its_certificate(release: Release) -> None:
    release.assert_readable(release.put())
    with pytest.raises(CommandFailed, match="exit code 4"):
        release.shell("env -u HEARTH_TLS_DIR hearth put /tmp/put")


def test_the_gateway_requires_a_key_and_places_requests_with_the_router(release: Release) -> None:
    body = json.dumps({"model": "scripted", "messages": [{"role": "user", "content": "Well?"}]})
    request = f"curl -sS --fail-with-body --json '{body}' http://hearth-gateway:7500/v1/chat/completions"
    assert "All steps are done." in release.shell(f"{request} --oauth2-bearer key-of-the-test-agent")
    with pytest.raises(CommandFailed, match="error: 401"):
        release.shell(request)

    # The scripted engine publishes no KV events, so the test registers it with a publisher on the host.
    ips = {name: pod["status"]["podIP"] for name, pod in release.pods("").items()}
    engine = {"instance_id": f"vllm-{ips['client']}", "model_name": "scripted", "block_size": 16}
    engine["endpoint"] = f"tcp://{release.pods()[VOTERS[0]]['status']['hostIP']}:5557"
    tls = f"--cacert ca.crt --cert tls.crt --key tls.key --resolve hearth:7402:{ips[VOTERS[0]]}".split()
    run("curl", "-fsS", *tls, "--json", json.dumps(engine), "https://hearth:7402/register", cwd=release.folder / "operator")
    script = f"{request} --oauth2-bearer key-of-the-test-agent; curl -s http://hearth-gateway:7500/metrics"
    with zmq.Context() as context, context.socket(zmq.PUB) as events:
        events.bind(engine["endpoint"])
        wait(lambda: 'placements_total{by="router"}' in release.shell(script))


def test_an_upgrade_replaces_all_pods_and_keeps_nodes_and_blocks(release: Release) -> None:
    hashes, ids, pods = release.put(), release.members("node_id"), release.pods()
    release.helm({"settings": {"compression": "lz4"}})
    release.wait_complete()
    assert all(pod["metadata"]["uid"] != pods[name]["metadata"]["uid"] for name, pod in release.pods().items())
    assert release.members("node_id") == ids
    release.assert_readable(hashes)


def test_pods_that_are_deleted_at_once_return_with_their_blocks(release: Release) -> None:
    hashes, ids = release.put(), release.members("node_id")
    release.delete(*(f"pod/{name}" for name in [*VOTERS, *STORAGE]))
    release.wait_complete()
    assert release.members("node_id") == ids
    release.assert_readable(hashes)


@pytest.mark.parametrize("name", [VOTERS[0], STORAGE[0]])
def test_a_pod_whose_volume_is_deleted_joins_as_a_new_node(release: Release, name: str) -> None:
    release.hearth("policy", "set", "--replicas=2")
    hashes, ids = release.put(), release.members("node_id")
    wait(lambda: all(len({r["node_name"] for r in b["replicas"]}) > 1 for b in release.hearth("locate", *hashes)["blocks"]))
    release.delete(f"persistentvolumeclaim/data-{name}", f"pod/{name}")
    release.wait_complete()
    assert [node for node, node_id in release.members("node_id").items() if node_id != ids[node]] == [name]
    release.assert_readable(hashes)


def test_a_cold_node_joins_on_an_existing_claim_and_returns_as_the_same_node(release: Release) -> None:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}}
    release.create({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "shared"}, "spec": spec})
    release.helm({"cold": SMALL | {"claimName": "shared", "capacity": "1Gi", "hostCapacity": "128Mi"}})
    wait(lambda: release.members("cold").get("hearth-cold-0"))
    ids = release.members("node_id")
    incarnation = release.members("incarnation")["hearth-cold-0"]
    release.delete("pod/hearth-cold-0")
    wait(lambda: release.members("incarnation")["hearth-cold-0"] > incarnation)
    assert release.members("node_id") == ids
