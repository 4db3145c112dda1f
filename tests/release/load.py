"""A client that stores and loads blocks until its standard input ends. It fails at the first wrong byte.

Each round stores a new chain and loads three: that chain, an earlier one, and the replicated chain of the test. A round
prints `hit` if it has stored its chain and found the replicated one, and otherwise `miss`. At the end, every chain that was
acknowledged must be found.

Usage: load.py ADDR...
"""

import hashlib
import os
import random
import select
import sys
import time

import hearth

DEADLINE_MS = 30_000
PAUSE_SECONDS = 0.05
"""Pause between two rounds. It keeps the cluster from filling up, so that no block is evicted."""
BLOCK_BYTES = 12_000
CHAIN_BLOCKS = 3
REPLICATED_KEYS = [bytes([index]) * 32 for index in range(8)]
"""The chain that the test stores on two nodes before the load begins."""


def content_of(key: bytes) -> bytes:
    """Returns the bytes of the block with this key."""
    return hashlib.shake_128(key).digest(BLOCK_BYTES)


def load_chain(client: hearth.Client, keys: list[bytes]) -> bool:
    """Loads blocks, and compares those that arrive. Returns whether all have arrived."""
    buffers = [bytearray(BLOCK_BYTES) for _ in keys]
    hits = client.get_into(keys, buffers)
    for key, buffer, is_hit in zip(keys, buffers, hits, strict=True):
        if is_hit and buffer != content_of(key):
            sys.exit(f"the block {key.hex()} has wrong bytes")
    return all(hits)


def run_round(client: hearth.Client, stored_chains: list[list[bytes]]) -> bool:
    """Stores a chain, adds it to `stored_chains` if it is durable, and loads blocks. Returns whether the round is a hit."""
    keys = [os.urandom(32) for _ in range(CHAIN_BLOCKS)]
    is_stored = all(client.put_from(keys, [content_of(key) for key in keys], durable=True))
    if is_stored:
        stored_chains.append(keys)

    # These two may be misses: the directory may not list the new chain yet, and the only copy of the earlier one may be on
    # the node that is stopped.
    load_chain(client, keys)
    load_chain(client, random.choice(stored_chains))

    is_replicated_found = load_chain(client, REPLICATED_KEYS)
    return is_stored and is_replicated_found


def find_all(client: hearth.Client, chains: list[list[bytes]]) -> None:
    """Loads every chain. A miss is repeated until the deadline, because nodes may still be reporting their blocks."""
    for keys in chains:
        deadline = time.monotonic() + DEADLINE_MS / 1_000
        while not load_chain(client, keys):
            if time.monotonic() > deadline:
                sys.exit(f"the durable chain that begins with {keys[0].hex()} is lost")
            time.sleep(PAUSE_SECONDS)


def has_input_ended(timeout_seconds: float) -> bool:
    """Waits for the end of the standard input, to which the test writes nothing."""
    readable, _, _ = select.select([sys.stdin], [], [], timeout_seconds)
    return bool(readable)


def main() -> None:
    stored_chains = [REPLICATED_KEYS]
    with hearth.Client(sys.argv[1:], deadline_ms=DEADLINE_MS) as client:
        while not has_input_ended(PAUSE_SECONDS):
            is_hit = run_round(client, stored_chains)
            print("hit" if is_hit else "miss", flush=True)

        find_all(client, stored_chains)


if __name__ == "__main__":
    main()
