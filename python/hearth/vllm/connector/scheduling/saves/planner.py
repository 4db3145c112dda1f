"""Plans the saves that the requests' save machines declare due. Positions count tokens."""

from collections.abc import Iterable
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from .....engine.device.transfer import SegmentTransfer
from .....engine.identity.identity import EngineIdentity
from ....internals.requests import keep_snapshot, omits_last_state
from ....requests.media import shared_tokens
from ...geometry import round_down
from ..calls.claims import Claims
from ..calls.lookups import Lookups
from ..gpu_cache import GpuCacheView
from ..machines.save_machine import Saving, Waiting
from ..machines.snapshots import SnapshotQueue
from ..request_state import TrackedRequest
from ..store import EngineStore
from .staging import StagingBudget
from .transfers import SaveTransfers

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput


class StepSaves(NamedTuple):
    """One request's saves in one step."""

    transfers: list[SegmentTransfer]
    idle_until: float
    """The request's steps that end before this token need nothing from the connector."""


class SavePlanner:
    """One engine's saves. The caller passes only requests whose blocks may be saved."""

    def __init__(
        self,
        store: EngineStore,
        lookups: Lookups,
        claims: Claims,
        gpu_cache: GpuCacheView,
        staging: StagingBudget,
        identity: EngineIdentity,
    ) -> None:
        self.transfers = SaveTransfers(store, gpu_cache, identity, staging.count_skipped)
        self._store = store
        self._shape = store.shape
        self._geometry = store.geometry
        self._lookups = lookups
        self._claims = claims
        self._own_cache = gpu_cache
        self._staging = staging

    def request_first_state(self, tracked: TrackedRequest, start: int) -> None:
        """Asks vLLM for the first state that a request saves after `start`."""
        _request_state(tracked, self._choose_snapshots(tracked, start).next_position)

    def plan_step(self, tracked: TrackedRequest, first: int, end: int) -> StepSaves:
        """Returns the saves for a step that computes a request's tokens from `first` to `end`, and renews its claim.

        These are the segments that the step completes, some that the workers had to skip, and snapshots without states.
        """
        machine = tracked.save
        is_awaited = self._claims.move(tracked, end)
        is_first_step = isinstance(machine.state, Waiting)
        if not isinstance(machine.state, Saving):
            self._start(tracked, first)
        lost_snapshots = self._queue_lost_blocks(tracked, is_first_step=is_first_step)

        end = min(end, self._geometry.hashed_tokens(tracked.request))
        due = machine.take_due(end, self._staging.retried_segments_max)
        transfers = self.transfers.of_segments(tracked, due.segment_runs)
        self._staging.record_planned(transfers, has_skipped=bool(machine.skipped))
        # The workers then store the claimed segment last, so that an engine that waits for it finds the whole step.
        if is_awaited:
            transfers = [replace(transfer, is_awaited=True) for transfer in transfers]

        # A preempted request may not have all pages of these snapshots any more.
        transfers += self.transfers.of_snapshots(tracked, [position for position in lost_snapshots if position <= end])
        if self._shape.groups.states:
            _request_state(tracked, machine.next_snapshot)
        else:
            transfers += self.transfers.of_snapshots(tracked, due.snapshot_ends)

        # The next step may have to retry skipped segments, poll the lookup, or move the claim.
        if machine.skipped or tracked.calls.cached_lookup or is_awaited:
            return StepSaves(transfers, idle_until=0)
        return StepSaves(transfers, machine.next_due if machine.next_due <= shared_tokens(tracked.request) else inf)

    def plan_states(
        self, tracked: TrackedRequest, offered: Iterable[tuple[int, int, int]], output: "SchedulerOutput"
    ) -> list[SegmentTransfer]:
        """Returns a request's snapshot saves in the step `output`, for a model with recurrent layers.

        vLLM overwrites a state as the request advances, so the connector can save only those that vLLM has `offered`, each with
        its group, its page and its position.
        """
        states_by_end: dict[int, dict[int, int]] = {}
        for group, page, end in offered:
            # With asynchronous scheduling, vLLM may have given the page to another request since it has offered it.
            if self._may_save_state(tracked, end, output) and self._own_cache.has_state(tracked.request, end, group, page):
                states_by_end.setdefault(end, {})[group] = page
        transfers = []
        # The latest snapshot comes first, because saves are skipped once the staging memory is full.
        for end in sorted(states_by_end, reverse=True):
            transfers += self.transfers.of_snapshot(tracked, states_by_end[end], end)
        return transfers

    def plan_end(self, tracked: TrackedRequest) -> list[SegmentTransfer]:
        """Returns the saves for blocks that vLLM hashed only after it planned a finished request's last step.

        Hashes are late with asynchronous scheduling, and if they include the next token for a draft model. vLLM runs one more
        step after a request has finished.
        """
        request = tracked.request
        if not isinstance(tracked.save.state, Saving) or self._own_cache.may_be_stale(request):
            return []
        # The last token is never computed.
        computed_tokens = min(request.num_computed_tokens, request.num_tokens - 1)
        end = round_down(self._geometry.last_match(request, computed_tokens), self._geometry.block_tokens)
        due = tracked.save.take_due(end, retried_segments_max=0)
        return self.transfers.of_segments(tracked, due.segment_runs) + self.transfers.of_snapshots(tracked, due.snapshot_ends)

    def _start(self, tracked: TrackedRequest, first: int) -> None:
        """Starts the saves of a request that computes its tokens from `first` on."""
        if tracked.save.state == Waiting(is_early=True):
            self._lookups.begin_for_cached_blocks(tracked, first)
        chooses_snapshots = self._shape.requests_states or not self._shape.groups.states
        snapshots = self._choose_snapshots(tracked, first) if chooses_snapshots else SnapshotQueue(first, ())
        tracked.save.start(first, snapshots, self._geometry.segment_tokens)

    def _choose_snapshots(self, tracked: TrackedRequest, start: int) -> SnapshotQueue:
        """Returns the positions at which a request that computes the tokens from `start` on saves snapshots."""
        branches = [tracked.load.summary.branch, tracked.save.cached_branch or 0]
        if self._shape.groups.states and omits_last_state(tracked.request, self._shape.hash_tokens):
            branches.append(self._store.places.prompt_end(tracked.request))
        return self._store.places.choose(tracked.request, start, tracked.hints, branches)

    def _queue_lost_blocks(self, tracked: TrackedRequest, *, is_first_step: bool) -> list[int]:
        """Polls the lookup for the blocks that a request has found in vLLM's prefix cache.

        Once the lookup has finished, this queues the segments that are missing from Hearth, and returns the missing
        snapshots' positions.
        """
        lookup = tracked.calls.cached_lookup
        # On an engine that only computes prompts for others, a request may have no later step in which to save. So this waits.
        found = self._lookups.poll(lookup, is_new=is_first_step) if lookup else None
        if found is None:
            return []
        tracked.calls.cached_lookup = None
        missing_runs = found.missing_segments()
        if missing_runs and self.transfers.begin_lost_segments(tracked, missing_runs[0].start):
            for run in missing_runs:
                tracked.save.put_back(run.start, run.stop)
        return found.missing_snapshots()

    def _may_save_state(self, tracked: TrackedRequest, end: int, output: "SchedulerOutput") -> bool:
        """Returns whether the state that vLLM offers after `end` tokens is new, and is right after the step `output`."""
        request = tracked.request
        if end not in self._geometry.matches(tracked.load.loaded_end, self._geometry.hashed_tokens(request)):
            return False
        if end == request.num_tokens and output.scheduled_spec_decode_tokens.get(request.request_id):
            # Until the step has finished, the page may have the state after a rejected draft.
            return False
        if not self._shape.requests_states:
            # This release may offer the state from which a step has started as that of a later position within the step.
            step_end = request.num_computed_tokens + output.num_scheduled_tokens.get(request.request_id, 0)
            return end in (step_end, self._store.places.prompt_end(request))
        return True


def _request_state(tracked: TrackedRequest, position: float) -> None:
    """Makes vLLM keep a request's state at a position, and offer it to `plan_states`. An infinite position requests none."""
    if position < inf:
        keep_snapshot(tracked.request, int(position))
