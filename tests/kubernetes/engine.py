"""The program of an engine's pod: two long-lived clients that a test controls through XML-RPC.

One client is in the default namespace, with the environment of the chart. The other is the tenant in /etc/hearth/tenant.
"""

import hashlib
import os
import threading
from dataclasses import dataclass
from unittest import mock
from xmlrpc.server import SimpleXMLRPCServer

import hearth

BLOCKS = 16
BLOCK_BYTES = 64 << 10
READ_PAUSE_SECONDS = 0.1
TLS_DIRS = (None, "/etc/hearth/tenant")


def keys(prompt: str) -> list[bytes]:
    return [hashlib.md5(f"{prompt} {index}".encode()).digest() for index in range(BLOCKS)]


def payload(key: bytes) -> bytes:
    return key * (BLOCK_BYTES // len(key))


@dataclass
class ReadCounts:
    """The blocks that one client has missed and requested."""

    misses: int = 0
    reads: int = 0


class Engine:
    def __init__(self) -> None:
        self._clients = [hearth.Client(os.environ["HEARTH_ADDR"].split(","), tls_dir=folder) for folder in TLS_DIRS]

    def put(self, prompt: str, addr: str) -> list[str]:
        """Stores the blocks of a prompt in both namespaces, at `addr` or else as an engine does. Returns their hashes."""
        clients = self._clients
        if addr:
            # A client that sees the socket of its own host's node would store the blocks there.
            with mock.patch.dict(os.environ, HEARTH_SOCKET_DIR="off"):
                clients = [hearth.Client(addr, tls_dir=folder) for folder in TLS_DIRS]
        for client in clients:
            if not all(client.put_from(keys(prompt), map(payload, keys(prompt)), durable=True, deadline_ms=30_000)):
                return []
        return [key.hex() for key in keys(prompt)]

    def misses(self, prompts: list[str]) -> list[int]:
        """Reads all blocks once, and returns the number of misses of each client."""
        return [self._misses(client, prompts) for client in self._clients]

    def start_reading(self, prompts: list[str]) -> bool:
        """Reads the blocks again and again."""
        self._stop = threading.Event()
        self._counts = [ReadCounts() for _ in self._clients]
        self._readers = [
            threading.Thread(target=self._read_until_stopped, args=(client, prompts, counts))
            for client, counts in zip(self._clients, self._counts, strict=True)
        ]
        for reader in self._readers:
            reader.start()
        return True

    def stop_reading(self) -> list[list[int]]:
        """Returns misses and reads of each client."""
        self._stop.set()
        for reader in self._readers:
            reader.join()
        return [[counts.misses, counts.reads] for counts in self._counts]

    def _read_until_stopped(self, client: hearth.Client, prompts: list[str], counts: ReadCounts) -> None:
        while not self._stop.wait(READ_PAUSE_SECONDS):
            counts.misses += self._misses(client, prompts)
            counts.reads += len(prompts) * BLOCKS

    def _misses(self, client: hearth.Client, prompts: list[str]) -> int:
        misses = 0
        for prompt in prompts:
            buffers = [bytearray(BLOCK_BYTES) for _ in range(BLOCKS)]
            for key, buffer, is_hit in zip(keys(prompt), buffers, client.get_into(keys(prompt), buffers), strict=True):
                if is_hit and buffer != payload(key):
                    print(f"INV-BYTES: block {key.hex()} has wrong bytes", flush=True)
                    os._exit(1)
                if not is_hit:
                    misses += 1
        return misses


if __name__ == "__main__":
    server = SimpleXMLRPCServer(("0.0.0.0", 8000), logRequests=False)
    server.register_instance(Engine())
    print("listening", flush=True)
    server.serve_forever()
