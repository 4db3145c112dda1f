"""Keeps the stored blocks of requests that wait in vLLM's queue. Positions count tokens.

vLLM asks a connector only about the first waiting requests. Under overload, the other requests' blocks would be evicted by
the requests ahead of them. A lookup therefore marks them as used periodically, and the next requests' blocks are prefetched.
"""

from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from heapq import nsmallest
from math import ceil
from typing import TYPE_CHECKING

from .....client import AdapterClient, LookupChain, key_batches
from .....engine.jobs.lookup import LookupRound
from .....engine.jobs.tiers import TIERS_FASTEST_FIRST
from ..machines.stored_prompt import StoredPrompt
from ..request_state import TrackedRequest
from ..store import EngineStore

if TYPE_CHECKING:
    from vllm.v1.request import Request

PAUSE_SECONDS_MIN = 0.5
"""A request that waits for less time costs no call. The pause between two refreshes then doubles."""
PAUSE_SECONDS_MAX = 16.0
CHECK_SECONDS = 0.1
"""Shortest time between two passes over the waiting requests."""
KEPT_REQUESTS_MAX = 256
"""Only this many of the first requests are kept, because more would evict each other."""
PREFETCHED_REQUESTS = 4
PARTS_PER_SECOND = 16_384
"""Maximum blocks looked up per second: four 128,000-token prompts in eight parts."""
CALL_TIMEOUT_MS = 10_000


@dataclass
class WaitingPrompt:
    """A request without pages."""

    request: "Request"
    began: float
    due_at: float
    """The time of its next refresh."""
    is_next: bool = False
    """Whether it has been among the next requests, whose refreshes also prefetch."""
    snapshot_end: int = 0
    """The position of the last snapshot that is known to be stored; 0 without one."""
    refresh: Iterator[None] | None = None
    """The remaining steps of the running refresh."""


class WaitingPrompts:
    """One engine's waiting requests. No method waits for the store."""

    def __init__(self, track: Callable[["Request"], TrackedRequest]) -> None:
        """`track` returns a new state for a request, from which its keys follow."""
        self._track = track
        self._prompts: dict[str, WaitingPrompt] = {}
        self._checked_at = 0.0
        self._allowed_parts = 0.0

    def add(self, request: "Request", now: float) -> None:
        """Records a request's arrival."""
        self._prompts[request.request_id] = WaitingPrompt(request, now, now + PAUSE_SECONDS_MIN)

    def postpone(self, name: str, now: float) -> None:
        """Records that a request waits for its own lookup, which needs no refresh."""
        if prompt := self._prompts.get(name):
            prompt.began = now

    def remove(self, name: str) -> None:
        """Records that a request has received pages, or has finished."""
        self._prompts.pop(name, None)

    def attend(self, store: EngineStore, now: float) -> None:
        """Starts and continues the refreshes that are due, in queue order."""
        if not self._prompts or now < self._checked_at + CHECK_SECONDS:
            return
        self._allowed_parts = min(PARTS_PER_SECOND, self._allowed_parts + PARTS_PER_SECOND * (now - self._checked_at))
        self._checked_at = now

        # Requests with equal priorities stay in the order of their arrival.
        in_line = nsmallest(KEPT_REQUESTS_MAX, self._prompts.values(), key=lambda prompt: prompt.request.priority)
        for position, prompt in enumerate(in_line):
            waited_seconds = now - prompt.began
            becomes_next = position < PREFETCHED_REQUESTS and not prompt.is_next
            is_due = waited_seconds >= PAUSE_SECONDS_MIN and (becomes_next or now >= prompt.due_at)
            if is_due and prompt.refresh is None and self._allowed_parts > 0:
                prompt.is_next |= becomes_next
                prompt.due_at = now + min(waited_seconds, PAUSE_SECONDS_MAX)
                prompt.refresh = self._refresh(store, prompt)
            if prompt.refresh is not None:
                try:
                    next(prompt.refresh)
                except StopIteration:
                    prompt.refresh = None

    def _refresh(self, store: EngineStore, prompt: WaitingPrompt) -> Iterator[None]:
        """Marks the segments and the last snapshot of a prompt as used. Yields while a call is running."""
        tracked = self._track(prompt.request)
        last = store.geometry.last_match(prompt.request, prompt.request.num_tokens - store.shape.computed_tokens_min)
        keys = store.transfers.segment_keys(tracked, 0, ceil(last / store.geometry.segment_tokens))
        statuses = yield from self._keep(store.segments, keys, prompt)

        # Each refresh searches for a later snapshot, because the previous turn's snapshot may have been stored only just now.
        stored_end = StoredPrompt(0, last, store.places, statuses).stored_end()
        if store.shape.groups.needs_snapshots:
            ends = store.geometry.matches(prompt.snapshot_end, min(last, stored_end + store.geometry.segment_tokens))
        else:
            ends = store.geometry.matches_in_segment(stored_end, last)
        # The search does not count as a use, because that would keep all earlier turns' snapshots.
        search = LookupChain(store.first_parts, store.transfers.snapshot_keys(tracked, ends), is_use=False)
        statuses = yield from self._look_up(search)
        stored_ends = [end for end, status in zip(ends, statuses, strict=True) if status in TIERS_FASTEST_FIRST]
        prompt.snapshot_end = max(stored_ends, default=prompt.snapshot_end)
        if prompt.snapshot_end:
            yield from self._keep(store.snapshots, store.transfers.snapshot_keys(tracked, [prompt.snapshot_end]), prompt)

    def _keep(self, client: AdapterClient, keys: list[bytes], prompt: WaitingPrompt) -> Generator[None, None, list[str]]:
        """Marks blocks as used, and prefetches those on drives if their request is one of the next. Returns their statuses."""
        statuses = yield from self._look_up(LookupChain(client, keys, is_refresh=True))
        if prompt.is_next:
            slow_keys = [key for key, status in zip(keys, statuses, strict=True) if status in ("nvme", "remote")]
            for batch in key_batches(len(slow_keys), client.parts):
                client.submit_prefetch(slow_keys[batch], deadline_ms=CALL_TIMEOUT_MS)
        return statuses

    def _look_up(self, chain: LookupChain) -> Generator[None, None, list[str]]:
        """Returns a status for each key, and yields until they are known."""
        self._allowed_parts -= len(chain.keys) * chain.client.parts
        lookup_round = LookupRound(CALL_TIMEOUT_MS)
        lookup = lookup_round.add(chain)
        while any(call.results() is None for call in lookup_round.start()):
            yield
        return lookup.statuses()
