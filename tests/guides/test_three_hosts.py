"""The deployment guide on three hosts with TLS. Each host is a network namespace, and has a folder in place of `/`."""

import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from pages import ROOT
from substitutions import DEPLOY, MODEL_FOLDER
from terminals import Terminals

SMALL_CAPACITIES = {'"64GiB"': '"256MiB"', '"2TiB"': '"512MiB"'}


class Host:
    """A network namespace with the address `10.0.0.NUMBER`, on the bridge `hosts`."""

    def __init__(self, number: int, folder: Path) -> None:
        self.address = f"10.0.0.{number}"
        self.folder = folder / str(number)
        self.folder.mkdir()
        # The namespace exists from the first line of output until the input is closed.
        command = ["unshare", "--net", "--uts", "sh", "-c", f"hostname host-{number} && echo && cat"]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.process.stdout.readline()
        shell(f"ip link add host{number} master hosts up type veth peer name eth0 netns {self.process.pid}")
        shell(self.command(f"ip link set lo up; ip link set eth0 up; ip address add {self.address}/24 dev eth0"))

    def command(self, block: str) -> str:
        """Returns a command that runs a block on this host."""
        # `Terminals` sets these variables for a single node, and they would override the file of settings.
        script = shlex.quote(f"trap : TERM; unset HEARTH_DATA_DIR HEARTH_SOCKET_DIR; cd {self.folder}\n{block}")
        return f"nsenter --target {self.process.pid} --net --uts bash -e -c {script}"


@pytest.fixture
def hosts(terminals: Terminals) -> Iterator[list[Host]]:
    """Three hosts on a bridge, on which the test has the address of the operator's machine."""
    # The test must not change the network of a developer's machine.
    assert shell("ip -brief link").split()[::4] == ["lo"], "this test needs a network namespace of its own"
    shell("ip link add hosts up type bridge && ip address add 10.0.0.100/24 dev hosts")
    hosts = [Host(number, terminals.folder) for number in (1, 2, 3)]
    yield hosts
    for host in hosts:
        host.process.communicate()
    shell("ip link delete hosts")


@pytest.mark.environment("vllm")
def test_two_of_three_hosts_share_a_prompt(terminals: Terminals, hosts: list[Host], written_model: Path):
    _install, create_certificates, start_node, show_nodes, start_engine, verify = DEPLOY.read_blocks()
    terminals.run(create_certificates)
    for host in hosts:
        shutil.copytree(terminals.folder / "node", host.folder / "etc/hearth/tls")
        (host.folder / "etc/hearth/hearthd.toml").write_text(read_settings(host.folder))
        terminals.start(host.command(start_node))
    terminals.wait_until(lambda: terminals.run(f"{show_nodes.strip()} || true").count(" up ") == len(hosts))

    for host in hosts[:2]:
        shutil.copytree(terminals.folder / "engine", host.folder / "engine")
        (host.folder / MODEL_FOLDER).symlink_to(written_model)
        terminals.start(host.command(start_engine))
    for host in hosts[:2]:
        terminals.wait_for_url(f"http://{host.address}:8000/health")

    output = terminals.run(show_nodes + verify)
    DEPLOY.check_output(output, "loaded 2048 tokens", "the answers are equal")
    assert "warning" not in output


def read_settings(root: Path) -> str:
    """Returns the guide's file of settings, with small capacities and with its paths below `root`."""
    settings = re.findall(r"^```toml\n(.*?)^```$", (ROOT / DEPLOY.path).read_text(), re.MULTILINE | re.DOTALL)[0]
    for large, small in SMALL_CAPACITIES.items():
        settings = settings.replace(large, small)
    return settings.replace('"/', f'"{root}/')


def shell(script: str) -> str:
    """Returns the output of a script that must succeed."""
    return subprocess.run(["bash", "-e", "-c", script], check=True, stdout=subprocess.PIPE, text=True).stdout
