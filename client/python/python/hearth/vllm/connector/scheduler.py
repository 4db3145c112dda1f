"""Scheduler part of the connector: determines which blocks can be loaded, and plans all transfers."""

import time
from dataclasses import replace
from itertools import chain
from math import inf, lcm
from typing import TYPE_CHECKING

from vllm.config import VllmConfig
from vllm.distributed.kv_events import KVCacheEvent
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.outputs import KVConnectorOutput

from ... import Client, Job
from ...client import KEYS_MAX, key_batches
from ...engine.hints import FinishedHints, Hints
from ...engine.tiers import slowest_tier
from ...engine.traces import traceparent_of
from ...engine.weight_versions import UsedBlocks
from ..adapters import adapter_of, check_adapter_files, has_adapter
from ..kv_events import BlockNamer, StoredBlockEvents
from ..layout import WorkerRegistration, check_compatibility, with_weights
from ..lookup import RetryingLookup
from ..releases import PageTables, dropped_blocks, failed_loads, hash_tokens, hints_of, page_tokens, reads_no_store
from ..settings import Settings
from ..weight_changes import EngineWeights
from .metrics import HearthStats
from .plan import BlockTransfer, TransferPlan, WorkerReport, split_groups
from .scheduling.admission import LoadAdmission
from .scheduling.load_cost import STEP_TOKENS_MIN, LoadCost, count_pairs
from .scheduling.request_state import RequestLoad, RequestLookup, TrackedRequest
from .scheduling.save_queue import SaveQueue
from .scheduling.shared_prefill import SharedPrefill
from .scheduling.steps import STEPS_MAX, EngineSteps, Step

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheBlocks
    from vllm.v1.request import Request

REPAIR_SECONDS = 1
"""Time for which a save from the engine's own cache is not repeated by other requests with the same prefix."""
REPAIRS_MAX = 1_024
"""Limit of such saves that are remembered."""


