"""Translates between request prompts and the keys that `SharedPrefill` claims. Positions count tokens."""

import time

from ..machines.load_actions import Claim, ClaimResult
from ..request_state import TrackedRequest
from ..shared_prefill import PrefillClaim, SharedPrefill
from ..store import EngineStore
from .lookups import Lookups


class Claims:
    """One engine's claims. A request has one `PrefillClaim`, from before its load until it has computed its prompt."""

    def __init__(self, store: EngineStore, lookups: Lookups, shared_prefill: SharedPrefill) -> None:
        self._store = store
        self._lookups = lookups
        self._shared_prefill = shared_prefill

    def poll(self, tracked: TrackedRequest, claim: Claim) -> ClaimResult | None:
        """Starts or advances a request's claim. Returns `None` until the cluster responds, and while another engine computes."""
        is_new = tracked.calls.prefill_claim is None
        prefill_claim = tracked.calls.prefill_claim or self._begin(tracked, claim)
        tracked.calls.prefill_claim = prefill_claim
        if prefill_claim.job:
            self._lookups.wait_for(prefill_claim.job, is_new=is_new)
        if not self._shared_prefill.may_start(prefill_claim, time.monotonic()):
            return None

        stored_segments = prefill_claim.stored
        snapshot_end = 0
        if self._store.shape.groups.needs_snapshots:
            # The claim's last key is the snapshot key.
            stored_segments = min(prefill_claim.stored, len(prefill_claim.keys) - 1)
            if prefill_claim.stored == len(prefill_claim.keys):
                snapshot_end = prefill_claim.snapshot_end
        stored_end = (prefill_claim.first + stored_segments) * self._store.geometry.segment_tokens
        return ClaimResult(stored_end, snapshot_end, prefill_claim.load_by)

    def move(self, tracked: TrackedRequest, end: int) -> bool:
        """Moves a request's claim to the first segment after a step that ends at `end`, if the request holds a claim.

        Returns whether other engines may be waiting for this step's segments.
        """
        prefill_claim = tracked.calls.prefill_claim
        if prefill_claim is None:
            return False
        computed_keys = end // self._store.geometry.segment_tokens
        # In a claim, the snapshot key follows the segment keys, so a computed snapshot counts as one more key.
        if 0 < prefill_claim.snapshot_end <= end:
            computed_keys += 1
        return self._shared_prefill.compute(prefill_claim, computed_keys)

    def end(self, tracked: TrackedRequest) -> None:
        """Ends a request's claim, if it has one."""
        if tracked.calls.prefill_claim:
            self._shared_prefill.end(tracked.calls.prefill_claim)
        tracked.calls.prefill_claim = None

    def _begin(self, tracked: TrackedRequest, claim: Claim) -> PrefillClaim:
        """Starts claiming a request's segments that are missing from Hearth, and then its last snapshot if the model needs
        one.
        """
        store = self._store
        first_segment = claim.stored_end // store.geometry.segment_tokens
        keys = store.transfers.segment_keys(tracked, first_segment, claim.last // store.geometry.segment_tokens)
        snapshot_end = 0
        if store.shape.groups.needs_snapshots:
            snapshot_end = min(claim.last, store.places.prompt_end(tracked.request))
            if snapshot_end > claim.loadable_end:
                keys = keys + store.transfers.snapshot_keys(tracked, [snapshot_end])
            else:
                # The request loads its last snapshot, so there is nothing that another engine could compute for it.
                snapshot_end = 0
                keys = []
        prefill_claim = self._shared_prefill.begin(store.first_parts, tracked.name, keys, first_segment, time.monotonic())
        prefill_claim.snapshot_end = snapshot_end
        return prefill_claim
