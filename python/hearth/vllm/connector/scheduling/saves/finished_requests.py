"""Follow-up work on a finished request's stored blocks: executing its hints, and demoting earlier turns' snapshots."""

from .....engine.hints import FinishedHints, SparseBlocks
from ...geometry import round_down
from ..machines.snapshots import GENERATION_PROMPT_TOKENS
from ..request_state import TrackedRequest
from ..store import EngineStore


class FinishedRequests:
    """Starts the background calls that execute a finished request's hints and demote superseded snapshots."""

    def __init__(self, store: EngineStore, finished_hints: FinishedHints) -> None:
        self._store = store
        self._geometry = store.geometry
        self._finished_hints = finished_hints

    def add(self, tracked: TrackedRequest) -> None:
        """Starts the calls for a finished request."""
        # A stale request's keys refer to blocks for the current weights, which the request has neither loaded nor saved.
        if tracked.save.is_stale:
            return
        if tracked.hints:
            self._execute_hints(tracked)
        if tracked.save.last_snapshot:
            self._demote_superseded_ends(tracked)

    def _execute_hints(self, tracked: TrackedRequest) -> None:
        """Starts to execute the hints of a finished request for its segments and for its snapshots."""
        request = tracked.request
        segment_tokens = self._geometry.segment_tokens
        # The last token is never computed.
        end = self._geometry.last_match(request, request.num_tokens - 1)
        keys = self._store.transfers.segment_keys(tracked, 0, end // segment_tokens)
        self._finished_hints.execute(tracked.hints, self._store.segments, keys, segment_tokens)

        if self._store.shape.groups.needs_snapshots:
            first = 0
        elif self._geometry.has_tails:
            # The segments have replaced all snapshots except the end-of-prompt ones.
            first = round_down(max(0, request.num_prompt_tokens - GENERATION_PROMPT_TOKENS), segment_tokens)
            end = min(end, first + segment_tokens)
        else:
            return
        keys = self._store.transfers.snapshot_keys(tracked, self._geometry.matches(first, end))
        sparse = self._sparse_snapshots(tracked, first)
        # A separate group keeps the remembered snapshot keys apart from the segment keys.
        self._finished_hints.execute(
            tracked.hints, self._store.snapshots, keys, self._geometry.match_tokens, group=1, sparse=sparse
        )

    def _demote_superseded_ends(self, tracked: TrackedRequest) -> None:
        """Starts marking earlier turns' snapshots for early eviction, after a request has saved a later snapshot."""
        start = min(tracked.first_token, tracked.save.last_snapshot - 1)
        ends = self._store.places.superseded_ends(start, tracked.save.last_snapshot, tracked.hints)
        keys = self._store.transfers.snapshot_keys(tracked, ends.earlier)
        later_keys = self._store.transfers.snapshot_keys(tracked, ends.since_due)
        self._finished_hints.demote_superseded(self._store.snapshots, keys, later_keys, self._sparse_snapshots(tracked))

    def _sparse_snapshots(self, tracked: TrackedRequest, first: int = 0) -> SparseBlocks:
        """Describes a request's snapshots after the token `first` to its hints, which wait for the last saved one."""
        saved_ends = [tracked.save.last_snapshot] if tracked.save.last_snapshot else []
        return SparseBlocks(
            self._store.first_parts,
            self._store.transfers.snapshot_keys(tracked, saved_ends),
            first // self._geometry.match_tokens,
        )
