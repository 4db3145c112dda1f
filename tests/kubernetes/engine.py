"""The program of an engine's pod: two long-lived clients that a test controls through XML-RPC.

One client is in the default namespace, with the environment of the chart. The other is the tenant in /etc/hearth/tenant.
"""

import hashlib
import os
import threading
from xmlrpc.server import SimpleXMLRPCServer

import hearth

BLOCKS, BLOCK_BYTES = 16, 64 << 10
READ_PAUSE_SECONDS = 0.1
TLS_DIRS = (None, "/etc/hearth/tenant")


def keys(prompt: str) -> list[bytes]:
    return [hashlib.md5(f"{prompt} {index}".encode()).digest() for index in range(BLOCKS)]


def payload(key: bytes) -> bytes:
    return key * (BLOCK_BYTES // len(key))


class Engine:
    def __init__(self) -> None:
        self._clients = [hearth.Client(os.environ["HEARTH_ADDR"].split(","), tls_dir=folder) for folder in TLS_DIRS]

    def put(self, prompt: str, addr: str) -> list[str]:
        """Stores the blocks of a prompt in both namespaces, at `addr` or else as an engine does. Returns their hashes."""
        clients = [hearth.Client(addr, tls_dir=folder) for folder in TLS_DIRS] if addr else self._clients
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
        self._counts = [[0, 0] for _ in self._clients]

        def read(client: hearth.Client, counts: list[int]) -> None:
            while not self._stop.wait(READ_PAUSE_SECONDS):
                counts[0] += self._misses(client, prompts)
                counts[1] += len(prompts) * BLOCKS

        self._readers = [threading.Thread(target=read, args=pair) for pair in zip(self._clients, self._counts, strict=True)]
        for reader in self._readers:
            reader.start()
        return True

    def stop_reading(self) -> list[list[int]]:
        """Returns misses and reads of each client."""
        self._stop.set()
        for reader in self._readers:
            reader.join()
        return self._counts

    def _misses(self, client: hearth.Client, prompts: list[str]) -> int:
        misses = 0
        for prompt in prompts:
            buffers = [bytearray(BLOCK_BYTES) for _ in range(BLOCKS)]
            for key, buffer, is_hit in zip(keys(prompt), buffers, client.get_into(keys(prompt), buffers), strict=True):
                if is_hit and buffer != payload(key):
                    print(f"INV-BYTES: block {key.hex()} has wrong bytes", flush=True)
                    os._exit(1)
                misses += not is_hit
        return misses


if __name__ == "__main__":
    server = SimpleXMLRPCServer(("0.0.0.0", 8000), logRequests=False)
    server.register_instance(Engine())
    print("listening", flush=True)
    server.serve_forever()
