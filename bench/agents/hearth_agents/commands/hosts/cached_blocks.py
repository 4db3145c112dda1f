"""The blocks that an engine has cached, from the replay of its KV events."""

import msgspec
import zmq

from ... import RunError
from ...engines import Engine
from ...sessions import BLOCK_TOKENS

REPLAY_TIMEOUT_MS = 30_000
"""Timeout for the next replay batch. An unresponsive engine must not block the run."""


def read_cached_blocks(engine: Engine) -> set[tuple[int, ...]]:
    """Returns the tokens of each block that an engine has had in its prefix cache since its start, from the replay of its KV
    events. They show which prompts the engine has served, behind any router.

    Raises:
        RunError: The engine does not respond.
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
