"""The deployment guide on three hosts with TLS. Each host is a network namespace, and has a folder in place of `/`."""

import json
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from pages import ROOT
from substitutions import AGENTS, DEPLOY, MODEL_FOLDER
from terminals import START_SECONDS_MAX, Terminals

SMALL_CAPACITIES = {'"64GiB"': '"256MiB"', '"2TiB"': '"512MiB"'}
PROMPT = list(range(100, 164))


class Host:
    """A network namespace with the address `10.0.0.NUMBER`, on the bridge `hosts`. It resolves the guide's name."""

    def __init__(self, number: int, folder: Path) -> None:
        self.address = f"10.0.0.{number}"
        self.folder = folder / str(number)
        self.folder.mkdir()
        # The namespace exists from the first line of output until the input is closed.
        names = self.folder / "hosts"
        names.write_text("127.0.0.1 localhost\n" + "".join(f"10.0.0.{host} hearth.internal\n" for host in (1, 2, 3)))
        setup = f"hostname host-{number} && mount --bind {names} /etc/hosts && echo && cat"
        command = ["unshare", "--net", "--uts", "--mount", "sh", "-c", setup]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.process.stdout.readline()
        shell(f"ip link add host{number} master hosts up type veth peer name eth0 netns {self.process.pid}")
        shell(self.command(f"ip link set lo up; ip link set eth0 up; ip address add {self.address}/24 dev eth0"))

    def command(self, block: str) -> str:
        """Returns a command that runs a block on this host."""
        # `Terminals` sets these variables for a single node, and they would override the file of settings.
        script = shlex.quote(f"trap : TERM; unset HEARTH_DATA_DIR HEARTH_SOCKET_DIR; cd {self.folder}\n{block}")
        return f"nsenter --target {self.process.pid} --net --uts --mount bash -e -c {script}"

    def list_sockets(self) -> set[tuple[str, int]]:
        """Returns the address and the port of each listening TCP and UDP socket."""
        lines = shell(self.command("ss --no-header --listening --numeric --tcp --udp")).splitlines()
        addresses = [line.split()[4].rpartition(":") for line in lines]
        return {(address, int(port)) for address, _, port in addresses}


@pytest.fixture
def hosts(terminals: Terminals) -> Iterator[list[Host]]:
    """Three hosts on a bridge, on which the test has the address of the operator's machine."""
    # The test must not change the network of a developer's machine.
    assert shell("ip -brief link").split()[::4] == ["lo"], "this test needs a network namespace of its own"
    shell("ip link add hosts up type bridge && ip address add 10.0.0.100/24 dev hosts")
    hosts = [Host(number, terminals.folder) for number in (1, 2, 3)]
    yield hosts
    for number, host in enumerate(hosts, start=1):
        # The kernel would remove the link only some time after its namespace has ended.
        shell(f"ip link delete host{number}")
        host.process.communicate()
    shell("ip link delete hosts")


@pytest.fixture
def cluster(terminals: Terminals, hosts: list[Host], written_model: Path) -> None:
    """Starts a node on each host, and prepares the first two hosts for an engine."""
    _install, create_certificates, start_node, show_nodes, *_ = DEPLOY.read_blocks()
    terminals.run(create_certificates)
    for host in hosts:
        shutil.copytree(terminals.folder / "node", host.folder / "etc/hearth/tls")
        (host.folder / "etc/hearth/hearthd.toml").write_text(read_settings(host.folder))
        terminals.start(host.command(start_node))
    terminals.wait_until(lambda: terminals.run(f"{show_nodes.strip()} || true").count(" up ") == len(hosts))

    for host in hosts[:2]:
        shutil.copytree(terminals.folder / "engine", host.folder / "engine")
        (host.folder / MODEL_FOLDER).symlink_to(written_model)


@pytest.mark.environment("vllm")
@pytest.mark.usefixtures("cluster")
def test_two_of_three_hosts_share_a_prompt(terminals: Terminals, hosts: list[Host]):
    *_, show_nodes, start_engine, verify = DEPLOY.read_blocks()
    for host in hosts[:2]:
        terminals.start(host.command(start_engine))
    for host in hosts[:2]:
        terminals.wait_for_url(f"http://{host.address}:8000/health")

    output = terminals.run(show_nodes + verify)
    DEPLOY.check_output(output, "loaded 2048 tokens", "the answers are equal")
    assert "warning" not in output


