"""Nodes and stand-ins for engines, which the tests of the console look at."""

import json
import os
import re
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from contextlib import ExitStack
from pathlib import Path

from google.protobuf.wrappers_pb2 import UInt64Value

from hearth.client import AdapterClient
from hearth_testkit import Node, until
from hearth_testkit.kv_events import EventPublisher

BLOCK_TOKENS = 16
TIMEOUT_MS = 60_000


class ConsoleNode(Node):
    """A node with a name and further flags, which starts without waiting until it is ready."""

    def __init__(self, hearthd: Path, folder: Path, join: str | None = None, *flags: str) -> None:
        super().__init__(hearthd, folder, join=join)
        self.url = f"http://{self.http}/"
        self.flags += ["--name", folder.name, *flags]
        self.begin()

    def run(self, *arguments: str, stdin: bytes = b"") -> dict:
        """Runs a command of `hearth`."""
        command = [self.program.with_name("hearth"), *arguments, self.addr_flag, f"--deadline-ms={TIMEOUT_MS}", "-o", "json"]
        return json.loads(subprocess.run(command, input=stdin, stdout=subprocess.PIPE, check=True).stdout)

    def status(self, *flags: str) -> str:
        """Returns the output of `hearth status`, which fails while a node does not respond."""
        command = [self.program.with_name("hearth"), "status", self.addr_flag, *flags]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout

    def put(self, blocks: int) -> list[str]:
        """Stores new blocks of 64 KiB, and returns their hashes."""
        stored = self.run("put", "-", "--block-bytes", "64KiB", stdin=os.urandom(blocks << 16))
        return [block["hash"] for block in stored["blocks"]]

    def post(self, path: str, body: dict) -> dict:
        request = urllib.request.Request(self.url + path, json.dumps(body).encode(), {"content-type": "application/json"})
        with urllib.request.urlopen(request) as answer:
            return json.load(answer)

    def metric(self, name: str, label: str = "") -> int:
        """Returns the sum of the series of a metric that have a label."""
        with urllib.request.urlopen(self.url + "metrics") as answer:
            lines = answer.read().decode().splitlines()
        return sum(int(line.split()[-1]) for line in lines if re.match(name + "[{ ]", line) and label in line)


class Engine:
    """A publisher of KV events in the format of vLLM."""

    def __init__(self, node: ConsoleNode, name: str, model: str) -> None:
        self._node, self._model = node, model
        self.publisher = EventPublisher()
        endpoint = self.publisher.endpoint
        node.post("register", {"instance_id": name, "model_name": model, "block_size": BLOCK_TOKENS, "endpoint": endpoint})

    def store(self, tokens: list[int]) -> None:
        self._publish(["BlockStored", block_hashes(tokens), None, tokens, BLOCK_TOKENS, None, "GPU"], tokens, is_cached=True)

    def evict(self, tokens: list[int]) -> None:
        self._publish(["BlockRemoved", block_hashes(tokens), "GPU"], tokens, is_cached=False)

    def place(self, tokens: list[int], session: str = "") -> dict:
        return self._node.post("v1/place", {"chain": self._chain(tokens), "session": session})

    def report(self, **tokens: int) -> None:
        report_tokens(self._node, self._model, **tokens)

    def _chain(self, tokens: list[int]) -> dict:
        return {"model": self._model, "token_ids": tokens}

    def _publish(self, event: list, tokens: list[int], *, is_cached: bool) -> None:
        def is_applied() -> bool:
            # Batches are lost until the node has subscribed.
            self.publisher.publish(event)
            time.sleep(0.1)
            placed = self._node.post("v1/place", {"chain": self._chain(tokens), "dry_run": True})
            return (placed["miss"] is None) == is_cached

        until(is_applied)


def report_tokens(node: ConsoleNode, model: str, **tokens: int) -> None:
    """Reports the prompt tokens of an engine, as Hearth's connector does after its first report without any."""
    with AdapterClient(node.addr, deadline_ms=TIMEOUT_MS) as client:
        for totals in [{}, tokens]:
            assert client.report_engine({"process": model, "models": [model], "tokens": totals})


def report_slow_node(node: ConsoleNode, slow_node_id: int) -> None:
    """Sends the lookup of a client that has found another node slow: a key in field 1, and that node's id in field 4."""
    request = b"\x0a\x20" + bytes(32) + b"\x20" + UInt64Value(value=slow_node_id).SerializeToString()[1:]
    command = ["curl", "--silent", "--include", "--http2-prior-knowledge", "--header", "content-type: application/grpc"]
    command += ["--data-binary", "@-", f"http://{node.addr}/hearth.v1.Directory/LookupBlocks"]
    response = subprocess.run(command, input=len(request).to_bytes(5) + request, stdout=subprocess.PIPE, check=True).stdout
    assert b"grpc-status: 0" in response, response


def find_router(nodes: list[ConsoleNode]) -> ConsoleNode:
    """Waits until all nodes are voters and one of them is the router, and returns that one."""

    def routers() -> list[str]:
        status = json.loads(nodes[0].status("-o", "json"))
        return [] if status["findings"] else [each["node"]["name"] for each in status["nodes"] if each["is_router"]]

    until(lambda: len(routers()) == 1)
    (name,) = routers()
    return next(node for node in nodes if node.data_dir.name == name)


def block_hashes(tokens: list[int]) -> list[int]:
    ends = range(BLOCK_TOKENS, len(tokens) + 1, BLOCK_TOKENS)
    return [hash(tuple(tokens[:end])) % 2**63 for end in ends]


def prompt(first_token: int, blocks: int) -> list[int]:
    return list(range(first_token, first_token + blocks * BLOCK_TOKENS))


def start_cluster(stack: ExitStack, hearthd: Path, folder: Path, count: int, *flags: str) -> list[ConsoleNode]:
    nodes: list[ConsoleNode] = []
    for number in range(1, count + 1):
        nodes.append(ConsoleNode(hearthd, folder / f"node-{number}", nodes[0].addr if nodes else None, *flags))
        stack.callback(nodes[-1].kill)
        nodes[-1].wait()
    return nodes


def http_status(url: str) -> int | None:
    try:
        with urllib.request.urlopen(url, context=ssl._create_unverified_context()) as answer:
            return answer.status
    except OSError:
        return None
