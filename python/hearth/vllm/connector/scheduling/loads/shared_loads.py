"""Deduplicates loads, so that an engine's requests load a common prefix once.

vLLM shares a prefix's pages only after its load has finished. Until then, each additional request would get its own pages,
and load the same blocks. So such a request waits for the first load, and then finds the prefix in the engine's prefix cache.
Positions count tokens.
"""

from typing import NamedTuple

from .....engine.device.transfer import SHARED_LENGTH_FACTOR
from .....engine.hints import Urgency
from ....internals.requests import is_loading, keep_snapshot
from ..machines.snapshots import SnapshotPositions
from ..request_state import TrackedRequest

MOST_URGENT_FIRST: tuple[Urgency, ...] = ("urgent", "normal", "background")


class SharedLoad(NamedTuple):
    """A load for which other requests may wait."""

    owner: TrackedRequest
    first: int
    end: int


class SharedLoads:
    """The loads in flight. Every load has a deadline, so waiting for one is bounded too."""

    def __init__(self, places: SnapshotPositions) -> None:
        self._places = places
        self._geometry = places.geometry
        # The loads by the hash of their first block, and then by their request.
        self._loads: dict[bytes, dict[str, SharedLoad]] = {}
        self._first_hashes: dict[str, bytes] = {}
        # The load for which each request has waited last.
        self._awaited: dict[str, SharedLoad] = {}

    def add(self, owner: TrackedRequest, first: int, end: int) -> None:
        """Records that a request loads the tokens from `first` to `end`."""
        # A request that was preempted may still have the entry of its earlier load.
        self.remove(owner)
        name = owner.request.request_id
        first_hash = self._hash_before(owner, first + self._geometry.match_tokens)
        self._first_hashes[name] = first_hash
        self._loads.setdefault(first_hash, {})[name] = SharedLoad(owner, first, end)

    def remove(self, owner: TrackedRequest) -> None:
        """Forgets a request's load, if it has one."""
        name = owner.request.request_id
        first_hash = self._first_hashes.pop(name, None)
        if first_hash is None:
            return
        del self._loads[first_hash][name]
        if not self._loads[first_hash]:
            del self._loads[first_hash]

    def find(self, tracked: TrackedRequest, first: int, end: int) -> SharedLoad | None:
        """Returns another request's running load for which `tracked` should wait, rather than load the tokens from `first` to
        `end`.

        That load must start with the same block, be at least as urgent, and not be much longer. Returns `None` if there is
        none.
        """
        if self._has_waited_without_result(tracked, first):
            return None
        first_hash = self._hash_before(tracked, first + self._geometry.match_tokens)
        for load in self._loads.get(first_hash, {}).values():
            # A much longer or less urgent load would finish later than the request's own load.
            is_short = load.end - load.first <= SHARED_LENGTH_FACTOR * (end - first)
            is_urgent = _urgency_rank(load.owner) <= _urgency_rank(tracked)
            # An entry stays until its request finishes, so its load may be over.
            if is_loading(load.owner.request) and is_short and is_urgent and self._is_useful(load, tracked, end):
                return load
        return None

    def wait_for(self, load: SharedLoad, tracked: TrackedRequest) -> None:
        """Records that a request waits for `load`, and makes sure that vLLM's prefix cache can serve it afterwards.

        vLLM caches loaded pages by itself, but keeps the windows and states at the end of the load only if it is asked to.
        """
        self._awaited[tracked.name] = load
        if self._places.groups.needs_snapshots:
            keep_snapshot(load.owner.request, load.end)

    def end_wait(self, tracked: TrackedRequest) -> None:
        """Forgets which load a request was waiting for."""
        self._awaited.pop(tracked.name, None)

    def _can_keep(self, owner: TrackedRequest, end: int) -> bool:
        """Returns whether vLLM's prefix cache can keep all that a request has loaded up to `end`."""
        if not self._places.groups.needs_snapshots:
            return True
        # Within a block, vLLM keeps windows and states only if that is the end of the prompt.
        return end % self._geometry.block_tokens == 0 or end == self._places.prompt_end(owner.request)

    def has_missed(self, tracked: TrackedRequest, first: int) -> bool:
        """Returns whether a request has waited for a load that has failed, and that should have delivered its token `first`."""
        load = self._awaited.get(tracked.name)
        if load is None or not load.owner.load.has_failed or first >= load.end:
            return False
        return self._have_same_prefix(load, tracked, first + self._geometry.match_tokens)

    def _has_waited_without_result(self, tracked: TrackedRequest, first: int) -> bool:
        """Returns whether a request has waited for another load, which has finished without giving it any cached block.

        `first` is the first token that the request is still missing. Such a request does not wait again, because all loads
        would then run one after the other.
        """
        awaited = self._awaited.get(tracked.name)
        return awaited is not None and not is_loading(awaited.owner.request) and first <= awaited.first

    def _is_useful(self, load: SharedLoad, tracked: TrackedRequest, end: int) -> bool:
        """Returns whether another request's `load` has enough blocks in common with `tracked`, which would load up to
        `end`.
        """
        if self._places.groups.needs_snapshots:
            # The load has windows and states only for its own end.
            return self._can_keep(load.owner, load.end) and load.end <= end and self._have_same_prefix(load, tracked, load.end)
        # The two requests must share one segment's worth of the load, or all blocks in the shorter load.
        needed_end = min(load.first + self._geometry.segment_tokens, load.end, end)
        return self._have_same_prefix(load, tracked, needed_end)

    def _have_same_prefix(self, load: SharedLoad, tracked: TrackedRequest, end: int) -> bool:
        """Returns whether a request and a load's owner have the same tokens up to `end`."""
        return self._hash_before(load.owner, end) == self._hash_before(tracked, end)

    def _hash_before(self, tracked: TrackedRequest, end: int) -> bytes:
        """Returns the hash of a request's tokens up to `end`."""
        return self._geometry.hash_before(tracked.request, end)


def _urgency_rank(tracked: TrackedRequest) -> int:
    """Returns a number that is lower for a more urgent request."""
    return MOST_URGENT_FIRST.index(tracked.hints.urgency(tracked.request.priority))
