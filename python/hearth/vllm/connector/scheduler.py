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
from ...client import KEYS_MAX, AdapterClient, LookupChain
from ...engine.device.transfer import PlannedLoad, SegmentTransfer
from ...engine.hints import FinishedHints, Hints, SparseBlocks
from ...engine.identity.epochs import EpochWatcher
from ...engine.identity.identity import LayoutDescription
from ...engine.identity.origin import BlockOrigin
from ...engine.jobs.lookup import ChainLookup, LookupRound
from ...engine.jobs.tiers import slowest_tier
from ...engine.reports.causes import EngineProblem, SkippedSaves
from ...engine.reports.layouts import EngineLayout
from ...engine.traces import traceparent_of
from ..control_calls import ControlCalls
from ..internals.caches import computed_tokens_min, hash_tokens, match_tokens, stops_at_pages_after_partial_hits
from ..internals.configuration import dropped_blocks, returns_routed_experts
from ..internals.pages import CachedPageNumbers, LazyPageNumbers, cached_pages, is_cached_page
from ..internals.requests import hints_of, keep_checkpoint, kept_checkpoint, must_skip_store
from ..layout import WorkerRank, WorkerRegistration, start_reports, with_hashing
from ..requests.adapters import adapter_of, has_adapter, was_adapter_replaced
from ..requests.held_saves import HeldSaves
from ..requests.media import record_media, shared_tokens
from ..requests.nan_reports import IsAffected, NanReports
from ..requests.step_outputs import StepOutputs
from ..settings import Settings
from ..weights.changes import EngineWeights
from .caches import LayerGroups
from .geometry import round_down
from .metrics import HearthStats
from .plan import TransferPlan, WorkerReport
from .scheduling.admission import LoadAdmission
from .scheduling.checkpoints import (
    GENERATION_PROMPT_TOKENS,
    CheckpointPlaces,
    CheckpointQueue,
    count_due_tokens,
    count_interval_tokens,
    is_branch,
)
from .scheduling.load_cost import STEP_TOKENS_MIN, LoadCost
from .scheduling.prompt_counter import PromptCounter
from .scheduling.request_state import RequestLoad, RequestLookup, TrackedRequest
from .scheduling.save_queue import SaveQueue
from .scheduling.shared_loads import SharedLoads
from .scheduling.shared_prefill import PrefillTurn, SharedPrefill
from .scheduling.steps import STEPS_MAX, EngineSteps, Step
from .scheduling.transfer_builder import PagesByGroup, TransferBuilder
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
UNREGISTERED_WORKERS = EngineProblem("off", "not all workers have started Hearth's connector", "see the log of the workers")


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

    Positions count tokens, except where their names say segments.

    A request passes through `loadable_tokens` (lookup and claim), `plan_load` (it has pages), `plan` (each step, with its saves)
    and `forget`. `HearthConnector` calls these methods from vLLM's hooks.
    """

    def __init__(self, config: VllmConfig, cache: KVCacheConfig, settings: Settings, *, in_multi_connector: bool = False) -> None:
        """`in_multi_connector` is whether the connector is in a `MultiConnector`, whose other members may deliver blocks."""
        self._is_in_multi_connector = in_multi_connector
        only_decodes = in_multi_connector and not config.kv_transfer_config.is_kv_producer
        # The router compares the layouts of one kind, and decode engines often have other parallel sizes than prefill engines.
        self._layout_kind = "vLLM connector for decoding" if only_decodes else "vLLM connector"
        self._config = config
        self._settings = settings
        self._is_producer = config.kv_transfer_config.is_kv_producer
        self._is_loading_disabled = returns_routed_experts(config)
        if self._is_loading_disabled:
            log.warning("this engine loads nothing from Hearth, which lacks the routed experts of stored tokens")

        self._groups = LayerGroups.of_cache(config, cache)
        self._block_tokens = self._groups.block_tokens
        self._match_tokens = match_tokens(cache) or self._block_tokens
        self._dropped_tokens = dropped_blocks(config) * self._match_tokens
        stops_at_pages = self._match_tokens == self._block_tokens or stops_at_pages_after_partial_hits()
        self._requests_states = bool(self._groups.states) and stops_at_pages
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
        self.cache_manager: KVCacheManager
        """vLLM's owner of all pages, which vLLM passes before the first step."""
        self._loads: list[PlannedLoad] = []
        # The requests, also aborted ones, whose loads have not ended in all workers, and those whose loads the next plan cancels.
        self._loading: set[str] = set()
        self._cancelled_loads: set[str] = set()
        # The requests that have ended since the last step was planned.
        self._ended: list[TrackedRequest] = []
        self._admission = LoadAdmission(config, cache)
        self._stats = HearthStats()
        self._finished_hints = FinishedHints(settings.save_timeout_ms)
        self._cost = LoadCost()
        self._steps = EngineSteps()
        # Free staging memory of the workers at their last report.
        self._free_blocks = 0
        # Whether a request of the step that is being planned has segments that wait for that memory.
        self._has_skipped_saves = False
        self._skips = SkippedSaves()
        self._has_reported_released_pages = False
        # When a save began that other requests might repeat, by its first key.
        self._recent_saves: dict[bytes, float] = {}

        self._weights = EngineWeights(config, settings, self._make_requests_stale)
        self._identity = self._weights.identity
        self._identity.attach(EpochWatcher(self._client), self._use_origin)
        self._reporter = start_reports(self._client, config, settings)
        self._identity.report_to(self._reporter, self._describe_layout)
        self._counter = PromptCounter(self._reporter, self._cost.compute)
        self._control_calls = ControlCalls(self._forget_load)
        self._held_saves = HeldSaves()
        self._nan_reports = NanReports(self._identity, self._reporter, self._reject_requests, self._held_saves)
        self._step_outputs = StepOutputs(self.finish_step)

    @property
    def has_loads(self) -> bool:
        """Whether a load has not ended in all workers."""
        return bool(self._loading)

    @property
    def has_held_saves(self) -> bool:
        """Whether the workers have saves that only a further plan releases."""
        return not self._held_saves.is_empty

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
        self._identity.refresh()
        self._follow_weight_changes(tracked)
        record_media(request, self._config, self._reporter)
        if not may_load:
            self._record_foreign_blocks(tracked)

        tokens = self._count_loadable_tokens(tracked) if may_load else 0
        if tokens is not None and tracked.cached_lookup:
            # No second round has taken this lookup along.
            tracked.cached_lookup.segments.round.start()
        tracked.is_early = self._format is None
        if tokens is not None and self._groups.states:
            self._request_first_state(tracked, cached_tokens + tokens)
        return tokens

    def _request_first_state(self, tracked: TrackedRequest, start: int) -> None:
        """Asks vLLM for the first state that a request saves after `start`. This cannot wait for `plan`, because vLLM chooses
        the end of the first step earlier.
        """
        request = tracked.request
        if not self._requests_states:
            if start % self._block_tokens != 0:
                # After this load, vLLM could not keep a right state at a position of its own choice either.
                keep_checkpoint(request, 0)
            return
        tracked.cached_branch = kept_checkpoint(request)
        # vLLM then keeps the loaded state for other requests, which would otherwise all load it again.
        is_loaded_state_shared = start > 0 and tracked.cached_branch == start
        if self._may_save(tracked) and not is_loaded_state_shared:
            self._request_next_state(tracked, self._choose_checkpoints(tracked, start))

    def _count_loadable_tokens(self, tracked: TrackedRequest) -> int | None:
        """Returns the result of `loadable_tokens` for a request that no other connector delivers."""
        request = tracked.request
        # A failed load is not repeated, because the request would risk a second deadline.
        if tracked.has_failed:
            return 0
        # Stored blocks lack what some answers need, such as routed experts or the log probabilities of the prompt.
        if self._is_loading_disabled or tracked.is_stale or must_skip_store(request):
            tracked.causes = [("not_allowed", request.num_tokens)]
            return 0
        self._complete_start()
        if self._format is None:
            # Keys are unknown until the workers have reported their layouts with the output of the first step. That step is empty
            # if all requests wait here. If the reports do not arrive within a few steps, requests are computed.
            if self._lacks_workers and self._planned_steps < STEPS_MAX:
                return None
            if self._lacks_workers:
                self._reporter.set_problem("workers", UNREGISTERED_WORKERS)
            tracked.causes = [("not_allowed", request.num_tokens)]
            return 0
        return self._count_stored_tokens(tracked)

    def _count_stored_tokens(self, tracked: TrackedRequest) -> int | None:
        """Returns the result of `loadable_tokens` for a request that is allowed to load."""
        request = tracked.request
        first = tracked.cached_tokens
        # An engine that saves also checks whether Hearth lacks the blocks from vLLM's own cache, to save them later: other
        # engines cannot load the new blocks without them. A request with a save queue has run before, and does not check again.
        if self._is_producer and tracked.cached_lookup is None and tracked.save_queue is None:
            self._look_up_cached_blocks(tracked, first)

        # A load leaves out the last tokens, which the engine has to compute.
        last = self._geometry.last_match(request, request.num_tokens - self._computed_tokens_min)
        if first >= last:
            return 0
        # vLLM normally rounds `cached_tokens` down to whole blocks. If it does not, a load would overwrite a partly cached block,
        # which other requests may be reading.
        if first % self._block_tokens != 0:
            tracked.causes = [("not_allowed", request.num_tokens)]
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
        """Returns the number of tokens that a request loads, of those from `first` to `last`; `None` if it has to wait.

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
        return end - first

    def _look_up_cached_blocks(self, tracked: TrackedRequest, end: int) -> None:
        """Prepares to check whether Hearth has the blocks before `end`, which the request has found in vLLM's own cache.

        `_prepare_queues` later saves those that Hearth lacks, because no other engine can load a later segment without them. The
        check follows the first round of the lookup for a load, which it would delay.
        """
        end = min(end, self._geometry.hashed_tokens(tracked.request))
        if end == 0:
            return
        segment_keys = self._transfers.segment_keys(tracked, 0, end // self._geometry.segment_tokens)
        lookup = RequestLookup(0, end, self._places, self._look_up(self._new_round(), self._segments, segment_keys, tracked))
        tracked.cached_lookup = lookup

        prompt_end = self._places.prompt_end(tracked.request)
        if prompt_end <= end and self._places.is_useful(prompt_end):
            # The engine has cached the whole prompt, so the request saves its checkpoint only if the store lacks it.
            self._look_up_checkpoints(tracked, lookup, self._checkpoints, [prompt_end], is_use=True)

    def _choose_end(self, tracked: TrackedRequest, first: int, last: int) -> int | None:
        """Returns the position at which the load of a request ends, which needs the tokens from `first` to `last`.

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
            if not self._cost.is_lookup_late(lost_seconds, first, last, now):
                return None
            if lookup.is_first_round or self._groups.needs_checkpoints:
                tracked.causes = [("late_or_failed", last)]
                return first
            # The segments are known, and can be loaded without a checkpoint.
            lookup.checkpoints = None
            lookup.checkpoint_ends = ()
        # If a step has run since the lookup began, the wait includes that step and does not show the speed of the store.
        if lookup.planned_steps == self._steps.count:
            self._cost.record_lookup(waited_seconds, first, last, now)
        # Later calls, which only wait for the claim, must not record this lookup again.
        lookup.planned_steps = None
        return self._choose_found_end(tracked, lookup, first, last)

    def _choose_found_end(self, tracked: TrackedRequest, lookup: RequestLookup, first: int, last: int) -> int | None:
        """Returns the result of `_choose_end` after the lookup has finished."""
        own_end = self._own_hit_end(tracked.request, lookup.first, last)
        ends = [end for end in lookup.ends() if end > own_end]
        loadable_end = ends[-1] if ends else own_end
        stored_end = lookup.stored_end()
        # If the stored segments reach well beyond the last checkpoint, the request saves a checkpoint at their end.
        if self._groups.needs_checkpoints and is_branch(loadable_end, stored_end):
            tracked.branch = stored_end - self._dropped_tokens

        # Only an engine that saves may claim blocks, because other engines then wait for it to store them.
        missing_segment = stored_end // self._geometry.segment_tokens
        if self._may_save(tracked) and not self._advance_turn(tracked, missing_segment, loadable_end, last):
            return None
        # Load only as much as saves time.
        runs = lookup.tiers(loadable_end) if ends else []
        best_end = self._cost.choose_load_end(own_end, runs, ends, time.monotonic())
        lookup.chosen_end = best_end if best_end > own_end else lookup.first
        tracked.own_hit_end = own_end
        tracked.causes = [
            ("late_or_failed", lookup.chosen_end),
            ("cheaper_to_compute", loadable_end),
            ("late_or_failed", last) if lookup.has_failed() else ("unusable", min(stored_end, last)),
        ]
        return lookup.chosen_end

    def _own_hit_end(self, request: "Request", first: int, last: int) -> int:
        """Returns where a request would continue without a load. vLLM reports that as `first`, rounded down to a block."""
        groups = list(self._groups.page_tokens)
        for end in reversed(self._geometry.matches(first, min(last, first + self._block_tokens - 1))):
            pages = cached_pages(self.cache_manager, groups, self._geometry.hash_before(request, end))
            if all(pages.values()):
                return end
        return first

    def _begin_lookup(self, tracked: TrackedRequest, first: int, last: int) -> RequestLookup:
        """Prepares the lookup of the segments that overlap the tokens from `first` to `last`, and of checkpoints among them."""
        now = time.monotonic()
        segment_tokens = self._geometry.segment_tokens
        keys = self._transfers.segment_keys(tracked, first // segment_tokens, ceil(last / segment_tokens))
        segments = self._look_up(self._new_round(), self._segments, keys, tracked)
        lookup = RequestLookup(first, last, self._places, segments, began=now, planned_steps=self._steps.count)
        if self._groups.needs_checkpoints:
            # Few positions have a checkpoint, and each has many parts, so only the first part is looked up at first.
            self._look_up_checkpoints(tracked, lookup, self._first_parts, self._geometry.matches(first, last))
        elif self._geometry.has_tails:
            # Only a checkpoint in the first missing segment adds tokens. With this guess, a miss needs no second round.
            self._look_up_checkpoints(tracked, lookup, self._checkpoints, lookup.positions_in_segment(first))
        return lookup

    def _advance_lookup(self, tracked: TrackedRequest, lookup: RequestLookup, *, is_new: bool) -> bool:
        """Waits briefly for a lookup, and returns whether it has all results. `is_new` is whether this step has started it.

        The first round shows at which checkpoints the load may end. This method then starts a second round for all their parts.
        """
        self._wait_for_lookup(lookup, is_new=is_new)
        if not lookup.is_finished():
            return False
        if not lookup.is_first_round:
            return True
        lookup.is_first_round = False

        candidates: Sequence[int] = ()
        if self._groups.needs_checkpoints:
            if self._checkpoints.parts > 1:
                candidates = lookup.ends()[-CHECKPOINTS_MAX:]
        elif lookup.stored_end() > lookup.first:
            candidates = lookup.positions_in_segment(lookup.stored_end())
        if not candidates:
            return True
        self._look_up_checkpoints(tracked, lookup, self._checkpoints, candidates)
        self._wait_for_lookup(lookup, is_new=True)
        return lookup.is_finished()

    def _look_up_checkpoints(
        self, tracked: TrackedRequest, lookup: RequestLookup, client: AdapterClient, ends: Sequence[int], *, is_use: bool = False
    ) -> None:
        """Prepares to look up the checkpoints at `ends`, in place of those that `lookup` has.

        A search is no use of the checkpoints, which would keep those of all earlier turns from being evicted (ADR 52).
        """
        lookup.checkpoint_ends = ends
        # A round that has not started takes the checkpoints along, so that a request makes at most two calls.
        rounds = [each.segments.round for each in (lookup, tracked.cached_lookup) if each]
        lookup_round = next((each for each in rounds if not each.has_started), self._new_round())
        keys = self._transfers.checkpoint_keys(tracked, ends)
        lookup.checkpoints = self._look_up(lookup_round, client, keys, tracked, is_use=is_use)

    def _advance_turn(self, tracked: TrackedRequest, missing_segment: int, loadable_end: int, last: int) -> bool:
        """Advances the claim with which engines avoid computing the same prompt twice. Returns whether the request may start.

        The request can load the tokens up to `loadable_end`, and needs those up to `last`. The first call claims the segments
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
        if self._groups.needs_checkpoints:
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
        keys = self._transfers.segment_keys(tracked, missing_segment, last // self._geometry.segment_tokens)
        if self._groups.needs_checkpoints:
            checkpoint_end = min(last, self._places.prompt_end(tracked.request))
            if checkpoint_end > loadable_end:
                tracked.awaited_checkpoint = checkpoint_end
                keys = keys + self._transfers.checkpoint_keys(tracked, [checkpoint_end])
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
        first = tracked.cached_tokens
        end = tracked.loaded_end_token
        transfers = self._transfers.load(tracked, pages, range(first, end), has_checkpoint=end > lookup.end_without_checkpoint())

        tier = slowest_tier(run.outcome for run in lookup.tiers(end) if run.end > first)
        compute_seconds = self._cost.compute.seconds(first, end)
        compute_token_seconds = None if compute_seconds is None else compute_seconds / (end - first)
        tracked.load = RequestLoad(transfers, end - first, tier, compute_token_seconds)

        urgency = tracked.hints.urgency(tracked.request.priority)
        self._loads.append(PlannedLoad(tracked.request.request_id, transfers, compute_seconds, urgency))
        self._loading.add(tracked.request.request_id)
        self._shared_loads.add(tracked, first, end)
        # The keys are remembered so that their blocks can be demoted after a change of the weights.
        for transfer in transfers:
            self._identity.used_blocks.add(transfer.keys)

    def plan(self, output: SchedulerOutput) -> TransferPlan:
        """Returns the loads and saves that the workers start in the step that vLLM has just scheduled as `output`.

        The saves concern the blocks that this step will compute. The plan also asks the workers for their layouts until all have
        registered, and then carries the resulting format once.
        """
        self._identity.refresh()
        loads = self._loads
        self._loads = []
        cancelled_loads = set(self._loading) if self._control_calls.is_paused else self._cancelled_loads
        self._cancelled_loads = set()
        self._planned_steps += 1

        step_tokens = output.total_num_scheduled_tokens
        scheduled = ScheduledRequests.of_step(output)
        saves = self._plan_requests(scheduled, step_tokens)
        if self._groups.states:
            saves += self._plan_states(output)
        for tracked in self._ended:
            saves += self._plan_last_saves(tracked)
        self._hold(saves, output)
        self._ended.clear()
        # This starts the measurement of the step's duration, which `finish_step` ends. The time to compute a prompt is
        # estimated from such durations, as a function of the step's tokens and its attention work (`count_pairs`).
        self._steps.add(Step(time.monotonic(), step_tokens, scheduled.count_pairs(step_tokens), requests=len(scheduled.names)))

        new_format = None
        if self._format is not None and not self._is_format_sent:
            new_format = self._format
            self._is_format_sent = True
        return TransferPlan(
            loads,
            saves,
            new_format,
            needs_registrations=self._lacks_workers,
            needs_report=self._has_skipped_saves,
            cancelled_loads=cancelled_loads,
            held_step=self._planned_steps,
            released_steps=self._held_saves.take_released(),
        )

    def _hold(self, saves: list[SegmentTransfer], output: SchedulerOutput) -> None:
        """Records the saves of the step that is being planned, which wait for its output."""
        names = {save.request for save in saves}
        requests = [self._requests[name].request for name in names if name in self._requests]
        requests += [tracked.request for tracked in self._ended if tracked.request.request_id in names]
        self._held_saves.add(self._planned_steps, output, requests)

    def _plan_requests(self, scheduled: ScheduledRequests, step_tokens: int) -> list[SegmentTransfer]:
        """Returns the saves of a step for all of its requests, except checkpoints with states, which `_plan_states` plans."""
        saves = []
        self._has_skipped_saves = False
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
        return min(self._free_blocks, retried_blocks) // self._geometry.segment_blocks

    def _plan_request(
        self, tracked: TrackedRequest, first_token: int, end_token: int, retried_segments_max: int
    ) -> list[SegmentTransfer]:
        """Returns the saves of one request for a step that computes its tokens from `first_token` to `end_token`.

        The saves are the segments that the step completes, up to `retried_segments_max` segments that the workers had to skip,
        and checkpoints without states. This also renews the request's claim, and records up to which token later steps can skip
        this call.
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
        end = min(end_token, self._geometry.hashed_tokens(request))
        transfers = self._plan_saves(tracked, save_queue, end, retried_segments_max)
        # The workers then store the claimed segment last, so that an engine that waits for it finds the whole step.
        if is_awaited:
            transfers = [replace(transfer, is_awaited=True) for transfer in transfers]

        # A preempted request may not have all pages of these checkpoints any more.
        transfers += self._plan_checkpoints(tracked, [position for position in tracked.missing_checkpoints if position <= end])
        tracked.missing_checkpoints = []

        next_save_end: float = (save_queue.end + 1) * self._geometry.segment_tokens
        if tracked.checkpoint_queue:
            checkpoint_ends = tracked.checkpoint_queue.take(end)
            if self._groups.states:
                self._request_next_state(tracked, tracked.checkpoint_queue)
            else:
                transfers += self._plan_checkpoints(tracked, checkpoint_ends)
            next_save_end = min(next_save_end, tracked.checkpoint_queue.next_position)
        if next_save_end > shared_tokens(request):
            next_save_end = inf

        # The next step may have to retry skipped segments, poll the lookup, move the claim, or record the hash of the first
        # block. Otherwise the request needs nothing until it completes a segment or reaches a checkpoint.
        self._has_skipped_saves |= bool(save_queue.skipped)
        needs_every_step = save_queue.skipped or tracked.cached_lookup or is_awaited or not request.block_hashes
        self._idle_until_token[request.request_id] = 0 if needs_every_step else next_save_end
        return transfers

    def _record_start(self, tracked: TrackedRequest, first_token: int) -> None:
        """Records that a request runs from `first_token` on: for the first time, or again after vLLM has preempted it.

        This counts its prompt in the hit rate, and checks that its loaded blocks are of the current weights.
        """
        # A preempted request computes its tokens again, so `_prepare_queues` has to choose its checkpoints from the new start.
        tracked.checkpoint_queue = None
        if not tracked.is_counted:
            tracked.is_counted = True
            tracked.first_token = first_token
            self._counter.count_prompt(tracked)

        # `cached_tokens` is rounded down to whole blocks, so vLLM's own cache may have supplied the tokens up to here.
        cached_end_token = tracked.cached_tokens + self._block_tokens - self._hash_tokens
        if self._is_in_multi_connector and first_token > max(cached_end_token, tracked.loaded_end_token):
            self._record_foreign_blocks(tracked)

    def _record_foreign_blocks(self, tracked: TrackedRequest) -> None:
        """Records that another connector delivers blocks of a request, which have neither an id of weights nor an epoch."""
        if not self._is_producer:
            return
        first_blocks = tracked.request.block_hashes[:1]
        self._identity.record_foreign_blocks(first_blocks)
        # `_may_save` cannot recognize a prompt that is shorter than a block.
        if not first_blocks:
            tracked.is_stale = True

    def _claim_next_step(self, tracked: TrackedRequest, end_token: int) -> bool:
        """Moves the claim of a request to the first segment after a step that ends at `end_token`, if the request holds a claim.

        Returns whether other engines may be waiting for the segments of this step.
        """
        if tracked.turn is None:
            return False
        computed_keys = end_token // self._geometry.segment_tokens
        # The key of the checkpoint follows those of the segments in a turn, so a computed checkpoint counts as one more key.
        if 0 < tracked.awaited_checkpoint <= end_token:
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
            if tracked.is_early:
                self._look_up_cached_blocks(tracked, first_token)
        chooses_checkpoints = self._requests_states or not self._groups.states
        if chooses_checkpoints and tracked.checkpoint_queue is None:
            tracked.checkpoint_queue = self._choose_checkpoints(tracked, first_token)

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
        """Returns the positions at which a request that computes the tokens from `start` on saves checkpoints."""
        return self._places.choose(tracked.request, start, tracked.hints, [tracked.branch, tracked.cached_branch or 0])

    def _request_next_state(self, tracked: TrackedRequest, checkpoints: CheckpointQueue) -> None:
        """Makes vLLM keep a request's state at the next of `checkpoints`, and offer it to `_plan_states`."""
        if checkpoints.next_position < inf:
            keep_checkpoint(tracked.request, int(checkpoints.next_position))

    def take_output(self, output: KVConnectorOutput) -> None:
        """Processes what all workers have returned after a step: their report, and the loads that have finished or failed."""
        now = time.monotonic()
        report = output.kv_connector_worker_meta
        if isinstance(report, WorkerReport):
            self._take_report(report)

        invalid_pages = output.invalid_block_ids
        if invalid_pages:
            # The failure is noted now, because the load ends only with the report of the last worker, possibly several steps
            # later.
            for tracked in self._requests.values():
                if tracked.load is not None and tracked.load.writes_any(invalid_pages):
                    tracked.has_failed = True

        failed_requests = output.failed_recving or set()
        for name in output.finished_recving or ():
            self._finish_load(name, now, has_failed=name in failed_requests)

    def finish_step(self, output: SchedulerOutput) -> None:
        """Records that the step which vLLM has scheduled as `output` has ended. Its duration shows the speed of the engine."""
        self._held_saves.reject(was_adapter_replaced)
        # Steps without tokens are not measured, and must not end the measurement of a step that was planned later.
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

    def _finish_load(self, name: str, now: float, *, has_failed: bool) -> None:
        """Records that the load of the request `name` has ended in all workers, and updates the measured speed of its tier."""
        self._loading.discard(name)
        self._cancelled_loads.discard(name)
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
            # The first and the last block may have tokens that the request does not need.
            tokens = min(blocks * self._block_tokens, load.tokens)
            self._cost.record_load(load.tier, tokens, seconds, load.compute_token_seconds, now)

    def _forget_load(self, request: "Request") -> None:
        """Lets a request begin again with a lookup, after a reset has taken the pages of its load."""
        self._admission.remove(request.request_id)
        tracked = self._tracked(request)
        self._end_waits(tracked)
        tracked.has_failed = False

    def _take_report(self, report: WorkerReport) -> None:
        """Processes the combined report of all workers about one step.

        The last worker's registration completes the initialisation. The report also adds durations to the running loads, and
        returns skipped segments to the queues of their requests.
        """
        self._free_blocks = report.free_blocks
        for worker in report.registrations:
            self._workers[worker.rank] = worker
        self._complete_start()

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
                self._report_staging(is_skipped=True)

    @property
    def _lacks_workers(self) -> bool:
        """Whether some workers have not reported their layouts."""
        return len(self._workers) < self._worker_count

    def _complete_start(self) -> None:
        """Begins to use the store once all workers have registered and the identity is known."""
        if self._format is None and not self._lacks_workers and self._identity.refresh():
            self._use_format([self._workers[rank] for rank in sorted(self._workers)])

    def _use_format(self, workers: list[WorkerRegistration]) -> None:
        """Completes the initialisation once all workers have reported their layouts. No transfer is planned before this.

        Derives the length and the parts of the engine's segments, creates everything that depends on them, and registers the
        layout in the cluster.
        """
        self._format = SegmentFormat.of_workers(workers, self._hash_tokens, self._match_tokens)
        self._reporter.set_problem("workers", None)
        self._geometry = self._format.geometry
        largest_block_bytes = max(worker.block_bytes for worker in workers)
        # With less than one segment, short steps would never retry a skipped save.
        self._retried_blocks_min = max(self._geometry.segment_blocks, RETRIED_BYTES_MIN // largest_block_bytes)

        step_tokens = self._config.scheduler_config.max_num_batched_tokens
        self._shared_prefill = SharedPrefill(
            self._cost, step_tokens, self._settings.lookup_timeout_ms, self._geometry.segment_tokens
        )

        # Ranks with equal data count once.
        block_bytes = round(sum(worker.block_bytes / worker.replicas for worker in workers))
        window_bytes = round(sum(worker.window_bytes / worker.replicas for worker in workers))
        interval_tokens = count_interval_tokens(window_bytes, block_bytes, self._geometry)
        state_bytes = round(sum(worker.state_bytes / worker.replicas for worker in workers))
        due_tokens = count_due_tokens(state_bytes + window_bytes, block_bytes, self._geometry) if self._groups.states else 0
        self._places = CheckpointPlaces(self._geometry, self._groups, self._dropped_tokens, interval_tokens, due_tokens)
        self._shared_loads = SharedLoads(self._places)
        self._token_bytes = round(block_bytes / self._block_tokens)
        # The gateway converts Hearth's capacity to tokens with this metric.
        self._stats.count(token_bytes=self._token_bytes)

        self._traits = workers[0].traits | {"tokens of a segment": str(self._geometry.segment_tokens)}
        self._identity.rebuild()

    def _use_origin(self, origin: BlockOrigin) -> list[AdapterClient]:
        """Makes later lookups and transfers concern the blocks of `origin`. Returns the clients for segments and checkpoints."""
        if self._format is None:
            return []
        self._transfers = TransferBuilder(self._geometry, self._groups, origin)
        self._series = self._format.key_series(origin)
        # Keys do not depend on the origin, so a recent save under the former layout would suppress one under the new layout.
        self._recent_saves.clear()
        self._segments = self._format.client_for(self._client, origin, is_checkpoint=False)
        # Segments and checkpoints share their layout, so this client finds the first part of both.
        self._first_parts = self._format.client_for(self._client, origin, is_checkpoint=False, part=0)
        if not self._format.checkpoint_parts:
            return [self._segments]
        self._checkpoints = self._format.client_for(self._client, origin, is_checkpoint=True)
        return [self._segments, self._checkpoints]

    def _describe_layout(self) -> LayoutDescription | None:
        """Describes the current layout, so that the cluster's router can compute this engine's keys."""
        if self._format is None:
            return None
        layout = EngineLayout(
            self._layout_kind, block_tokens=self._match_tokens, token_bytes=self._token_bytes, series=self._series
        )
        return with_hashing(layout, self._config, self._hash_tokens), self._traits

    def _make_requests_stale(self) -> None:
        """Keeps all requests from loading or saving anything more. `loadable_tokens` checks the waiting ones again."""
        self._cancelled_loads = set(self._loading)
        self._ended.clear()
        for tracked in self._requests.values():
            self._make_stale(tracked)

    def _reject_requests(self, is_affected: IsAffected) -> None:
        """Drops the held and all later saves of the requests that a step with NaN affects."""
        self._held_saves.reject(is_affected)
        for tracked in (*self._requests.values(), *self._ended):
            if not tracked.is_stale and is_affected(tracked.request):
                self._make_stale(tracked)

    def _make_stale(self, tracked: TrackedRequest) -> None:
        # The request's next step then passes it to `_plan_request`, which records its prompt as stale.
        self._idle_until_token.pop(tracked.request.request_id, None)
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
        self._ended.append(tracked)
        # The keys of a stale request name blocks of the current weights, which the request has neither loaded nor saved.
        if self._format and not tracked.is_stale:
            if tracked.hints:
                self._execute_hints(tracked)
            if tracked.saved_checkpoint:
                self._demote_superseded_ends(tracked)
        if tracked.cached_branch is not None:
            # vLLM now decides from this position which states of its own cache are superseded.
            keep_checkpoint(request, tracked.cached_branch or tracked.branch)
        # vLLM now frees the pages, so the segments that still wait for staging memory will never be saved.
        if tracked.save_queue:
            for end_segment, first_segment in tracked.save_queue.skipped.items():
                self._count_skipped(end_segment - first_segment)
            self._report_staging(is_skipped=bool(tracked.save_queue.skipped))
        del self._requests[request.request_id]

    def _plan_last_saves(self, tracked: TrackedRequest) -> list[SegmentTransfer]:
        """Returns the saves of the blocks that vLLM has hashed only after it has planned the last step of an ended request.

        Hashes are late with asynchronous scheduling, and if they include the next token for a draft model. vLLM runs a further
        step after a request has ended.
        """
        if tracked.save_queue is None or not self._may_save(tracked):
            return []
        request = tracked.request
        if self._may_find_stale_pages(request):
            return []
        # The last token is never computed.
        computed_tokens = min(request.num_computed_tokens, request.num_tokens - 1)
        end = round_down(self._geometry.last_match(request, computed_tokens), self._block_tokens)
        transfers = self._plan_saves(tracked, tracked.save_queue, end, retried_segments_max=0)
        if tracked.checkpoint_queue:
            transfers += self._plan_checkpoints(tracked, tracked.checkpoint_queue.take(end))
        return transfers

    def _execute_hints(self, tracked: TrackedRequest) -> None:
        """Starts to execute the hints of a finished request for its segments and for its checkpoints."""
        request = tracked.request
        segment_tokens = self._geometry.segment_tokens
        # The last token is never computed.
        end = self._geometry.last_match(request, request.num_tokens - 1)
        keys = self._transfers.segment_keys(tracked, 0, end // segment_tokens)
        self._finished_hints.execute(tracked.hints, self._segments, keys, segment_tokens)

        if self._groups.needs_checkpoints:
            first = 0
        elif self._geometry.has_tails:
            # The segments have replaced all checkpoints except those at the end of the prompt.
            first = round_down(max(0, request.num_prompt_tokens - GENERATION_PROMPT_TOKENS), segment_tokens)
            end = min(end, first + segment_tokens)
        else:
            return
        keys = self._transfers.checkpoint_keys(tracked, self._geometry.matches(first, end))
        sparse = self._sparse_checkpoints(tracked, first)
        # With a group of their own, the keys of checkpoints are remembered apart from those of segments.
        self._finished_hints.execute(tracked.hints, self._checkpoints, keys, self._match_tokens, group=1, sparse=sparse)

    def _demote_superseded_ends(self, tracked: TrackedRequest) -> None:
        """Starts to mark the ends of earlier turns for early eviction, after a request has saved a later checkpoint."""
        start = min(tracked.first_token, tracked.saved_checkpoint - 1)
        ends = self._places.superseded_ends(start, tracked.saved_checkpoint, tracked.hints)
        keys = self._transfers.checkpoint_keys(tracked, ends.earlier)
        later_keys = self._transfers.checkpoint_keys(tracked, ends.since_due)
        self._finished_hints.demote_superseded(self._checkpoints, keys, later_keys, self._sparse_checkpoints(tracked))

    def _sparse_checkpoints(self, tracked: TrackedRequest, first: int = 0) -> SparseBlocks:
        """Describes a request's checkpoints after the token `first` to its hints, which wait for the last saved one."""
        saved_ends = [tracked.saved_checkpoint] if tracked.saved_checkpoint else []
        return SparseBlocks(self._first_parts, self._transfers.checkpoint_keys(tracked, saved_ends), first // self._match_tokens)

    def take_stats(self) -> HearthStats | None:
        """Returns the counters since the last call."""
        return self._stats.take()

    def close(self) -> None:
        """Closes the connections."""
        self._step_outputs.close()
        self._nan_reports.close()
        self._control_calls.close()
        self._weights.close()
        self._finished_hints.close()
        # The reporter sends its last report through the client, so the client is closed after it.
        self._reporter.close()
        self._client.close()

    def _end_waits(self, tracked: TrackedRequest) -> None:
        """Cancels and forgets everything for which a request waits: its lookups, its claim, and the load of another request."""
        for lookup in (tracked.lookup, tracked.cached_lookup):
            if lookup is not None:
                for lookup_round in lookup.rounds():
                    lookup_round.cancel()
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
        if self._identity.has_foreign_blocks(tracked.request.block_hashes[:1]):
            return False
        is_current = not tracked.is_stale and has_adapter(tracked.request, tracked.adapter)
        return self._is_producer and self._nan_reports.is_checking and self._format is not None and is_current

    def _plan_saves(
        self, tracked: TrackedRequest, save_queue: SaveQueue, end: int, retried_segments_max: int
    ) -> list[SegmentTransfer]:
        """Takes the segments that are due from a request's `save_queue`, and returns the transfers that save them.

        `end` is the number of tokens that are computed after this step. `retried_segments_max` limits the segments that the
        workers have skipped earlier and now get again.
        """
        # Both limits keep each run within one call of the client.
        computed_segments = min(end // self._geometry.segment_tokens, save_queue.end + KEYS_MAX)
        runs = save_queue.take(computed_segments, min(retried_segments_max, KEYS_MAX))

        transfers = []
        for first_segment, end_segment in runs:
            pages = self._pages_of(tracked.request)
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

        self._identity.used_blocks.add(run.keys)
        return transfers

    def _queue_missing_saves(self, tracked: TrackedRequest, save_queue: SaveQueue, lookup: RequestLookup) -> None:
        """Queues saves for the segments and the checkpoint that vLLM has in its own cache and Hearth lacks.

        `lookup` is the finished lookup from `_look_up_cached_blocks`. The segments are not queued if another request has just
        begun to save them.
        """
        tracked.missing_checkpoints = lookup.missing_checkpoints()

        missing_runs = lookup.missing_segments()
        if not missing_runs:
            return
        # vLLM releases pages from the start of a prompt, so the later segments have their pages if the first one has.
        first = missing_runs[0].start
        first_segment = self._transfers.segments(tracked, self._pages_of(tracked.request), range(first, first + 1))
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

    def _plan_checkpoints(self, tracked: TrackedRequest, ends: list[int]) -> list[SegmentTransfer]:
        """Returns the transfers that save a request's checkpoints after each number of tokens in `ends`, which descends.

        States come from vLLM's own cache. A checkpoint that another request has just begun to save is left out.
        """
        if ends and self._groups.states and self._may_find_stale_pages(tracked.request):
            return []
        transfers = []
        for end in ends:
            states = cached_pages(self.cache_manager, self._groups.states, self._geometry.hash_before(tracked.request, end))
            checkpoint = self._plan_checkpoint(tracked, states, end)
            if not checkpoint:
                continue
            key = checkpoint[0].keys[0]
            if not self._is_being_saved(key):
                self._record_save(key)
                transfers += checkpoint
        return transfers

    def _plan_checkpoint(self, tracked: TrackedRequest, states: dict[int, int], end: int) -> list[SegmentTransfer]:
        """Returns the transfers that save a request's checkpoint after `end` tokens; none if vLLM has released one of its pages.

        `states` has the page with the state at that position, for each group of recurrent layers.
        """
        pages = self._pages_of(tracked.request)
        checkpoint = self._transfers.saved_checkpoint(tracked, pages, states, end)
        has_whole_pages = end % self._block_tokens == 0
        if self._groups.windows and has_whole_pages and not all(transfer.has_all_pages() for transfer in checkpoint):
            # If the hash was late, a short window has moved on. vLLM's cache may still have its pages.
            if self._may_find_stale_pages(tracked.request):
                return []
            checkpoint = self._transfers.saved_checkpoint(tracked, self._cached_pages_of(tracked.request), states, end)
        if not all(transfer.has_all_pages() for transfer in checkpoint):
            self._report_released_pages()
            return []
        # The key is remembered so that the checkpoint can be demoted after a change of the weights.
        self._identity.used_blocks.add(checkpoint[0].keys)
        tracked.saved_checkpoint = max(tracked.saved_checkpoint, end)
        kind = self._places.kind_of(tracked.first_token, end, tracked.hints)
        return [replace(transfer, kind=kind) for transfer in checkpoint]

    def _report_released_pages(self) -> None:
        """Logs once that a save was dropped, because vLLM had already released its pages."""
        if not self._has_reported_released_pages:
            self._has_reported_released_pages = True
            log.info("vLLM has released pages before they were saved to Hearth, so later prompts compute these tokens")

    def _plan_states(self, output: SchedulerOutput) -> list[SegmentTransfer]:
        """Returns the transfers that save checkpoints in a step, for a model with recurrent layers.

        vLLM overwrites a state as the request advances, so the connector can save only those that vLLM offers in `output`.
        """
        transfers = []
        for name, offered in output.kv_connector_block_state.boundary_state_offloads.items():
            tracked = self._requests.get(name)
            if tracked is None or not self._may_save(tracked):
                continue
            states_by_end: dict[int, dict[int, int]] = {}
            for group, page, end in offered:
                if not self._may_save_state(tracked, end, output):
                    continue
                # With asynchronous scheduling, vLLM may have given the page to another request since it has offered it.
                if is_cached_page(self.cache_manager, group, page, self._geometry.hash_before(tracked.request, end)):
                    states_by_end.setdefault(end, {})[group] = page
            # The latest checkpoint comes first, because saves are skipped once the staging memory is full.
            for end in sorted(states_by_end, reverse=True):
                transfers += self._plan_checkpoint(tracked, states_by_end[end], end)
        return transfers

    def _may_save_state(self, tracked: TrackedRequest, end: int, output: SchedulerOutput) -> bool:
        """Returns whether the state that vLLM offers after `end` tokens is new, and is right after the step `output`."""
        request = tracked.request
        if end not in self._geometry.matches(tracked.loaded_end_token, self._geometry.hashed_tokens(request)):
            return False
        if end == request.num_tokens and output.scheduled_spec_decode_tokens.get(request.request_id):
            # Until the step has ended, the page may have the state after a rejected draft.
            return False
        if not self._requests_states:
            # This release may offer the state from which a step has started as that of a later position within the step.
            step_end = request.num_computed_tokens + output.num_scheduled_tokens.get(request.request_id, 0)
            return end in (step_end, self._places.prompt_end(request))
        return True

    def _report_staging(self, *, is_skipped: bool) -> None:
        """Records whether a request has ended with segments that wait for staging memory, and reports it if many do."""
        self._skips.record_save(is_skipped=is_skipped)
        self._reporter.set_problem("staging", self._skips.problem)

    def _count_skipped(self, segments: int) -> None:
        """Adds `segments` segments that will never be saved to the metric of skipped blocks."""
        # The workers count the blocks of each shard separately, so a segment counts once for each of its parts.
        self._stats.count(save_skipped_blocks=segments * self._geometry.segment_blocks * self._segments.parts)

    def _new_round(self) -> LookupRound:
        return LookupRound(self._settings.lookup_timeout_ms)

    def _look_up(
        self, lookup_round: LookupRound, client: AdapterClient, keys: list[bytes], tracked: TrackedRequest, *, is_use: bool = True
    ) -> ChainLookup:
        """Adds a chain to a round of lookups, under the trace of its request."""
        return lookup_round.add(LookupChain(client.with_trace(tracked.traceparent), keys, is_use))

    def _tracked(self, request: "Request") -> TrackedRequest:
        """Returns the state of a request, which the first call creates."""
        name = request.request_id
        if name not in self._requests:
            traceparent = traceparent_of(name, request.trace_headers)
            hints = Hints(hints_of(request))
            self._requests[name] = TrackedRequest(request, hints, adapter_of(request), traceparent)
        return self._requests[name]

    def _pages_of(self, request: "Request") -> PagesByGroup:
        """Returns the pages of a request, by group of layers."""
        if request.is_finished():
            # Other requests may have taken its pages, so only those that vLLM still has in its cache are safe (INV-SAME).
            return self._cached_pages_of(request)
        return [LazyPageNumbers(group_blocks) for group_blocks in self.cache_manager.get_blocks(request.request_id).blocks]

    def _may_find_stale_pages(self, request: "Request") -> bool:
        """Returns whether pages that are found by a request's hashes may be stale, even if the request has not used those."""
        return self._identity.cache.stale.may_supply(request.block_hashes[:1], is_cached=True, has_media=False)

    def _cached_pages_of(self, request: "Request") -> PagesByGroup:
        """Returns the pages that vLLM's own cache has for the tokens of a request, by group of layers."""
        return {
            group: CachedPageNumbers(self.cache_manager, group, request.block_hashes, page_tokens // self._hash_tokens)
            for group, page_tokens in self._groups.page_tokens.items()
        }