class Scheduler:
    """Plans the transfers of all workers. It waits only for lookups and claims, for a small part of a step."""

    def __init__(self, config: VllmConfig, cache: KVCacheConfig, settings: Settings) -> None:
        self._config = config
        self._settings = settings
        self._is_producer = config.kv_transfer_config.is_kv_producer
        self._groups, self._state_groups = split_groups(cache)
        tokens = {group: page_tokens(config, cache, group) for group in self._groups + self._state_groups}
        self._block_tokens = lcm(*tokens.values())
        self._pages_per_block = {group: self._block_tokens // size for group, size in tokens.items()}
        self._dropped_blocks = dropped_blocks(config)
        self._hash_tokens = hash_tokens(cache) or self._block_tokens
        self._client = Client(settings.addr, tls_dir=settings.tls_dir)
        parallel = config.parallel_config
        self._worker_count = (
            parallel.pipeline_parallel_size * parallel.prefill_context_parallel_size * parallel.tensor_parallel_size
        )
        self._workers: dict[tuple[int, ...], WorkerRegistration] = {}
        # The clients of each worker: for blocks, and for the states of each group. Empty until all have registered.
        self._clients: list[list[Client]] = []
        self._planned_steps = 0
        self._requests: dict[str, TrackedRequest] = {}
        self._pages = PageTables()
        self._loads: list[BlockTransfer] = []
        self._admission = LoadAdmission(config, cache)
        self._stats = HearthStats()
        self._finished_hints = FinishedHints(settings.save_timeout_ms)
        self._cost = LoadCost(self._block_tokens)
        step_tokens = config.scheduler_config.max_num_batched_tokens
        self._shared = SharedPrefill(self._cost, step_tokens, settings.lookup_timeout_ms)
        self._steps = EngineSteps()
        # Free staging memory of the workers at their last report, and the size of their copy batches, both in blocks.
        self._free_blocks, self._batch_blocks = 0, 1
        # When a save from the engine's own cache began, by its first key.
        self._repairs: dict[bytes, float] = {}
        self._namer = BlockNamer(self._client, config.model_config.served_model_name, self._block_tokens)
        self._stored_events: StoredBlockEvents | None = None
        published = config.kv_events_config
        if settings.enable_kv_events and published is not None and published.enable_kv_cache_events:
            self._stored_events = StoredBlockEvents(self._block_tokens, settings.locality)
        self._used_blocks = UsedBlocks()
        self._weights = EngineWeights(config, settings, self._use_new_weights)

    def loadable_tokens(self, request: "Request", computed: int, *, may_load: bool = True) -> int | None:
        """Returns the number of tokens that can be loaded after the `computed` ones in the engine's own cache; `None` if the
        request has to wait for the answer. vLLM calls this in every step until the request has pages.
        """
        tokens = self._stored_tokens(request, computed, may_load)
        if tokens is None or self._admission.must_wait(request.request_id, request.num_tokens, is_load=tokens > 0):
            return None
        return tokens

    def _stored_tokens(self, request: "Request", computed: int, may_load: bool) -> int | None:
        tracked = self._tracked(request)
        tracked.computed, tracked.loaded = computed, 0
        if not has_adapter(request, tracked.adapter):
            self._end_waits(tracked)
            tracked.adapter, tracked.save_queue = adapter_of(request), None
        # With hashes of less than a block, `computed` omits the last tokens that the engine has cached.
        is_cached = computed > 0 or self._hash_tokens < self._block_tokens
        tracked.is_stale = self._weights.is_stale(request, is_cached=is_cached)
        if not may_load or tracked.is_stale or tracked.has_failed or reads_no_store(request):
            return 0
        if not self._clients:
            # The workers register after the first step, which is empty if all requests wait here.
            return None if self._planned_steps < STEPS_MAX else 0
        first = computed // self._block_tokens
        if first and self._is_producer and tracked.cached_lookup is None and tracked.save_queue is None:
            self._look_up_cached_blocks(tracked, first)
        # The last token is always computed, because the next token is predicted from it.
        last = min((request.num_tokens - 1) // self._block_tokens, self._hashed(request))
        if first >= last or computed % self._block_tokens:
            return 0
        end = self._choose_end(tracked, first, last)
        if end is None or end <= first:
            return None if end is None else 0
        if not self._admission.has_capacity(request.num_tokens):
            now = time.monotonic()
            tracked.deferred_at = tracked.deferred_at or now
            # Smaller requests may overtake this one for ever.
            return None if now < tracked.deferred_at + self._settings.load_timeout_ms / 1_000 else 0
        return (min(end, last) - first) * self._block_tokens

    def _look_up_cached_blocks(self, tracked: TrackedRequest, end: int) -> None:
        """Starts the lookup of the first `end` blocks, which the engine has in its own cache. The store may have lost them,
        and no later block can be loaded without them. The workers take turns, because each has the same keys.
        """
        client, *_ = self._clients[hash(tracked.request.request_id) % len(self._clients)]
        tracked.cached_lookup = RequestLookup(0, [self._lookups(client, self._keys(tracked.request, 0, end), tracked)])

    def _choose_end(self, tracked: TrackedRequest, first: int, last: int) -> int | None:
        """Returns the end of the blocks to load, of those from `first` to `last`; `None` until it is known."""
        lookup, is_new = tracked.lookup, False
        if lookup is None or first < lookup.first:
            now, keys = time.monotonic(), self._keys(tracked.request, first, last)
            blocks = [self._lookups(client, keys, tracked) for client, *_ in self._clients]
            states = [self._lookups(client, keys, tracked) for _, *clients in self._clients for client in clients]
            lookup = tracked.lookup = RequestLookup(first, blocks, states, now, self._steps.count)
            is_new = True
        if lookup.chosen is None:
            for each in lookup.calls():
                self._wait_for(each.job, is_new)
            now = time.monotonic()
            if not lookup.is_finished():
                seconds = now - lookup.began + self._steps.shortest_seconds
                return first if self._cost.is_lookup_late(seconds, first, last, now) else None
            if lookup.planned_steps == self._steps.count:
                # Otherwise the engine was busy, and has noticed the result late.
                self._cost.record_lookup(now - lookup.began, first, last, now)
            lookup.planned_steps = -1
            ends = lookup.ends(self._dropped_blocks)
            if self._is_producer and not self._has_turn(tracked, lookup.first + len(ends), last):
                return None
            # Load only as much as saves time.
            lookup.chosen = self._cost.worthwhile(lookup.first, lookup.statuses()[: len(ends)], ends, time.monotonic())
        return lookup.first + lookup.chosen

    def _has_turn(self, tracked: TrackedRequest, end: int, last: int) -> bool:
        """Returns whether a request may start, of which the blocks from `end` to `last` are missing: either they are
        its own to compute, or other engines do not store them fast enough.
        """
        is_new = tracked.turn is None
        if tracked.turn is None:
            request = tracked.request
            keys = self._keys(request, end, last)
            tracked.turn = self._shared.begin(self._clients[0][0], request.request_id, keys, end, time.monotonic())
        turn = tracked.turn
        if turn.job:
            self._wait_for(turn.job, is_new)
        now = time.monotonic()
        if not self._shared.may_start(turn, now):
            return False
        if end + self._dropped_blocks < turn.first + turn.stored and now < turn.load_by:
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
        tracked, pages = self._tracked(request), blocks.get_block_ids()
        self._admission.add(request.request_id, request.num_tokens, pages)
        self._weights.record_prompt(request, is_stale=tracked.is_stale)
        if not tokens:
            return
        lookup, tracked.lookup = tracked.lookup, None
        assert lookup is not None, "vLLM loads only tokens that `loadable_tokens` has found"
        first, tracked.loaded = tracked.computed // self._block_tokens, tracked.computed + tokens
        end = tracked.loaded // self._block_tokens
        transfers = [self._block_transfer(tracked, pages, first, end)]
        for group in self._state_groups:
            page = pages[group][end * self._pages_per_block[group] - 1]
            transfers.append(self._state_transfer(tracked, group, page, end))
        tier = slowest_tier(lookup.statuses()[first - lookup.first : end - lookup.first])
        seconds = self._cost.compute.seconds(first * self._block_tokens, end * self._block_tokens)
        tracked.load = RequestLoad(frozenset(chain(*transfers[0].pages)), tier, seconds and seconds / (end - first))
        urgency = tracked.hints.urgency(request.priority)
        self._loads += [replace(transfer, compute_seconds=seconds, urgency=urgency) for transfer in transfers]
        self._used_blocks.add(transfers[0].keys)
        # A restarted node has blocks without their names.
        self._namer.name_blocks(request, first, transfers[0].keys, self._parent(request, first))

    def plan(self, output: SchedulerOutput) -> TransferPlan:
        """Returns the transfers that start in this step."""
        loads, self._loads = self._loads, []
        self._planned_steps += 1
        self._pages.update(output.kv_connector_block_state)
        new, cached = output.scheduled_new_reqs, output.scheduled_cached_reqs
        computed = {request.req_id: request.num_computed_tokens for request in new}
        computed.update(zip(cached.req_ids, cached.num_computed_tokens, strict=True))
        saves = []
        spans = ((computed[name], computed[name] + tokens) for name, tokens in output.num_scheduled_tokens.items())
        pairs = sum(count_pairs(first, last) for first, last in spans)
        # Skipped blocks are limited by the size of the step, so that they do not prolong a short one.
        step_blocks = output.total_num_scheduled_tokens // self._block_tokens
        free_blocks = min(self._free_blocks, max(self._batch_blocks, step_blocks))
        for name, tokens in output.num_scheduled_tokens.items():
            has_started = self._admission.remove(name)
            if (tracked := self._requests.get(name)) is None:
                continue
            if has_started:
                check_adapter_files(tracked.request)
            if has_started and self._weights.is_trained:
                # Further tokens come from another connector. `tracked.computed` omits the hashes within a block.
                omitted = self._block_tokens - self._hash_tokens
                tracked.is_stale |= computed[name] > max(tracked.computed + omitted, tracked.loaded)
            self._weights.record_prompt(tracked.request, is_stale=tracked.is_stale)
            if self._may_save(tracked):
                end = (computed[name] + tokens) // self._block_tokens
                is_awaited = tracked.turn is not None and self._shared.compute(tracked.turn, end)
                transfers = self._plan_saves(tracked, computed[name], tokens, free_blocks)
                transfers = [replace(transfer, is_awaited=is_awaited) for transfer in transfers]
                free_blocks = max(0, free_blocks - sum(len(transfer.keys) for transfer in transfers))
                saves += transfers
        if self._state_groups:
            saves += self._plan_state_saves(output)
        self._steps.add(Step(time.monotonic(), output.total_num_scheduled_tokens, pairs))
        return TransferPlan(loads, saves, needs_registrations=not self._clients, is_empty=not output.total_num_scheduled_tokens)

    def take_output(self, output: KVConnectorOutput) -> None:
        """Processes the reports of workers: finished and failed loads, stored blocks, and skipped ones."""
        now, report = time.monotonic(), output.kv_connector_worker_meta
        is_empty = isinstance(report, WorkerReport) and report.is_empty_step
        if not is_empty and (finished := self._steps.finish(now)):
            step, seconds = finished
            if step.tokens >= STEP_TOKENS_MIN:
                self._cost.compute.record(step.tokens, step.pairs, seconds)
        if isinstance(report, WorkerReport):
            self._take_report(report)
        if invalid := output.invalid_block_ids:
            # The load ends with the report of the last worker, possibly several steps later.
            for each in self._requests.values():
                each.has_failed |= each.load is not None and not each.load.pages.isdisjoint(invalid)
        failed = failed_loads(output)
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
        if not self._clients and len(self._workers) == self._worker_count:
            self._create_clients()
            # Workers with the same layout store their blocks once.
            block_bytes = {worker.layout.id: worker.block_bytes for worker in self._workers.values()}
            self._stats.count(token_bytes=sum(block_bytes.values()) // self._block_tokens)
            self._batch_blocks = min(worker.batch_blocks for worker in self._workers.values())
            traits = self._workers[min(self._workers)].traits | self._weights.traits()
            check_compatibility(self._client, "hearth.vllm", self._config, traits)
        if self._stored_events:
            self._stored_events.record_stored(report.stored)
        for measured in report.loads:
            if (tracked := self._requests.get(measured.request)) and tracked.load:
                tracked.load.measured.append(measured)
        for (name, end), first in report.skipped.items():
            tracked = self._requests.get(name)
            if tracked and tracked.save_queue:
                tracked.save_queue.put_back(first, end)
            else:
                self._count_skipped(end - first)

    def _create_clients(self) -> None:
        """Creates the clients for the layouts of the workers with the current weights."""
        workers = [self._workers[rank] for rank in sorted(self._workers)]
        self._clients = [
            [self._client.with_layout(with_weights(layout, self._weights.name)) for layout in (worker.layout, *worker.states)]
            for worker in workers
        ]
        self._namer.layouts = [client.layout.id for client, *_ in self._clients]
        if self._stored_events:
            self._stored_events.workers = frozenset(self._namer.layouts)

    def _use_new_weights(self) -> None:
        """Switches to the layouts of the current weights. Requests that have pages keep those of the former weights."""
        if self._clients:
            self._used_blocks.demote(list(chain(*self._clients)))
            self._create_clients()
        self._repairs.clear()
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
        self._pages.forget(request.request_id)
        self._admission.remove(request.request_id)
        tracked = self._requests.get(request.request_id)
        if tracked is None:
            return
        self._end_waits(tracked)
        if request.num_computed_tokens:
            self._weights.record_prompt(request, is_stale=tracked.is_stale)
        if tracked.hints and self._clients and not tracked.is_stale:
            # The last token is never computed.
            blocks = min((request.num_tokens - 1) // self._block_tokens, self._hashed(request))
            keys = self._keys(request, 0, blocks)
            self._finished_hints.execute(tracked.hints, list(chain(*self._clients)), keys, self._block_tokens)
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
        self._client.close()

    def _end_waits(self, tracked: TrackedRequest) -> None:
        """Cancels the lookups and the claim of a request."""
        for lookup in filter(None, (tracked.lookup, tracked.cached_lookup)):
            for each in lookup.calls():
                each.cancel()
        if tracked.turn:
            self._shared.end(tracked.turn)
        tracked.lookup = tracked.cached_lookup = tracked.turn = None

    def _may_save(self, tracked: TrackedRequest) -> bool:
        is_current = not tracked.is_stale and has_adapter(tracked.request, tracked.adapter)
        return self._is_producer and bool(self._clients) and is_current

    def _plan_saves(
        self, tracked: TrackedRequest, computed: int, tokens: int, free_blocks: int
    ) -> list[BlockTransfer]:
        """Returns the blocks of a request to save in a step that computes `tokens` tokens after the `computed` ones.
        `free_blocks` limits the skipped blocks that are passed to the workers again.
        """
        is_new = tracked.save_queue is None
        save_queue = tracked.save_queue = tracked.save_queue or SaveQueue(computed // self._block_tokens)
        if lookup := tracked.cached_lookup:
            # A request of a prefill engine may have only this step.
            for each in lookup.calls():
                self._wait_for(each.job, is_new)
            if lookup.is_finished():
                tracked.cached_lookup = None
                self._repair(tracked, save_queue, lookup.missing_runs())
        last = min((computed + tokens) // self._block_tokens, self._hashed(tracked.request), save_queue.end + KEYS_MAX)
        if last <= save_queue.end and not save_queue.skipped:
            return []
        transfers = []
        for first, end in save_queue.take(last, min(free_blocks, KEYS_MAX)):
            transfer = self._block_transfer(tracked, self._pages.of(tracked.request.request_id), first, end)
            if all(chain(*transfer.pages)):
                for start, stop, retention in tracked.hints.retentions(first, end, self._block_tokens):
                    transfers.append(replace(transfer.part(start - first, stop - first), retention=retention))
                self._name_blocks(tracked.request, transfer)
                self._used_blocks.add(transfer.keys)
            else:
                # Groups with a sliding window have released the pages behind it.
                self._count_skipped(end - first)
        return transfers

    def _repair(self, tracked: TrackedRequest, save_queue: SaveQueue, missing: list[tuple[int, int]]) -> None:
        """Queues the runs of blocks that the engine has in its own cache and the store lacks."""
        if not missing:
            return
        first, now = missing[0][0], time.monotonic()
        block = self._block_transfer(tracked, self._pages.of(tracked.request.request_id), first, first + 1)
        is_running = now < self._repairs.get(block.keys[0], -inf) + REPAIR_SECONDS
        # A group with a sliding window has no pages behind it.
        if is_running or not all(chain(*block.pages)):
            return
        if len(self._repairs) >= REPAIRS_MAX:
            self._repairs.clear()
        self._repairs[block.keys[0]] = now
        for run in missing:
            save_queue.put_back(*run)

    def _plan_state_saves(self, output: SchedulerOutput) -> list[BlockTransfer]:
        """Returns the states to save in a step: those after blocks whose last token it computes. The engine overwrites
        the other states.
        """
        transfers = []
        for name, states in output.kv_connector_block_state.boundary_state_offloads.items():
            tracked = self._requests.get(name)
            # With drafts, the page has the state after a rejected token until the step has ended.
            if tracked is None or not self._may_save(tracked) or output.scheduled_spec_decode_tokens.get(name):
                continue
            for group, page, tokens in states:
                end, is_within_block = divmod(tokens, self._block_tokens)
                if page and not is_within_block and tokens > tracked.loaded and end <= self._hashed(tracked.request):
                    transfers.append(self._state_transfer(tracked, group, page, end))
        return transfers

    def _count_skipped(self, blocks: int) -> None:
        """Counts blocks that will not be saved."""
        self._stats.count(save_skipped_blocks=blocks * len(self._clients))

    def _name_blocks(self, request: "Request", transfer: BlockTransfer) -> None:
        """Publishes the names of blocks that are about to be stored."""
        parent = self._parent(request, transfer.depth)
        self._namer.name_blocks(request, transfer.depth, transfer.keys, parent)
        if self._stored_events:
            self._stored_events.expect_blocks(request, transfer.depth, transfer.keys, parent)

    def _lookups(self, client: Client, keys: list[bytes], tracked: TrackedRequest) -> list[RetryingLookup]:
        client, timeout_ms = client.with_trace(tracked.traceparent), self._settings.lookup_timeout_ms
        return [RetryingLookup(client, keys[part], timeout_ms) for part in key_batches(len(keys))]

    def _tracked(self, request: "Request") -> TrackedRequest:
        name = request.request_id
        if name not in self._requests:
            trace = traceparent_of(name, request.trace_headers)
            self._requests[name] = TrackedRequest(request, Hints(hints_of(request)), adapter_of(request), trace)
        return self._requests[name]

    def _hashed(self, request: "Request") -> int:
        """Returns the number of blocks whose keys are known."""
        return len(request.block_hashes) * self._hash_tokens // self._block_tokens

    def _keys(self, request: "Request", first: int, last: int) -> list[bytes]:
        """Returns the keys of blocks. A hash covers all tokens up to its end, so the last one within a block is the
        block's key.
        """
        per_block = self._block_tokens // self._hash_tokens
        adapter = self._tracked(request).adapter
        return [adapter + request.block_hashes[(block + 1) * per_block - 1] for block in range(first, last)]

    def _parent(self, request: "Request", first: int) -> bytes | None:
        """Returns the key of the previous block."""
        return self._keys(request, first - 1, first)[0] if first else None

    def _block_transfer(
        self, tracked: TrackedRequest, pages: tuple[list[int], ...], first: int, last: int
    ) -> BlockTransfer:
        """Returns a transfer of the blocks from `first` to `last`, with their pages."""
        per_block = self._pages_per_block
        own_pages = [pages[group][first * per_block[group] : last * per_block[group]] for group in self._groups]
        request, weights = tracked.request, self._weights.name
        keys = self._keys(request, first, last)
        return BlockTransfer(request.request_id, keys, own_pages, first, weights=weights, traceparent=tracked.traceparent)

    def _state_transfer(self, tracked: TrackedRequest, group: int, page: int, end: int) -> BlockTransfer:
        """Returns a transfer of the state of a group after the first `end` blocks."""
        request, layout = tracked.request, 1 + self._state_groups.index(group)
        key = self._keys(request, end - 1, end)
        ((*_, retention),) = tracked.hints.retentions(end - 1, end, self._block_tokens)
        weights, trace = self._weights.name, tracked.traceparent
        return BlockTransfer(request.request_id, key, [[page]], end - 1, retention, layout, weights, traceparent=trace)
