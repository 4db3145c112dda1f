"""Starts and polls request lookups. Positions count tokens."""

import time
from collections.abc import Sequence
from math import ceil

from ..... import Job
from .....client import AdapterClient, LookupChain
from .....engine.jobs.lookup import ChainLookup, LookupRound
from ..machines.steps import EngineSteps
from ..machines.stored_prompt import StoredPrompt
from ..request_calls import RequestLookup
from ..request_state import TrackedRequest
from ..store import EngineStore


class Lookups:
    """One engine's lookups. A request makes at most two calls, because its lookups share their rounds."""

    def __init__(self, store: EngineStore, steps: EngineSteps, timeout_ms: int) -> None:
        self._store = store
        self._steps = steps
        self._timeout_ms = timeout_ms

    def begin_for_load(self, tracked: TrackedRequest, first: int, last: int) -> None:
        """Prepares a lookup for the segments that overlap the tokens from `first` to `last`, and for snapshots among them."""
        store = self._store
        lookup = self._look_up_segments(tracked, first, last, ceil(last / store.geometry.segment_tokens))
        tracked.calls.lookup = lookup
        if store.shape.groups.needs_snapshots:
            # Few positions have a snapshot, and each has many parts, so only the first part is looked up at first.
            self._look_up_snapshots(tracked, lookup, store.first_parts, store.geometry.matches(first, last))
        elif store.geometry.has_tails:
            # Only a snapshot in the first missing segment adds tokens. With this guess, a miss needs no second round.
            self._look_up_snapshots(tracked, lookup, store.snapshots, store.geometry.matches_in_segment(first, last))

    def begin_second_round(self, tracked: TrackedRequest, ends: Sequence[int]) -> None:
        """Prepares a lookup for all snapshot parts at `ends`, after the first round from `begin_for_load`."""
        assert tracked.calls.lookup is not None, "the first round has ended"
        self._look_up_snapshots(tracked, tracked.calls.lookup, self._store.snapshots, ends)

    def begin_for_cached_blocks(self, tracked: TrackedRequest, end: int) -> None:
        """Prepares to check whether Hearth has the blocks before `end`, which the request has found in vLLM's prefix cache.

        The request later saves the missing ones, because no other engine can load a later segment without them. The check
        follows the load's first lookup round, which it would otherwise delay.
        """
        store = self._store
        end = min(end, store.geometry.hashed_tokens(tracked.request))
        if end == 0:
            return
        lookup = self._look_up_segments(tracked, 0, end, end // store.geometry.segment_tokens)
        tracked.calls.cached_lookup = lookup

        prompt_end = store.places.prompt_end(tracked.request)
        if prompt_end <= end and store.places.is_useful(prompt_end):
            # The engine has cached the whole prompt, so the request saves its snapshot only if the store does not have it.
            self._look_up_snapshots(tracked, lookup, store.snapshots, [prompt_end], is_use=True)

    def poll(self, lookup: RequestLookup, *, is_new: bool) -> StoredPrompt | None:
        """Starts a lookup's calls, waits briefly as `wait_for` does, and returns the result if there is one."""
        for call in lookup.calls():
            self.wait_for(call.job, is_new=is_new)
        return lookup.result()

    def wait_for(self, job: Job, *, is_new: bool) -> None:
        """Blocks briefly for a lookup or a claim, so that its request need not miss the step that is being planned.

        `is_new` is whether this step has started the job. For an older job, only an engine without running requests waits,
        because each wait delays these requests.
        """
        if is_new or self._steps.is_idle:
            job.wait(self._steps.wait_seconds(time.monotonic()))

    def _look_up_segments(self, tracked: TrackedRequest, first: int, last: int, end_segment: int) -> RequestLookup:
        """Prepares a lookup for the tokens from `first` to `last`, with the segments before `end_segment`."""
        store = self._store
        keys = store.transfers.segment_keys(tracked, first // store.geometry.segment_tokens, end_segment)
        segments = _add_chain(LookupRound(self._timeout_ms), store.segments, keys, tracked, is_use=True)
        return RequestLookup(first, last, store.places, segments)

    def _look_up_snapshots(
        self, tracked: TrackedRequest, lookup: RequestLookup, client: AdapterClient, ends: Sequence[int], *, is_use: bool = False
    ) -> None:
        """Prepares to look up the snapshots at `ends`, in place of those that `lookup` has.

        The search does not count as a use, because that would keep all earlier turns' snapshots from being evicted.
        """
        # A round that has not started takes the snapshots along.
        rounds = [each.segments.round for each in (lookup, tracked.calls.cached_lookup) if each]
        lookup_round = next((each for each in rounds if not each.has_started), LookupRound(self._timeout_ms))
        keys = self._store.transfers.snapshot_keys(tracked, ends)
        lookup.snapshots = _add_chain(lookup_round, client, keys, tracked, is_use=is_use)
        lookup.snapshot_ends = ends
        lookup.has_further_parts = client.parts < self._store.snapshots.parts


def _add_chain(
    lookup_round: LookupRound, client: AdapterClient, keys: list[bytes], tracked: TrackedRequest, *, is_use: bool
) -> ChainLookup:
    """Adds a chain to a lookup round, under its request's trace."""
    return lookup_round.add(LookupChain(client.with_trace(tracked.traceparent), keys, is_use))
