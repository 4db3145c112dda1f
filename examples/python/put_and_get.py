"""Stores two blocks in a cluster and reads them back.

Install Hearth and start a node as in docs/quickstart.md, and run the example with the node's address:

    python examples/python/put_and_get.py 127.0.0.1:7400
"""

import os
import sys

import hearth

BLOCK_BYTES = 1 << 20


def main(addr: str) -> None:
    # An engine sets the time after which it computes a block instead of waiting for it.
    client = hearth.Client(addr, layout=hearth.Layout("example", block_tokens=64), deadline_ms=30_000)

    # An engine uses a hash of all tokens up to the end of each block. Blocks can also be numpy arrays or torch tensors.
    keys = [os.urandom(32) for _ in range(2)]
    blocks = [os.urandom(BLOCK_BYTES) for _ in keys]
    stored = client.put_from(keys, blocks)
    print("stored:", list(stored))

    buffers = [bytearray(BLOCK_BYTES) for _ in keys]
    hits = client.get_into(keys, buffers)
    print("read:", list(hits), "from:", hits.statuses)
    if hits.prefix < len(keys) or buffers != blocks:
        sys.exit("not every block was read")


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:7400")
