"""A cluster with a node of Hearth and an engine on each host."""

import shlex
import subprocess
from dataclasses import dataclass, field

import msgspec
import zmq

from .. import RunError
from ..engines import Engine, EngineGroup
from ..processes import Processes, fetch, find_program, sum_metric
from ..sessions import BLOCK_TOKENS
from ..stores import HearthStore
from .network import Host

CONTROL_PORT = 7400
DATA_PORT = 7401
HTTP_PORT = 7402
EVENTS_PORT = 5557
"""The port of an engine's KV events. The next port serves their replay."""
REPLAY_TIMEOUT_MS = 30_000
"""Longest wait for the next batch of a replay. An engine that does not answer must not block the run."""


class HostNode(HearthStore):
    """The node of one host. Its socket for shared memory is in the folder of `processes`, which the other host does not use."""

    def __init__(self, processes: Processes, host: Host, first_host: Host, capacity_gib: int) -> None:
        """Starts a node that forms a cluster on `first_host`, or joins that cluster."""
        self.processes = processes
        self.host = host
        self.addr = f"{host.address}:{CONTROL_PORT}"
        self.url = f"http://{host.address}:{HTTP_PORT}"
        # On a CPU, Gloo would otherwise look for the address of the machine's name, which the namespace lacks.
        self.variables = {"GLOO_SOCKET_IFNAME": "lo", "VLLM_HOST_IP": "127.0.0.1"}
        options = [
            *("--listen", self.addr, "--data-listen", f"{host.address}:{DATA_PORT}"),
            *("--http-listen", f"{host.address}:{HTTP_PORT}", "--insecure"),
            *("--host-capacity", f"{capacity_gib}GiB", "--nvme-capacity", 0),
            *("--name", host.namespace, "--data-dir", processes.folder / "data"),
        ]
        if host != first_host:
            options += ["--join", f"{first_host.address}:{CONTROL_PORT}"]
        processes.start("hearthd", "hearthd", *options)
        processes.wait_for_url("hearthd", f"{self.url}/readyz")

    def count_puts(self) -> int:
        """Returns the number of blocks that this node has stored."""
        return int(sum_metric(fetch(f"{self.url}/metrics"), "hearth_puts_total"))


@dataclass
class HostEngines(EngineGroup):
    """An engine beside each node, with the flags of `hearth engine-config`. `store` is the node that a gateway calls."""

    nodes: list[HostNode] = field(default_factory=list)

    def restart(self) -> None:
        """Kills the engines that run, and starts all engines."""
        for node, engine in zip(self.nodes, self.engines, strict=True):
            node.processes.kill(engine.name)
        self.start(*range(len(self.engines)))

    def processes_of(self, index: int) -> Processes:
        return self.nodes[index].processes

    def _store_options(self, index: int) -> list[str]:
        command = [find_program("hearth"), "--addr", self.nodes[index].addr, "engine-config", "vllm"]
        printed = subprocess.run([*command, "--kv-events-port", str(EVENTS_PORT)], capture_output=True, text=True)
        if printed.returncode != 0:
            raise RunError(f"`hearth engine-config` failed: {printed.stderr}")
        # The output is meant for a shell, with a backslash before each line break.
        return shlex.split(printed.stdout.replace("\\\n", " "))


def describe_engine(index: int, host: Host) -> Engine:
    """Returns the name and the addresses of a host's engine."""
    events = f"tcp://{host.address}:{EVENTS_PORT}"
    replay = f"tcp://{host.address}:{EVENTS_PORT + 1}"
    return Engine(f"engine-{index}", host.address, events=events, replay=replay)


def read_cached_blocks(engine: Engine) -> set[tuple[int, ...]]:
    """Returns the tokens of each block that an engine has had in its own cache since its start, from the replay of its KV events.
    They show which prompts the engine has served, behind any router.

    Raises:
        RunError: The engine does not answer.
    """
    blocks: set[tuple[int, ...]] = set()
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.linger = 0
        socket.rcvhwm = 0
        socket.connect(engine.replay)
        # The request has the number of the first batch.
        socket.send_multipart([b"", bytes(8)])
        while socket.poll(REPLAY_TIMEOUT_MS):
            batch = socket.recv_multipart()[-1]
            # An empty batch ends the replay.
            if not batch:
                return blocks
            blocks |= decode_blocks(batch)
    raise RunError(f"{engine.name} does not replay its KV events at {engine.replay}")


def decode_blocks(batch: bytes) -> set[tuple[int, ...]]:
    """Returns the tokens of each block that a batch of KV events reports as stored."""
    _timestamp, events, *_ = msgspec.msgpack.decode(batch)
    blocks = set()
    for event in events:
        tokens = event.get("token_ids", [])
        for start in range(0, len(tokens), BLOCK_TOKENS):
            blocks.add(tuple(tokens[start : start + BLOCK_TOKENS]))
    return blocks
