"""Scheduler part of the connector: determines which blocks can be loaded, and plans all transfers."""

import time
from dataclasses import dataclass, replace
from itertools import chain
from math import lcm
from typing import TYPE_CHECKING

from vllm.config import VllmConfig
from vllm.distributed.kv_events import KVCacheEvent
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.outputs import KVConnectorOutput

from ... import BlockResults, Client, Job
from ...client import KEYS_MAX, key_batches
from ...engine.hints import FinishedHints, Hints
from ...engine.tiers import slowest_tier
from ...engine.traces import traceparent_of
from ..kv_events import BlockNamer, StoredBlockEvents
from ..layout import WorkerRegistration, adapter_of, adapter_salt, check_compatibility, new_salt
from ..lookup import RetryingLookup
from ..releases import PageTables, dropped_blocks, failed_loads, hash_tokens, hints_of, page_tokens, reads_no_store
from ..settings import Settings
from .load_cost import STEP_TOKENS_MIN, LoadCost, count_pairs
from .metrics import HearthStats
from .plan import BlockTransfer, StagingReport, TransferPlan, split_groups
from .save_queue import SaveQueue
from .shared_prefill import PrefillTurn, SharedPrefill
from .steps import EngineSteps, Step

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheBlocks
    from vllm.v1.request import Request


@dataclass
class RequestLookup:
    """The lookup of a request's blocks, starting with block `first`. Each layout has as many lookups as calls are
    needed.
    """

    first: int
    blocks: list[list[RetryingLookup]]
    """The lookups of each worker."""
    states: list[list[RetryingLookup]]
    """The lookups of the states after each block, for each worker and group of layers with a state."""
    began: float
    planned_steps: int
    """Number of steps of the engine before it; -1 once its duration is recorded."""
    chosen: int | None = None
    """The number of blocks to load, once it is known."""

    def end(self, dropped_blocks: int) -> int | None:
        """Returns the end of the blocks that all workers can load, without the last `dropped_blocks`; `None` until all
        lookups have finished.

        A request can only continue at a block with all states.
        """
        if any(lookup.results() is None for lookup in chain(*self.blocks, *self.states)):
            return None
        blocks = [[lookup.finished_results() for lookup in each] for each in self.blocks]
        return self.first + self.with_states(min(map(_prefix, blocks)) - dropped_blocks)

    def with_states(self, count: int) -> int:
        """Returns the largest number of blocks up to `count` after which all states are stored."""
        states = [list(chain(*(lookup.finished_results() for lookup in each))) for each in self.states]
        while count > 0 and not all(stored[count - 1] for stored in states):
            count -= 1
        return max(0, count)

    def tiers(self) -> list[str]:
        """Returns the tier of each block, once all lookups have finished."""
        return list(chain(*(lookup.finished_results().statuses for lookup in self.blocks[0])))


def _prefix(results: list[BlockResults]) -> int:
    """Returns the number of consecutive stored blocks, starting with the first one."""
    prefix = 0
    for result in results:
        prefix += result.prefix
        if result.prefix < len(result):
            break
    return prefix


@dataclass
class TrackedRequest:
    """The state of one request."""

    request: "Request"
    hints: Hints
    adapter: bytes
    """Id of its LoRA adapter."""
    traceparent: str
    lookup: RequestLookup | None = None
    computed: int = 0
    """Tokens in the engine's own cache at the last lookup."""
    loaded: int = 0
    """End of the tokens that were loaded."""
    loading: frozenset[int] = frozenset()
    """Pages that are being loaded."""
    has_failed: bool = False
    """Whether a load failed. The request is then computed, even if the store has its blocks."""
    turn: PrefillTurn | None = None
    """Its part in the computation of missing blocks."""
    save_queue: SaveQueue | None = None
    """The blocks to save, once the request runs."""


