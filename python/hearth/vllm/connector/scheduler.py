"""Scheduler part of the connector: determines which blocks can be loaded, and plans all transfers."""

import logging
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import compress, groupby, repeat
from math import ceil, inf
from operator import add, ge, mul
from typing import TYPE_CHECKING, Self

from vllm.config import VllmConfig
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.outputs import KVConnectorOutput

from ... import Job
from ...client import KEYS_MAX, AdapterClient
from ...engine.device.transfer import PlannedLoad, SegmentTransfer
from ...engine.hints import FinishedHints, Hints, SparseBlocks
from ...engine.reports.layouts import EngineLayout
from ...engine.tiers import slowest_tier
from ...engine.traces import traceparent_of
from ...engine.weight_versions import UsedBlocks
from ..adapters import adapter_of, check_adapter_files, has_adapter
from ..internals import (
    LazyPageNumbers,
    computed_tokens_min,
    dropped_blocks,
    hash_tokens,
    hints_of,
    must_skip_store,
    returns_routed_experts,
)
from ..layout import WorkerRank, WorkerRegistration, start_reports, with_hashing, with_weights
from ..lookup import ChainLookup
from ..settings import Settings
from ..weight_changes import EngineWeights
from .caches import LayerGroups
from .metrics import HearthStats
from .plan import TransferPlan, WorkerReport
from .scheduling.admission import LoadAdmission
from .scheduling.checkpoint_queue import CheckpointQueue, count_interval_blocks, is_branch
from .scheduling.geometry import BlockGeometry
from .scheduling.load_cost import STEP_TOKENS_MIN, LoadCost
from .scheduling.prompt_counter import PromptCounter
from .scheduling.request_state import RequestLoad, RequestLookup, TrackedRequest
from .scheduling.save_queue import SaveQueue
from .scheduling.shared_loads import SharedLoads
from .scheduling.shared_prefill import PrefillTurn, SharedPrefill
from .scheduling.steps import STEPS_MAX, EngineSteps, Step
from .scheduling.transfer_builder import TransferBuilder
from .segment_format import SegmentFormat

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheBlocks, KVCacheManager
    from vllm.v1.request import Request

log = logging.getLogger("hearth")

RECENT_SAVE_SECONDS = 1
"""Time for which other requests do not repeat a save that one request has started. It applies to checkpoints, and to blocks
from the engine's own cache."""
RECENT_SAVES_MAX = 1_024
"""Limit of the saves that are remembered for `RECENT_SAVE_SECONDS`."""
RETRIED_BYTES_MIN = 128 << 20
"""The bytes of skipped segments that any step may save again, however short it is."""
CHECKPOINTS_MAX = 8
"""Number of a prompt's last checkpoints of which all parts are looked up."""


@dataclass(frozen=True)
class ScheduledRequests:
    """The tokens that one step computes. The lists have one element for each request.

    The methods iterate with built-in functions, because a loop over the hundreds of requests would take a millisecond.
    """

    names: list[str]
    first_tokens: list[int]
    token_counts: list[int]
    end_tokens: list[int]

    @classmethod
    def of_step(cls, output: SchedulerOutput) -> Self:
        """Lists the running requests of a step, and then the new ones."""
        running = output.scheduled_cached_reqs
        names = list(running.req_ids)
        first_tokens = list(running.num_computed_tokens)
        for request in output.scheduled_new_reqs:
            names.append(request.req_id)
            first_tokens.append(request.num_computed_tokens)
        token_counts = list(map(output.num_scheduled_tokens.__getitem__, names))
        end_tokens = list(map(add, first_tokens, token_counts))
        return cls(names, first_tokens, token_counts, end_tokens)

    def count_pairs(self, step_tokens: int) -> int:
        """Returns the attention work of the step: the number of pairs of a computed token and a token that it attends to.

        This is the sum of `load_cost.count_pairs`, `count * (first + end + 1) // 2`, over all requests. `step_tokens` is the sum
        of their counts.
        """
        firsts_plus_ends = map(add, self.first_tokens, self.end_tokens)
        products = map(mul, self.token_counts, firsts_plus_ends)
        return (sum(products) + step_tokens) // 2

    def indices_reaching(self, token_by_name: dict[str, float]) -> Iterator[int]:
        """Returns the indices of the requests that reach a certain token in this step, and so need the connector's attention.

        `token_by_name` has that token for each request. A request without an entry is always included.
        """
        thresholds = map(token_by_name.get, self.names, repeat(0))
        has_reached = map(ge, self.end_tokens, thresholds)
        return compress(range(len(self.names)), has_reached)


