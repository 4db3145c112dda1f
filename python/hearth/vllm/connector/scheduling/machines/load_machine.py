"""The state machine that decides what one request loads. Pure. Positions count tokens.

    NotStarted -> LookingUp -> LookingUpSnapshots -> WaitingForClaim -> Decided -> Loading -> Loaded

From `Decided`, a request may also go to `WaitingForOtherLoad` or `WaitingForPages` and back, or to `Computing`. A state is
skipped if there is nothing to wait for. `ask` and the methods that receive an action's result return the next `Action`, which
the caller applies until it gets a `ReportMatch`.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from .....engine.device.transfer import SegmentTransfer
from .....engine.jobs.tiers import slowest_tier
from .....engine.reports.causes import CauseEnds
from .load_actions import (
    COMPUTE,
    WAIT,
    Action,
    CheckObstacles,
    Claim,
    ClaimResult,
    LookupResult,
    Need,
    PollLookup,
    ReportMatch,
    StartLookup,
    StartSecondRound,
)
from .load_cost import LoadCost
from .load_states import (
    Choice,
    Computing,
    Decided,
    Failed,
    Loaded,
    Loading,
    LoadState,
    LookingUp,
    LookingUpSnapshots,
    NotStarted,
    WaitingForClaim,
    WaitingForOtherLoad,
    WaitingForPages,
)
from .snapshots import is_branch
from .steps import EngineSteps
from .stored_prompt import StoredPrompt

if TYPE_CHECKING:
    from ...plan import LoadMeasurement


@dataclass(frozen=True)
class LoadRules:
    """State shared by all load machines in one engine."""

    cost: LoadCost
    steps: EngineSteps
    block_tokens: int
    wait_for_pages_seconds: float


@dataclass
class LoadSummary:
    """What a request's saves and reports need to know about its start."""

    cached_tokens: int = 0
    """Tokens in vLLM's prefix cache, rounded down to whole blocks."""
    own_hit_end: int = 0
    """End of the prefix cache hit when the load was chosen. It may lie within a block."""
    causes: CauseEnds = ()
    """Why the request computes tokens that may be stored."""
    branch: int = 0
    """The position at which the prompt leaves the stored segments, if it is to save a snapshot there; otherwise 0."""


