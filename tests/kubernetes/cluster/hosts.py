"""Further hosts for the Kubernetes of start.sh, and power failures of hosts and pods."""

import os
import signal
import subprocess
from pathlib import Path

from release import run, wait


class Host:
    """The host gpu-NUMBER in the zone zone-NUMBER, with its own kubelet, network and empty disk."""

    def __init__(self, number: int, *, is_ipv6: bool = False) -> None:
        self.name = f"gpu-{number}"
        self._connect(number)
        if is_ipv6:
            addresses = [f"fd01:{number}::1", f"fd02:{number}::/64"]
        else:
            addresses = [f"10.1.{number}.1", f"10.2.{number}.0/24"]
        labels = f"nvidia.com/gpu.present=true,topology.kubernetes.io/zone=zone-{number}"
        command = ["nsenter", f"--net=/run/netns/{self.name}"]
        command += ["unshare", "--mount", "--pid", "--uts", "--fork", "--mount-proc", "--kill-child"]
        command += [Path(__file__).with_name("host.sh"), self.name, *addresses, labels]
        self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL)
        wait(lambda: run("kubectl", "wait", "--for=condition=Ready", f"node/{self.name}"))

    def destroy(self) -> None:
        """Ends the host without notice to its pods or their peers, and deletes it from Kubernetes as a cloud provider does."""
        run("ip", "link", "delete", self.name)
        self._process.kill()
        self._process.wait()
        run("ip", "netns", "delete", self.name)
        run("kubectl", "delete", "node", self.name)
        # Kubernetes deletes these pods too, but only after a minute.
        run("kubectl", "delete", "pods", "--all-namespaces", f"--field-selector=spec.nodeName={self.name}", "--force")

    def _connect(self, number: int) -> None:
        """Creates the network of the host, and the routes between it and that of gpu-1."""
        outside = f"""
            netns add {self.name}
            link add {self.name} up type veth peer name uplink netns {self.name}
            address add 10.1.{number}.2/24 dev {self.name}
            address add fd01:{number}::2/64 dev {self.name} nodad
            route add 10.2.{number}.0/24 via 10.1.{number}.1
            route add fd02:{number}::/64 via fd01:{number}::1
        """
        inside = f"""
            link set lo up
            link set uplink up
            address add 10.1.{number}.1/24 dev uplink
            address add fd01:{number}::1/64 dev uplink nodad
            route add default via 10.1.{number}.2
            route add default via fd01:{number}::2
        """
        run("ip", "-batch", "-", input=outside)
        run("nsenter", f"--net=/run/netns/{self.name}", "ip", "-batch", "-", input=inside)


def freeze(pod: dict) -> None:
    """Disconnects a pod and stops its program. As in a power failure, it saves nothing, and its peers receive no reset."""
    [status] = pod["status"]["containerStatuses"]
    container_id = status["containerID"].removeprefix("containerd://")
    cgroups = Path("/sys/fs/cgroup")
    # The first pattern is that of cgroups v2, and the second that of v1.
    [cgroup] = [*cgroups.glob(f"k8s.io/{container_id}"), *cgroups.glob(f"memory/k8s.io/{container_id}")]
    [pid] = (cgroup / "cgroup.procs").read_text().split()
    os.kill(int(pid), signal.SIGSTOP)
    run("nsenter", f"--target={pid}", "--net", "ip", "link", "set", "eth0", "down")
