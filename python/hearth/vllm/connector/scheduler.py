"""The connector's scheduler part, which handles a request from arrival to completion. Positions count tokens.

`HearthConnector` calls these methods from vLLM's hooks, in this order:

1. `add`, when the request arrives, and `loadable_tokens`, in each step once it is first in vLLM's queue. Its `LoadMachine`
   then looks the prompt up, and claims what is missing.
2. `plan_load`, when vLLM has allocated its pages. The next plan starts the load, and `take_output` receives its result.
3. `plan`, for each step. Its `SaveMachine` declares the computed segments and snapshots due.
4. `finish_step`, with each step's output. The workers store a step's saves only if it has no NaN.
5. `forget`, when the request finishes.
"""

import time
from contextlib import ExitStack, closing
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from vllm.config import VllmConfig
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.outputs import KVConnectorOutput

from ...client import AdapterClient
from ...engine.device.transfer import SegmentTransfer
from ...engine.hints import FinishedHints, Hints
from ...engine.identity.epochs import EpochWatcher
from ...engine.identity.identity import LayoutDescription
from ...engine.identity.origin import BlockOrigin
from ...engine.interface import Guard, UnsupportedError
from ...engine.reports.causes import EngineProblem
from ...engine.reports.layouts import EngineLayout
from ...engine.traces import traceparent_of
from ...patches.table import VLLM_SNAPSHOTS
from ..control_calls import ControlCalls
from ..internals.requests import hints_of, keep_snapshot, kept_snapshot, must_skip_store
from ..internals.routed_experts import limit_of_loads
from ..layout import WorkerRank, WorkerRegistration, start_reports, with_hashing
from ..requests.adapters import adapter_of, has_adapter, was_adapter_replaced
from ..requests.final_steps import FinalSteps
from ..requests.held_saves import HeldSaves
from ..requests.media import record_media
from ..requests.nan_reports import IsAffected, NanReports
from ..requests.step_outputs import observe_step_outputs
from ..settings import Settings
from ..weights.changes import EngineWeights
from .caches import shape_of
from .geometry import round_down
from .metrics import HearthStats
from .plan import TransferPlan, WorkerReport
from .scheduling.calls.claims import Claims
from .scheduling.calls.lookups import Lookups
from .scheduling.gpu_cache import GpuCacheView
from .scheduling.loads.admission import LoadAdmission
from .scheduling.loads.planner import LoadPlanner
from .scheduling.loads.waiting_prompts import WaitingPrompts
from .scheduling.machines.load_actions import Need
from .scheduling.machines.load_cost import STEP_TOKENS_MIN, LoadCost
from .scheduling.machines.load_machine import LoadMachine, LoadRules
from .scheduling.machines.save_machine import Waiting
from .scheduling.machines.steps import STEPS_MAX, EngineSteps, ScheduledRequests, Step
from .scheduling.prompt_counter import PromptCounter
from .scheduling.request_state import TrackedRequest
from .scheduling.saves.finished_requests import FinishedRequests
from .scheduling.saves.planner import SavePlanner
from .scheduling.saves.staging import StagingBudget
from .scheduling.shared_prefill import SharedPrefill
from .scheduling.store import EngineStore

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheBlocks
    from vllm.v1.request import Request

UNREGISTERED_WORKERS = EngineProblem("off", "not all workers have started Hearth's connector", "see the workers' log")


class Sharing(NamedTuple):
    """The parts that exist once all workers have reported their layouts and the weights are identified."""

    store: EngineStore
    lookups: Lookups
    claims: Claims
    loads: LoadPlanner
    saves: SavePlanner
    staging: StagingBudget
    finished_requests: FinishedRequests