class LoadMachine:
    """One request's load. A request that vLLM preempts passes through the states again."""

    def __init__(self, rules: LoadRules) -> None:
        self.state: LoadState = NotStarted()
        self.summary = LoadSummary()
        self._rules = rules
        # This outlasts `WaitingForPages`, so that no other wait starts the time again.
        self._first_deferred_at: float | None = None

    @property
    def has_failed(self) -> bool:
        """Whether a load has failed, at least in one worker."""
        if isinstance(self.state, Loading | Loaded):
            return self.state.has_failed
        return isinstance(self.state, Failed)

    @property
    def waits_for_others(self) -> bool:
        """Whether the lookup has finished, and the request waits for another request or engine."""
        return isinstance(self.state, WaitingForClaim | WaitingForOtherLoad | WaitingForPages)

    @property
    def loaded_end(self) -> int:
        """The planned end of the load; 0 without one."""
        return self.state.end if isinstance(self.state, Loading | Loaded) else 0

    def record_waiting(self, cached_tokens: int) -> None:
        """Records that the request has no pages: it is new, it was preempted, or its load has delivered nothing."""
        self.summary.cached_tokens = cached_tokens
        if isinstance(self.state, Loading | Loaded | Computing):
            self.state = Failed() if self.has_failed else NotStarted()

    def ask(self, need: Need, now: float) -> Action:
        """Returns the first action for a waiting request."""
        # A lookup is useless if vLLM has since evicted earlier blocks from its prefix cache.
        match self.state:
            case Failed():
                return COMPUTE
            case LookingUp(first) | LookingUpSnapshots(LookingUp(first)) if first <= need.first:
                return PollLookup()
            case WaitingForClaim(found, own_end) if found.first <= need.first:
                return self._claim(need, found, own_end, now)
            case Decided(choice) | WaitingForOtherLoad(choice) | WaitingForPages(choice) if choice.found.first <= need.first:
                return self._offer(need, choice)
        self.state = LookingUp(need.first, now, self._rules.steps.count)
        return StartLookup()

    def record_lookup(self, need: Need, result: LookupResult | None, now: float) -> Action:
        """Receives the current lookup round's result; `None` if the round is still running."""
        state = self.state
        assert isinstance(state, LookingUp | LookingUpSnapshots), "only these states have a lookup"
        first_round = state if isinstance(state, LookingUp) else state.first_round
        waited_seconds = now - first_round.began

        if result is None:
            # A request that keeps waiting also misses the step that is being planned.
            lost_seconds = waited_seconds + self._rules.steps.shortest_seconds
            if not self._rules.cost.is_lookup_late(lost_seconds, need.first, need.last, now):
                return WAIT
            if isinstance(state, LookingUp) or state.found.places.groups.needs_snapshots:
                self.summary.causes = [("late_or_failed", need.last)]
                return COMPUTE
            # The segments are known, and can be loaded without a snapshot.
            result = LookupResult(state.found.without_snapshots(), state.own_end)
        elif isinstance(state, LookingUp) and (ends := result.found.unchecked_ends()):
            self.state = LookingUpSnapshots(state, result.found, result.own_end)
            return StartSecondRound(ends)

        # If a step has run since the lookup started, the wait includes that step and does not show the store's speed.
        if first_round.step_count == self._rules.steps.count:
            self._rules.cost.record_lookup(waited_seconds, need.first, need.last, now)
        return self._claim(need, result.found, result.own_end, now)

    def record_claim(self, need: Need, result: ClaimResult | None, now: float) -> Action:
        """Receives the claim result; `None` if the request may not start yet."""
        state = self.state
        assert isinstance(state, WaitingForClaim), "only this state has a claim"
        if result is None:
            return WAIT
        # New segments matter without the claimed snapshot too, because they may come with earlier snapshots.
        has_new_segments = state.found.stored_end() < result.stored_end
        has_new_snapshot = _loadable_end(state.found, state.own_end) < result.snapshot_end
        if (has_new_segments or has_new_snapshot) and now < result.load_by:
            self.state = NotStarted()
            return WAIT
        return self._choose(need, state.found, state.own_end, now)

    def record_obstacles(self, need: Need, now: float, *, has_other_load: bool, has_pages: bool) -> Action:
        """Receives whether another request is loading the same blocks, and whether the engine has pages for a further load."""
        assert isinstance(self.state, Decided), "only a chosen load has obstacles"
        choice = self.state.choice
        if has_other_load:
            self.state = WaitingForOtherLoad(choice)
            return WAIT
        if has_pages:
            return ReportMatch(min(choice.end, need.last) - need.first)

        self.state = WaitingForPages(choice)
        if self._first_deferred_at is None:
            self._first_deferred_at = now
        # The wait has a limit, because smaller requests may overtake this one for ever.
        is_overdue = now >= self._first_deferred_at + self._rules.wait_for_pages_seconds
        return COMPUTE if is_overdue else WAIT

    def record_pages(self) -> None:
        """Records that vLLM has allocated pages without a load. It also does that when a loaded request starts."""
        if not isinstance(self.state, Loading | Loaded | Failed):
            self.state = Computing()

    def start_load(self, end: int, transfers: list[SegmentTransfer]) -> Loading:
        """Records that vLLM has allocated the pages for a load up to `end`."""
        first = self.summary.cached_tokens
        tier = slowest_tier(run.outcome for run in self.found.tiers(end) if run.end > first)
        self.state = Loading(first, end, transfers, tier, self._rules.cost.compute.seconds(first, end))
        return self.state

    @property
    def found(self) -> StoredPrompt:
        """The lookup on which the last decision is based."""
        assert isinstance(self.state, Decided), "vLLM loads only tokens that it was offered"
        return self.state.choice.found

    def record_measurement(self, measurement: "LoadMeasurement") -> None:
        """Records the load's duration in one worker."""
        if isinstance(self.state, Loading):
            self.state.measured.append(measurement)

    def record_invalid_pages(self, pages: set[int]) -> None:
        """Records the pages that a worker could not load, for a model with one layer group.

        The load finishes only with the last worker's report, possibly several steps later.
        """
        if isinstance(self.state, Loading) and any(not pages.isdisjoint(each.pages[0]) for each in self.state.transfers):
            self.state.has_failed = True

    def finish_load(self, now: float, *, has_failed: bool) -> None:
        """Records that the load has finished in all workers, and updates its tier's measured speed."""
        load = self.state
        # The load may be that of another connector.
        if not isinstance(load, Loading):
            return
        self.state = Loaded(load.end, has_failed or load.has_failed)
        if not load.measured:
            return
        # A load is as slow as its slowest worker.
        blocks = min(measurement.blocks for measurement in load.measured)
        seconds = max(measurement.seconds for measurement in load.measured)
        planned_tokens = load.end - load.first
        # The first and the last block may have tokens that the request does not need.
        tokens = min(blocks * self._rules.block_tokens, planned_tokens)
        compute_token_seconds = None if load.compute_seconds is None else load.compute_seconds / planned_tokens
        self._rules.cost.record_load(load.tier, tokens, seconds, compute_token_seconds, now)

    def fail(self) -> None:
        """Records that another request's load, which this request waited for, has failed. A separate load would probably fail
        too.
        """
        self.state = Failed()

    def forget_waits(self) -> None:
        """Discards the lookup, whose keys are no longer valid. A load in flight and a failure remain."""
        if not isinstance(self.state, Loading | Loaded | Computing | Failed):
            self.state = NotStarted()

    def restart(self) -> None:
        """Restarts the request from its lookup, after a reset has freed the pages for its load."""
        self.state = NotStarted()

    def _claim(self, need: Need, found: StoredPrompt, own_end: int, now: float) -> Action:
        """Continues after the lookup has finished."""
        loadable_end = _loadable_end(found, own_end)
        # If the stored segments reach well beyond the last snapshot, the request saves a snapshot at their end.
        if found.places.groups.needs_snapshots and is_branch(loadable_end, found.stored_end()):
            self.summary.branch = found.stored_end() - found.places.dropped_tokens
        if not need.may_claim:
            return self._choose(need, found, own_end, now)
        self.state = WaitingForClaim(found, own_end)
        return Claim(found.stored_end(), loadable_end, need.last)

    def _choose(self, need: Need, found: StoredPrompt, own_end: int, now: float) -> Action:
        """Chooses to load only as much as saves time."""
        ends = [end for end in found.ends() if end > own_end]
        loadable_end = ends[-1] if ends else own_end
        best_end = self._rules.cost.choose_load_end(own_end, found.tiers(loadable_end) if ends else [], ends, now)
        choice = Choice(found, best_end if best_end > own_end else found.first)
        self.summary.own_hit_end = own_end
        self.summary.causes = [
            ("late_or_failed", choice.end),
            ("cheaper_to_compute", loadable_end),
            ("late_or_failed", need.last) if found.has_failed() else ("unusable", min(found.stored_end(), need.last)),
        ]
        return self._offer(need, choice)

    def _offer(self, need: Need, choice: Choice) -> Action:
        """Continues with a choice, which stays valid while the request waits."""
        self.state = Decided(choice)
        return CheckObstacles(min(choice.end, need.last)) if choice.end > need.first else COMPUTE


def _loadable_end(found: StoredPrompt, own_end: int) -> int:
    """Returns the last position at which a request could continue, with or without a load."""
    return max([own_end, *found.ends()[-1:]])