class Scheduler:
    """Plans the transfers of all workers. Only `loadable_tokens` waits, for a small part of a step."""

    def __init__(self, config: VllmConfig, cache: KVCacheConfig, settings: Settings) -> None:
        self._config = config
        self._settings = settings
        self._groups, self._state_groups = split_groups(cache)
        tokens = {group: page_tokens(cache, group) for group in self._groups + self._state_groups}
        self._block_tokens = lcm(*tokens.values())
        self._pages_per_block = {group: self._block_tokens // size for group, size in tokens.items()}
        self._dropped_blocks = dropped_blocks(config)
        self._hash_tokens = hash_tokens(cache) or self._block_tokens
        self._client = Client(settings.addr, tls_dir=settings.tls_dir)
        # The clients of each worker: for blocks, and for the states of each group.
        self._clients: list[list[Client]] = []
        self._requests: dict[str, TrackedRequest] = {}
        self._pages = PageTables()
        self._loads: list[BlockTransfer] = []
        self._stats = HearthStats()
        self._finished_hints = FinishedHints(settings.save_timeout_ms)
        self._cost = LoadCost(self._block_tokens)
        step_tokens = config.scheduler_config.max_num_batched_tokens
        self._shared = SharedPrefill(self._cost, step_tokens, settings.lookup_timeout_ms)
        self._steps = EngineSteps()
        # Prefix of all keys.
        self._salt = b""
        # Free staging memory of the workers at their last report, and the size of their copy batches, both in blocks.
        self._free_blocks, self._batch_blocks = 0, 1
        self._namer = BlockNamer(self._client, config.model_config.served_model_name, self._block_tokens)
        self._stored_events: StoredBlockEvents | None = None
        published = config.kv_events_config
        if settings.enable_kv_events and published is not None and published.enable_kv_cache_events:
            self._stored_events = StoredBlockEvents(self._block_tokens, settings.locality)

    def register(self, workers: list[WorkerRegistration]) -> None:
        """Registers the layouts of the workers."""
        self._clients = [list(map(self._client.with_layout, [worker.layout, *worker.states])) for worker in workers]
        self._namer.layouts = [worker.layout.id for worker in workers]
        self._batch_blocks = min(worker.batch_blocks for worker in workers)
        if self._stored_events:
            self._stored_events.workers = frozenset(self._namer.layouts)
        check_compatibility(self._client, "hearth.vllm", self._config, workers[0])

    def loadable_tokens(self, request: "Request", computed: int) -> int | None:
        """Returns the number of tokens that can be loaded after the computed ones; `None` while the lookup is running.
        """
        tracked = self._tracked(request)
        tracked.computed = computed
        if tracked.has_failed or reads_no_store(request) or computed % self._block_tokens:
            return 0
        first = computed // self._block_tokens
        # The last token is always computed, because the next token is predicted from it.
        last = min((request.num_tokens - 1) // self._block_tokens, self._hashed(request))
        if first >= last:
            return 0
        now = time.monotonic()
        lookup, is_new = tracked.lookup, False
        if lookup is None or first < lookup.first:
            if now < self._cost.lookups_from:
                return 0
            keys = self._keys(request, first, last)
            blocks = [self._lookups(client, keys, tracked) for client, *_ in self._clients]
            states = [self._lookups(client, keys, tracked) for _, *clients in self._clients for client in clients]
            lookup = tracked.lookup = RequestLookup(first, blocks, states, now, self._steps.count)
            is_new = True
        if lookup.chosen is None:
            for each in chain(*lookup.blocks, *lookup.states):
                self._wait_for(each.job, is_new)
            now = time.monotonic()
            if (end := lookup.end(self._dropped_blocks)) is None:
                return None
            if lookup.planned_steps == self._steps.count:
                # Otherwise the engine was busy, and has noticed the result late.
                self._cost.record_lookup(now - lookup.began, first, last, now)
            lookup.planned_steps = -1
            if not self._has_turn(tracked, end, last):
                return None
            # Load only as much as saves time.
            tiers = lookup.tiers()[: end - lookup.first]
            lookup.chosen = lookup.with_states(self._cost.worthwhile(lookup.first, tiers, time.monotonic()))
        return max(0, min(lookup.first + lookup.chosen, last) - first) * self._block_tokens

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
        """Plans to load `tokens` tokens after the computed ones, into pages that are now allocated."""
        if not tokens:
            return
        tracked = self._tracked(request)
        lookup, tracked.lookup = tracked.lookup, None
        assert lookup is not None, "vLLM loads only tokens that `loadable_tokens` has found"
        first, tracked.loaded = tracked.computed // self._block_tokens, tracked.computed + tokens
        pages, end = blocks.get_block_ids(), tracked.loaded // self._block_tokens
        transfers = [self._block_transfer(tracked, pages, first, end)]
        tracked.loading = frozenset(chain(*transfers[0].pages))
        for group in self._state_groups:
            page = pages[group][end * self._pages_per_block[group] - 1]
            transfers.append(self._state_transfer(tracked, group, page, end))
        tiers = lookup.tiers()[first - lookup.first : end - lookup.first]
        seconds = self._cost.compute.seconds(first * self._block_tokens, end * self._block_tokens)
        urgency = tracked.hints.urgency(request.priority)
        tier = slowest_tier(tiers)
        self._loads += [replace(transfer, tier=tier, compute_seconds=seconds, urgency=urgency) for transfer in transfers]
        # A restarted node has blocks without their names.
        self._namer.name_blocks(request, first, transfers[0].keys, self._parent(request, first))

    def plan(self, output: SchedulerOutput) -> TransferPlan:
        """Returns the transfers that start in this step."""
        loads, self._loads = self._loads, []
        self._pages.update(output.kv_connector_block_state)
        new, cached = output.scheduled_new_reqs, output.scheduled_cached_reqs
        computed = {request.req_id: request.num_computed_tokens for request in new}
        computed.update(zip(cached.req_ids, cached.num_computed_tokens, strict=True))
        saves = []
        spans = ((computed[name], computed[name] + tokens) for name, tokens in output.num_scheduled_tokens.items())
        pairs = sum(count_pairs(first, last) for first, last in spans)
        self._steps.add(Step(time.monotonic(), output.total_num_scheduled_tokens, pairs))
        # Skipped blocks are limited by the size of the step, so that they do not prolong a short one.
        step_blocks = output.total_num_scheduled_tokens // self._block_tokens
        free_blocks = min(self._free_blocks, max(self._batch_blocks, step_blocks))
        for name, tokens in output.num_scheduled_tokens.items():
            if tracked := self._requests.get(name):
                end = (computed[name] + tokens) // self._block_tokens
                is_awaited = tracked.turn is not None and self._shared.compute(tracked.turn, end)
                transfers = self._plan_saves(tracked, computed[name], tokens, free_blocks)
                transfers = [replace(transfer, is_awaited=is_awaited) for transfer in transfers]
                free_blocks = max(0, free_blocks - sum(len(transfer.keys) for transfer in transfers))
                saves += transfers
        if self._state_groups:
            saves += self._plan_state_saves(output)
        return TransferPlan(loads, saves)

    def take_output(self, output: KVConnectorOutput) -> None:
        """Processes the reports of workers: finished and failed loads, stored blocks, and skipped ones."""
        now = time.monotonic()
        if finished := self._steps.finish(now):
            step, seconds = finished
            if step.tokens >= STEP_TOKENS_MIN:
                self._cost.compute.record(step.tokens, step.pairs, seconds)
        if self._stored_events and output.kv_cache_events:
            self._stored_events.record_stored(output.kv_cache_events.get_all_events())
        if isinstance(report := output.kv_connector_worker_meta, StagingReport):
            self._free_blocks = report.free_blocks
            for load in report.loads:
                self._cost.record_load(load.tier, load.blocks, load.seconds, now)
            for (name, end), first in report.skipped.items():
                tracked = self._requests.get(name)
                if tracked and tracked.save_queue:
                    tracked.save_queue.put_back(first, end)
                else:
                    self._count_skipped(end - first)
        if invalid := output.invalid_block_ids:
            # The load ends with the report of the last worker, possibly several steps later.
            for tracked in self._requests.values():
                tracked.has_failed |= not tracked.loading.isdisjoint(invalid)
        failed = failed_loads(output)
        for name in output.finished_recving or ():
            if tracked := self._requests.get(name):
                tracked.has_failed |= name in failed
                tracked.loading = frozenset()

    def reset(self) -> None:
        """Stops the use of all blocks stored so far. The blocks of running requests are computed again and saved under
        new keys.
        """
        self._salt = new_salt(self._salt)
        for tracked in self._requests.values():
            tracked.lookup = tracked.save_queue = None
        if self._stored_events:
            self._stored_events.clear()

    def take_events(self) -> list[KVCacheEvent]:
        """Returns the KV events for routers."""
        return self._stored_events.take() if self._stored_events else []

    def forget(self, request: "Request") -> None:
        """Removes the state of a finished request, and executes its hints."""
        self._pages.forget(request.request_id)
        tracked = self._requests.get(request.request_id)
        if tracked is None:
            return
        if tracked.lookup:
            for lookup in chain(*tracked.lookup.blocks, *tracked.lookup.states):
                lookup.cancel()
        if tracked.turn:
            self._shared.end(tracked.turn)
        if tracked.hints:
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
        self._finished_hints.close()
        self._client.close()

    def _plan_saves(
        self, tracked: TrackedRequest, computed: int, tokens: int, free_blocks: int
    ) -> list[BlockTransfer]:
        """Returns the blocks of a request to save in a step that computes `tokens` tokens after the `computed` ones.
        `free_blocks` limits the skipped blocks that are passed to the workers again.
        """
        if tracked.save_queue is None:
            tracked.save_queue = SaveQueue(computed // self._block_tokens)
        save_queue = tracked.save_queue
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
            else:
                # Groups with a sliding window have released the pages behind it.
                self._count_skipped(end - first)
        return transfers

    def _plan_state_saves(self, output: SchedulerOutput) -> list[BlockTransfer]:
        """Returns the states to save in a step: those after blocks whose last token it computes. The engine overwrites
        the other states.
        """
        transfers = []
        for name, states in output.kv_connector_block_state.boundary_state_offloads.items():
            tracked = self._requests.get(name)
            # With drafts, the page has the state after a rejected token until the step has ended.
            if tracked is None or output.scheduled_spec_decode_tokens.get(name):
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
        salt = adapter_salt(self._salt, self._tracked(request).adapter)
        return [salt + request.block_hashes[(block + 1) * per_block - 1] for block in range(first, last)]

    def _parent(self, request: "Request", first: int) -> bytes | None:
        """Returns the key of the previous block."""
        return self._keys(request, first - 1, first)[0] if first else None

    def _block_transfer(
        self, tracked: TrackedRequest, pages: tuple[list[int], ...], first: int, last: int
    ) -> BlockTransfer:
        """Returns a transfer of the blocks from `first` to `last`, with their pages."""
        per_block = self._pages_per_block
        own_pages = [pages[group][first * per_block[group] : last * per_block[group]] for group in self._groups]
        request = tracked.request
        keys = self._keys(request, first, last)
        return BlockTransfer(request.request_id, keys, own_pages, first, traceparent=tracked.traceparent)

    def _state_transfer(self, tracked: TrackedRequest, group: int, page: int, end: int) -> BlockTransfer:
        """Returns a transfer of the state of a group after the first `end` blocks."""
        request, layout = tracked.request, 1 + self._state_groups.index(group)
        key = self._keys(request, end - 1, end)
        ((*_, retention),) = tracked.hints.retentions(end - 1, end, self._block_tokens)
        return BlockTransfer(request.request_id, key, [[page]], end - 1, retention, layout, traceparent=tracked.traceparent)