@pytest.mark.environment("vllm")
@pytest.mark.usefixtures("cluster")
def test_no_listening_socket_gives_a_prompt_to_a_stranger(terminals: Terminals, hosts: list[Host]):
    """The first host has the engine of the agents guide. The second one adds the port of the Dynamo guide."""
    first, second, third = hosts
    use_cluster = DEPLOY.read_blocks()[4].splitlines()[0]
    start_engine, start_gateway, _ = AGENTS.read_blocks()
    terminals.start(first.command(f"{use_cluster}\n{start_engine}"))
    terminals.start(second.command(f"{use_cluster} HEARTH_KV_EVENTS_PORT=5557\n{start_engine}"))
    terminals.run(f"hearth certs issue router {first.folder}/gateway && echo sk-test >{first.folder}/keys")
    terminals.start(first.command(f"{start_gateway.strip()} --tls-dir gateway --listen 0.0.0.0:7500 --api-keys keys"))
    terminals.wait_for_url(f"http://{first.address}:7500/ready", "ready")
    ask_health = second.command("curl -fs 127.0.0.1:8000/health && echo ready || true")
    terminals.wait_until(lambda: terminals.run(ask_health), START_SECONDS_MAX)

    request = shlex.quote(json.dumps({"model": MODEL_FOLDER, "prompt": PROMPT, "max_tokens": 1}))
    terminals.run(f"curl -fsS {first.address}:7500/v1/completions -H 'Authorization: Bearer sk-test' --json {request}")
    terminals.run(second.command(f"curl -fsS 127.0.0.1:8000/v1/completions --json {request}"))
    terminals.wait_until(lambda: count_engines_with_prompt(terminals, third) == 2)

    # Hearth's sockets are the ports of the node and the gateway. vLLM has one for HTTP, and others for PyTorch.
    sockets = {host: host.list_sockets() for host in hosts}
    assert {port for _, port in sockets[third]} == {7400, 7401, 7402}
    assert {address for address in sockets[second] if address[1] in (5557, 5573)} == {("127.0.0.1", 5557), ("127.0.0.1", 5573)}
    reachable = [f"{host.address}:{port}" for host in hosts for address, port in sockets[host] if address != "127.0.0.1"]
    stranger = f"python {Path(__file__).with_name('stranger.py')} '{PROMPT}'"
    assert terminals.run(f"{stranger} {' '.join(reachable)}").split() == []
    # The control: the same caller finds the prompt where a port has it.
    assert terminals.run(second.command(f"{stranger} 127.0.0.1:5573")).split() == ["127.0.0.1:5573"]


def count_engines_with_prompt(terminals: Terminals, host: Host) -> int:
    """Returns the number of engines in whose own cache the router finds `PROMPT`."""
    request = shlex.quote(json.dumps({"chain": {"model": MODEL_FOLDER, "token_ids": PROMPT}}))
    certificate = "--cacert operator/ca.crt --cert operator/tls.crt --key operator/tls.key"
    found = terminals.run(
        f"curl -fsS {certificate} --resolve hearth:7402:{host.address} https://hearth:7402/v1/lookup --json {request}"
    )
    return sum(worker["gpu_blocks"] > 0 for worker in json.loads(found)["workers"])


def read_settings(root: Path) -> str:
    """Returns the guide's file of settings, with small capacities and with its paths below `root`."""
    settings = re.findall(r"^```toml\n(.*?)^```$", (ROOT / DEPLOY.path).read_text(), re.MULTILINE | re.DOTALL)[0]
    for large, small in SMALL_CAPACITIES.items():
        settings = settings.replace(large, small)
    return settings.replace('"/', f'"{root}/')


def shell(script: str) -> str:
    """Returns the output of a script that must succeed."""
    return subprocess.run(["bash", "-e", "-c", script], check=True, stdout=subprocess.PIPE, text=True).stdout
