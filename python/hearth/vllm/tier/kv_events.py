"""KV events about the chunks that the tier has stored in Hearth. The engine publishes them with the medium `STORAGE`."""

from collections import OrderedDict
from collections.abc import Iterable

from vllm.v1.kv_offload.base import Locality, Medium, OffloadingEvent, OffloadKey

PUBLISHED_CHUNKS_MAX = 1 << 20
"""Limit of the published chunks that are remembered. No event is published for the removal of an older chunk."""


class PublishedChunks:
    """The KV events of `HearthTier`, and the chunks that they have published as stored."""

    def __init__(self, medium: Medium, locality: Locality | None) -> None:
        self._medium = medium
        self._locality = locality
        self._keys: OrderedDict[OffloadKey, None] = OrderedDict()
        self._events: list[OffloadingEvent] = []

    def record_stored(self, keys: Iterable[OffloadKey]) -> None:
        """Queues an event that these chunks are stored, except for those that are published already."""
        distinct_keys = dict.fromkeys(keys)
        unpublished = [key for key in distinct_keys if key not in self._keys]
        self._keys.update(dict.fromkeys(unpublished))
        # The oldest chunks are forgotten to bound the memory. Their removal is then not published.
        while len(self._keys) > PUBLISHED_CHUNKS_MAX:
            self._keys.popitem(last=False)
        self._add_event(unpublished, is_removed=False)

    def record_removed(self, keys: Iterable[OffloadKey]) -> None:
        """Queues an event that these chunks are removed, except for those that were not published as stored."""
        published = [key for key in keys if key in self._keys]
        for key in published:
            del self._keys[key]
        self._add_event(published, is_removed=True)

    def clear(self) -> None:
        """Clears the state after the engine has published that all blocks are removed."""
        self._keys.clear()
        self._events.clear()

    def take(self) -> list[OffloadingEvent]:
        """Returns the events since the last call."""
        events = self._events
        self._events = []
        return events

    def _add_event(self, keys: list[OffloadKey], *, is_removed: bool) -> None:
        if keys:
            self._events.append(OffloadingEvent(keys, self._medium, is_removed, self._locality))
