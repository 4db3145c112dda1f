"""A subscriber of KV events, like a router."""

from collections.abc import Iterable

import msgspec
import zmq
from nodes import Node
from vllm.distributed.kv_events import BlockStored


def subscribe(address: str) -> "zmq.Socket[bytes]":
    """Subscribes to all topics at an address."""
    live = zmq.Context.instance().socket(zmq.SUB)
    live.subscribe("")
    live.connect(f"tcp://{address}")
    return live


class Follower:
    """Follows the events of a node for the blocks of one prompt."""

    def __init__(self, node: Node, prompt: list[int]) -> None:
        self.stored: dict[str, dict[int, BlockStored]] = {"CPU": {}, "DISK": {}}
        """The stored blocks in each medium, by hash."""
        self._prompt_tokens = set(prompt)
        self._live = subscribe(node.events)
        assert self._live.poll(10_000), "a new subscriber receives the last batch"

    def prompts(self) -> dict[str, list[int]]:
        """Returns the tokens of the prompt that are stored in each medium."""
        while self._live.poll(0):
            topic, _, batch = self._live.recv_multipart()
            assert topic.startswith(b"kv@")
            for tag, *fields in msgspec.msgpack.decode(batch)[1]:
                # Fields by position, as in vLLM's array format.
                if tag == "BlockStored" and set(fields[2]) <= self._prompt_tokens:
                    event = BlockStored(*fields)
                    self.stored[event.medium].update(dict.fromkeys(event.block_hashes, event))
        return {medium: _joined(blocks.values()) for medium, blocks in self.stored.items()}


def _joined(blocks: Iterable[BlockStored]) -> list[int]:
    by_parent = {block.parent_block_hash: block for block in blocks}
    tokens, last = [], None
    while last in by_parent:
        tokens += by_parent[last].token_ids
        (last,) = by_parent[last].block_hashes
    return tokens
