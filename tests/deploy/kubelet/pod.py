"""A pod: its network namespace, its containers with their users and mounts, and its readiness."""

import http.client
import os
import re
import shlex
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from nodes import until

if TYPE_CHECKING:
    from .cluster import Cluster

BRIDGE = "pods"


def run(*command: object, **options: object) -> str:
    """Runs a program that must succeed, and returns its output."""
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, **options)
    assert done.returncode == 0, f"{command}: {done.stderr}"
    return done.stdout


@dataclass
class Host:
    """A node of Kubernetes. `folder` is the root of its hostPaths."""

    name: str
    labels: dict[str, str]
    folder: Path


class Pod:
    """Runs the init containers and the one container of a template, without restarts."""

    def __init__(self, cluster: "Cluster", name: str, template: dict, host: Host, number: int) -> None:
        self.cluster, self.name, self.template, self.host = cluster, name, template, host
        self.spec = template["spec"]
        [self.container] = self.spec["containers"]
        self.ip = f"fd00::{number}" if cluster.is_ipv6 else f"10.0.0.{number}"
        self.is_ready = False
        self.has_exited = False
        self.folder = cluster.folder / f"{number}-{name}"
        self.folder.mkdir()
        (self.folder / "log").touch()
        self._process: subprocess.Popen[bytes] | None = None
        self._is_ending = threading.Event()
        self._supervisor = threading.Thread(target=self._supervise)
        self._connect(f"pod{number}")

    def start(self) -> None:
        """Starts the containers."""
        self._supervisor.start()

    @property
    def log(self) -> str:
        """The output of all containers."""
        return (self.folder / "log").read_text()

    @property
    def address(self) -> str:
        """The IP address as it is written before a port."""
        return f"[{self.ip}]" if ":" in self.ip else self.ip

    def exec(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Runs a command in the container, like `kubectl exec`."""
        enter = ["nsenter", f"--target={self._pid()}", "--net", "--mount", "--pid", "--root", "--wd"]
        arguments = [*enter, *self._as_user(self.container), *command]
        return subprocess.run(arguments, capture_output=True, text=True, timeout=60)

    def kill(self) -> None:
        """Disconnects the pod and ends its processes, like a power failure. Peers receive no reset."""
        self._is_ending.set()
        self._supervisor.join()
        self.is_ready = False
        subprocess.run(["ip", "link", "delete", self._link], capture_output=True)
        self._kill_container()
        self._sandbox.kill()
        self._sandbox.wait()

    def _kill_container(self) -> None:
        """Kills the first process of the container. Its parent ends when all processes of the container have."""
        while self._process and self._process.poll() is None:
            with suppress(ProcessLookupError):
                if pid := self._pid():
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.01)

    def _connect(self, link: str) -> None:
        self._link = link
        self._sandbox = subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE)
        self._network = f"/proc/{self._sandbox.pid}/ns/net"
        until(lambda: os.readlink(self._network) != os.readlink("/proc/thread-self/ns/net"))
        outside = f"link add {link} type veth peer name eth0 netns {self._sandbox.pid}\nlink set {link} master {BRIDGE} up"
        run("ip", "-batch", "-", input=outside)
        address = f"{self.ip}/64 nodad" if ":" in self.ip else f"{self.ip}/24"
        inside = f"link set lo up\naddress add {address} dev eth0\nlink set eth0 up"
        run("nsenter", f"--net={self._network}", "ip", "-batch", "-", input=inside)

    def _pid(self) -> int | None:
        """The first process of the running container."""
        with suppress(AttributeError, OSError, ValueError):
            return int(Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text())
        return None

    def _supervise(self) -> None:
        for container in [*self.spec.get("initContainers", []), self.container]:
            self._launch(container)
            while self._process.poll() is None:
                if self._is_ending.wait(0.2):
                    return
                self.is_ready = "readinessProbe" in container and self._passes(container["readinessProbe"])
            if self._process.returncode != 0:
                break
        self.is_ready, self.has_exited = False, True

    def _passes(self, probe: dict) -> bool:
        get = probe["httpGet"]
        [port] = [port["containerPort"] for port in self.container["ports"] if port["name"] == get["port"]]
        connection = http.client.HTTPConnection(self.ip, port, timeout=probe["timeoutSeconds"])
        try:
            connection.request("GET", get["path"])
            return 200 <= connection.getresponse().status < 400
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()

    def _launch(self, container: dict) -> None:
        root = self.folder / f"root-{container['name']}"
        script = []
        for source, target, is_read_only in self._mounts(container):
            point = root / target.lstrip("/")
            point.parent.mkdir(parents=True, exist_ok=True)
            point.mkdir(exist_ok=True) if Path(source).is_dir() else point.touch()
            script.append(["mount", "--bind", "-o", "ro" if is_read_only else "rw", source, point])
        if not (root / "lib").is_symlink():
            for link in ("lib", "lib64"):
                (root / link).symlink_to(f"usr/{link}")
            (root / "proc").mkdir()
            (root / "etc/nsswitch.conf").write_text("hosts: files\n")
        script.append(["mount", "-t", "proc", "proc", root / "proc"])
        script.append(["exec", "chroot", root, *self._as_user(container), *container["command"]])
        isolate = ["nsenter", f"--net={self._network}", "unshare", "--mount", "--pid", "--fork", "sh", "-ec"]
        text = "\n".join(shlex.join(map(str, line)) for line in script)
        with (self.folder / "log").open("ab") as log:
            self._process = subprocess.Popen([*isolate, text], stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def _mounts(self, container: dict) -> list[tuple[Path | str, str, bool]]:
        """Source, target and read-only flag of each mount. The image is /bin, with the libraries of this machine."""
        group = self.folder / f"cgroup-{container['name']}"
        group.mkdir(exist_ok=True)
        limit = container.get("resources", {}).get("limits", {}).get("memory")
        (group / "memory.max").write_text(str(int(limit.removesuffix("Mi")) << 20) if limit else "max")
        mounts = [("/usr", "/usr", True), ("/dev", "/dev", False), (group, "/sys/fs/cgroup", True)]
        mounts += [(self.cluster.folder / "bin", "/bin", True), (self.host.folder / "hosts", "/etc/hosts", True)]
        mounts += [(self.cluster.binaries / name, f"/bin/{name}", True) for name in ("hearthd", "hearth")]
        if container["command"][0] == sys.executable:
            folders = {sys.prefix, sys.base_prefix, str(self.cluster.binaries), os.environ["PYTHONPATH"]}
            mounts += [(folder, folder, True) for folder in sorted(folders) if not folder.startswith("/usr")]
        for mount in container.get("volumeMounts", []):
            source = self.cluster.volume(self, mount["name"]) / mount.get("subPath", "")
            source.mkdir(exist_ok=True)
            mounts.append((source, mount["mountPath"], mount.get("readOnly", False)))
        return mounts

    def _as_user(self, container: dict) -> list[str]:
        """The prefix of a command that gives it the user and the environment of the container."""
        context = self.spec.get("securityContext", {}) | container.get("securityContext", {})
        user, group = context.get("runAsUser", 0), context.get("runAsGroup", 0)
        groups = [group, context.get("fsGroup", group), *context.get("supplementalGroups", [])]
        prefix = ["/usr/bin/setpriv", f"--reuid={user}", f"--regid={group}", f"--groups={','.join(map(str, groups))}"]
        variables = [f"{name}={value}" for name, value in self._environment(container).items()]
        return [*prefix, "--no-new-privs", "/usr/bin/env", "-i", *variables]

    def _environment(self, container: dict) -> dict[str, str]:
        variables = {"PATH": "/bin"}
        for source in container.get("envFrom", []):
            variables |= self.cluster.manifests["ConfigMap", source["configMapRef"]["name"]]["data"]
        for variable in container.get("env", []):
            if "valueFrom" in variable:
                value = self.field(variable["valueFrom"]["fieldRef"]["fieldPath"])
            else:
                value = re.sub(r"\$\((\w+)\)", lambda match: variables.get(match[1], match[0]), variable["value"])
            variables[variable["name"]] = value
        return variables

    def field(self, path: str) -> str:
        """A value of the downward API of Kubernetes 1.35."""
        zone = "topology.kubernetes.io/zone"
        return {
            "metadata.name": self.name,
            "spec.nodeName": self.host.name,
            "status.podIP": self.ip,
            f"metadata.labels['{zone}']": self.host.labels.get(zone, ""),
        }[path]
