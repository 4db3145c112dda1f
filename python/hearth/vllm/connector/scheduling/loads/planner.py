"""Applies the actions from each request's load machine, and collects the loads for the workers."""

import time
from collections.abc import Sequence

from .....engine.device.transfer import PlannedLoad
from .....engine.identity.identity import EngineIdentity
from ..calls.claims import Claims
from ..calls.lookups import Lookups
from ..gpu_cache import GpuCacheView
from ..machines.load_actions import (
    Action,
    CheckObstacles,
    Claim,
    LookupResult,
    Need,
    PollLookup,
    ReportMatch,
    StartLookup,
    StartSecondRound,
)
from ..request_state import TrackedRequest
from ..store import EngineStore
from .admission import LoadAdmission
from .shared_loads import SharedLoads


class LoadPlanner:
    """One engine's loads. The planner waits only for lookups and claims, and only for a small fraction of a step."""

    def __init__(
        self,
        store: EngineStore,
        lookups: Lookups,
        claims: Claims,
        gpu_cache: GpuCacheView,
        admission: LoadAdmission,
        identity: EngineIdentity,
    ) -> None:
        self._store = store
        self._lookups = lookups
        self._claims = claims
        self._own_cache = gpu_cache
        self._admission = admission
        self._identity = identity
        self.shared = SharedLoads(store.places)
        self._planned: list[PlannedLoad] = []
        # The requests, including aborted ones, whose loads are still running in some worker, and those whose loads the next
        # plan cancels.
        self._running: set[str] = set()
        self._cancelled: set[str] = set()

    @property
    def has_loads(self) -> bool:
        """Whether a load is still running in some worker."""
        return bool(self._running)

    def is_running(self, name: str) -> bool:
        """Returns whether the request `name` has a load that is still running in some worker."""
        return name in self._running

    def decide(self, tracked: TrackedRequest, need: Need) -> int | None:
        """Returns how many of the needed tokens a request loads; `None` if it has to wait."""
        machine = tracked.load
        if self.shared.has_missed(tracked, need.first):
            machine.fail()
        action = machine.ask(need, time.monotonic())
        while not isinstance(action, ReportMatch):
            action = self._carry_out(action, tracked, need)
        return action.tokens

    def start(self, tracked: TrackedRequest, pages: Sequence[list[int]], tokens: int) -> None:
        """Adds the load of `tokens` tokens to the next plan. `pages` are the request's page numbers by layer group."""
        machine = tracked.load
        first = machine.summary.cached_tokens
        end = first + tokens
        has_snapshot = end > machine.found.end_without_snapshot()
        transfers = self._store.transfers.load(tracked, pages, range(first, end), has_snapshot=has_snapshot)
        load = machine.start_load(end, transfers)

        urgency = tracked.hints.urgency(tracked.request.priority)
        self._planned.append(PlannedLoad(tracked.name, transfers, load.compute_seconds, urgency))
        self._running.add(tracked.name)
        self.shared.add(tracked, first, end)
        # The keys are remembered so that their blocks can be demoted after a change of the weights.
        for transfer in transfers:
            self._identity.used_blocks.add(transfer.keys)

    def take_planned(self) -> list[PlannedLoad]:
        """Returns the loads that were started since the last call."""
        planned = self._planned
        self._planned = []
        return planned

    def cancel_all(self) -> None:
        """Makes the next plan cancel the running loads."""
        self._cancelled = set(self._running)

    def take_cancelled(self) -> set[str]:
        """Returns the requests whose loads were cancelled since the last call."""
        cancelled = self._cancelled
        self._cancelled = set()
        return cancelled

    def finish(self, name: str) -> None:
        """Records that all workers have finished the load for the request `name`."""
        self._running.discard(name)
        self._cancelled.discard(name)

    def _carry_out(self, action: Action, tracked: TrackedRequest, need: Need) -> Action:
        """Applies one action, and returns the next one."""
        machine = tracked.load
        match action:
            case StartLookup():
                self._lookups.begin_for_load(tracked, need.first, need.last)
                return self._poll_lookup(tracked, need, is_new=True)
            case StartSecondRound(ends):
                self._lookups.begin_second_round(tracked, ends)
                return self._poll_lookup(tracked, need, is_new=True)
            case PollLookup():
                return self._poll_lookup(tracked, need, is_new=False)
            case Claim():
                result = self._claims.poll(tracked, action)
                return machine.record_claim(need, result, time.monotonic())
            case CheckObstacles(end):
                other_load = self.shared.find(tracked, need.first, end)
                if other_load:
                    self.shared.wait_for(other_load, tracked)
                has_pages = self._admission.has_capacity(tracked.request.num_tokens)
                return machine.record_obstacles(
                    need, time.monotonic(), has_other_load=other_load is not None, has_pages=has_pages
                )
            case ReportMatch():
                return action

    def _poll_lookup(self, tracked: TrackedRequest, need: Need, *, is_new: bool) -> Action:
        """Passes the result of a request's lookup to its machine. `is_new` is whether this step has started the round."""
        assert tracked.calls.lookup is not None, "the machine polls only a lookup that it has started"
        found = self._lookups.poll(tracked.calls.lookup, is_new=is_new)
        result = None
        if found:
            result = LookupResult(found, self._own_cache.hit_end(tracked.request, found.first, need.last))
        return tracked.load.record_lookup(need, result, time.monotonic())
