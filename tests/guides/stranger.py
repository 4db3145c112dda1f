"""A caller without a certificate or a key. Usage: stranger.py TOKENS_JSON HOST:PORT...

It reads each port with the ordinary clients of ZMQ and HTTP, and prints the addresses that return the prompt with these tokens.
It runs in vLLM's environment.
"""

import json
import ssl
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException

import zmq
from msgspec import msgpack

RESPONSE_MS = 5_000
"""Time after which a port counts as one that does not respond in a protocol."""
PATHS = ("/", "/dump", "/workers", "/metrics", "/status", "/console/explain?reason=never_stored", "/v1/models")


def read_events(address: str) -> Iterator[bytes]:
    """Yields what a port returns as a publisher of KV events, and as their replay."""
    with zmq.Context() as context, context.socket(zmq.SUB) as live, context.socket(zmq.DEALER) as replay:
        poller = zmq.Poller()
        live.subscribe(b"")
        for socket in (live, replay):
            socket.linger = 0
            socket.reconnect_ivl = RESPONSE_MS
            socket.connect(f"tcp://{address}")
            poller.register(socket, zmq.POLLIN)
        replay.send_multipart([b"", bytes(8)], zmq.DONTWAIT)
        while ready := poller.poll(RESPONSE_MS):
            for socket, _ in ready:
                yield socket.recv_multipart()[-1]


def read_page(url: str) -> bytes:
    """Returns the body of a response, including that of an error. It is empty if the port does not respond."""
    tls = ssl.create_default_context()
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    try:
        with urllib.request.urlopen(url, timeout=RESPONSE_MS / 1_000, context=tls) as response:
            return response.read()
    except urllib.error.HTTPError as error:
        return error.read()
    except (OSError, HTTPException):
        return b""


def returns_prompt(address: str, tokens: list[int]) -> bool:
    """Returns whether any response of a port has the first tokens of the prompt, in MessagePack or JSON."""
    start = tokens[:16]
    forms = b"".join(map(msgpack.encode, start)), ",".join(map(str, start)).encode()
    pages = [read_page(f"{scheme}://{address}{path}").replace(b" ", b"") for scheme in ("http", "https") for path in PATHS]
    return any(form in response for response in (*read_events(address), *pages) for form in forms)


def main() -> None:
    tokens, addresses = json.loads(sys.argv[1]), sys.argv[2:]
    with ThreadPoolExecutor(len(addresses)) as threads:
        results = threads.map(lambda address: returns_prompt(address, tokens), addresses)
        print(*(address for address, is_leak in zip(addresses, results, strict=True) if is_leak))


if __name__ == "__main__":
    main()