class Scheduler:
    """Plans the transfers of all workers."""

    def __init__(
        self,
        config: VllmConfig,
        cache: KVCacheConfig,
        settings: Settings,
        guard: Guard,
        control_calls: ControlCalls,
        *,
        in_multi_connector: bool = False,
    ) -> None:
        """Patches the engine that is being constructed. After an error, the engine is unchanged.

        `guard` receives the errors of the patches. `in_multi_connector` is whether the connector is in a `MultiConnector`,
        whose other members may deliver blocks.
        """
        VLLM_SNAPSHOTS.check()
        self._config = config
        self._settings = settings
        self._control_calls = control_calls
        self._is_in_multi_connector = in_multi_connector
        self._is_producer = config.kv_transfer_config.is_kv_producer
        self.only_decodes = in_multi_connector and not self._is_producer
        """Whether another connector fetches this engine's prompts from prefill engines."""
        self._limit_of_loads = limit_of_loads(config)
        self._shape = shape_of(config, cache)

        parallel = config.parallel_config
        self._worker_count = (
            parallel.pipeline_parallel_size * parallel.prefill_context_parallel_size * parallel.tensor_parallel_size
        )
        self._workers: dict[WorkerRank, WorkerRegistration] = {}
        # Free staging memory of the workers at their last report.
        self._free_blocks = 0
        self._sharing: Sharing | None = None
        self._is_format_sent = False

        self._requests: dict[str, TrackedRequest] = {}
        # A request's steps that end before this token need nothing from the connector. This holds for most decode steps.
        self._idle_until_token: dict[str, float] = {}
        # The requests that have finished since the last step was planned.
        self._ended: list[TrackedRequest] = []
        self._planned_steps = 0
        self._steps = EngineSteps()
        self._cost = LoadCost()
        self._admission = LoadAdmission(config, cache)
        self._load_rules = LoadRules(self._cost, self._steps, self._shape.groups.block_tokens, settings.load_timeout_ms / 1_000)
        self._waiting_prompts = WaitingPrompts(self._new_state)
        self._held_saves = HeldSaves()
        self._stats = HearthStats()

        with ExitStack() as parts:
            self._client = parts.enter_context(AdapterClient(settings.addr, tls_dir=settings.tls_dir))
            self._weights = parts.enter_context(closing(EngineWeights(config, settings, guard, self._make_requests_stale)))
            self._identity = self._weights.identity
            self._identity.attach(EpochWatcher(self._client), self._use_origin)
            self._reporter = parts.enter_context(closing(start_reports(self._client, config, settings)))
            self._identity.report_to(self._reporter, self._describe_layout)
            parts.enter_context(closing(FinalSteps(self._held_saves, self._reporter)))
            parts.callback(observe_step_outputs(self.finish_step, guard).remove)
            self._nan_reports = NanReports(self._identity, self._reporter, self._reject_requests)
            self._parts = parts.pop_all()
        self.gpu_cache = GpuCacheView(self._shape, self._identity)
        self._counter = PromptCounter(self._reporter, self._cost.compute)

    @property
    def has_pending_work(self) -> bool:
        """Whether a load is still running in some worker, or the workers hold saves that only a later plan releases."""
        return (self._sharing is not None and self._sharing.loads.has_loads) or not self._held_saves.is_empty

    # 1. The request waits.

    def add(self, request: "Request") -> None:
        """Records a request's arrival. Its stored blocks are kept while it waits in the queue."""
        if not must_skip_store(request):
            self._waiting_prompts.add(request, time.monotonic())

    def loadable_tokens(
        self, request: "Request", cached_tokens: int, *, is_remote: bool = False, may_load: bool = True
    ) -> int | None:
        """Returns how many request tokens to load after the `cached_tokens` that vLLM has in its prefix cache.

        The result is `None` while the request has to wait: for its lookup, for another request or engine that provides the same
        blocks, or for free pages. `is_remote` is whether another connector delivers the prompt. Otherwise, the request computes
        its prompt unless `may_load` is true.
        """
        tracked = self._tracked(request)
        self._identity.refresh()
        self._complete_start()
        self._record_waiting(tracked, cached_tokens)
        tokens: int | None = 0
        if is_remote:
            # The engine that has computed this prompt has already counted it in the hit rate.
            tracked.is_counted = True
            self._record_foreign_blocks(tracked)
        else:
            tokens = self._decide_load(tracked) if may_load else self._refuse_load(tracked)
        if tokens is None:
            if not tracked.load.waits_for_others:
                self._waiting_prompts.postpone(tracked.name, time.monotonic())
            return None

        if tracked.calls.cached_lookup:
            # No second round has taken this lookup along.
            tracked.calls.cached_lookup.segments.round.start()
        if self._shape.groups.states:
            self._request_first_state(tracked, cached_tokens + tokens)
        return tokens

    def _tracked(self, request: "Request") -> TrackedRequest:
        """Returns the state of a request, which the first call creates."""
        name = request.request_id
        if name not in self._requests:
            self._requests[name] = self._new_state(request)
        return self._requests[name]

    def _new_state(self, request: "Request") -> TrackedRequest:
        traceparent = traceparent_of(request.request_id, request.trace_headers)
        return TrackedRequest(request, Hints(hints_of(request)), adapter_of(request), traceparent, LoadMachine(self._load_rules))

    def _record_waiting(self, tracked: TrackedRequest, cached_tokens: int) -> None:
        """Updates what a waiting request knows: its cached tokens, the id of its LoRA adapter, and whether it is stale."""
        request = tracked.request
        tracked.load.record_waiting(cached_tokens)
        if not has_adapter(request, tracked.adapter):
            # The adapter id is part of every key, so the lookups and saves so far are useless.
            self._end_waits(tracked)
            tracked.adapter = adapter_of(request)
            tracked.save.restart()
        # With hashes of less than a block, `cached_tokens` omits the last tokens that the engine has cached.
        is_cached = cached_tokens > 0 or self._shape.hash_tokens < self._shape.groups.block_tokens
        is_stale = self._weights.is_stale(request, is_cached=is_cached)
        tracked.save.record_waiting(is_stale=is_stale, is_early=self._sharing is None)
        record_media(request, self._config, self._reporter)

    def _decide_load(self, tracked: TrackedRequest) -> int | None:
        """Returns the result of `loadable_tokens` for a request that no other connector delivers."""
        request = tracked.request
        first = tracked.load.summary.cached_tokens
        if tracked.load.has_failed:
            return 0
        # Stored blocks do not contain what some responses need, such as the prompt's log probabilities.
        if tracked.save.is_stale or must_skip_store(request):
            return self._refuse_load(tracked)
        if self._sharing is None:
            return None if self._awaits_workers() else self._refuse_load(tracked)

        # A request that has run before does not check its cached blocks again.
        if self._is_producer and tracked.calls.cached_lookup is None and isinstance(tracked.save.state, Waiting):
            self._sharing.lookups.begin_for_cached_blocks(tracked, first)

        last = self._sharing.store.geometry.last_match(request, request.num_tokens - self._shape.computed_tokens_min)
        if self._limit_of_loads:
            limit = round_down(self._limit_of_loads(request), self._shape.groups.block_tokens)
            if limit == 0:
                return self._refuse_load(tracked)
            last = min(last, limit)
        if first >= last:
            return 0
        # vLLM normally rounds the cached tokens down to whole blocks. If it does not, a load would overwrite a partly cached
        # block, which other requests may be reading.
        if first % self._shape.groups.block_tokens != 0:
            return self._refuse_load(tracked)
        return self._sharing.loads.decide(tracked, Need(first, last, may_claim=self._may_save(tracked)))

    def _refuse_load(self, tracked: TrackedRequest) -> int:
        """Records that a request is not allowed to load, and returns its 0 tokens."""
        tracked.load.summary.causes = [("not_allowed", tracked.request.num_tokens)]
        return 0

    def _request_first_state(self, tracked: TrackedRequest, start: int) -> None:
        """Asks vLLM for the first state that a request saves after `start`. This cannot wait for `plan`, because vLLM chooses
        where the first step ends before that.
        """
        if not self._shape.requests_states:
            if start % self._shape.groups.block_tokens != 0:
                # After this load, vLLM could not keep a right state at a position of its own choice either.
                keep_snapshot(tracked.request, 0)
            return
        tracked.save.cached_branch = kept_snapshot(tracked.request)
        # vLLM then keeps the loaded state for other requests, which would otherwise all load it again.
        is_loaded_state_shared = start > 0 and tracked.save.cached_branch == start
        if self._sharing and self._may_save(tracked) and not is_loaded_state_shared:
            self._sharing.saves.request_first_state(tracked, start)

    # 2. It gets pages, and loads.

    def plan_load(self, request: "Request", blocks: "KVCacheBlocks", tokens: int) -> None:
        """Records that vLLM has allocated the pages `blocks` for a request, and adds its load to the next plan.

        `tokens` is the number of tokens to load after the cached ones. It is 0 for a request without a load.
        """
        tracked = self._tracked(request)
        self._waiting_prompts.remove(tracked.name)
        tracked.calls.lookup = None
        tracked.save.interrupt()
        # A preempted request starts again here, and `_plan_request` must not skip its first step.
        self._idle_until_token.pop(tracked.name, None)
        # From now on vLLM's prefix cache may hold this prompt's blocks, which the next weight change makes stale.
        self._weights.record_prompt(request, is_stale=tracked.save.is_stale)

        # vLLM calls this method again when a loaded request starts. Its pages are recorded already, and listing those of a
        # long prompt takes some time.
        has_loaded = request.num_computed_tokens > 0 and self._admission.is_waiting(tracked.name)
        if has_loaded and not tokens:
            return
        pages = blocks.get_block_ids()
        self._admission.add(tracked.name, request.num_tokens, pages)
        if tokens:
            assert self._sharing is not None, "vLLM loads only tokens that `loadable_tokens` has found"
            self._sharing.loads.start(tracked, pages, tokens)
        else:
            tracked.load.record_pages()

    def take_output(self, output: KVConnectorOutput) -> None:
        """Processes what all workers have returned after a step: their report, and the loads that have finished or failed."""
        now = time.monotonic()
        report = output.kv_connector_worker_meta
        if isinstance(report, WorkerReport):
            self._take_report(report)
        for name in output.finished_recving or ():
            # vLLM now caches the pages that another connector has loaded, even if the request finishes before its first step.
            if name in self._requests and not (self._sharing and self._sharing.loads.is_running(name)):
                self._record_foreign_blocks(self._requests[name])
        if self._sharing is None:
            return

        if output.invalid_block_ids:
            for tracked in self._requests.values():
                tracked.load.record_invalid_pages(output.invalid_block_ids)
        failed_requests = output.failed_recving or set()
        for name in output.finished_recving or ():
            self._sharing.loads.finish(name)
            if name in self._requests:
                self._requests[name].load.finish_load(now, has_failed=name in failed_requests)

    def _take_report(self, report: WorkerReport) -> None:
        """Applies the workers' combined report after a step.

        Starts sharing once all workers have registered, records load durations, and queues again the segments that did not
        fit into staging memory.

        Raises:
            UnsupportedError: A worker has failed.
        """
        if report.has_failed:
            raise UnsupportedError("Hearth's connector has failed in one of its workers", "see the other finding of this engine")
        self._free_blocks = report.free_blocks
        for worker in report.registrations:
            self._workers[worker.rank] = worker
        self._complete_start()
        if self._sharing is None:
            return

        for measurement in report.loads:
            if measurement.request in self._requests:
                self._requests[measurement.request].load.record_measurement(measurement)
        for (name, end_segment), first_segment in report.skipped.items():
            if name in self._requests and self._requests[name].save.put_back(first_segment, end_segment):
                # The next step of the request passes these segments to the workers again.
                self._idle_until_token.pop(name, None)
            else:
                # The request has finished, or its weights have changed.
                self._sharing.staging.record_lost(end_segment - first_segment)

    # 3. It runs, and saves.

    def plan(self, output: SchedulerOutput) -> TransferPlan:
        """Returns the loads and saves that the workers start in the step that vLLM has just scheduled as `output`.

        The saves cover the blocks that this step will compute. The plan also asks the workers for their layouts until all
        have registered, and then carries the resulting format once.
        """
        self._identity.refresh()
        self._planned_steps += 1
        sharing = self._sharing
        plan = TransferPlan(loads=[], saves=[], needs_registrations=self._lacks_workers, held_step=self._planned_steps)

        step_tokens = output.total_num_scheduled_tokens
        scheduled = ScheduledRequests.of_step(output)
        if sharing:
            sharing.staging.begin_step(step_tokens, self._free_blocks)
        for index in scheduled.indices_reaching(self._idle_until_token):
            if tracked := self._requests.get(scheduled.names[index]):
                plan.saves += self._plan_request(tracked, scheduled.first_tokens[index], scheduled.end_tokens[index])
        if sharing:
            self._complete_plan(plan, sharing, output)
            self._waiting_prompts.attend(sharing.store, time.monotonic())

        names = {save.request for save in plan.saves}
        saving = [self._requests[name] for name in names if name in self._requests]
        saving += [tracked for tracked in self._ended if tracked.name in names]
        self._held_saves.add(self._planned_steps, output, [tracked.request for tracked in saving])
        plan.released_steps = self._held_saves.take_released()
        self._ended.clear()
        # This starts timing the step. `finish_step` completes the measurement.
        self._steps.add(Step(time.monotonic(), step_tokens, scheduled.count_pairs(step_tokens), requests=len(scheduled.names)))
        return plan

    def _plan_request(self, tracked: TrackedRequest, first: int, end: int) -> list[SegmentTransfer]:
        """Returns the saves for a step that computes a request's tokens from `first` to `end`, except state saves."""
        request = tracked.request
        # Admission counts a request from the allocation of its pages until its first step, so this is true once for each start.
        if self._admission.remove(tracked.name):
            self._record_start(tracked, first)
        # `plan_load` has recorded the prompt, but the request may have become stale or completed its first block since.
        self._weights.record_prompt(request, is_stale=tracked.save.is_stale)

        transfers: list[SegmentTransfer] = []
        # A request of an engine that saves may be allowed to in a later step.
        idle_until = 0 if self._is_producer else inf
        if self._sharing and self._may_save(tracked):
            transfers, idle_until = self._sharing.saves.plan_step(tracked, first, end)
        # A later step has to record the hash of the first block.
        self._idle_until_token[tracked.name] = idle_until if request.block_hashes else 0
        return transfers

    def _complete_plan(self, plan: TransferPlan, sharing: Sharing, output: SchedulerOutput) -> None:
        """Completes a plan with the loads, the saves for states and finished requests, and what the workers need to know."""
        if self._control_calls.is_paused:
            sharing.loads.cancel_all()
        plan.loads = sharing.loads.take_planned()
        plan.cancelled_loads = sharing.loads.take_cancelled()

        if self._shape.groups.states:
            for name, offered in output.kv_connector_block_state.boundary_state_offloads.items():
                if name in self._requests and self._may_save(self._requests[name]):
                    plan.saves += sharing.saves.plan_states(self._requests[name], offered, output)
        for tracked in self._ended:
            if self._may_save(tracked):
                plan.saves += sharing.saves.plan_end(tracked)

        plan.needs_report = sharing.staging.has_skipped_saves
        if not self._is_format_sent:
            plan.segment_format = sharing.store.format
            self._is_format_sent = True

    def _record_start(self, tracked: TrackedRequest, first: int) -> None:
        """Records that a request runs from the token `first` on: for the first time, or again after vLLM has preempted it."""
        if not tracked.is_counted:
            tracked.is_counted = True
            tracked.first_token = first
            self._counter.count_prompt(tracked)

        # The cached tokens are rounded down to whole blocks, so vLLM's prefix cache may have supplied the tokens up to here.
        cached_end = tracked.load.summary.cached_tokens + self._shape.groups.block_tokens - self._shape.hash_tokens
        if self._is_in_multi_connector and first > max(cached_end, tracked.load.loaded_end):
            self._record_foreign_blocks(tracked)

    def _record_foreign_blocks(self, tracked: TrackedRequest) -> None:
        """Records that another connector delivers blocks for a request. These blocks have neither a weights id nor an epoch."""
        if not self._is_producer:
            return
        first_blocks = tracked.request.block_hashes[:1]
        self._identity.record_foreign_blocks(first_blocks)
        # `_may_save` cannot recognize a prompt that is shorter than a block.
        if not first_blocks:
            tracked.save.make_stale()

    def _may_save(self, tracked: TrackedRequest) -> bool:
        """Returns whether this engine saves blocks, and those of a request belong to the current weights and LoRA adapter."""
        if self._identity.has_foreign_blocks(tracked.request.block_hashes[:1]):
            return False
        is_current = not tracked.save.is_stale and has_adapter(tracked.request, tracked.adapter)
        return self._is_producer and self._nan_reports.is_checking and is_current

    # 4. Its step ends.

    def finish_step(self, output: SchedulerOutput, nan_counts: dict[str, int]) -> None:
        """Records that the step which vLLM scheduled as `output` has finished, with these per-request NaN counts.

        The counts decide which of its saves are stored. The step's duration measures the engine's speed.
        """
        self._held_saves.reject(was_adapter_replaced)
        self._nan_reports.check(output, nan_counts)
        self._held_saves.finish(output, is_checked=self._nan_reports.is_checking)
        # Steps without tokens are not measured, and must not complete the measurement for a step that was planned later.
        if output.total_num_scheduled_tokens == 0:
            return
        finished = self._steps.finish(time.monotonic())
        if finished is None:
            return
        step, seconds = finished
        # A smaller step mostly generates tokens, and does not show how fast prompts are computed.
        if step.tokens >= STEP_TOKENS_MIN:
            self._cost.compute.record(step.tokens, step.pairs, seconds)
            self._counter.record_step(step, seconds)

    # 5. It ends.

    def forget(self, request: "Request") -> None:
        """Removes a finished request's state, cancels its calls, and starts executing its hints."""
        self._waiting_prompts.remove(request.request_id)
        self._admission.remove(request.request_id)
        self._idle_until_token.pop(request.request_id, None)
        tracked = self._requests.pop(request.request_id, None)
        if tracked is None:
            return

        self._end_waits(tracked)
        self._ended.append(tracked)
        # The computed blocks stay in vLLM's prefix cache. The first one may have got its hash after the last step was
        # planned.
        if request.num_computed_tokens:
            self._weights.record_prompt(request, is_stale=tracked.save.is_stale)
        if tracked.save.cached_branch is not None:
            # vLLM now decides from this position which states in its prefix cache are superseded.
            keep_snapshot(request, tracked.save.cached_branch or tracked.load.summary.branch)
        if self._sharing:
            self._sharing.loads.shared.remove(tracked)
            self._sharing.finished_requests.add(tracked)
            self._sharing.staging.record_end(tracked.save)

    # Events that interrupt requests.

    def reset(self) -> None:
        """Records a reset of the engine's external caches as a possible weight change."""
        self._weights.record_external_reset()

    def restart_load(self, request: "Request") -> None:
        """Restarts a request from its lookup, after a reset has freed the pages for its load."""
        tracked = self._tracked(request)
        self._admission.remove(tracked.name)
        self._end_waits(tracked)
        tracked.load.restart()

    def _make_requests_stale(self) -> None:
        """Keeps all requests from loading or saving anything more. `loadable_tokens` checks the waiting ones again."""
        if self._sharing:
            self._sharing.loads.cancel_all()
        self._ended.clear()
        for tracked in self._requests.values():
            self._make_stale(tracked)

    def _reject_requests(self, is_affected: IsAffected) -> None:
        """Drops the held and all later saves of the requests that a step with NaN affects."""
        self._held_saves.reject(is_affected)
        for tracked in (*self._requests.values(), *self._ended):
            if not tracked.save.is_stale and is_affected(tracked.request):
                self._make_stale(tracked)

    def _make_stale(self, tracked: TrackedRequest) -> None:
        # The request's next step then passes it to `_plan_request`, which records its prompt as stale.
        self._idle_until_token.pop(tracked.name, None)
        self._end_waits(tracked)
        tracked.save.make_stale()

    def _end_waits(self, tracked: TrackedRequest) -> None:
        """Cancels and forgets everything for which a request waits: its lookups, its claim, and the load of another request."""
        tracked.calls.cancel_lookups()
        tracked.load.forget_waits()
        if self._sharing:
            self._sharing.claims.end(tracked)
            self._sharing.loads.shared.end_wait(tracked)

    # Engine startup and shutdown.

    @property
    def _lacks_workers(self) -> bool:
        """Whether some workers have not reported their layouts."""
        return len(self._workers) < self._worker_count

    def _awaits_workers(self) -> bool:
        """Returns whether requests should wait for the workers' layouts, without which their keys are unknown.

        The layouts arrive with the first step's output, which is empty if all requests wait. After a few steps without them,
        requests are computed and the engine reports a problem.
        """
        if self._lacks_workers and self._planned_steps >= STEPS_MAX:
            self._reporter.set_problem("workers", UNREGISTERED_WORKERS)
            return False
        return self._lacks_workers

    def _complete_start(self) -> None:
        """Starts using the store, and registers the layout, once all workers have registered and the identity is known."""
        if self._sharing or self._lacks_workers or not (origin := self._identity.refresh()):
            return
        store = EngineStore(self._client, self._shape, [self._workers[rank] for rank in sorted(self._workers)], origin)
        lookup_timeout_ms = self._settings.lookup_timeout_ms
        step_tokens = self._config.scheduler_config.max_num_batched_tokens
        lookups = Lookups(store, self._steps, lookup_timeout_ms)
        claims = Claims(store, lookups, SharedPrefill(self._cost, step_tokens, lookup_timeout_ms, store.geometry.segment_tokens))
        staging = StagingBudget(store, self._stats, self._reporter)
        loads = LoadPlanner(store, lookups, claims, self.gpu_cache, self._admission, self._identity)
        saves = SavePlanner(store, lookups, claims, self.gpu_cache, staging, self._identity)
        hints = self._parts.enter_context(closing(FinishedHints(self._settings.save_timeout_ms, self._reporter.set_problem)))
        self._sharing = Sharing(store, lookups, claims, loads, saves, staging, FinishedRequests(store, hints))

        self._reporter.set_problem("workers", None)
        # The gateway converts Hearth's capacity to tokens with this metric.
        self._stats.count(token_bytes=store.token_bytes)
        self._identity.rebuild()

    def _use_origin(self, origin: BlockOrigin) -> list[AdapterClient]:
        """Makes later lookups and transfers concern the blocks of `origin`. Returns the clients for segments and snapshots."""
        if self._sharing is None:
            return []
        # Keys do not depend on the origin, so a recent save under the former layout would suppress one under the new layout.
        self._sharing.saves.transfers.recent.clear()
        return self._sharing.store.use_origin(origin)

    def _describe_layout(self) -> LayoutDescription | None:
        """Describes the current layout, so that the cluster's router can compute this engine's keys."""
        if self._sharing is None:
            return None
        store = self._sharing.store
        # The router compares the layouts of one kind, and decode engines often have other parallel sizes than prefill engines.
        kind = "vLLM connector for decoding" if self.only_decodes else "vLLM connector"
        layout = EngineLayout(kind, block_tokens=self._shape.match_tokens, token_bytes=store.token_bytes, series=store.series)
        return with_hashing(layout, self._config, self._shape.hash_tokens), store.traits

    def take_stats(self) -> HearthStats | None:
        """Returns the counters since the last call."""
        return self._stats.take()

    def close(self) -> None:
        """Removes the patches, and closes the connections."""
        self._parts.close()
