"""A release of the chart in its own namespace, with the certificates, volumes and client pod that the guides describe."""

import json
import os
import re
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import yaml

ROOT = Path(__file__).resolve().parents[2]
WORK = Path(os.environ["WORK"])
VOTERS = [f"hearth-voter-{index}" for index in range(3)]
TOOLS_IMAGE = "test.local/hearth:tools"
WAIT_SECONDS_MAX = 400
# Enough for all pods of a release and for the volumes that tests replace.
VOLUME_COUNT = 10
SMALL = {"resources": {"requests": {"cpu": "100m"}}}
VALUES = {
    "image": {"repository": "test.local/hearth"},
    "tls": {"source": "secrets"},
    "directoryMemory": "128Mi",
    "voters": SMALL | {"separateHosts": False},
    "storage": SMALL | {"hostCapacity": "128Mi", "nvmeCapacity": "256Mi", "minReadySeconds": 2},
    "gateway": SMALL,
}


class CommandFailed(Exception):
    """A program has failed, with this output."""


def run(*command: str | Path, **options: object) -> str:
    """Returns the output of a program."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * WAIT_SECONDS_MAX, **options)
    if done.returncode != 0:
        raise CommandFailed(f"{command}: {done.stdout}{done.stderr}")
    return done.stdout


def wait(condition: Callable[[], object]) -> None:
    """Waits until the condition is true. Its commands may fail meanwhile."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while True:
        try:
            result = condition()
            if result:
                return
        except CommandFailed as error:
            result = error
        assert time.monotonic() < deadline, result
        time.sleep(2)


def example(guide: str, beginning: str) -> str:
    """Returns the first code block of an operations guide that has this beginning."""
    return re.search(rf"```\w+\n({beginning}.*?)```", (ROOT / "docs/operations" / guide).read_text(), re.S)[1]


def example_pod(name: str) -> dict:
    """Returns a pod of the chart's example for vLLM, without the parts that only vLLM itself needs."""
    deployment, _service, _policy = yaml.safe_load_all((ROOT / "deploy/chart/examples/vllm.yaml").read_text())
    spec = deployment["spec"]["template"]["spec"]
    [container] = spec["containers"]
    for key in ("command", "readinessProbe", "resources"):
        del container[key]
    del spec["initContainers"]
    container["env"] = [variable for variable in container["env"] if variable["name"] != "PYTHONPATH"]
    container["volumeMounts"] = [mount for mount in container["volumeMounts"] if mount["name"] not in ("cache", "hearth")]
    spec["volumes"] = [volume for volume in spec["volumes"] if volume["name"] not in ("cache", "hearth")]
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": spec}