class Scheduler:
    """Plans the transfers of all workers. It waits only for lookups and claims, for a small part of a step.

    Positions count the engine's blocks, except where their names say segments or tokens.

    A request passes through `loadable_tokens` (lookup and claim), `plan_load` (it has pages), `plan` (each step, with its saves)
    and `forget`. `HearthConnector` calls these methods from vLLM's hooks.
    """

    def __init__(self, config: VllmConfig, cache: KVCacheConfig, settings: Settings) -> None:
        self._config = config
        self._settings = settings
        self._is_producer = config.kv_transfer_config.is_kv_producer
        self._is_loading_disabled = returns_routed_experts(config)
        if self._is_loading_disabled:
            log.warning("this engine loads nothing from Hearth, which lacks the routed experts of stored tokens")

        self._groups = LayerGroups.of_cache(config, cache)
        self._block_tokens = self._groups.block_tokens
        # vLLM decides where it keeps states. Only without them can the connector choose the positions of checkpoints.
        self._chooses_checkpoints = bool(self._groups.windows) and not self._groups.states
        self._dropped_blocks = dropped_blocks(config)
        self._computed_tokens_min = computed_tokens_min(cache)
        # Without a length in the description of the cache, vLLM computes one hash for each block.
        self._hash_tokens = hash_tokens(config, cache) or self._block_tokens
        self._client = AdapterClient(settings.addr, tls_dir=settings.tls_dir)
        parallel = config.parallel_config
        self._worker_count = (
            parallel.pipeline_parallel_size * parallel.prefill_context_parallel_size * parallel.tensor_parallel_size
        )
        self._workers: dict[WorkerRank, WorkerRegistration] = {}
        # `_use_format` sets the attributes that depend on the format, once all workers have registered.
        self._format: SegmentFormat | None = None
        self._is_format_sent = False
        self._planned_steps = 0
        self._requests: dict[str, TrackedRequest] = {}
        # The steps of a request that end before this token need nothing from the connector, as most steps of decoding do.
        self._idle_until_token: dict[str, float] = {}
        self.cache_manager: KVCacheManager | None = None
        """vLLM's owner of all pages, which vLLM passes before the first step."""
        self._loads: list[PlannedLoad] = []
        self._admission = LoadAdmission(config, cache)
        self._stats = HearthStats()
        self._finished_hints = FinishedHints(settings.save_timeout_ms)
        self._cost = LoadCost(self._block_tokens)
        self._steps = EngineSteps()
        # Free staging memory of the workers at their last report.
        self._free_blocks = 0
        self._has_reported_released_pages = False
        self._has_reported_missing_checkpoint = False
        # When a save began that other requests might repeat, by its first key.
        self._recent_saves: dict[bytes, float] = {}
        self._used_blocks = UsedBlocks()

        self._weights = EngineWeights(config, settings, self._use_new_weights)
        self._reporter = start_reports(self._client, config, settings)
        self._counter = PromptCounter(self._reporter, self._cost.compute)

    def loadable_tokens(self, request: "Request", cached_tokens: int, *, may_load: bool = True) -> int | None:
        """Returns how many tokens of a request to load after the `cached_tokens` that vLLM has in its own cache.

        The first call starts a lookup. The result is `None` while the request has to wait: for that lookup, for another request
        or engine that provides the same blocks, or for free pages. vLLM asks again in later steps until the request has pages.
        `may_load` is false if another connector delivers the prompt.

        Each call records `cached_tokens` and whether the request is stale, which `plan_load` and the saves rely on.
        """
        tracked = self._tracked(request)
        tracked.cached_tokens = cached_tokens
        # vLLM also asks about a request that it has preempted, which has lost the pages of its earlier load.
        tracked.loaded_end_token = 0
        if not may_load:
            # The engine that has computed this prompt has already counted it in the hit rate.
            tracked.is_counted = True
        self._follow_weight_changes(tracked)

        # Stored blocks lack what some answers need, such as routed experts or the log probabilities of the prompt. A failed load
        # is not repeated, because the request would risk a second deadline.
        if not may_load or self._is_loading_disabled or tracked.is_stale or tracked.has_failed or must_skip_store(request):
            return 0
        if self._format is None:
            # Keys are unknown until the workers have reported their layouts with the output of the first step. That step is empty
            # if all requests wait here. If the reports do not arrive within a few steps, requests are computed.
            return None if self._planned_steps < STEPS_MAX else 0

        first = cached_tokens // self._block_tokens
        # An engine that saves also checks whether Hearth lacks the blocks from vLLM's own cache, to save them later: other
        # engines cannot load the new blocks without them. A request with a save queue has run before, and does not check again.
        if self._is_producer and tracked.cached_lookup is None and tracked.save_queue is None:
            self._look_up_cached_blocks(tracked, first)

        # A load consists of whole blocks whose keys are known. It leaves out the last tokens, which the engine has to compute.
        last = min((request.num_tokens - self._computed_tokens_min) // self._block_tokens, self._hashed_blocks(request))
        # vLLM normally rounds `cached_tokens` down to whole blocks. If it does not, a load would overwrite a partly cached block,
        # which other requests may be reading.
        starts_within_block = cached_tokens % self._block_tokens != 0
        if first >= last or starts_within_block:
            return 0
        return self._decide_load(tracked, first, last)

    def _follow_weight_changes(self, tracked: TrackedRequest) -> None:
        """Updates what a waiting request knows about its weights: the id of its LoRA adapter, and whether it is stale.

        A stale request may reuse blocks of earlier weights from vLLM's own cache, and so neither loads nor saves.
        """
        request = tracked.request
        if not has_adapter(request, tracked.adapter):
            # The id of the adapter is part of all keys, so the lookups and saves so far are of no use.
            self._end_waits(tracked)
            tracked.adapter = adapter_of(request)
            tracked.save_queue = None
        # With hashes of less than a block, `cached_tokens` omits the last tokens that the engine has cached.
        is_cached = tracked.cached_tokens > 0 or self._hash_tokens < self._block_tokens
        tracked.is_stale = self._weights.is_stale(request, is_cached=is_cached)

    def _decide_load(self, tracked: TrackedRequest, first: int, last: int) -> int | None:
        """Returns the number of tokens that a request loads, of its blocks from `first` to `last`; `None` if it has to wait.

        It waits for its lookup and its claim, then for another request that is loading the same blocks, and then until its load
        leaves enough pages free.
        """
        if tracked.awaited_load and self._shared_loads.has_missed(tracked.awaited_load, tracked, first):
            # The load for which the request has waited has failed. Its own would probably fail too, after a second deadline.
            tracked.has_failed = True
            return 0

        chosen_end = self._choose_end(tracked, first, last)
        if chosen_end is None:
            return None
        if chosen_end <= first:
            return 0
        end = min(chosen_end, last)

        other_load = self._shared_loads.find(tracked, first, end)
        if other_load:
            # Once the other load has ended, this request finds the blocks in vLLM's own cache, and needs no pages for a second
            # copy.
            self._shared_loads.share(other_load)
            tracked.awaited_load = other_load
            return None

        # vLLM cannot preempt a loading request, so too many loads could leave no pages with which to compute a failed one.
        if not self._admission.has_capacity(tracked.request.num_tokens):
            now = time.monotonic()
            if tracked.deferred_at is None:
                tracked.deferred_at = now
            # The wait has a limit, because smaller requests may overtake this one for ever.
            is_overdue = now >= tracked.deferred_at + self._settings.load_timeout_ms / 1_000
            return 0 if is_overdue else None
        return (end - first) * self._block_tokens

    def _look_up_cached_blocks(self, tracked: TrackedRequest, end: int) -> None:
        """Starts to check whether Hearth has the blocks before `end`, which the request has found in vLLM's own cache.

        `_prepare_queues` later saves those that Hearth lacks, because no other engine can load a later segment without them.
        """
        segment_count = end // self._segment_blocks
        # Only whole segments are stored.
        if segment_count == 0:
            return
        segment_keys = self._transfers.segment_keys(tracked, 0, segment_count)
        lookup = RequestLookup(
            first=0,
            last=segment_count * self._segment_blocks,
            segment_blocks=self._segment_blocks,
            segments=self._look_up(self._segments, segment_keys, tracked),
        )
        tracked.cached_lookup = lookup

        if self._chooses_checkpoints and end == self._prompt_end(tracked.request):
            # The engine has cached the whole prompt, so the request saves its checkpoint only if the store lacks it.
            checkpoint_keys = self._transfers.checkpoint_keys(tracked, end - 1, end)
            lookup.checkpoint_ends = [end]
            lookup.checkpoints = self._look_up(self._checkpoints, checkpoint_keys, tracked)

    def _prompt_end(self, request: "Request") -> int:
        """Returns the number of blocks after which a request saves the last checkpoint of its prompt.

        The checkpoint precedes the last token, which is always computed, so that a repetition of the prompt can load it too.
        """
        valid_blocks = request.num_tokens // self._block_tokens - self._dropped_blocks
        return min(self._blocks_before_last_token(request), valid_blocks)

    def _choose_end(self, tracked: TrackedRequest, first: int, last: int) -> int | None:
        """Returns the block at which the load of a request ends, which needs the blocks from `first` to `last`.

        The result is `None` until the end is known, and at most `first` if nothing is to be loaded. Successive calls start the
        lookup, wait for it, and claim the missing blocks or wait for the engine that computes them. The end is then the one that
        saves the most time.
        """
        lookup = tracked.lookup
        is_new = False
        # The engine may have evicted blocks from its own cache since the lookup began.
        if lookup is None or first < lookup.first:
            lookup = self._begin_lookup(tracked, first, last)
            tracked.lookup = lookup
            is_new = True
        # vLLM asks again in every step while the request waits for pages or for another load. The first choice stays valid.
        if lookup.chosen_end is not None:
            return lookup.chosen_end

        is_finished = self._advance_lookup(tracked, lookup, is_new=is_new)
        now = time.monotonic()
        waited_seconds = now - lookup.began
        if not is_finished:
            # A request that keeps waiting also misses the step that is being planned.
            lost_seconds = waited_seconds + self._steps.shortest_seconds
            if self._cost.is_lookup_late(lost_seconds, first, last, now):
                return first
            return None
        # If a step has run since the lookup began, the wait includes that step and does not show the speed of the store.
        if lookup.planned_steps == self._steps.count:
            self._cost.record_lookup(waited_seconds, first, last, now)
        # Later calls, which only wait for the claim, must not record this lookup again.
        lookup.planned_steps = None

        ends = lookup.ends(self._dropped_blocks)
        loadable_end = ends[-1] if ends else lookup.first
        stored_end = lookup.stored_end()
        # If the stored segments reach well beyond the last checkpoint, the request saves a checkpoint at their end.
        if self._groups.has_checkpoints and is_branch(loadable_end, stored_end, self._block_tokens):
            self._report_missing_checkpoint(loadable_end, stored_end)
            tracked.branch = stored_end - self._dropped_blocks

        # Only an engine that saves may claim blocks, because other engines then wait for it to store them.
        if self._is_producer:
            may_start = self._advance_turn(tracked, stored_end // self._segment_blocks, loadable_end, last)
            if not may_start:
                return None
        # Load only as much as saves time.
        lookup.chosen_end = self._cost.choose_load_end(lookup.first, lookup.tiers(loadable_end), ends, time.monotonic())
        return lookup.chosen_end

    def _report_missing_checkpoint(self, checkpoint_end: int, stored_end: int) -> None:
        """Logs once that the stored blocks of a prompt from `checkpoint_end` to `stored_end` lack a checkpoint."""
        if self._has_reported_missing_checkpoint:
            return
        self._has_reported_missing_checkpoint = True
        log.info(
            "Hearth has %d tokens of a prompt, but their last checkpoint is after %d, so the engine computes the rest. The "
            "prompt branches between two checkpoints, or one was evicted. This is logged only once",
            stored_end * self._block_tokens,
            checkpoint_end * self._block_tokens,
        )

    def _begin_lookup(self, tracked: TrackedRequest, first: int, last: int) -> RequestLookup:
        """Starts the lookup of the segments that overlap the blocks from `first` to `last`, and of any checkpoints among them."""
        now = time.monotonic()
        keys = self._transfers.segment_keys(tracked, first // self._segment_blocks, ceil(last / self._segment_blocks))
        segments = self._look_up(self._segments, keys, tracked)
        lookup = RequestLookup(first, last, self._segment_blocks, segments, began=now, planned_steps=self._steps.count)
        if self._groups.has_checkpoints:
            # Few blocks have a checkpoint, and each has many parts, so only the first part is looked up at first. This does
            # not count as a use, which would keep the checkpoints of all earlier turns of a conversation from being evicted.
            keys = self._transfers.checkpoint_keys(tracked, first, last)
            lookup.checkpoints = self._look_up(self._first_parts, keys, tracked, is_use=False)
        return lookup

    def _advance_lookup(self, tracked: TrackedRequest, lookup: RequestLookup, *, is_new: bool) -> bool:
        """Waits briefly for a lookup, and returns whether it has all results. `is_new` is whether this step has started it.

        Checkpoints with several parts take two rounds. The first round finds candidates by their first part. This method then
        starts the second, which looks up all parts of the last `CHECKPOINTS_MAX` candidates.
        """
        self._wait_for_lookup(lookup, is_new=is_new)
        if not lookup.is_finished():
            return False
        needs_second_round = lookup.checkpoints is not None and lookup.checkpoint_ends is None and self._checkpoints.parts > 1
        if not needs_second_round:
            return True

        candidates = lookup.ends(self._dropped_blocks)
        lookup.checkpoint_ends = list(candidates[-CHECKPOINTS_MAX:])
        keys = []
        for end in lookup.checkpoint_ends:
            keys += self._transfers.checkpoint_keys(tracked, end - 1, end)
        # Only the load of a checkpoint counts as its use, so that the other candidates age and are evicted (ADR 52).
        lookup.checkpoints = self._look_up(self._checkpoints, keys, tracked, is_use=False)
        self._wait_for_lookup(lookup, is_new=True)
        return lookup.is_finished()

    def _advance_turn(self, tracked: TrackedRequest, missing_segment: int, loadable_end: int, last: int) -> bool:
        """Advances the claim with which engines avoid computing the same prompt twice. Returns whether the request may start.

        The request can load the blocks up to `loadable_end`, and needs those up to `last`. The first call claims the segments
        from `missing_segment` on. The request may start once the claim is its own, or if the engine that holds the claim is too
        slow. If that engine has stored new blocks, this discards the request's lookup and returns false, so that the next lookup
        finds them.
        """
        is_new = tracked.turn is None
        if tracked.turn is None:
            tracked.turn = self._begin_turn(tracked, missing_segment, loadable_end, last)
        turn = tracked.turn
        if turn.job:
            self._wait_for(turn.job, is_new=is_new)
        now = time.monotonic()
        if not self._shared_prefill.may_start(turn, now):
            return False

        stored_segments = turn.stored
        has_new_checkpoint = False
        if self._groups.has_checkpoints:
            # The last key of the turn is that of the checkpoint. New segments matter without it too, because they may come
            # with earlier checkpoints.
            stored_segments = min(turn.stored, len(turn.keys) - 1)
            are_all_stored = len(turn.keys) > 0 and turn.stored == len(turn.keys)
            has_new_checkpoint = are_all_stored and loadable_end < tracked.awaited_checkpoint
        has_new_segments = missing_segment < turn.first + stored_segments
        # A claim sees only the first part of a segment, and a lookup needs all parts. The others may never arrive, so the lookup
        # is repeated only until `load_by`.
        if (has_new_segments or has_new_checkpoint) and now < turn.load_by:
            # Look up what others have stored meanwhile.
            tracked.lookup = None
            return False
        return True

    def _begin_turn(self, tracked: TrackedRequest, missing_segment: int, loadable_end: int, last: int) -> PrefillTurn:
        """Starts to claim the segments that Hearth lacks for a request, followed by its last checkpoint if the model needs one.

        The arguments are those of `_advance_turn`.

        The position of the claimed checkpoint is recorded in `tracked.awaited_checkpoint`.
        """
        keys = self._transfers.segment_keys(tracked, missing_segment, last // self._segment_blocks)
        if self._groups.has_checkpoints:
            checkpoint_end = min(last, self._prompt_end(tracked.request))
            if checkpoint_end > loadable_end:
                tracked.awaited_checkpoint = checkpoint_end
                keys = keys + self._transfers.checkpoint_keys(tracked, checkpoint_end - 1, checkpoint_end)
            else:
                # The request loads its last checkpoint, so there is nothing that another engine could compute for it.
                tracked.awaited_checkpoint = 0
                keys = []
        return self._shared_prefill.begin(self._first_parts, tracked.request.request_id, keys, missing_segment, time.monotonic())

    def _wait_for_lookup(self, lookup: RequestLookup, *, is_new: bool) -> None:
        """Waits briefly for all calls of a lookup. `is_new` is whether this step has started them."""
        for call in lookup.calls():
            self._wait_for(call.job, is_new=is_new)

    def _wait_for(self, job: Job, *, is_new: bool) -> None:
        """Blocks briefly for a lookup or a claim, so that its request need not miss the step that is being planned.

        `is_new` is whether this step has started the job. For an older job, only an engine without running requests waits,
        because each wait delays these requests.
        """
        if is_new or self._steps.is_idle:
            job.wait(self._steps.wait_seconds(time.monotonic()))

    def plan_load(self, request: "Request", blocks: "KVCacheBlocks", tokens: int) -> None:
        """Records that vLLM has allocated the pages `blocks` for a request, and adds its load to the next plan.

        `tokens` is the number of tokens to load after the cached ones. It is 0 for a request without a load.
        """
        tracked = self._tracked(request)
        # A preempted request starts again here, and `_plan_request` must not skip its first step.
        self._idle_until_token.pop(request.request_id, None)
        # From now on vLLM's own cache may have blocks of this prompt, which the next change of the weights makes stale.
        self._weights.record_prompt(request, is_stale=tracked.is_stale)
        lookup = tracked.lookup
        # If the request is preempted, it needs a new lookup, which also finds the blocks that it has saved until then.
        tracked.lookup = None

        # vLLM calls this method again when a loaded request starts. Its pages are recorded already, and listing those of a
        # long prompt takes some time.
        has_loaded = request.num_computed_tokens > 0 and self._admission.is_waiting(request.request_id)
        if has_loaded and not tokens:
            return
        pages = blocks.get_block_ids()
        self._admission.add(request.request_id, request.num_tokens, pages)

        if tokens:
            assert lookup is not None, "vLLM loads only tokens that `loadable_tokens` has found"
            tracked.loaded_end_token = tracked.cached_tokens + tokens
            self._add_load(tracked, lookup, pages)

    def _add_load(self, tracked: TrackedRequest, lookup: RequestLookup, pages: Sequence[list[int]]) -> None:
        """Builds the transfers that load a request's tokens from `cached_tokens` to `loaded_end_token`, for the next plan.

        `pages` are the request's page numbers by group of layers. The load is also recorded, so that other requests can wait for
        it, and so that its duration can be compared with the time to compute.
        """
        first = tracked.cached_tokens // self._block_tokens
        end = tracked.loaded_end_token // self._block_tokens
        # Only these blocks are written. Other requests may be reading the earlier ones.
        wanted = range(first, end)
        segments = range(first // self._segment_blocks, ceil(end / self._segment_blocks))

        checkpoint_transfers = []
        if self._groups.has_checkpoints:
            state_pages = {}
            for group in self._groups.states:
                # The engine continues from the state in the last page before the end of the load.
                end_page = end * self._groups.pages_per_block(group)
                state_pages[group] = pages[group][end_page - 1]
            checkpoint_transfers = self._transfers.checkpoint(tracked, pages, state_pages, wanted)
            if self._segment_blocks > 1:
                # The checkpoint has the blocks of the last segment.
                segments = segments[:-1]
        segment_transfers = []
        if segments:
            transfer = self._transfers.segments(tracked, pages, segments, wanted)
            segment_transfers.append(_without_unneeded_start(transfer))
        transfers = segment_transfers + checkpoint_transfers

        tier = slowest_tier(run.outcome for run in lookup.tiers(end) if run.end > first)
        compute_seconds = self._cost.compute.seconds(first * self._block_tokens, end * self._block_tokens)
        compute_block_seconds = None if compute_seconds is None else compute_seconds / len(wanted)
        # `take_output` recognizes a failure by these pages. Workers report invalid pages only for models with one group of
        # layers, so the first group is enough.
        tracked.load = RequestLoad(transfers[0].pages[0], tier, compute_block_seconds)

        urgency = tracked.hints.urgency(tracked.request.priority)
        self._loads.append(PlannedLoad(tracked.request.request_id, transfers, compute_seconds, urgency))
        self._shared_loads.add(tracked, first, end)
        # The keys are remembered so that their blocks can be demoted after a change of the weights. All transfers of a checkpoint
        # have the same key.
        for transfer in segment_transfers + checkpoint_transfers[:1]:
            self._used_blocks.add(transfer.keys)

    def plan(self, output: SchedulerOutput) -> TransferPlan:
        """Returns the loads and saves that the workers start in the step that vLLM has just scheduled as `output`.

        The saves concern the blocks that this step will compute. The plan also asks the workers for their layouts until all have
        registered, and then carries the resulting format once.
        """
        loads = self._loads
        self._loads = []
        self._planned_steps += 1

        step_tokens = output.total_num_scheduled_tokens
        scheduled = ScheduledRequests.of_step(output)
        saves = self._plan_requests(scheduled, step_tokens)
        if self._groups.states:
            saves += self._plan_states(output)
        # This starts the measurement of the step's duration, which `take_output` ends. The time to compute a prompt is
        # estimated from such durations, as a function of the step's tokens and its attention work (`count_pairs`).
        self._steps.add(Step(time.monotonic(), step_tokens, scheduled.count_pairs(step_tokens), requests=len(scheduled.names)))

        new_format = None
        if self._format is not None and not self._is_format_sent:
            new_format = self._format
            self._is_format_sent = True
        return TransferPlan(loads, saves, new_format, needs_registrations=self._format is None, is_empty=step_tokens == 0)

    def _plan_requests(self, scheduled: ScheduledRequests, step_tokens: int) -> list[SegmentTransfer]:
        """Returns the saves of a step for all of its requests, except checkpoints with states, which `_plan_states` plans."""
        saves = []
        retried_segments_max = self._count_retried_segments_max(step_tokens)
        for index in scheduled.indices_reaching(self._idle_until_token):
            tracked = self._requests.get(scheduled.names[index])
            if tracked is None:
                continue
            transfers = self._plan_request(
                tracked, scheduled.first_tokens[index], scheduled.end_tokens[index], retried_segments_max
            )
            # All requests of the step share the limit. New segments count too, because they need the same staging memory.
            planned_segments = sum(len(transfer.keys) for transfer in transfers if not transfer.is_checkpoint)
            retried_segments_max = max(0, retried_segments_max - planned_segments)
            saves += transfers
        return saves

    def _count_retried_segments_max(self, step_tokens: int) -> int:
        """Returns how many segments a step of `step_tokens` tokens may save again, of those that did not fit into staging memory.

        The limits are the free staging memory and the size of the step, so that the copies do not prolong the step.
        """
        # Nothing is saved until all workers have registered.
        if self._format is None:
            return 0
        retried_blocks = max(self._retried_blocks_min, step_tokens // self._block_tokens)
        return min(self._free_blocks, retried_blocks) // self._segment_blocks

    def _plan_request(
        self, tracked: TrackedRequest, first_token: int, end_token: int, retried_segments_max: int
    ) -> list[SegmentTransfer]:
        """Returns the saves of one request for a step that computes its tokens from `first_token` to `end_token`.

        The saves are the segments that the step completes, up to `retried_segments_max` segments that the workers had to skip,
        and checkpoints of windows. This also renews the request's claim, and records up to which token later steps can skip this
        call.
        """
        request = tracked.request
        # Admission counts a request from the allocation of its pages until its first step, so this is true once for each start.
        has_waited = self._admission.remove(request.request_id)
        if has_waited:
            self._record_start(tracked, first_token)
        # `plan_load` has recorded the prompt, but the request may have become stale or completed its first block since.
        self._weights.record_prompt(request, is_stale=tracked.is_stale)
        if not self._may_save(tracked):
            # An engine that only loads is done with a request once it has recorded the hash of its first block.
            is_done = not self._is_producer and bool(request.block_hashes)
            self._idle_until_token[request.request_id] = inf if is_done else 0
            return []

        is_awaited = self._claim_next_step(tracked, end_token)
        save_queue = self._prepare_queues(tracked, first_token)
        end = min(end_token // self._block_tokens, self._hashed_blocks(request))
        transfers = self._plan_saves(tracked, save_queue, end, retried_segments_max)
        # The workers then store the claimed segment last, so that an engine that waits for it finds the whole step.
        if is_awaited:
            transfers = [replace(transfer, is_awaited=True) for transfer in transfers]

        next_save_end = (save_queue.end + 1) * self._segment_blocks
        if tracked.checkpoint_queue:
            checkpoint_ends = tracked.checkpoint_queue.take(end)
            transfers += self._plan_windows(tracked, checkpoint_ends)
            next_save_end = min(next_save_end, tracked.checkpoint_queue.next_position)

        # The next step may have to retry skipped segments, poll the lookup, move the claim, or record the hash of the first
        # block. Otherwise the request needs nothing until it completes a segment or reaches a checkpoint.
        needs_every_step = save_queue.skipped or tracked.cached_lookup or is_awaited or not request.block_hashes
        self._idle_until_token[request.request_id] = 0 if needs_every_step else next_save_end * self._block_tokens
        return transfers

    def _record_start(self, tracked: TrackedRequest, first_token: int) -> None:
        """Records that a request runs from `first_token` on: for the first time, or again after vLLM has preempted it.

        This counts its prompt in the hit rate, and checks that its adapter and its loaded blocks are of the current weights.
        """
        # A preempted request computes its tokens again, so `_prepare_queues` has to choose its checkpoints from the new start.
        tracked.checkpoint_queue = None
        # The workers may read the adapter's files only now, and these may have been replaced while the request waited.
        check_adapter_files(tracked.request)
        if not tracked.is_counted:
            tracked.is_counted = True
            self._counter.count_prompt(tracked, first_token)

        # All connectors of an engine whose weights never change are assumed to deliver blocks of these weights.
        if self._weights.is_trained:
            # `cached_tokens` is rounded down to whole blocks, so vLLM's own cache may have supplied the tokens up to here.
            cached_end_token = tracked.cached_tokens + self._block_tokens - self._hash_tokens
            # Further tokens come from another connector, whose blocks may be of other weights.
            if first_token > max(cached_end_token, tracked.loaded_end_token):
                tracked.is_stale = True

    def _claim_next_step(self, tracked: TrackedRequest, end_token: int) -> bool:
        """Moves the claim of a request to the first segment after a step that ends at `end_token`, if the request holds a claim.

        Returns whether other engines may be waiting for the segments of this step.
        """
        if tracked.turn is None:
            return False
        computed_keys = end_token // self._geometry.segment_tokens
        # The key of the checkpoint follows those of the segments in a turn, so a computed checkpoint counts as one more key.
        if tracked.awaited_checkpoint > 0 and tracked.awaited_checkpoint * self._block_tokens <= end_token:
            computed_keys += 1
        return self._shared_prefill.compute(tracked.turn, computed_keys)

    def _prepare_queues(self, tracked: TrackedRequest, first_token: int) -> SaveQueue:
        """Returns the queue of the segments that a running request has to save. The first call creates it, from `first_token` on.

        This also creates the queue of checkpoints, if the connector chooses their positions. Once the lookup that
        `_look_up_cached_blocks` has started is finished, the blocks that Hearth lacks are queued too.
        """
        is_first_step = tracked.save_queue is None
        if tracked.save_queue is None:
            tracked.save_queue = SaveQueue(end=first_token // self._geometry.segment_tokens)
        if self._chooses_checkpoints and tracked.checkpoint_queue is None:
            tracked.checkpoint_queue = self._choose_checkpoints(tracked, first_token // self._block_tokens)

        lookup = tracked.cached_lookup
        if lookup is not None:
            # On an engine that only computes prompts for others, a request may have no later step in which to save. So this
            # waits.
            self._wait_for_lookup(lookup, is_new=is_first_step)
            if lookup.is_finished():
                tracked.cached_lookup = None
                self._queue_missing_saves(tracked, tracked.save_queue, lookup)
        return tracked.save_queue

    def _choose_checkpoints(self, tracked: TrackedRequest, start: int) -> CheckpointQueue:
        """Returns the positions at which a request that computes the blocks from `start` on saves checkpoints.

        Besides the periodic positions, they are the end of the prompt, the point where it leaves the stored segments, and the end
        of each range that a hint retains or pins.
        """
        positions = [self._prompt_end(tracked.request), tracked.branch]
        for hint in tracked.hints:
            if hint.action in ("retain", "pin") and hint.token_end is not None:
                positions.append(hint.token_end // self._block_tokens)
        return CheckpointQueue(start, self._checkpoint_interval, positions)

    def take_output(self, output: KVConnectorOutput) -> None:
        """Processes what all workers have returned after a step: their report, and the loads that have finished or failed.

        The arrival of the output also ends the measurement of that step's duration.
        """
        now = time.monotonic()
        report = output.kv_connector_worker_meta
        is_empty_step = isinstance(report, WorkerReport) and report.is_empty_step
        # Steps without tokens are not measured, and their output must not end the measurement of a step that was planned later.
        if not is_empty_step:
            self._finish_step(now)
        if isinstance(report, WorkerReport):
            self._take_report(report)

        invalid_pages = output.invalid_block_ids
        if invalid_pages:
            # The failure is noted now, because the load ends only with the report of the last worker, possibly several steps
            # later.
            for tracked in self._requests.values():
                if tracked.load is not None and not invalid_pages.isdisjoint(tracked.load.pages):
                    tracked.has_failed = True

        failed_requests = output.failed_recving or set()
        for name in output.finished_recving or ():
            self._finish_load(name, now, has_failed=name in failed_requests)

    def _finish_step(self, now: float) -> None:
        """Records the end of the oldest step with tokens, whose duration shows the speed of the engine."""
        finished = self._steps.finish(now)
        if finished is None:
            return
        step, seconds = finished
        # A smaller step mostly generates tokens, and does not show how fast prompts are computed.
        if step.tokens >= STEP_TOKENS_MIN:
            self._cost.compute.record(step.tokens, step.pairs, seconds)
            self._counter.record_step(step, seconds)

    def _finish_load(self, name: str, now: float, *, has_failed: bool) -> None:
        """Records that the load of the request `name` has ended in all workers, and updates the measured speed of its tier."""
        tracked = self._requests.get(name)
        if tracked is None or tracked.load is None:
            # The load may be that of another connector.
            return
        load = tracked.load
        tracked.load = None
        # The flag makes `loadable_tokens` compute this request, and the requests that have waited for its load.
        if has_failed:
            tracked.has_failed = True
        if load.measured:
            # A load is as slow as its slowest worker.
            blocks = min(measurement.blocks for measurement in load.measured)
            seconds = max(measurement.seconds for measurement in load.measured)
            self._cost.record_load(load.tier, blocks, seconds, load.compute_block_seconds, now)

    def _take_report(self, report: WorkerReport) -> None:
        """Processes the combined report of all workers about one step.

        The last worker's registration completes the initialisation. The report also adds durations to the running loads, and
        returns skipped segments to the queues of their requests.
        """
        self._free_blocks = report.free_blocks
        for worker in report.registrations:
            self._workers[worker.rank] = worker
        if self._format is None and len(self._workers) == self._worker_count:
            self._use_format([self._workers[rank] for rank in sorted(self._workers)])

        for measurement in report.loads:
            tracked = self._requests.get(measurement.request)
            if tracked and tracked.load:
                tracked.load.measured.append(measurement)

        for (name, end_segment), first_segment in report.skipped.items():
            tracked = self._requests.get(name)
            if tracked and tracked.save_queue:
                # The next step of the request passes these segments to the workers again.
                tracked.save_queue.put_back(first_segment, end_segment)
                self._idle_until_token.pop(name, None)
            else:
                # The request has ended, or its weights have changed, so it will never save these segments.
                self._count_skipped(end_segment - first_segment)

    def _use_format(self, workers: list[WorkerRegistration]) -> None:
        """Completes the initialisation once all workers have reported their layouts. No transfer is planned before this.

        Derives the length and the parts of the engine's segments, creates everything that depends on them, and registers the
        layout in the cluster.
        """
        self._format = SegmentFormat.of_workers(workers)
        self._segment_blocks = self._format.segment_blocks
        self._geometry = BlockGeometry(self._hash_tokens, self._block_tokens, self._segment_blocks)
        largest_block_bytes = max(worker.block_bytes for worker in workers)
        # With less than one segment, short steps would never retry a skipped save.
        self._retried_blocks_min = max(self._segment_blocks, RETRIED_BYTES_MIN // largest_block_bytes)

        step_tokens = self._config.scheduler_config.max_num_batched_tokens
        self._shared_prefill = SharedPrefill(self._cost, step_tokens, self._settings.lookup_timeout_ms, self._segment_blocks)
        self._transfers = TransferBuilder(self._geometry, self._groups, self._weights)
        self._shared_loads = SharedLoads(self._geometry, has_checkpoints=self._groups.has_checkpoints)
        self._create_clients(self._format)

        # Ranks with equal data count once.
        block_bytes = round(sum(worker.block_bytes / worker.replicas for worker in workers))
        window_bytes = round(sum(worker.window_bytes / worker.replicas for worker in workers))
        self._checkpoint_interval = count_interval_blocks(window_bytes, block_bytes, self._segment_blocks)
        self._token_bytes = round(block_bytes / self._block_tokens)
        # The gateway converts Hearth's capacity to tokens with this metric.
        self._stats.count(token_bytes=self._token_bytes)

        self._traits = workers[0].traits | {"tokens of a segment": str(self._geometry.segment_tokens)}
        self._register_layout(self._format)

    def _register_layout(self, segment_format: SegmentFormat) -> None:
        """Passes the layout of the current weights to the reporter, so that the cluster's router can compute this engine's
        keys.
        """
        weights = self._weights.traits()
        layout = with_weights(segment_format.layout, self._weights.name)
        description = replace(
            EngineLayout.of_weights("vLLM connector", layout, weights["weights"]),
            block_tokens=self._block_tokens,
            token_bytes=self._token_bytes,
            series=segment_format.key_series(self._weights.name),
        )
        self._reporter.set_layout(with_hashing(description, self._config, self._hash_tokens), self._traits | weights)

    def _create_clients(self, segment_format: SegmentFormat) -> None:
        """Creates the clients for the current weights: for all parts of segments, for all parts of checkpoints, and for the first
        part of either.
        """
        weights = self._weights.name
        self._segments = segment_format.client_for(self._client, weights, is_checkpoint=False)
        # Segments and checkpoints share their layout, so this client finds the first part of both.
        self._first_parts = segment_format.client_for(self._client, weights, is_checkpoint=False, part=0)
        if self._groups.has_checkpoints:
            self._checkpoints = segment_format.client_for(self._client, weights, is_checkpoint=True)

    def _use_new_weights(self) -> None:
        """Switches to the layout of the new weights, and marks the blocks of the former ones for early eviction.

        `EngineWeights` calls this after a change. All requests become stale, so that those with pages of the former weights save
        nothing more. `loadable_tokens` checks the waiting ones again.
        """
        # Without a format there are no clients or blocks yet, and `_use_format` will use the new weights.
        if self._format:
            former_clients = [self._segments]
            if self._groups.has_checkpoints:
                former_clients.append(self._checkpoints)
            self._used_blocks.demote(former_clients)
            self._create_clients(self._format)
            self._register_layout(self._format)

        # Keys do not depend on the weights, so a recent save under the former layout would suppress one under the new layout.
        self._recent_saves.clear()
        # The next step then passes each running request to `_plan_request`, which records its prompt as stale.
        self._idle_until_token.clear()
        for tracked in self._requests.values():
            self._end_waits(tracked)
            tracked.is_stale = True
            tracked.save_queue = None

    def reset(self) -> None:
        """Records a reset of the engine's external caches as a possible change of its weights."""
        self._weights.record_external_reset()

    def forget(self, request: "Request") -> None:
        """Removes the state of a request that has ended, cancels its lookups, and starts to execute its hints in the
        background.
        """
        self._admission.remove(request.request_id)
        self._idle_until_token.pop(request.request_id, None)
        tracked = self._requests.get(request.request_id)
        if tracked is None:
            return

        self._end_waits(tracked)
        if self._format:
            self._shared_loads.remove(tracked)
        # The computed blocks stay in vLLM's own cache. The first one may have got its hash after the last step was planned.
        if request.num_computed_tokens:
            self._weights.record_prompt(request, is_stale=tracked.is_stale)
        # The keys of a stale request name blocks of the current weights, which the request has neither loaded nor saved.
        if tracked.hints and self._format and not tracked.is_stale:
            self._execute_hints(tracked)
        # vLLM now frees the pages, so the segments that still wait for staging memory will never be saved.
        if tracked.save_queue:
            for end_segment, first_segment in tracked.save_queue.skipped.items():
                self._count_skipped(end_segment - first_segment)
        del self._requests[request.request_id]

    def _execute_hints(self, tracked: TrackedRequest) -> None:
        """Starts to execute the hints of a finished request for its segments and for its checkpoints."""
        # The last token is never computed.
        end = self._blocks_before_last_token(tracked.request)
        keys = self._transfers.segment_keys(tracked, 0, end // self._segment_blocks)
        self._finished_hints.execute(tracked.hints, self._segments, keys, self._geometry.segment_tokens)
        if self._groups.has_checkpoints:
            keys = self._transfers.checkpoint_keys(tracked, 0, end)
            sparse = SparseBlocks(self._first_parts, awaited=tracked.saved_checkpoint)
            # With a group of their own, the keys of checkpoints are remembered apart from those of segments.
            self._finished_hints.execute(tracked.hints, self._checkpoints, keys, self._block_tokens, group=1, sparse=sparse)

    def take_stats(self) -> HearthStats | None:
        """Returns the counters since the last call."""
        return self._stats.take()

    def close(self) -> None:
        """Closes the connections."""
        self._weights.close()
        self._finished_hints.close()
        # The reporter sends its last report through the client, so the client is closed after it.
        self._reporter.close()
        self._client.close()

    def _end_waits(self, tracked: TrackedRequest) -> None:
        """Cancels and forgets everything for which a request waits: its lookups, its claim, and the load of another request."""
        for lookup in (tracked.lookup, tracked.cached_lookup):
            if lookup is not None:
                for call in lookup.calls():
                    call.cancel()
        if tracked.turn:
            self._shared_prefill.end(tracked.turn)
        tracked.lookup = None
        tracked.cached_lookup = None
        tracked.turn = None
        tracked.awaited_load = None

    def _may_save(self, tracked: TrackedRequest) -> bool:
        """Returns whether the blocks of a request may be saved: this engine saves blocks at all, its workers have registered, and
        the request's blocks belong to the current weights and LoRA adapter.
        """
        is_current = not tracked.is_stale and has_adapter(tracked.request, tracked.adapter)
        return self._is_producer and self._format is not None and is_current

    def _plan_saves(
        self, tracked: TrackedRequest, save_queue: SaveQueue, end: int, retried_segments_max: int
    ) -> list[SegmentTransfer]:
        """Takes the segments that are due from a request's `save_queue`, and returns the transfers that save them.

        `end` is the number of blocks that are computed after this step. `retried_segments_max` limits the segments that the
        workers have skipped earlier and now get again.
        """
        # Both limits keep each run within one call of the client.
        computed_segments = min(end // self._segment_blocks, save_queue.end + KEYS_MAX)
        runs = save_queue.take(computed_segments, min(retried_segments_max, KEYS_MAX))

        transfers = []
        for first_segment, end_segment in runs:
            pages = self._pages_of(tracked.request.request_id)
            run = self._transfers.segments(tracked, pages, range(first_segment, end_segment))
            for transfer in self._without_released_pages(run):
                transfers += self._plan_run(tracked, transfer)
        return transfers

    def _without_released_pages(self, run: SegmentTransfer) -> list[SegmentTransfer]:
        """Splits a transfer into the runs of segments whose pages the request still has. The other segments count as skipped.

        If the layers in segments have a sliding window, vLLM releases the pages behind it while the request runs.
        """
        if run.has_all_pages():
            return [run]
        self._report_released_pages()

        has_pages_by_segment = [run.cut(index, index + 1).has_all_pages() for index in range(len(run.keys))]
        complete_runs = []
        first = 0
        for has_pages, alike in groupby(has_pages_by_segment):
            segment_count = len(list(alike))
            if has_pages:
                complete_runs.append(run.cut(first, first + segment_count))
            else:
                self._count_skipped(segment_count)
            first += segment_count
        return complete_runs

    def _plan_run(self, tracked: TrackedRequest, run: SegmentTransfer) -> list[SegmentTransfer]:
        """Splits the save of consecutive segments into one transfer for each retention that the request's hints give them.

        Also records the segments for their demotion after a change of the weights.
        """
        first = run.depth
        transfers = []
        for start, stop, retention in tracked.hints.retentions(first, first + len(run.keys), self._geometry.segment_tokens):
            transfer = run.cut(start - first, stop - first)
            transfers.append(replace(transfer, retention=retention))

        self._used_blocks.add(run.keys)
        return transfers

    def _queue_missing_saves(self, tracked: TrackedRequest, save_queue: SaveQueue, lookup: RequestLookup) -> None:
        """Queues saves for the segments and the checkpoint that vLLM has in its own cache and Hearth lacks.

        `lookup` is the finished lookup from `_look_up_cached_blocks`. The segments are not queued if another request has just
        begun to save them.
        """
        if tracked.checkpoint_queue:
            for end in lookup.missing_checkpoints():
                tracked.checkpoint_queue.add(end)

        missing_runs = lookup.missing_segments()
        if not missing_runs:
            return
        # vLLM releases pages from the start of a prompt, so the later segments have their pages if the first one has.
        first = missing_runs[0].start
        first_segment = self._transfers.segments(tracked, self._pages_of(tracked.request.request_id), range(first, first + 1))
        if not first_segment.has_all_pages():
            # The segment is behind the window of its layers, so the engine has no pages from which to save it.
            return
        # Requests with a common prefix all find the same segments missing, until the first save has arrived.
        if self._is_being_saved(first_segment.keys[0]):
            return
        self._record_save(first_segment.keys[0])
        for run in missing_runs:
            save_queue.put_back(run.start, run.stop)

    def _is_being_saved(self, key: bytes) -> bool:
        """Returns whether a request has recently started a save that begins with this key."""
        began = self._recent_saves.get(key)
        return began is not None and time.monotonic() < began + RECENT_SAVE_SECONDS

    def _record_save(self, key: bytes) -> None:
        """Records the start of a save that begins with this key, so that other requests do not repeat it."""
        # Dropping all entries is the simplest bound. A forgotten entry only causes a repeated save.
        if len(self._recent_saves) >= RECENT_SAVES_MAX:
            self._recent_saves.clear()
        self._recent_saves[key] = time.monotonic()

    def _plan_windows(self, tracked: TrackedRequest, ends: list[int]) -> list[SegmentTransfer]:
        """Returns the transfers that save a request's checkpoints after each number of blocks in `ends`, which descends.

        This is for models with windows and no states. A checkpoint that another request has just begun to save is left out.
        """
        transfers = []
        for end in ends:
            checkpoint = self._plan_checkpoint(tracked, states={}, end=end)
            if not checkpoint:
                continue
            key = checkpoint[0].keys[0]
            if not self._is_being_saved(key):
                self._record_save(key)
                transfers += checkpoint
        if transfers:
            # The request's hints wait until this checkpoint is stored. The first transfer belongs to the latest position.
            tracked.saved_checkpoint = transfers[0].keys
        return transfers

    def _plan_checkpoint(self, tracked: TrackedRequest, states: dict[int, int], end: int) -> list[SegmentTransfer]:
        """Returns the transfers that save a request's checkpoint after `end` blocks; none if vLLM has released one of its pages.

        `states` has the page with the state at that position, for each group of recurrent layers.
        """
        pages = self._pages_of(tracked.request.request_id)
        checkpoint = self._transfers.checkpoint(tracked, pages, states, wanted=range(end))
        if not all(transfer.has_all_pages() for transfer in checkpoint):
            self._report_released_pages()
            return []
        # The key is remembered so that the checkpoint can be demoted after a change of the weights.
        self._used_blocks.add(checkpoint[0].keys)
        return checkpoint

    def _report_released_pages(self) -> None:
        """Logs once that a save was dropped, because vLLM had already released its pages."""
        if not self._has_reported_released_pages:
            self._has_reported_released_pages = True
            log.info("vLLM has released pages before they were saved to Hearth, so later prompts compute these tokens")

    def _plan_states(self, output: SchedulerOutput) -> list[SegmentTransfer]:
        """Returns the transfers that save checkpoints in a step, for a model with recurrent layers.

        vLLM overwrites a state as the request advances, so the connector cannot choose the positions. It saves the states that
        vLLM offers in `output`, if they are at the end of a block.
        """
        transfers = []
        for name, offered in output.kv_connector_block_state.boundary_state_offloads.items():
            tracked = self._requests.get(name)
            if tracked is None or not self._may_save(tracked):
                continue
            if output.scheduled_spec_decode_tokens.get(name):
                # With speculative decoding, the page may have the state after a rejected draft token until the step has ended.
                continue
            for end, state_pages in self._states_to_save(tracked, offered).items():
                checkpoint = self._plan_checkpoint(tracked, state_pages, end)
                if checkpoint:
                    # The request's hints wait until this checkpoint is stored.
                    tracked.saved_checkpoint = checkpoint[0].keys
                    transfers += checkpoint
        return transfers

    def _states_to_save(self, tracked: TrackedRequest, offered: Sequence[tuple[int, int, int]]) -> dict[int, dict[int, int]]:
        """Selects the states to save among those that vLLM offers for a request, each as `(group, page, end_token)`.

        A state is saved if it is at the end of a block whose key is known, and was not loaded from Hearth. The result is
        `{end: {group: page}}`, where `end` counts blocks.
        """
        states: dict[int, dict[int, int]] = {}
        for group, page, end_token in offered:
            is_at_block_end = end_token % self._block_tokens == 0
            is_loaded = end_token <= tracked.loaded_end_token
            # Page 0 stands for a position without a page.
            if not page or not is_at_block_end or is_loaded:
                continue
            end = end_token // self._block_tokens
            if end <= self._hashed_blocks(tracked.request):
                states.setdefault(end, {})[group] = page
        return states

    def _count_skipped(self, segments: int) -> None:
        """Adds `segments` segments that will never be saved to the metric of skipped blocks."""
        # The workers count the blocks of each shard separately, so a segment counts once for each of its parts.
        self._stats.count(save_skipped_blocks=segments * self._segment_blocks * self._segments.parts)

    def _look_up(self, client: AdapterClient, keys: list[bytes], tracked: TrackedRequest, *, is_use: bool = True) -> ChainLookup:
        """Starts a lookup that belongs to the trace of a request."""
        return ChainLookup(client.with_trace(tracked.traceparent), keys, self._settings.lookup_timeout_ms, is_use=is_use)

    def _tracked(self, request: "Request") -> TrackedRequest:
        """Returns the state of a request, which the first call creates."""
        name = request.request_id
        if name not in self._requests:
            traceparent = traceparent_of(name, request.trace_headers)
            hints = Hints(hints_of(request))
            self._requests[name] = TrackedRequest(request, hints, adapter_of(request), traceparent)
        return self._requests[name]

    def _pages_of(self, request: str) -> list[LazyPageNumbers]:
        """Returns the pages of a request, by group of layers."""
        assert self.cache_manager is not None, "vLLM calls `bind_kv_cache_manager` before the first step"
        return [LazyPageNumbers(group_blocks) for group_blocks in self.cache_manager.get_blocks(request).blocks]

    def _hashed_blocks(self, request: "Request") -> int:
        """Returns the number of a request's leading blocks that vLLM has hashed. Only these have keys."""
        return len(request.block_hashes) * self._hash_tokens // self._block_tokens

    def _blocks_before_last_token(self, request: "Request") -> int:
        """Returns the number of blocks that end before the last token of a request, as far as their keys are known."""
        return min((request.num_tokens - 1) // self._block_tokens, self._hashed_blocks(request))


def _without_unneeded_start(load: SegmentTransfer) -> SegmentTransfer:
    """Returns a load without the leading segments for which the request has no pages.

    vLLM allocates no pages for tokens that are behind the sliding windows of all layers, so these need not be loaded.
    """
    first = 0
    # The last segment always stays.
    while first < len(load.keys) - 1:
        segment = load.cut(first, first + 1)
        has_a_page = any(any(numbers) for numbers in segment.pages)
        if has_a_page:
            break
        first += 1
    return load.cut(first, len(load.keys))
