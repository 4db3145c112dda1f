"""Scheduler part of the connector: determines which blocks can be loaded, and plans all transfers."""

import logging
import time
from dataclasses import replace
from functools import partial
from itertools import compress, groupby, repeat
from math import ceil, inf
from operator import add, ge, mul
from typing import TYPE_CHECKING

from vllm.config import VllmConfig
from vllm.distributed.kv_events import KVCacheEvent
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.outputs import KVConnectorOutput

from ... import Client, Job
from ...client import KEYS_MAX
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
    reads_no_store,
    returns_routed_experts,
)
from ..kv_events import BlockGeometry, StoredBlockEvents
from ..layout import WorkerRank, WorkerRegistration, start_reports, with_hashing, with_weights
from ..lookup import ChainLookup
from ..settings import Settings
from ..weight_changes import EngineWeights
from .caches import LayerGroups
from .metrics import HearthStats
from .plan import TransferPlan, WorkerReport
from .scheduling.admission import LoadAdmission
from .scheduling.checkpoint_queue import CheckpointQueue, count_interval_blocks, is_branch
from .scheduling.load_cost import STEP_TOKENS_MIN, LoadCost
from .scheduling.prompt_counter import PromptCounter
from .scheduling.request_state import RequestLoad, RequestLookup, TrackedRequest
from .scheduling.save_queue import SaveQueue
from .scheduling.shared_loads import SharedLoads
from .scheduling.shared_prefill import SharedPrefill
from .scheduling.steps import STEPS_MAX, EngineSteps, Step
from .scheduling.transfer_builder import TransferBuilder
from .segment_format import SegmentFormat

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheBlocks, KVCacheManager
    from vllm.v1.request import Request

log = logging.getLogger("hearth")

RECENT_SAVE_SECONDS = 1
"""Time for which other requests do not repeat the save of a checkpoint, or one from the engine's own cache."""
RECENT_SAVES_MAX = 1_024
"""Limit of such saves that are remembered."""
RETRIED_BYTES_MIN = 128 << 20
"""Size of the skipped segments that even a short step may save."""
CHECKPOINTS_MAX = 8
"""Number of a prompt's last checkpoints of which all parts are looked up."""