def client_pod(name: str) -> dict:
    """Returns the engine's pod of the guide, for another user than that of the nodes, and without privileges."""
    pod = example_pod(name)
    pod["spec"]["terminationGracePeriodSeconds"] = 1
    context = {"runAsNonRoot": True, "runAsUser": 1000, "runAsGroup": 1000, "seccompProfile": {"type": "RuntimeDefault"}}
    context |= {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    pod["spec"]["containers"][0] |= {"image": TOOLS_IMAGE, "securityContext": context}
    return pod


class Release:
    """The commands of an operator and of the pod `client`.

    `storage` has the names of the storage nodes that must be up, and `lost` those of the nodes that must be down.
    """

    def __init__(self, namespace: str, storage: list[str]) -> None:
        self.namespace = namespace
        self.storage = storage
        self.lost: list[str] = []
        self.folder = WORK / "volumes" / namespace

    @contextmanager
    def in_namespace(self, pod_security: str) -> Iterator["Release"]:
        """Creates the namespace and volumes. At the end, saves events and logs, and deletes the pods."""
        self.kubectl("create", "namespace", self.namespace)
        self.kubectl("label", "namespace", self.namespace, f"pod-security.kubernetes.io/enforce={pod_security}")
        wait(lambda: self.kubectl("get", "serviceaccount", "default"))
        any_host = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]}
        for index in range(VOLUME_COUNT):
            path = self.folder / f"{self.namespace}-{index}"
            path.mkdir(parents=True)
            spec = {"capacity": {"storage": "1Ti"}, "accessModes": ["ReadWriteOnce"], "local": {"path": str(path)}}
            spec["nodeAffinity"] = {"required": any_host}
            self.create({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": path.name}, "spec": spec})
        try:
            yield self
        finally:
            (WORK / f"logs/{self.namespace}-events.log").write_text(self.kubectl("events"))
            # The kubelet deletes the logs of deleted pods.
            for live_logs in WORK.glob("logs/*/live/pods"):
                run("cp", "-r", live_logs, WORK / "logs")
            self.kubectl("delete", "statefulsets,daemonsets,deployments,pods", "--all", "--now")

    def create_certificates(self) -> None:
        """Creates the secrets for TLS with the commands of the guide."""
        environment = os.environ | {"PATH": f"{os.environ['BINARIES']}:{os.environ['PATH']}"}
        run("sh", "-ec", example("security.md", "hearth certs init"), cwd=self.folder, env=environment)
        folders = {role: role for role in ("node", "operator", "router", "reader")} | {"engine-default": "engine"}
        for secret, role in folders.items():
            self.kubectl("create", "secret", "generic", f"hearth-{secret}", f"--from-file={self.folder / role}")

    def kubectl(self, *arguments: str, **options: object) -> str:
        return run("kubectl", "--namespace", self.namespace, *arguments, **options)

    def delete(self, *objects: str, flags: tuple[str, ...] = ()) -> None:
        """Deletes objects such as `pod/NAME`, and waits until they are gone or replaced.

        kubectl's own wait may never end if a controller creates an object with the same name at once.
        """
        ids = self._object_ids(objects)
        self.kubectl("delete", "--wait=false", *flags, *objects)
        wait(lambda: ids.isdisjoint(self._object_ids(objects)))

    def _object_ids(self, objects: tuple[str, ...]) -> set[str]:
        columns = "--output=custom-columns=ID:.metadata.uid"
        return set(self.kubectl("get", *objects, "--ignore-not-found", "--no-headers", columns).split())

    def create(self, item: dict) -> None:
        self.kubectl("create", "--filename=-", input=json.dumps(item))

    def helm(self, values: dict, name: str = "hearth", *, waits: bool = True) -> None:
        """Installs or upgrades the release. The values of earlier calls stay."""
        common = self.folder / "values.json"
        common.write_text(json.dumps(VALUES))
        flags = ["--install", "--reuse-values", f"--namespace={self.namespace}", f"--values={common}", "--values=-"]
        if waits:
            flags += ["--wait", f"--timeout={WAIT_SECONDS_MAX}s"]
        run("helm", "upgrade", name, ROOT / "deploy/chart", *flags, input=json.dumps(values))

    def pods(self, selector: str = "app.kubernetes.io/component in (voter, storage)") -> dict[str, dict]:
        pods = json.loads(self.kubectl("get", "pods", "--selector", selector, "--output=json"))["items"]
        return {pod["metadata"]["name"]: pod for pod in pods}

    def storage_pod(self, host: str) -> dict:
        [pod] = [pod for pod in self.pods("app.kubernetes.io/component=storage").values() if pod["spec"]["nodeName"] == host]
        return pod

    def errors(self) -> list[str]:
        """Returns the restarted containers of the chart, and all log lines except information and warnings."""
        found = []
        for name, pod in self.pods("app.kubernetes.io/name=hearth").items():
            found += [f"{name} restarted: {status}" for status in pod["status"]["containerStatuses"] if status["restartCount"]]
            for line in self.kubectl("logs", name, "--all-containers").splitlines():
                if not re.match(r"\S+ +(INFO|WARN) |start: (waiting for the pods|this node has no zone)", line):
                    found.append(f"{name}: {line}")
        return found

    def hearth(self, *arguments: str, pod: str = VOTERS[0]) -> dict:
        return json.loads(self.kubectl("exec", pod, "--", "hearth", "--deadline-ms=30000", "--output=json", *arguments))

    def members(self, field: str) -> dict[str, object]:
        """Returns a field of `hearth nodes` for each node that is neither removed nor replaced."""
        nodes = self.hearth("nodes")["nodes"]
        return {node["name"]: node[field] for node in nodes if node["state"] not in ("removed", "replaced")}

    def is_ready(self) -> bool:
        """Whether the pods of all nodes are ready, and none is being deleted."""
        pods = [pod for pod in self.pods().values() if "deletionTimestamp" not in pod["metadata"]]
        ready_containers = []
        for pod in pods:
            ready_containers += [status for status in pod["status"].get("containerStatuses", []) if status["ready"]]
        return len(ready_containers) == len(VOTERS + self.storage)

    def wait_complete(self) -> None:
        """Waits until all nodes but the lost ones are ready and up, and exactly the voters vote."""
        states = dict.fromkeys(VOTERS + self.storage, "up") | dict.fromkeys(self.lost, "down")
        wait(self.is_ready)
        wait(lambda: self.members("state") == states)
        wait(lambda: self.members("voter") == {name: name in VOTERS for name in states})

    def shell(self, script: str) -> str:
        """Runs a script in the client's pod."""
        return self.kubectl("exec", "client", "--", "sh", "-ec", script)

    def put(self) -> list[str]:
        """Stores a new file from the client's pod, and returns the hashes of its blocks."""
        self.shell("head -c 1048576 /dev/urandom >/tmp/put")
        blocks = self.hearth("put", "--block-bytes=256KiB", "/tmp/put", pod="client")["blocks"]
        ids = self.members("node_id")
        assert {block["node_id"] for block in blocks} <= {ids[name] for name in self.storage}, "hearth-local leads to storage"
        return [block["hash"] for block in blocks]

    def assert_readable(self, hashes: list[str]) -> None:
        """Waits until the client reads the blocks of the last put, and compares their bytes."""
        wait(lambda: self.hearth("get", "--out=/tmp/got", *hashes, pod="client"))
        self.shell("cmp /tmp/put /tmp/got")
