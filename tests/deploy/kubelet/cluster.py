"""A cluster of Kubernetes: hosts, the network of the pods, DNS, volumes and cert-manager."""

import ctypes
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from .helm import NAMESPACE, Manifests, render
from .pod import BRIDGE, Host, Pod, run

DOMAIN = f"{NAMESPACE}.svc.cluster.local"
CLONE_NEWNET = 0x40000000
WAIT_SECONDS_MAX = 180
HOSTS_FILE_BYTES = 4_096
NEW_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")


@contextmanager
def running_cluster(folder: Path, binaries: Path) -> Iterator["Cluster"]:
    """Moves this thread, and those that it starts, into a new network namespace with an empty cluster."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net") as original:
        assert libc.unshare(CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())
        try:
            # Without a fixed address, a bridge takes that of a port, which changes when the port is removed.
            links = [f"link add {BRIDGE} address 02:00:00:00:00:01 type bridge", f"link set {BRIDGE} up", "link set lo up"]
            addresses = [f"address add {address} dev {BRIDGE}" for address in ("10.0.0.1/24", "fd00::1/64 nodad")]
            run("ip", "-batch", "-", input="\n".join(links + addresses))
            cluster = Cluster(folder, binaries)
            try:
                yield cluster
            finally:
                for pod in cluster.pods.values():
                    pod.kill()
        finally:
            libc.setns(original.fileno(), CLONE_NEWNET)


def in_parallel(action: Callable, items: Iterable) -> None:
    """Calls `action` for all items at the same time."""
    with ThreadPoolExecutor(16) as threads:
        list(threads.map(action, list(items)))


class Cluster:
    """Runs the objects of one release. Pods of a DaemonSet have the name of their host here."""

    def __init__(self, folder: Path, binaries: Path) -> None:
        self.folder, self.binaries = folder, binaries
        self.is_ipv6 = False
        self.manifests: Manifests = {}
        self.secrets: dict[str, dict[str, str]] = {}
        self.hosts: dict[str, Host] = {}
        self.pods: dict[str, Pod] = {}
        self._numbers = count(2)
        self._lock = threading.Lock()
        (programs := folder / "bin").mkdir()
        busybox = shutil.copy(shutil.which("busybox"), programs)
        for applet in set(run(busybox, "--list").split()) - {"busybox"}:
            (programs / applet).symlink_to("busybox")
        for program in ("hearthd", "hearth"):
            (programs / program).touch()

    def add_host(self, name: str, labels: dict[str, str]) -> None:
        """Adds a host with an empty disk at /mnt/nvme, which belongs to root."""
        host = self.hosts[name] = Host(name, labels, self.folder / f"{name}-{next(self._numbers)}")
        (host.folder / "mnt/nvme").mkdir(parents=True)
        (host.folder / "hosts").touch()

    def apply(self, values: dict) -> None:
        """Renders the release and issues its certificates, without starting pods."""
        self.manifests = render(values)
        certificates = [item["spec"] for (kind, _), item in self.manifests.items() if kind == "Certificate"]
        for spec in sorted(certificates, key=lambda spec: not spec.get("isCA")):
            if spec["secretName"] not in self.secrets:
                self.issue(spec)

    def wanted_pods(self) -> dict[str, tuple[dict, Host]]:
        """Template and host of each pod of the release. Voters run on hosts without a GPU."""
        voters, storage = self.voters["spec"], self.storage["spec"]["template"]
        selector = storage["spec"]["nodeSelector"].items()
        wanted = {name: (storage, host) for name, host in self.hosts.items() if selector <= host.labels.items()}
        others = [host for name, host in self.hosts.items() if name not in wanted]
        names = [f"{self.voters['metadata']['name']}-{index}" for index in range(voters["replicas"])]
        return {name: (voters["template"], host) for name, host in zip(names, others, strict=True)} | wanted

    @property
    def voters(self) -> dict:
        """The StatefulSet."""
        return self.manifests["StatefulSet", "hearth-voter"]

    @property
    def storage(self) -> dict:
        """The DaemonSet."""
        return self.manifests["DaemonSet", "hearth-storage"]

    def create(self, name: str, template: dict | None = None, host: Host | None = None) -> Pod:
        """Starts a pod with an address that no pod had before. By default it is one of the release."""
        if template is None:
            template, host = self.wanted_pods()[name]
        with self._lock:
            pod = self.pods[name] = Pod(self, name, template, host, next(self._numbers))
            self._write_dns()
        pod.start()
        return pod

    def wait_ready(self) -> None:
        """Waits until all pods of the release are ready."""
        self.wait(lambda: all(self.pods[name].is_ready for name in self.wanted_pods()), pause=0.02)

    def wait(self, condition: Callable[[], object], pause: float = 0.2) -> None:
        """Waits for a condition, and fails with the logs of all pods."""
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while not condition():
            if time.monotonic() > deadline:
                raise AssertionError("".join(f"\n== {name}\n{pod.log[-2_000:]}" for name, pod in self.pods.items()))
            time.sleep(pause)

    def _write_dns(self) -> None:
        """Resolves services by their selectors. Names of ended pods keep their addresses, as in a cache of DNS."""
        for host in self.hosts.values():
            lines = []
            for (kind, service), item in self.manifests.items():
                for pod in self.pods.values() if kind == "Service" else ():
                    spec, labels = item["spec"], pod.template["metadata"].get("labels", {})
                    if not (spec["selector"].items() <= labels.items() and spec.get("publishNotReadyAddresses")):
                        continue
                    if spec.get("clusterIP") == "None" and service == self.voters["spec"]["serviceName"]:
                        lines.append(f"{pod.ip} {pod.name}.{service}.{DOMAIN}")
                    elif spec.get("internalTrafficPolicy") == "Local" and pod.host is host:
                        lines.append(f"{pod.ip} {service}.{DOMAIN}")
            # The file is mounted, so it changes in place, and with one write.
            with (host.folder / "hosts").open("r+") as file:
                file.write("\n".join(lines).ljust(HOSTS_FILE_BYTES, "\n"))

    def volume(self, pod: Pod, name: str) -> Path:
        """Returns the folder of a volume with its current content. `fsGroup` applies to all but hostPaths."""
        claims = [claim["metadata"]["name"] for claim in self.voters["spec"]["volumeClaimTemplates"]]
        volume = next((volume for volume in pod.spec["volumes"] if volume["name"] == name), None)
        assert volume or name in claims
        if volume and "hostPath" in volume:
            folder = pod.host.folder / volume["hostPath"]["path"].lstrip("/")
            assert folder.is_dir() or volume["hostPath"]["type"] == "DirectoryOrCreate"
            folder.mkdir(parents=True, exist_ok=True)
            return folder
        folder = pod.folder / f"volume-{name}" if volume else self.folder / f"data-{pod.name}"
        group = pod.spec.get("securityContext", {}).get("fsGroup", 0)
        folder.mkdir(exist_ok=True)
        os.chown(folder, 0, group)
        folder.chmod(0o2775)
        if files := volume and self._files(pod, volume):
            # The kubelet changes all files at once, through a link.
            (version := folder / f"..{time.monotonic_ns()}").mkdir()
            for file, text in files.items():
                (version / file).write_text(text)
                (version / file).chmod(volume.get("secret", {}).get("defaultMode", 0o644))
                if not (folder / file).is_symlink():
                    (folder / file).symlink_to(f"..data/{file}")
            (folder / "..next").symlink_to(version.name)
            (folder / "..next").rename(folder / "..data")
        return folder

    def _files(self, pod: Pod, volume: dict) -> dict[str, str]:
        match volume:
            case {"secret": {"secretName": name}}:
                return self.secrets[name]
            case {"configMap": {"name": name}}:
                return self.manifests["ConfigMap", name]["data"]
            case {"downwardAPI": {"items": items}}:
                return {item["path"]: pod.field(item["fieldRef"]["fieldPath"]) for item in items}
        raise NotImplementedError(volume)

    def issue(self, spec: dict) -> None:
        """Writes the secret of a Certificate with a new key, like cert-manager, and updates the volumes of pods."""
        issuer = self.manifests["Issuer", spec["issuerRef"]["name"]]["spec"]
        key, certificate = (self.folder / f"{spec['secretName']}.{end}" for end in ("key", "crt"))
        command = ["openssl", "req", "-x509", *NEW_KEY, "-keyout", key, "-out", certificate]
        command += ["-subj", f"/CN={spec['commonName']}", "-days", int(spec["duration"].removesuffix("h")) // 24]
        command += ["-addext", f"basicConstraints=critical,CA:{'TRUE' if spec.get('isCA') else 'FALSE'}"]
        authority = certificate
        if "ca" in issuer:
            authority = self.folder / f"{issuer['ca']['secretName']}.crt"
            names = [f"URI:{uri}" for uri in spec["uris"]] + [f"DNS:{name}" for name in spec.get("dnsNames", [])]
            usages = [usage.replace(" auth", "Auth") for usage in spec["usages"] if usage.endswith(" auth")]
            command += ["-CA", authority, "-CAkey", authority.with_suffix(".key")]
            command += ["-addext", f"subjectAltName={','.join(names)}", "-addext", f"extendedKeyUsage={','.join(usages)}"]
        run(*command)
        files = {"ca.crt": authority, "tls.crt": certificate, "tls.key": key}
        self.secrets[spec["secretName"]] = {name: path.read_text() for name, path in files.items()}
        for pod in self.pods.values():
            for volume in pod.spec["volumes"]:
                if volume.get("secret", {}).get("secretName") == spec["secretName"]:
                    self.volume(pod, volume["name"])
