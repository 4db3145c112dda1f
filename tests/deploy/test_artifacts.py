"""The artifacts of `make dist`: each one is unpacked or installed, and runs a node.

`DIST` names a folder with artifacts. Without it, the programs of `BINARIES` are packed, which needs no release build.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
from test_chart import RDMA, pod_templates, render

from hearth_testkit import Node

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = ["hearthd", "hearth", "hearth-gateway", "hearth-bench"]
EMULATOR = {name: value for name, value in os.environ.items() if name.startswith("QEMU_")}
"""The variables of `deploy/dist/emulate.sh`, which programs for another architecture need."""
PYTHON = f"{EMULATOR['QEMU_LD_PREFIX']}/usr/bin/python3" if EMULATOR else sys.executable


def run(*command: str | Path, **options) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def only(folder: Path, pattern: str) -> Path:
    (file,) = folder.glob(pattern)
    return file


@pytest.fixture(scope="module")
def dist(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    if "DIST" in os.environ:
        yield Path(os.environ["DIST"]).resolve()
        return
    folder = tmp_path_factory.mktemp("dist")
    for name in [*PROGRAMS, "lib_hearth.so"]:
        run("strip", binaries / name, "-o", folder / name)
    run(sys.executable, ROOT / "deploy/dist/package.py", folder, folder / "artifacts")
    yield folder / "artifacts"
    shutil.rmtree(folder)


@contextmanager
def running_node(command: list[str | Path], environment: dict[str, str], folder: Path) -> Iterator[dict[str, str]]:
    """Runs a node with its log in `folder`, and yields the environment for its clients."""
    node = Node(Path(command[0]), folder / "node")
    # The node gets no further flags, so that it uses the artifact's own command and data folder.
    node.flags = [str(argument) for argument in command[1:]]
    environment = EMULATOR | environment
    environment |= {
        "HEARTH_ADDR": node.addr,
        "HEARTH_LISTEN": node.addr,
        "HEARTH_DATA_LISTEN": f"127.0.0.1:{node.data_port}",
        "HEARTH_HTTP_LISTEN": node.http,
        "HEARTH_HOST_CAPACITY": "128MiB",
        "HEARTH_NVME_CAPACITY": "256MiB",
    }
    node.environment = environment
    node.start()
    try:
        yield environment
        node.stop(timeout_s=60)
    finally:
        node.kill()


def check_mount(directory: Path, scratch: Path) -> None:
    """Checks that a program with vLLM's name gets Hearth's flags and its plugin from a directory of an artifact."""
    plugin = "entry_points(group='vllm.general_plugins')['hearth'].load()"
    (scratch / "vllm").write_text(f"import sys; from importlib.metadata import entry_points; print(sys.argv, {plugin})")
    output = run(PYTHON, scratch / "vllm", "serve", "m", env=EMULATOR | {"PYTHONPATH": str(directory)})
    assert "HearthConnector" in output and "install_plugin" in output
    assert {path.name.partition("-")[0] for path in (directory / "packages").iterdir()} == {"hearth", "hearth_kv"}


def test_every_artifact_has_a_checksum(dist):
    checked = run("sha256sum", "--check", "SHA256SUMS", cwd=dist).splitlines()
    assert len(checked) == len(list(dist.iterdir())) - 1 == 5


def test_the_bill_of_materials_is_valid_and_names_what_is_linked(dist):
    text = only(dist, "*.cdx.json").read_text()
    assert JsonStrictValidator(SchemaVersion.V1_6).validate_str(text) is None
    names = {component["name"] for component in json.loads(text)["components"]}
    assert {"librocksdb-sys", "openraft", "rustls", "libc6", "busybox", "librdmacm1"} <= names
    assert "proptest" not in names


def test_the_wheel_has_the_client_and_runs_the_demo(dist, tmp_path):
    run(PYTHON, "-m", "venv", tmp_path / "venv")
    programs = tmp_path / "venv/bin"
    environment = EMULATOR | {"PATH": str(programs), "HOME": str(tmp_path), "HEARTH_SOCKET_DIR": str(tmp_path / "sockets")}
    run("pip", "install", "--no-index", only(dist, "hearth_kv-*.whl"), env=environment)
    assert "Name: hearth-kv\n" in run("pip", "show", "hearth-kv", env=environment)
    plugin = "from importlib.metadata import entry_points; entry_points(group='vllm.general_plugins')['hearth'].load()"
    run("python", "-c", plugin, env=environment)
    with running_node([programs / "hearthd"], environment, tmp_path) as clients:
        run("python", ROOT / "examples/python/put_and_get.py", clients["HEARTH_ADDR"], env=clients)
        block = os.urandom(1 << 20)
        (tmp_path / "block").write_bytes(block)
        stored = run("hearth", "put", tmp_path / "block", env=clients)
        block_hash = re.search(r"\b[0-9a-f]{64}\b", stored)[0]
        run("hearth", "get", block_hash, "--out", tmp_path / "copy", env=clients)
        assert (tmp_path / "copy").read_bytes() == block
        assert "HearthConnector" in run("hearth", "engine-config", "vllm", env=clients)
    run("hearth-gateway", "--version", env=environment)
    run("python", "-m", "hearth_agents", "demo", "--help", env=environment)
    run("hearth-bench", "demo", "--quick", env=environment, cwd=tmp_path)


def test_the_tarball_runs_a_node(dist, tmp_path):
    run("tar", "-xf", only(dist, "*.tar.gz"), "--strip-components=1", cwd=tmp_path)
    assert sorted(file.name for file in (tmp_path / "bin").iterdir()) == sorted(PROGRAMS)
    check_mount(tmp_path, tmp_path)
    with running_node([tmp_path / "bin/hearthd"], {"HOME": str(tmp_path), "HEARTH_SOCKET_DIR": "off"}, tmp_path) as clients:
        run(tmp_path / "bin/hearth", "put", tmp_path / "LICENSE", env=clients)


def test_the_unit_of_the_package_is_valid_and_hardened_and_starts_a_node(dist, tmp_path):
    run("dpkg-deb", "--raw-extract", only(dist, "*.deb"), tmp_path)
    check_mount(tmp_path / "opt/hearth", tmp_path)
    run(tmp_path / "usr/bin/hearth", "--version", env=EMULATOR)
    unit = tmp_path / "usr/lib/systemd/system/hearthd.service"
    for file in (unit, tmp_path / "etc/hearth/hearthd.toml"):
        text = file.read_text()
        for folder in ("/usr/bin", "/etc/hearth", "/var/lib/hearth", "/run/hearth"):
            text = text.replace(folder, f"{tmp_path}{folder}")
        file.write_text(text)
    # It reports unknown keys without failing.
    assert "hearthd.service" not in run("systemd-analyze", "verify", "--man=no", unit, stderr=subprocess.STDOUT)
    # The exposure is 0 to 100; a unit without hardening has more than 90.
    run("systemd-analyze", "security", "--offline=true", "--threshold=30", unit)
    assert "MemorySwapMax=0" in unit.read_text().splitlines(), "an erasure cannot reach the swap space"
    (start,) = (line for line in unit.read_text().splitlines() if line.startswith("ExecStart="))
    with running_node(shlex.split(start.removeprefix("ExecStart=")), {}, tmp_path):
        assert list((tmp_path / "run/hearth").iterdir()), "the socket is in the runtime directory"


@pytest.mark.skipif("LAB" not in os.environ, reason="needs the emulated machine: make test SUITE=lab-image")
def test_the_image_serves_a_tenant_over_rdma_with_the_values_of_the_chart(dist, tmp_path):
    manifests = render(RDMA)
    pod = pod_templates(manifests)[1]["spec"]
    context = pod["securityContext"] | pod["containers"][0]["securityContext"]
    (tmp_path / "context.json").write_text(json.dumps(context))
    (tmp_path / "config").mkdir()
    for name, text in manifests["ConfigMap", "hearth"]["data"].items():
        (tmp_path / "config" / name).write_text(text)
    with tarfile.open(only(dist, "*.oci.tar")) as archive:
        archive.extractall(tmp_path / "oci")
    layer = max((tmp_path / "oci/blobs/sha256").iterdir(), key=lambda blob: blob.stat().st_size)

    guest = ["/usr/bin/python3", ROOT / "tests/lab/guest/image.py", layer, tmp_path]
    boot = [ROOT / "tests/lab/boot.sh", os.environ["LAB"], "--", *guest]
    subprocess.run(boot, check=True, env=os.environ | {"LAB_MEMORY_MIB": "3072"})


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change the root folder")
def test_the_image_runs_a_node_without_privileges(dist, tmp_path):
    with tarfile.open(only(dist, "*.oci.tar")) as archive:
        archive.extractall(tmp_path / "oci")
    (version,) = run("umoci", "list", "--layout", tmp_path / "oci").split()
    run("umoci", "unpack", "--image", f"{tmp_path}/oci:{version}", tmp_path / "bundle")
    bundle, root = json.loads((tmp_path / "bundle/config.json").read_text()), tmp_path / "bundle/rootfs"
    assert bundle["annotations"]["org.opencontainers.image.version"] == version
    check_mount(root / "opt/hearth", tmp_path)
    process = bundle["process"]
    assert process["user"]["uid"] != 0
    # What a container runtime does. The mounts end with the process.
    enter = 'mount --rbind /proc "$0/proc" && mount --rbind /dev "$0/dev" && exec "$@"'
    chroot = [shutil.which("chroot"), "--userspec={uid}:{gid}".format(**process["user"]), root]
    inside = [shutil.which("unshare"), "--mount", "/bin/sh", "-c", enter, root, *chroot]
    environment = dict(variable.split("=", 1) for variable in process["env"])
    with running_node([*inside, *process["args"]], environment, tmp_path) as clients:
        run(*inside, "/bin/sh", "-c", "hearth put /etc/passwd && hearth-gateway --version", env=clients)
        assert list((root / "run/hearth").iterdir()), "the user can create the socket"
