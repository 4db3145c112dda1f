"""A publisher of KV events in vLLM's format, which replaces an engine in tests. It needs pyzmq and msgpack."""

import time
from itertools import count

import msgpack
import zmq

from .ports import free_port


class EventPublisher:
    """A ZeroMQ socket on a free loopback port. Batches that it publishes before a node has subscribed are lost."""

    def __init__(self, dp_rank: int | None = None) -> None:
        self.port = free_port()
        self.endpoint = f"tcp://127.0.0.1:{self.port}"
        self._dp_rank = dp_rank
        self._batch_numbers = count()
        self._socket = zmq.Context.instance().socket(zmq.PUB)
        self._socket.linger = 0
        self._socket.bind(self.endpoint)

    def publish(self, event: list[object]) -> None:
        """Publishes a batch with one event, such as `["AllBlocksCleared"]`."""
        batch = msgpack.packb([time.time(), [event], self._dp_rank])
        self._socket.send_multipart([b"", next(self._batch_numbers).to_bytes(8), batch])

    def close(self) -> None:
        """Closes the socket and discards unsent batches."""
        self._socket.close()
