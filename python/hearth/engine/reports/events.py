"""KV event forwarding from an engine to the router, over the engine's reporting connection.

The events contain all prompt tokens, and this connection is authenticated. The engine only appends to a bounded buffer, and
never waits for the store (INV-HARMLESS).
"""

import time
from collections.abc import Callable
from threading import Condition, Thread
from typing import Any

from ...client import AdapterClient
from ...errors import ClosedError

BUFFER_BYTES_MAX = 16 << 20
"""Limit of the batches that a new router can receive. They describe about three million tokens, more than a GPU caches."""
BATCH_OVERHEAD_BYTES = 128
"""The memory that a buffered batch takes besides its payload."""
BATCH_BYTES_MAX = 7 << 20
"""Maximum batch size. A batch must fit into an 8 MiB request. A million-token prompt takes about 6 MB."""
REQUEST_BYTES = 256 << 10
"""Size at which a request takes no further batch, so that the router responds quickly during a replay."""
DEADLINE_MS = 2_000
"""Deadline of one request. After a failure, the response to the next periodic report resumes the forwarding."""


class EventForwarder:
    """Numbers one process's batches, keeps the latest ones, and sends them from a dedicated thread. Thread-safe.

    Each router response names the batch that it needs next. Nothing is sent before the first such response, so no prompt
    leaves an engine that the router does not follow.
    """

    def __init__(self, client: AdapterClient, process: str) -> None:
        """Starts the thread, which runs until `close`. `process` is the name in the engine's reports."""
        self._client = client
        self._process = process
        self._changed = Condition()
        self._batches: dict[int, bytes] = {}
        self._buffer_bytes = 0
        self._oldest_seq = 0
        self._end_seq = 0
        self._requested_seq: int | None = None
        self._is_closed = False
        Thread(target=self._run, name="hearth-events", daemon=True).start()

    def add(self, payload: bytes) -> None:
        """Appends a batch in MessagePack, and drops the oldest ones beyond the buffer's limit. Returns immediately."""
        with self._changed:
            if self._is_closed:
                return
            self._batches[self._end_seq] = payload
            self._end_seq += 1
            self._buffer_bytes += _size_of(payload)
            # The buffer has consecutive numbers, so a batch that cannot be sent takes all earlier ones with it.
            bytes_max = BUFFER_BYTES_MAX if len(payload) <= BATCH_BYTES_MAX else 0
            while self._buffer_bytes > bytes_max:
                self._buffer_bytes -= _size_of(self._batches.pop(self._oldest_seq))
                self._oldest_seq += 1
            if self._requested_seq is not None:
                self._changed.notify()

    def continue_at(self, seq: int | None) -> None:
        """Sets the next batch number that the router needs. `None` pauses forwarding."""
        with self._changed:
            self._requested_seq = seq
            self._changed.notify()

    def close(self) -> None:
        """Drops all batches, and stops the thread without waiting for it."""
        with self._changed:
            self._is_closed = True
            self._batches.clear()
            self._changed.notify()

    def _run(self) -> None:
        """Sends each batch as soon as the router has responded to the previous request."""
        while request := self._wait_for_request():
            try:
                response = self._client.forward_events(self._process, *request, deadline_ms=DEADLINE_MS)
            except ClosedError:
                self.close()
                return
            next_seq, pause_ms = response or (None, 0)
            self.continue_at(next_seq)
            # The router of a large fleet asks for fewer and larger requests.
            time.sleep(pause_ms / 1_000)

    def _wait_for_request(self) -> tuple[int, int, list[bytes]] | None:
        """Waits for batches that the router needs. Returns the oldest number in the buffer, their first number, and the batches.

        Returns `None` after `close`.
        """
        with self._changed:
            while not self._is_closed:
                if self._requested_seq is not None:
                    first_seq = max(self._requested_seq, self._oldest_seq)
                    if first_seq < self._end_seq:
                        return self._oldest_seq, first_seq, self._batches_from(first_seq)
                self._changed.wait()
        return None

    def _batches_from(self, first_seq: int) -> list[bytes]:
        """Returns the batches of one request. The caller holds the lock."""
        payloads = []
        request_bytes = 0
        for seq in range(first_seq, self._end_seq):
            payloads.append(self._batches[seq])
            request_bytes += _size_of(payloads[-1])
            if request_bytes >= REQUEST_BYTES:
                break
        return payloads


class ForwardingPublisher:
    """A vLLM or SGLang `EventPublisher` that passes each batch to `forward`, and otherwise behaves like the engine's
    publisher.
    """

    def __init__(self, own_publisher: Any, forward: Callable[[Any], None]) -> None:
        self._own_publisher = own_publisher
        self._forward = forward

    def publish(self, events: Any) -> None:
        """Forwards and publishes a batch."""
        self._forward(events)
        self._own_publisher.publish(events)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._own_publisher, name)


def _size_of(payload: bytes) -> int:
    return len(payload) + BATCH_OVERHEAD_BYTES


def without_host_tokens(batch: Any) -> Any:
    """Returns a KV event batch in which the blocks in host memory have only their hashes.

    With `self_describing_kv_events`, vLLM reports their tokens without the salt and the images, so the router would mistake
    them for another prompt's blocks. It finds them by the hashes in the GPU cache events.
    """
    # The engines depend on this package, but Hearth does not.
    from msgspec.structs import replace

    events = []
    for event in batch.events:
        has_host_tokens = hasattr(event, "token_ids") and event.medium == "CPU"
        events.append(replace(event, token_ids=[], block_size=0) if has_host_tokens else event)
    return replace(batch, events=events)
