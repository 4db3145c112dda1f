"""The lookup result, which determines when SGLang starts a load and how many pages it covers.

As soon as a lookup is done, SGLang takes pages from the device's pool for everything that was found, although the request is
still in the queue. It adds these pages to its radix tree when the load has finished. Two rules avoid wasting pool pages:

1. If another request's load includes the last page found, the lookup finishes after that load, as a miss. Its request then
   finds the pages in the tree. So requests with a common prefix load it once.
2. A load leaves a part of the pool free. SGLang would otherwise abort a running request when it runs out of pages
   (INV-HARMLESS).
"""

from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

from ...engine.device.transfer import SHARED_LENGTH_FACTOR
from ...engine.interface import Guard
from .hooks import LookupCaller

RESERVE_DIVISOR = 16
"""Loads leave 1/N of the pool to running requests, where N is this value. That suffices for a few seconds of decoding."""


@dataclass(frozen=True)
class Leader:
    """Another request's prefetch that a lookup waits for."""

    handle: Any
    """Its key in SGLang's dictionary of running prefetches."""
    prefetch: Any


class LookupFuture:
    """A lookup result with the future methods that SGLang calls, all from the scheduler thread.

    SGLang calls a request's lookup and load together a *prefetch*. If another request's prefetch has the pages that this
    lookup has found, that prefetch is the *leader*, and this future is done only after the leader has finished.
    """

    def __init__(self, found: Future[list[int]], hashes: list[str], caller: LookupCaller, guard: Guard) -> None:
        """Wraps the running lookup `found` for the pages with `hashes`.

        The result of `found` lists, in ascending order, each page count at which a stored segment ends.
        """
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
        """Immediately marks the future as done and cancelled, which SGLang treats as a miss."""
        self._is_cancelled = True
        self._is_done = True
        return True

    def cancelled(self) -> bool:
        """Returns whether `cancel` was called."""
        return self._is_cancelled

    def done(self) -> bool:
        """Returns whether the lookup has finished, and no other request is still fetching the same pages.

        SGLang polls this, and calls `result` once it is true on all ranks. It stays true from then on, which SGLang asserts.
        """
        if not self._is_done and self._found.done():
            # An error must not keep the request waiting.
            self._is_done = True
            with self._guard:
                self._choose_leader()
                is_leader_running = self._leader is not None and self._leader.handle in self._wrapper.prefetches
                self._is_done = not is_leader_running
        return self._is_done

    def result(self) -> list[int]:
        """Returns the prefix lengths in pages that this rank can load now, one for each end of a stored segment.

        SGLang allocates the pages directly after this call, so lengths that would leave too little of the pool to running
        requests are left out. The list is empty if the lookup has waited for another request's load, whose pages this
        request finds in SGLang's prefix cache.
        """
        if self._leader is not None:
            # This holds even if that load has failed, so that the request does not wait for a second deadline.
            return []
        with self._guard:
            tree = self._wrapper.cache
            allocator = tree.token_to_kv_pool_allocator
            # SGLang would abort a running request if a load took the last pages. Pages that it can evict count as free.
            free_tokens = allocator.available_size() + tree.evictable_size()
            usable_tokens = free_tokens - allocator.size // RESERVE_DIVISOR
            return [pages for pages in self._found.result() if pages * self._page_tokens <= usable_tokens]
        # This is reached only if the guard has suppressed an error.
        return []

    def _choose_leader(self) -> None:
        """Sets `_leader` to another request's prefetch that fetches the pages which this lookup has found, or to `None`.

        The previous leader stays as long as it is worth waiting for, even after it has finished.
        """
        # A miss has nothing to wait for.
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
            # A prefetch that is already loading waits for no lookup, so it may lead even if it started later.
            is_loading = prefetch.lookup_future is None
            if (is_earlier or is_loading) and self._is_worth_waiting_for(prefetch):
                self._leader = Leader(handle, prefetch)
                return

    def _is_worth_waiting_for(self, prefetch: Any) -> bool:
        """Returns whether another request's `prefetch` includes the last page that this lookup has found.

        A prefetch that SGLang has discarded does not count, nor does a load that is much longer than this request's would be.
        """
        if prefetch.discard:
            return False
        found_pages = self._found.result()[-1]
        # `key` holds the other prompt's tokens, of which SGLang had `device_hit_len` in its prefix cache. When SGLang starts
        # the load, it shortens `key` to the stored pages and clears `lookup_future`.
        other_pages = (len(prefetch.key) - prefetch.device_hit_len) // self._page_tokens
        is_loading = prefetch.lookup_future is None
        # The pages enter SGLang's tree only when the whole load has finished, so a separate load serves this request sooner.
        if is_loading and other_pages > SHARED_LENGTH_FACTOR * found_pages:
            return False

        # Each hash list starts where its request's prefix cache hit ended.
        last_found_index = found_pages - 1
        offset_pages = (self._tokens_before - prefetch.device_hit_len) // self._page_tokens
        other_index = offset_pages + last_found_index
        if not 0 <= other_index < other_pages:
            return False
        # A hash covers all earlier pages too.
        return prefetch.hashes[other_index] == self._hashes[last_found_index]
