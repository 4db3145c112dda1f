"""Runs in the emulated machine. Starts the image's node as a container runtime would, and calls it as a tenant.

Usage: image.py LAYER FOLDER. FOLDER has the chart's ConfigMap in `config`, and its security context in `context.json`.
"""

import ctypes
import json
import os
import resource
import shutil
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path("/run/image")
MEMLOCK_BYTES = 8 << 20
"""The limit of locked memory that container runtimes usually have."""
PROBE_COMMAND = ("fabric", "probe", "--blocks=2", "--block-bytes=128KiB")
START_TIMEOUT_S = 300
CAPABILITY_NUMBERS = {"IPC_LOCK": 14}
"""Source: capabilities(7)."""
PR_CAPBSET_DROP = 24
PR_SET_NO_NEW_PRIVS = 38
NODE_VARIABLES = {
    "PATH": "/usr/bin",
    # A storage node would wait for the voters of the chart.
    "ROLE": "voter",
    "POD_IP": "10.8.0.2",
    "HEARTH_CONFIG": "/etc/hearth/config/hearthd.toml",
    "HEARTH_DATA_DIR": "/var/lib/hearth/node",
    "HEARTH_TLS_DIR": "/tmp/node",
    "HEARTH_SOCKET_DIR": "off",
    "HEARTH_HOST_CAPACITY": "128Mi",
    "HEARTH_NVME_CAPACITY": "0",
}


def unpack(layer: Path, folder: Path, user: int) -> None:
    """Creates the container's file system, with the chart's files and the certificates."""
    ROOT.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "image", ROOT], check=True)
    subprocess.run(["tar", "--xattrs", "--xattrs-include=*", "--numeric-owner", "-xf", layer, "-C", ROOT], check=True)
    for mount in ("dev", "proc", "sys"):
        subprocess.run(["mount", "--rbind", f"/{mount}", ROOT / mount], check=True)
    shutil.copytree(folder / "config", ROOT / "etc/hearth/config")
    (ROOT / "run/zone").mkdir()
    (ROOT / "run/zone/name").write_text("lab")

    for arguments in (["init"], ["issue", "node"], ["issue", "operator"], ["issue", "namespace/team-a", "team-a"]):
        subprocess.run(["chroot", ROOT, "/usr/bin/sh", "-c", 'cd /tmp && hearth certs "$@"', "sh", *arguments], check=True)
    subprocess.run(["chown", "-R", str(user), ROOT / "tmp/node"], check=True)


def hearth(role: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs the image's command line as root, with the certificate in the folder `role`."""
    variables = {"HEARTH_ADDR": "127.0.0.1:7400", "HEARTH_TLS_DIR": f"/tmp/{role}", "HEARTH_RDMA": "10.8.0.1,10.9.0.1"}
    command = ["chroot", ROOT, "/usr/bin/hearth", "--deadline-ms=30000", *arguments]
    return subprocess.run(command, env=os.environ | variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def enter_container(context: dict) -> None:
    """Applies a security context of Kubernetes to this process."""
    prctl = ctypes.CDLL(None).prctl
    kept = [CAPABILITY_NUMBERS[name] for name in context["capabilities"].get("add", [])]
    for number in range(int(Path("/proc/sys/kernel/cap_last_cap").read_text()) + 1):
        if number not in kept:
            assert prctl(PR_CAPBSET_DROP, number, 0, 0, 0) == 0
    if not context["allowPrivilegeEscalation"]:
        assert prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0

    resource.setrlimit(resource.RLIMIT_MEMLOCK, (MEMLOCK_BYTES, MEMLOCK_BYTES))
    os.chroot(ROOT)
    os.chdir("/")
    os.setgroups([])
    os.setgid(context["runAsGroup"])
    os.setuid(context["runAsUser"])


def probe_node(context: dict) -> tuple[str, str]:
    """Runs the node with a security context. Returns the tenant's probe of its transports, and the operator's status."""
    command = ["/usr/bin/sh", "/etc/hearth/config/start.sh"]
    node = subprocess.Popen(command, env=NODE_VARIABLES, preexec_fn=lambda: enter_container(context))
    try:
        deadline = time.monotonic() + START_TIMEOUT_S
        while (created := hearth("operator", "namespace", "put", "team-a")).returncode != 0:
            assert node.poll() is None and time.monotonic() < deadline, created.stdout
        while " up " not in hearth("operator", "nodes").stdout:
            assert time.monotonic() < deadline, "the node is not up"
        # In the emulator, a handshake with a node that has just started may exceed the client's limit for connecting.
        while "no connection in time" in (probe := hearth("team-a", *PROBE_COMMAND)).stdout:
            assert time.monotonic() < deadline, probe.stdout
        print(probe.stdout)
        assert probe.returncode == 0
        return probe.stdout, hearth("operator", "doctor", "--only", "cluster").stdout
    finally:
        node.terminate()
        node.wait()


def main() -> None:
    layer, folder = Path(sys.argv[1]), Path(sys.argv[2])
    context = json.loads((folder / "context.json").read_text())
    subprocess.run([Path(__file__).with_name("cable.sh")], check=True)
    unpack(layer, folder, context["runAsUser"])

    probe, _ = probe_node(context)
    assert "rdma" in probe

    # The control: without the capability the node starts too, and names the fix.
    probe, findings = probe_node(context | {"capabilities": {"drop": ["ALL"]}, "allowPrivilegeEscalation": False})
    assert "rdma" not in probe
    assert "IPC_LOCK" in findings, findings


main()