class Scheduler:
    """Plans the transfers of all workers. It waits only for lookups and claims, for a small part of a step.

    Positions count the engine's blocks, except where their names say segments or tokens.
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
        self._hash_tokens = hash_tokens(config, cache) or self._block_tokens
        self._client = Client(settings.addr, tls_dir=settings.tls_dir)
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
        self._idle_tokens: dict[str, float] = {}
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
        self._stored_events: StoredBlockEvents | None = None
        self._used_blocks = UsedBlocks()
        self._weights = EngineWeights(config, settings, self._use_new_weights)
        self._reporter = start_reports(self._client, config, settings)
        self._counter = PromptCounter(self._reporter, self._cost.compute)

    def loadable_tokens(self, request: "Request", computed: int, *, may_load: bool = True) -> int | None:
        """Returns the number of tokens that can be loaded after the `computed` ones in the engine's own cache; `None` if the
        request has to wait for the answer. vLLM calls this in every step until the request has pages.
        """
        tracked = self._tracked(request)
        tracked.computed, tracked.loaded = computed, 0
        # A prefill engine has counted the prompts that it sends to this one.
        tracked.is_counted |= not may_load
        if not has_adapter(request, tracked.adapter):
            self._end_waits(tracked)
            tracked.adapter, tracked.save_queue = adapter_of(request), None
        # With hashes of less than a block, `computed` omits the last tokens that the engine has cached.
        is_cached = computed > 0 or self._hash_tokens < self._block_tokens
        tracked.is_stale = self._weights.is_stale(request, is_cached=is_cached)
        if not may_load or self._is_loading_disabled or tracked.is_stale or tracked.has_failed or reads_no_store(request):
            return 0
        if self._format is None:
            # The workers register after the first step, which is empty if all requests wait here.
            return None if self._planned_steps < STEPS_MAX else 0
        first = computed // self._block_tokens
        if self._is_producer and tracked.cached_lookup is None and tracked.save_queue is None:
            self._look_up_cached_blocks(tracked, first)
        last = min((request.num_tokens - self._computed_tokens_min) // self._block_tokens, self._hashed(request))
        if first >= last or computed % self._block_tokens:
            return 0
        if tracked.awaited_load and self._shared_loads.has_missed(tracked.awaited_load, tracked, first):
            # Its own load would probably fail too, after a second deadline.
            tracked.has_failed = True
            return 0
        end = self._choose_end(tracked, first, last)
        if end is None or end <= first:
            return None if end is None else 0
        if load := self._shared_loads.find(tracked, first, min(end, last)):
            self._shared_loads.share(load)
            tracked.awaited_load = load
            return None
        if not self._admission.has_capacity(request.num_tokens):
            now = time.monotonic()
            tracked.deferred_at = tracked.deferred_at or now
            # Smaller requests may overtake this one for ever.
            return None if now < tracked.deferred_at + self._settings.load_timeout_ms / 1_000 else 0
        return (min(end, last) - first) * self._block_tokens

    def _look_up_cached_blocks(self, tracked: TrackedRequest, end: int) -> None:
        """Starts the lookup of the blocks before `end`, which the engine has in its own cache. The store may have lost them,
        and no later segment can be loaded without them.
        """
        count = end // self._segment_blocks
        if not count:
            return
        segments = self._look_up(self._segments, self._transfers.segment_keys(tracked, 0, count), tracked)
        lookup = tracked.cached_lookup = RequestLookup(0, count * self._segment_blocks, self._segment_blocks, segments)
        if self._chooses_checkpoints and end == self._prompt_end(tracked.request):
            # The request computes no block after which it would save a checkpoint.
            lookup.checkpoint_ends = [end]
            lookup.checkpoints = self._look_up(self._checkpoints, self._transfers.checkpoint_keys(tracked, end - 1, end), tracked)

    def _prompt_end(self, request: "Request") -> int:
        """Returns the position of the checkpoint at the end of a prompt. The same prompt can continue there too."""
        last = min((request.num_tokens - 1) // self._block_tokens, self._hashed(request))
        return min(last, request.num_tokens // self._block_tokens - self._dropped_blocks)

    def _choose_end(self, tracked: TrackedRequest, first: int, last: int) -> int | None:
        """Returns the end of the blocks to load, of those from `first` to `last`; `None` until it is known."""
        lookup, is_new = tracked.lookup, False
        if lookup is None or first < lookup.first:
            lookup = tracked.lookup = self._begin_lookup(tracked, first, last)
            is_new = True
        if lookup.chosen_end is None:
            is_finished, now = self._finish_lookup(tracked, lookup, is_new), time.monotonic()
            if not is_finished:
                seconds = now - lookup.began + self._steps.shortest_seconds
                return first if self._cost.is_lookup_late(seconds, first, last, now) else None
            if lookup.planned_steps == self._steps.count:
                # Otherwise the engine was busy, and has noticed the result late.
                self._cost.record_lookup(now - lookup.began, first, last, now)
            lookup.planned_steps = -1
            ends = lookup.ends(self._dropped_blocks)
            end = ends[-1] if ends else lookup.first
            if self._groups.has_checkpoints and is_branch(end, lookup.stored_end(), self._block_tokens):
                self._report_missing_checkpoint(end, lookup.stored_end())
                tracked.branch = lookup.stored_end() - self._dropped_blocks
            if self._is_producer and not self._has_turn(tracked, lookup.stored_end() // self._segment_blocks, end, last):
                return None
            # Load only as much as saves time.
            lookup.chosen_end = self._cost.worthwhile(lookup.first, lookup.tiers(end), ends, time.monotonic())
        return lookup.chosen_end

    def _report_missing_checkpoint(self, end: int, stored_end: int) -> None:
        if self._has_reported_missing_checkpoint:
            return
        self._has_reported_missing_checkpoint = True
        log.info(
            "Hearth has %d tokens of a prompt, but their last checkpoint is after %d, so the engine computes the rest. The "
            "prompt branches between two checkpoints, or one was evicted. This is logged only once",
            stored_end * self._block_tokens,
            end * self._block_tokens,
        )

    def _begin_lookup(self, tracked: TrackedRequest, first: int, last: int) -> RequestLookup:
        """Starts the lookup of all parts of the segments that overlap the blocks from `first` to `last`."""
        blocks, now = self._segment_blocks, time.monotonic()
        keys = self._transfers.segment_keys(tracked, first // blocks, ceil(last / blocks))
        segments = self._look_up(self._segments, keys, tracked)
        lookup = RequestLookup(first, last, blocks, segments, began=now, planned_steps=self._steps.count)
        if self._groups.has_checkpoints:
            # Few blocks have a checkpoint, and each has many parts. So one part finds the candidates. Only the one that is
            # loaded counts as used, or those of all earlier turns would stay as long as their session.
            keys = self._transfers.checkpoint_keys(tracked, first, last)
            lookup.checkpoints = self._look_up(self._first_parts, keys, tracked, is_use=False)
        return lookup

    def _finish_lookup(self, tracked: TrackedRequest, lookup: RequestLookup, is_new: bool) -> bool:
        """Returns whether a lookup has all results. Starts its second round for checkpoints after the first."""
        for call in lookup.calls():
            self._wait_for(call.job, is_new)
        if not lookup.is_finished():
            return False
        if lookup.checkpoints and lookup.checkpoint_ends is None and self._checkpoints.parts > 1:
            lookup.checkpoint_ends = list(lookup.ends(self._dropped_blocks)[-CHECKPOINTS_MAX:])
            keys = [key for end in lookup.checkpoint_ends for key in self._transfers.checkpoint_keys(tracked, end - 1, end)]
            lookup.checkpoints = self._look_up(self._checkpoints, keys, tracked, is_use=False)
            return self._finish_lookup(tracked, lookup, is_new=True)
        return True

    def _has_turn(self, tracked: TrackedRequest, missing_segment: int, end: int, last: int) -> bool:
        """Returns whether a request may start that can load the blocks up to `end` and needs those up to `last`: either the
        segments from `missing_segment` on are its own to compute, or other engines do not store them fast enough.
        """
        is_new = tracked.turn is None
        if tracked.turn is None:
            name = tracked.request.request_id
            keys = self._transfers.segment_keys(tracked, missing_segment, last // self._segment_blocks)
            if self._groups.has_checkpoints:
                position = min(last, self._prompt_end(tracked.request))
                if position > end:
                    tracked.awaited_checkpoint = position
                    keys = keys + self._transfers.checkpoint_keys(tracked, position - 1, position)
                else:
                    # The request loads its last checkpoint, so there is nothing that another engine could compute for it.
                    tracked.awaited_checkpoint = 0
                    keys = []
            tracked.turn = self._shared.begin(self._first_parts, name, keys, missing_segment, time.monotonic())
        turn = tracked.turn
        if turn.job:
            self._wait_for(turn.job, is_new)
        now = time.monotonic()
        if not self._shared.may_start(turn, now):
            return False
        if self._groups.has_checkpoints:
            has_new_checkpoint = turn.stored == len(turn.keys) > 0 and end < tracked.awaited_checkpoint
            # The last key is that of the checkpoint. The new segments may have earlier ones.
            has_more = has_new_checkpoint or missing_segment < turn.first + min(turn.stored, len(turn.keys) - 1)
        else:
            has_more = missing_segment < turn.first + turn.stored
        if has_more and now < turn.load_by:
            # Look up what others have stored meanwhile.
            tracked.lookup = None
            return False
        return True

    def _wait_for(self, job: Job, is_new: bool) -> None:
        """Waits briefly for a job. An engine with running requests waits only in the step in which it starts the job."""
        if is_new or self._steps.is_idle:
            job.wait(self._steps.wait_seconds(time.monotonic()))

    def plan_load(self, request: "Request", blocks: "KVCacheBlocks", tokens: int) -> None:
        """Records that a request has pages, and plans to load `tokens` tokens after the computed ones into them."""
        tracked = self._tracked(request)
        self._idle_tokens.pop(request.request_id, None)
        # vLLM calls this method again when a loaded request starts. Listing the pages of a long prompt takes some time.
        if not (request.num_computed_tokens and self._admission.is_waiting(request.request_id)):
            pages = blocks.get_block_ids()
            self._admission.add(request.request_id, request.num_tokens, pages)
        self._weights.record_prompt(request, is_stale=tracked.is_stale)
        # After a preemption, the request looks up what it has stored meanwhile.
        lookup, tracked.lookup = tracked.lookup, None
        if not tokens:
            return
        assert lookup is not None, "vLLM loads only tokens that `loadable_tokens` has found"
        first, tracked.loaded = tracked.computed // self._block_tokens, tracked.computed + tokens
        end, blocks = tracked.loaded // self._block_tokens, self._segment_blocks
        # Only the blocks from `first` to `end` are written. Other requests may be reading the earlier ones.
        wanted, segments = range(first, end), range(first // blocks, ceil(end / blocks))
        checkpoint = []
        if self._groups.has_checkpoints:
            states = {group: pages[group][end * self._groups.pages_per_block(group) - 1] for group in self._groups.states}
            checkpoint = self._transfers.checkpoint(tracked, pages, states, wanted)
            segments = segments[:-1] if blocks > 1 else segments
        transfers = [_without_unneeded_start(self._transfers.segments(tracked, pages, segments, wanted))] if segments else []
        tier = slowest_tier(tier for run_end, tier in lookup.tiers(end) if run_end > first)
        seconds = self._cost.compute.seconds(first * self._block_tokens, end * self._block_tokens)
        tracked.load = RequestLoad((transfers or checkpoint)[0].pages[0], tier, seconds and seconds / (end - first))
        urgency = tracked.hints.urgency(request.priority)
        self._loads.append(PlannedLoad(request.request_id, transfers + checkpoint, seconds, urgency))
        self._shared_loads.add(tracked, first, end)
        for transfer in transfers + checkpoint[:1]:
            self._used_blocks.add(transfer.keys)

    def plan(self, output: SchedulerOutput) -> TransferPlan:
        """Returns the transfers that start in this step."""
        loads, self._loads = self._loads, []
        self._planned_steps += 1
        new, cached = output.scheduled_new_reqs, output.scheduled_cached_reqs
        # Built-in functions iterate over the hundreds of requests, because a loop would take a millisecond.
        names = [*cached.req_ids, *(request.req_id for request in new)]
        firsts = [*cached.num_computed_tokens, *(request.num_computed_tokens for request in new)]
        counts = list(map(output.num_scheduled_tokens.__getitem__, names))
        ends = list(map(add, firsts, counts))
        # The sum of `count_pairs`.
        pairs = (sum(map(mul, counts, map(add, firsts, ends))) + output.total_num_scheduled_tokens) // 2
        saves: list[SegmentTransfer] = []
        free_segments = self._count_free_segments(output.total_num_scheduled_tokens)
        for index in compress(range(len(names)), map(ge, ends, map(self._idle_tokens.get, names, repeat(0)))):
            if tracked := self._requests.get(names[index]):
                transfers = self._plan_request(tracked, firsts[index], ends[index], free_segments)
                planned_segments = sum(len(transfer.keys) for transfer in transfers if not transfer.is_checkpoint)
                free_segments = max(0, free_segments - planned_segments)
                saves += transfers
        if self._groups.states:
            saves += self._plan_states(output)
        self._steps.add(Step(time.monotonic(), output.total_num_scheduled_tokens, pairs, len(names)))
        new_format, self._is_format_sent = None if self._is_format_sent else self._format, self._format is not None
        return TransferPlan(loads, saves, new_format, self._format is None, is_empty=not output.total_num_scheduled_tokens)

    def _count_free_segments(self, step_tokens: int) -> int:
        """Returns how many skipped segments a step may save. They are limited by its size, so that they do not prolong it."""
        if self._format is None:
            return 0
        return min(self._free_blocks, max(self._batch_blocks, step_tokens // self._block_tokens)) // self._segment_blocks

    def _plan_request(
        self, tracked: TrackedRequest, first_token: int, end_token: int, free_segments: int
    ) -> list[SegmentTransfer]:
        """Records that a step computes some tokens of a request. Returns the segments and the windows to save."""
        request = tracked.request
        if self._admission.remove(request.request_id):
            # The request starts, or starts again after a preemption.
            tracked.checkpoint_queue = None
            check_adapter_files(request)
            if not tracked.is_counted:
                tracked.is_counted = True
                self._counter.count_prompt(tracked, first_token)
            if self._weights.is_trained:
                # Further tokens come from another connector. `tracked.computed` omits the hashes within a block.
                omitted = self._block_tokens - self._hash_tokens
                tracked.is_stale |= first_token > max(tracked.computed + omitted, tracked.loaded)
        self._weights.record_prompt(request, is_stale=tracked.is_stale)
        if not self._may_save(tracked):
            self._idle_tokens[request.request_id] = inf if request.block_hashes and not self._is_producer else 0
            return []
        segment_tokens, turn = self._geometry.segment_tokens, tracked.turn
        # The checkpoint follows the segments in a turn.
        has_checkpoint = 0 < tracked.awaited_checkpoint * self._block_tokens <= end_token
        is_awaited = turn is not None and self._shared.compute(turn, end_token // segment_tokens + has_checkpoint)
        is_new = tracked.save_queue is None
        save_queue = tracked.save_queue = tracked.save_queue or SaveQueue(first_token // segment_tokens)
        if self._chooses_checkpoints and tracked.checkpoint_queue is None:
            tracked.checkpoint_queue = self._choose_checkpoints(tracked, first_token // self._block_tokens)
        if lookup := tracked.cached_lookup:
            # A request of a prefill engine may have only this step.
            for call in lookup.calls():
                self._wait_for(call.job, is_new)
            if lookup.is_finished():
                tracked.cached_lookup = None
                self._repair(tracked, save_queue, lookup)

        end = min(end_token // self._block_tokens, self._hashed(request))
        transfers = self._plan_saves(tracked, save_queue, end, free_segments)
        if is_awaited:
            transfers = [replace(transfer, is_awaited=True) for transfer in transfers]
        next_save = (save_queue.end + 1) * self._segment_blocks
        if tracked.checkpoint_queue:
            transfers += self._plan_windows(tracked, tracked.checkpoint_queue.take(end))
            next_save = min(next_save, tracked.checkpoint_queue.next_position)
        is_busy = save_queue.skipped or tracked.cached_lookup or is_awaited or not request.block_hashes
        self._idle_tokens[request.request_id] = 0 if is_busy else next_save * self._block_tokens
        return transfers

    def _choose_checkpoints(self, tracked: TrackedRequest, start: int) -> CheckpointQueue:
        """Returns the checkpoints of a request that computes the blocks from `start` on."""
        positions = [self._prompt_end(tracked.request), tracked.branch]
        for hint in tracked.hints:
            if hint.action in ("retain", "pin") and hint.token_end is not None:
                positions.append(hint.token_end // self._block_tokens)
        return CheckpointQueue(start, self._checkpoint_interval, positions)

    def take_output(self, output: KVConnectorOutput) -> None:
        """Processes the reports of workers: finished and failed loads, stored blocks, and skipped ones."""
        now, report = time.monotonic(), output.kv_connector_worker_meta
        is_empty = isinstance(report, WorkerReport) and report.is_empty_step
        if not is_empty and (finished := self._steps.finish(now)):
            step, seconds = finished
            if step.tokens >= STEP_TOKENS_MIN:
                self._cost.compute.record(step.tokens, step.pairs, seconds)
                self._counter.record_step(step, seconds)
        if isinstance(report, WorkerReport):
            self._take_report(report)
        if invalid := output.invalid_block_ids:
            # The load ends with the report of the last worker, possibly several steps later.
            for each in self._requests.values():
                each.has_failed |= each.load is not None and not invalid.isdisjoint(each.load.pages)
        failed = output.failed_recving or set()
        for name in output.finished_recving or ():
            # The load may be that of another connector.
            if (tracked := self._requests.get(name)) and (load := tracked.load):
                tracked.has_failed |= name in failed
                tracked.load = None
                if load.measured:
                    # A load is as slow as its slowest worker.
                    blocks, seconds = min(each.blocks for each in load.measured), max(each.seconds for each in load.measured)
                    self._cost.record_load(load.tier, blocks, seconds, load.compute_block_seconds, now)

    def _take_report(self, report: WorkerReport) -> None:
        self._free_blocks = report.free_blocks
        self._workers.update((worker.rank, worker) for worker in report.registrations)
        if self._format is None and len(self._workers) == self._worker_count:
            self._use_format([self._workers[rank] for rank in sorted(self._workers)])
        if self._stored_events:
            self._stored_events.record_stored(report.stored, self._weights.name)
        for measured in report.loads:
            if (tracked := self._requests.get(measured.request)) and tracked.load:
                tracked.load.measured.append(measured)
        for (name, end), first in report.skipped.items():
            tracked = self._requests.get(name)
            if tracked and tracked.save_queue:
                tracked.save_queue.put_back(first, end)
                self._idle_tokens.pop(name, None)
            else:
                self._count_skipped(end - first)

    def _use_format(self, workers: list[WorkerRegistration]) -> None:
        """Derives the format of the engine's segments from the registrations of all workers."""
        config, settings = self._config, self._settings
        self._format = SegmentFormat.of_workers(workers)
        blocks = self._segment_blocks = self._format.segment_blocks
        self._geometry = BlockGeometry(self._hash_tokens, self._block_tokens, blocks)
        self._batch_blocks = max(blocks, RETRIED_BYTES_MIN // max(worker.block_bytes for worker in workers))
        step_tokens = config.scheduler_config.max_num_batched_tokens
        self._shared = SharedPrefill(self._cost, step_tokens, settings.lookup_timeout_ms, blocks)
        if settings.enable_kv_events and config.kv_events_config is not None and config.kv_events_config.enable_kv_cache_events:
            self._stored_events = StoredBlockEvents(self._geometry, self._format.segment_parts, settings.locality)
        self._transfers = TransferBuilder(self._geometry, self._groups, self._weights)
        self._shared_loads = SharedLoads(self._geometry, has_checkpoints=self._groups.has_checkpoints)
        self._create_clients(self._format)
        # Ranks with equal data count once.
        block_bytes = round(sum(worker.block_bytes / worker.replicas for worker in workers))
        window_bytes = round(sum(worker.window_bytes / worker.replicas for worker in workers))
        self._checkpoint_interval = count_interval_blocks(window_bytes, block_bytes, blocks)
        self._token_bytes = round(block_bytes / self._block_tokens)
        self._stats.count(token_bytes=self._token_bytes)
        self._traits = workers[0].traits | {"tokens of a segment": str(self._geometry.segment_tokens)}
        self._register_layout(self._format)

    def _register_layout(self, segment_format: SegmentFormat) -> None:
        """Registers the layout of the current weights in the cluster."""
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
        """Creates the clients for the current weights: for all parts, and for the first one."""
        client_for = partial(segment_format.client_for, self._client, self._weights.name)
        self._segments, self._first_parts = (client_for(is_checkpoint=False, part=part) for part in (None, 0))
        if self._groups.has_checkpoints:
            self._checkpoints = client_for(is_checkpoint=True)

    def _use_new_weights(self) -> None:
        """Switches to the layouts of the current weights. Requests that have pages keep those of the former weights."""
        if self._format:
            self._used_blocks.demote([self._segments, self._checkpoints] if self._groups.has_checkpoints else [self._segments])
            self._create_clients(self._format)
            self._register_layout(self._format)
        self._recent_saves.clear()
        self._idle_tokens.clear()
        for tracked in self._requests.values():
            self._end_waits(tracked)
            tracked.is_stale, tracked.save_queue = True, None

    def reset(self) -> None:
        """Processes a reset of the engine's external caches."""
        self._weights.record_external_reset()
        if self._stored_events:
            self._stored_events.clear()

    def take_events(self) -> list[KVCacheEvent]:
        """Returns the KV events for routers."""
        return self._stored_events.take() if self._stored_events else []

    def forget(self, request: "Request") -> None:
        """Removes the state of a finished request, and executes its hints."""
        self._admission.remove(request.request_id)
        self._idle_tokens.pop(request.request_id, None)
        tracked = self._requests.get(request.request_id)
        if tracked is None:
            return
        self._end_waits(tracked)
        if self._format:
            self._shared_loads.remove(tracked)
        if request.num_computed_tokens:
            self._weights.record_prompt(request, is_stale=tracked.is_stale)
        if tracked.hints and self._format and not tracked.is_stale:
            # The last token is never computed.
            blocks = min((request.num_tokens - 1) // self._block_tokens, self._hashed(request))
            keys = self._transfers.segment_keys(tracked, 0, blocks // self._segment_blocks)
            self._finished_hints.execute(tracked.hints, self._segments, keys, self._geometry.segment_tokens)
            if self._groups.has_checkpoints:
                keys = self._transfers.checkpoint_keys(tracked, 0, blocks)
                sparse = SparseBlocks(self._first_parts, tracked.saved_checkpoint)
                self._finished_hints.execute(tracked.hints, self._checkpoints, keys, self._block_tokens, 1, sparse)
        for end, first in tracked.save_queue.skipped.items() if tracked.save_queue else ():
            self._count_skipped(end - first)
        del self._requests[request.request_id]

    def take_stats(self) -> HearthStats | None:
        """Returns the counters since the last call."""
        return self._stats.take()

    def close(self) -> None:
        """Closes the connections."""
        self._weights.close()
        self._finished_hints.close()
        self._reporter.close()
        self._client.close()

    def _end_waits(self, tracked: TrackedRequest) -> None:
        """Cancels the lookups and the claim of a request."""
        for lookup in filter(None, (tracked.lookup, tracked.cached_lookup)):
            for each in lookup.calls():
                each.cancel()
        if tracked.turn:
            self._shared.end(tracked.turn)
        tracked.lookup = tracked.cached_lookup = tracked.turn = tracked.awaited_load = None

    def _may_save(self, tracked: TrackedRequest) -> bool:
        is_current = not tracked.is_stale and has_adapter(tracked.request, tracked.adapter)
        return self._is_producer and self._format is not None and is_current

    def _plan_saves(self, tracked: TrackedRequest, save_queue: SaveQueue, end: int, free_segments: int) -> list[SegmentTransfer]:
        """Returns the segments of a request to save in a step after which the blocks up to `end` are computed.
        `free_segments` limits the skipped segments that are passed to the workers again.
        """
        computed = min(end // self._segment_blocks, save_queue.end + KEYS_MAX)
        transfers = []
        for first, last in save_queue.take(computed, min(free_segments, KEYS_MAX)):
            run = self._transfers.segments(tracked, self._pages_of(tracked.request.request_id), range(first, last))
            for transfer in self._without_released_pages(run):
                transfers += self._plan_run(tracked, transfer)
        return transfers

    def _without_released_pages(self, run: SegmentTransfer) -> list[SegmentTransfer]:
        """Returns the runs of segments whose pages the engine still has. A model with only windows releases early ones."""
        if run.has_all_pages():
            return [run]
        self._report_released_pages()
        complete = []
        for has_pages, group in groupby(range(len(run.keys)), lambda at: run.cut(at, at + 1).has_all_pages()):
            positions = list(group)
            if has_pages:
                complete.append(run.cut(positions[0], positions[-1] + 1))
            else:
                self._count_skipped(len(positions))
        return complete

    def _plan_run(self, tracked: TrackedRequest, run: SegmentTransfer) -> list[SegmentTransfer]:
        """Records that consecutive segments are saved. Returns a transfer for each retention among them."""
        first, transfers = run.depth, []
        for start, stop, retention in tracked.hints.retentions(first, first + len(run.keys), self._geometry.segment_tokens):
            transfers.append(replace(run.cut(start - first, stop - first), retention=retention))
        self._used_blocks.add(run.keys)
        if self._stored_events:
            parent = self._transfers.segment_keys(tracked, first - 1, first)[0] if first else None
            self._stored_events.expect_segments(tracked.request, first, run.keys, parent)
        return transfers

    def _repair(self, tracked: TrackedRequest, save_queue: SaveQueue, lookup: RequestLookup) -> None:
        """Queues what the engine has in its own cache and the store lacks."""
        if tracked.checkpoint_queue:
            for end in lookup.missing_checkpoints():
                tracked.checkpoint_queue.add(end)
        missing = lookup.missing_segments()
        if not missing:
            return
        first = missing[0][0]
        segment = self._transfers.segments(tracked, self._pages_of(tracked.request.request_id), range(first, first + 1))
        # A model with only windows has no pages behind them.
        if not segment.has_all_pages() or self._is_being_saved(segment.keys[0]):
            return
        self._record_save(segment.keys[0])
        for run in missing:
            save_queue.put_back(*run)

    def _is_being_saved(self, key: bytes) -> bool:
        return time.monotonic() < self._recent_saves.get(key, -inf) + RECENT_SAVE_SECONDS

    def _record_save(self, key: bytes) -> None:
        if len(self._recent_saves) >= RECENT_SAVES_MAX:
            self._recent_saves.clear()
        self._recent_saves[key] = time.monotonic()

    def _plan_windows(self, tracked: TrackedRequest, ends: list[int]) -> list[SegmentTransfer]:
        """Returns the checkpoints of a model without states at some positions, which descend."""
        transfers = []
        for end in ends:
            checkpoint = self._plan_checkpoint(tracked, {}, end)
            if checkpoint and not self._is_being_saved(checkpoint[0].keys[0]):
                self._record_save(checkpoint[0].keys[0])
                transfers += checkpoint
        if transfers:
            tracked.saved_checkpoint = transfers[0].keys
        return transfers

    def _plan_checkpoint(self, tracked: TrackedRequest, states: dict[int, int], end: int) -> list[SegmentTransfer]:
        """Returns the parts of the checkpoint after `end` blocks; none if the engine has released one of its pages."""
        checkpoint = self._transfers.checkpoint(tracked, self._pages_of(tracked.request.request_id), states, range(end))
        if not all(transfer.has_all_pages() for transfer in checkpoint):
            self._report_released_pages()
            return []
        self._used_blocks.add(checkpoint[0].keys)
        return checkpoint

    def _report_released_pages(self) -> None:
        if not self._has_reported_released_pages:
            self._has_reported_released_pages = True
            log.info("vLLM has released pages before they were saved to Hearth, so later prompts compute these tokens")

    def _plan_states(self, output: SchedulerOutput) -> list[SegmentTransfer]:
        """Returns the checkpoints of a model with states to save in a step: those after blocks whose last token it computes.
        The engine overwrites the other states.
        """
        transfers = []
        for name, offered in output.kv_connector_block_state.boundary_state_offloads.items():
            tracked = self._requests.get(name)
            # With drafts, the page has the state after a rejected token until the step has ended.
            if tracked is None or not self._may_save(tracked) or output.scheduled_spec_decode_tokens.get(name):
                continue
            states: dict[int, dict[int, int]] = {}
            for group, page, tokens in offered:
                end, is_within_block = divmod(tokens, self._block_tokens)
                if page and not is_within_block and tokens > tracked.loaded and end <= self._hashed(tracked.request):
                    states.setdefault(end, {})[group] = page
            for end, state_pages in states.items():
                if checkpoint := self._plan_checkpoint(tracked, state_pages, end):
                    tracked.saved_checkpoint = checkpoint[0].keys
                    transfers += checkpoint
        return transfers

    def _count_skipped(self, segments: int) -> None:
        """Counts segments that will not be saved."""
        self._stats.count(save_skipped_blocks=segments * self._segment_blocks * self._segments.parts)

    def _look_up(self, client: Client, keys: list[bytes], tracked: TrackedRequest, *, is_use: bool = True) -> ChainLookup:
        return ChainLookup(client.with_trace(tracked.traceparent), keys, self._settings.lookup_timeout_ms, is_use=is_use)

    def _tracked(self, request: "Request") -> TrackedRequest:
        name = request.request_id
        if name not in self._requests:
            trace = traceparent_of(name, request.trace_headers)
            self._requests[name] = TrackedRequest(request, Hints(hints_of(request)), adapter_of(request), trace)
        return self._requests[name]

    def _pages_of(self, request: str) -> list[LazyPageNumbers]:
        """Returns the pages of a request, by group of layers."""
        assert self.cache_manager is not None, "vLLM calls `bind_kv_cache_manager` before the first step"
        return list(map(LazyPageNumbers, self.cache_manager.get_blocks(request).blocks))

    def _hashed(self, request: "Request") -> int:
        """Returns the number of blocks whose keys are known."""
        return len(request.block_hashes) * self._hash_tokens // self._block_tokens


def _without_unneeded_start(load: SegmentTransfer) -> SegmentTransfer:
    """Removes the first segments of a load for which the request has no pages, because they are behind all its windows."""
    first = 0
    while first + 1 < len(load.keys) and not any(map(any, load.cut(first, first + 1).pages)):
        first += 1
    return load.cut(first, len(load.keys))
