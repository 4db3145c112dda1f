"""The result of a lookup, which determines when SGLang starts a load and how long that is.

As soon as a lookup is done, SGLang takes pages from the device's pool for everything that was found, although the request is
still in the queue. It adds these pages to its radix tree when the load has ended. Two rules prevent a waste of the pool:

1. If the load of another request has the last page that was found, the lookup ends after that load, as a miss. Its request
   then finds the pages in the tree. So requests with a common prefix load it once.
2. A load leaves a part of the pool free. SGLang would otherwise abort a running request for lack of pages (INV-HARMLESS).
"""

from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

from ...engine.device.transfer import SHARED_LENGTH_FACTOR
from ...engine.interface import Guard
from .hooks import LookupCaller

RESERVE_DIVISOR = 16
"""Loads leave 1/N of the pool to running requests, where N is this value. That suffices for some seconds of decoding."""


@dataclass(frozen=True)
class Leader:
    """The prefetch of another request, for which a lookup waits."""

    handle: Any
    """Its key in SGLang's dictionary of running prefetches."""
    prefetch: Any


class LookupFuture:
    """The methods of a future that SGLang calls, all from the scheduler's thread.

    SGLang calls the lookup and the load of a request together a *prefetch*.
    """

    def __init__(self, found: Future[list[int]], hashes: list[str], caller: LookupCaller, guard: Guard) -> None:
        """`found` has each number of the pages with `hashes` at which a stored segment ends, in ascending order."""
        self._found = found
        self._hashes = hashes
        self._wrapper = caller.wrapper
        self._tokens_before = caller.tokens_before
        self._page_tokens: int = caller.wrapper.cache.page_size
        self._guard = guard
        self._is_cancelled = False
        self._is_done = False
        # The prefetch for which this lookup waits, or has waited.
        self._leader: Leader | None = None

    def cancel(self) -> bool:
        """Ends the lookup at once."""
        self._is_cancelled = True
        self._is_done = True
        return True

    def cancelled(self) -> bool:
        """Returns whether `cancel` was called."""
        return self._is_cancelled

    def done(self) -> bool:
        """Returns whether the result is known. Once it is, that never changes, which SGLang asserts."""
        if not self._is_done and self._found.done():
            # An error must not keep the request waiting.
            self._is_done = True
            with self._guard:
                self._choose_leader()
                is_leader_running = self._leader is not None and self._leader.handle in self._wrapper.prefetches
                self._is_done = not is_leader_running
        return self._is_done

    def result(self) -> list[int]:
        """Returns each number of pages that this rank can load now. SGLang allocates them directly after this call."""
        if self._leader is not None:
            # After a failed load, the request does not wait for a second deadline either.
            return []
        with self._guard:
            tree = self._wrapper.cache
            allocator = tree.token_to_kv_pool_allocator
            free_tokens = allocator.available_size() + tree.evictable_size()
            usable_tokens = free_tokens - allocator.size // RESERVE_DIVISOR
            return [pages for pages in self._found.result() if pages * self._page_tokens <= usable_tokens]
        return []

    def _choose_leader(self) -> None:
        """Chooses the prefetch to wait for, unless the former choice is still good."""
        if not self._found.result():
            return
        if self._leader and self._is_worth_waiting_for(self._leader.prefetch):
            return

        self._leader = None
        # A lookup never waits for a later lookup, which might wait for this one.
        is_earlier = True
        for handle, prefetch in self._wrapper.prefetches.items():
            if prefetch.lookup_future is self:
                is_earlier = False
                continue
            is_loading = prefetch.lookup_future is None
            if (is_earlier or is_loading) and self._is_worth_waiting_for(prefetch):
                self._leader = Leader(handle, prefetch)
                return

    def _is_worth_waiting_for(self, prefetch: Any) -> bool:
        """Returns whether a prefetch has the last page that this lookup has found, and is not much longer."""
        if prefetch.discard:
            return False
        found_pages = self._found.result()[-1]
        # SGLang shortens the key to the stored pages when it starts the load.
        other_pages = (len(prefetch.key) - prefetch.device_hit_len) // self._page_tokens
        is_loading = prefetch.lookup_future is None
        if is_loading and other_pages > SHARED_LENGTH_FACTOR * found_pages:
            return False

        # Each list of hashes begins where the engine's cache ended for its request.
        last_found_index = found_pages - 1
        offset_pages = (self._tokens_before - prefetch.device_hit_len) // self._page_tokens
        other_index = offset_pages + last_found_index
        if not 0 <= other_index < other_pages:
            return False
        # A hash covers all earlier pages too.
        return prefetch.hashes[other_index] == self._hashes[last_found_index]
