"""The calls that one request has in flight."""

from collections.abc import Sequence
from dataclasses import dataclass

from ....engine.jobs.lookup import ChainLookup, LookupRound, RetryingLookup
from .machines.snapshots import SnapshotPositions
from .machines.stored_prompt import StoredPrompt
from .shared_prefill import PrefillClaim


@dataclass
class RequestLookup:
    """The lookup of a request's tokens from `first` to `last`. `StoredPrompt` describes the fields."""

    first: int
    last: int
    places: SnapshotPositions
    segments: ChainLookup
    snapshots: ChainLookup | None = None
    snapshot_ends: Sequence[int] = ()
    has_further_parts: bool = False

    def rounds(self) -> list[LookupRound]:
        """Returns the one or two rounds that look up the segments and the snapshots."""
        if self.snapshots is None or self.snapshots.round is self.segments.round:
            return [self.segments.round]
        return [self.segments.round, self.snapshots.round]

    def calls(self) -> list[RetryingLookup]:
        """Starts the rounds unless that has happened, and returns their calls, so that the caller can wait for them."""
        return [call for lookup_round in self.rounds() for call in lookup_round.start()]

    def result(self) -> StoredPrompt | None:
        """Returns the result; `None` while a call is running. Retries a call that the overloaded client has refused."""
        if any(call.results() is None for call in self.calls()):
            return None
        return StoredPrompt(
            self.first,
            self.last,
            self.places,
            self.segments.statuses(),
            self.snapshot_ends,
            self.snapshots.statuses() if self.snapshots else (),
            self.has_further_parts,
        )


@dataclass
class RequestCalls:
    """A request's lookups and claim."""

    lookup: RequestLookup | None = None
    """The lookup for its load, until it has pages."""
    cached_lookup: RequestLookup | None = None
    """The lookup for the blocks that the request found in vLLM's prefix cache, until those missing from the store are queued
    for a save.
    """
    prefill_claim: PrefillClaim | None = None
    """Its claim to compute the missing blocks, or its wait for the engine that has claimed them."""

    def cancel_lookups(self) -> None:
        """Cancels and forgets both lookups."""
        for lookup in (self.lookup, self.cached_lookup):
            for lookup_round in lookup.rounds() if lookup else ():
                lookup_round.cancel()
        self.lookup = None
        self.cached_lookup = None
