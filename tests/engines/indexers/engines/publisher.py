"""Publishers of KV events over ZMQ: vLLM's own, and one with the older array format that can lose batches."""

import threading
import time
from abc import ABC, abstractmethod
from typing import Any

import msgspec
import zmq

from hearth_testkit import free_port

from .events import Batch, Cleared, Event, Hash, Removed, Stored, extra_keys

END = b"\xff" * 8


class Publisher(ABC):
    """The endpoints of one engine for live events and for replays."""

    endpoint: str
    replay_endpoint: str

    @abstractmethod
    def publish(self, batch: Batch) -> None:
        """Publishes a batch."""

    @abstractmethod
    def close(self) -> None:
        """Closes the sockets."""


class VllmPublisher(Publisher):
    """vLLM's own publisher and event classes, which encode events as maps."""

    def __init__(self, vllm: Any, rank: int) -> None:
        self._vllm = vllm
        base = _base_port(rank)
        replay = _base_port(rank)
        self._publisher = vllm.ZmqEventPublisher(
            rank,
            endpoint=f"tcp://*:{base}",
            replay_endpoint=f"tcp://127.0.0.1:{replay}",
            topic="kv-events",
        )
        # The publisher adds its rank to the port.
        self.endpoint = f"tcp://127.0.0.1:{base + rank}"
        self.replay_endpoint = f"tcp://127.0.0.1:{replay + rank}"

    def publish(self, batch: Batch) -> None:
        events = [self._event(event) for event in batch.events]
        self._publisher.publish(self._vllm.KVEventBatch(time.time(), events, batch.rank))

    def close(self) -> None:
        self._publisher.shutdown()

    def _event(self, event: Event) -> Any:
        match event:
            case Stored():
                return self._vllm.BlockStored(
                    block_hashes=event.hashes,
                    parent_block_hash=event.parent,
                    token_ids=event.tokens,
                    block_size=event.block_size,
                    lora_id=None,
                    medium=event.medium,
                    lora_name=event.lora,
                    extra_keys=extra_keys(event),
                    group_idx=event.group,
                    kv_cache_spec_kind=event.kind,
                )
            case Removed():
                return self._vllm.BlockRemoved(event.hashes, event.medium, event.group)
            case Cleared():
                return self._vllm.AllBlocksCleared()


class ArrayPublisher(Publisher):
    """Encodes events as arrays with signed hashes, as SGLang and older versions of vLLM do."""

    def __init__(self) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context.instance()
        self._live, self.endpoint = self._bind(zmq.PUB)
        # The second endpoint can receive other batches, to simulate corruption.
        self._corrupted, self.corrupted_endpoint = self._bind(zmq.PUB)
        self._replay, self.replay_endpoint = self._bind(zmq.ROUTER)
        self._batches: list[bytes] = []
        self._stop = threading.Event()
        self._replay_thread = threading.Thread(target=self._answer, daemon=True)
        self._replay_thread.start()

    def publish(self, batch: Batch) -> None:
        self.publish_both(batch, batch)

    def publish_both(self, batch: Batch, corrupted: Batch) -> None:
        """Publishes `batch` on the endpoint, and `corrupted` on the second one."""
        self.publish_bytes(_encode(batch), _encode(corrupted))

    def publish_bytes(self, payload: bytes, corrupted: bytes) -> None:
        """Publishes encoded batches, which may be malformed."""
        number = len(self._batches).to_bytes(8, "big")
        self._batches.append(payload)
        self._live.send_multipart([b"kv-events", number, payload])
        self._corrupted.send_multipart([b"kv-events", number, corrupted])

    def skip_batch(self, batch: Batch) -> None:
        """Adds a batch that is not published, only replayed on request."""
        self._batches.append(_encode(batch))

    def close(self) -> None:
        self._stop.set()
        self._replay_thread.join()
        for live in (self._live, self._corrupted, self._replay):
            live.close(linger=0)

    def _bind(self, kind: int) -> tuple["zmq.Socket[bytes]", str]:
        bound = self._context.socket(kind)
        bound.set_hwm(0)
        port = bound.bind_to_random_port("tcp://127.0.0.1")
        return bound, f"tcp://127.0.0.1:{port}"

    def _answer(self) -> None:
        while not self._stop.is_set():
            if not self._replay.poll(50):
                continue
            client, _, first = self._replay.recv_multipart()
            for number in range(int.from_bytes(first, "big"), len(self._batches)):
                self._replay.send_multipart([client, b"", number.to_bytes(8, "big"), self._batches[number]])
            self._replay.send_multipart([client, b"", END, b""])


def _encode(batch: Batch) -> bytes:
    return msgspec.msgpack.encode([time.time(), [_array(event) for event in batch.events], batch.rank])


def _array(event: Event) -> list[Any]:
    match event:
        case Stored():
            parent = None if event.parent is None else _signed(event.parent)
            hashes = [_signed(number) for number in event.hashes]
            fields = ["BlockStored", hashes, parent, event.tokens, event.block_size, None, event.medium]
            return [*fields, event.lora, extra_keys(event)]
        case Removed():
            return ["BlockRemoved", [_signed(number) for number in event.hashes], event.medium]
        case Cleared():
            return ["AllBlocksCleared"]


def _signed(name: Hash) -> Hash:
    return name - (1 << 64) if isinstance(name, int) and name >= 1 << 63 else name


def _base_port(rank: int) -> int:
    """Returns a base port for which base + rank is free."""
    return free_port() - rank
