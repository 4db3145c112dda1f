"""Transfers between vLLM's host cache and Hearth, on behalf of `HearthTier`."""

import time
from collections import Counter
from collections.abc import Container, Iterator, Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
from vllm.config import get_current_vllm_config_or_none
from vllm.v1.kv_offload.base import (
    LookupResult,
    OffloadingSpec,
    OffloadKey,
    ReqContext,
    get_offload_group_idx,
    make_offload_key,
)
from vllm.v1.kv_offload.tiering.base import JobResult, TransferJob
from vllm.v1.request import Request

from ... import CompletionQueue, Job
from ...client import BLOCK_BYTES_MAX, AdapterClient, LookupChain, key_batches
from ...engine.hints import FinishedHints, Hints
from ...engine.identity.epochs import EpochWatcher
from ...engine.identity.identity import LayoutDescription
from ...engine.identity.origin import BlockOrigin, with_origin
from ...engine.interface import Guard, UnsupportedError
from ...engine.jobs.cutoff import SAVE_GRACE_SECONDS, TransferCutoff
from ...engine.jobs.lookup import RetryingLookup
from ...engine.reports.causes import CauseEnds, LostSaves
from ...engine.reports.layouts import EngineLayout, KeySeries
from ...engine.traces import FailedLoads, traceparent_of
from ...errors import ConfigError
from ..control_calls import ControlCalls
from ..internals.requests import claim_chunks, has_remote_prefill, hints_of, must_skip_store
from ..layout import start_reports, tier_registration, with_hashing
from ..names import engine_id_of, served_names
from ..requests.adapters import adapter_of, has_adapter, was_adapter_replaced
from ..requests.media import ALL_TOKENS, record_media, shared_tokens, with_media_cause
from ..requests.nan_reports import IsAffected, NanReports
from ..requests.step_outputs import observe_step_outputs
from ..settings import Settings
from ..weights.changes import EngineWeights
from .offloading import current_request, has_other_stores


@dataclass
class TierRequest:
    """A request in progress. vLLM's `ReqContext` has only its name."""

    request: Request
    hints: Hints
    adapter: bytes
    """Id of its LoRA adapter."""
    is_stale: bool
    """Whether its chunks may depend on earlier weights."""
    hits: Any
    """vLLM's `PrefillStats`, which it fills when the request starts, and then detaches from it."""
    loaded_tokens: Counter[int] = field(default_factory=Counter)
    """Tokens that each group has loaded from Hearth. The groups cover the same tokens."""
    failed_keys: set[OffloadKey] = field(default_factory=set)
    """The chunks whose lookup or load has failed."""
    was_refused: bool = False
    """Whether a lookup was refused because its weights or its adapter were not current."""


@dataclass
class TierTransfer:
    """A vLLM job, which consists of one or more client jobs."""

    job: TransferJob
    keys: list[OffloadKey]
    results: dict[OffloadKey, bool] = field(default_factory=dict)
    """Whether each chunk was transferred, for the client jobs that have finished."""


class TransferPart(NamedTuple):
    """The chunks in a transfer that one client job handles."""

    transfer: TierTransfer
    keys: list[OffloadKey]


class RequestedKeys(NamedTuple):
    """One request's chunks whose lookup starts when the step ends."""

    context: ReqContext
    keys: list[OffloadKey]


class RunningLookup(NamedTuple):
    """A lookup for some of one request's chunks."""

    request: str
    keys: list[OffloadKey]
    lookup: RetryingLookup


class ChunkStore:
    """Stores chunks from vLLM's host cache, and loads them back.

    vLLM calls the tier from its scheduler, so no method waits: calls submit jobs, and later calls process the completed ones.
    Every job finishes by its deadline, and owns its chunks in host memory until then.
    """

    def __init__(
        self,
        offloading_spec: OffloadingSpec,
        chunks: memoryview,
        settings: Settings,
        guard: Guard,
        control_calls: ControlCalls,
    ) -> None:
        """Creates the store over `chunks`, vLLM's host memory. *Shape*: (chunks, bytes per chunk). `guard` receives patch
        errors.
        """
        self._settings = settings
        self._control_calls = control_calls
        self._chunks = np.asarray(chunks)
        self._chunk_bytes = self._chunks.strides[0]
        if self._chunk_bytes > BLOCK_BYTES_MAX:
            raise UnsupportedError(
                f"a chunk of the OffloadingConnector has {self._chunk_bytes} bytes for all workers, but the "
                f"limit of a block is {BLOCK_BYTES_MAX}",
                'reduce "block_size" in kv_connector_extra_config',
            )
        # Only Hearth's `OffloadingConnector` provides the engine's configuration while it creates its tiers.
        config = get_current_vllm_config_or_none()
        if config is None:
            raise ConfigError(
                'HearthTier cannot identify the weights of the engine; set "kv_connector_module_path": "hearth.vllm" '
                'next to "kv_connector": "OffloadingConnector"'
            )

        registration = tier_registration(offloading_spec, config, self._settings, self._chunk_bytes)
        self._config = config
        self._has_other_stores = has_other_stores(config, offloading_spec.extra_config)
        self._layout = registration.layout
        self._traits = registration.traits
        self._requests: dict[str, TierRequest] = {}
        # The number of the engine's resets when the requests in progress last ran.
        self._resets = 0

        cache = offloading_spec.config.cache
        groups = offloading_spec.config.groups
        self._tokens_per_hash = cache.tokens_per_hash
        # Tokens per chunk, for each group.
        self._chunk_tokens = {group.group_id: group.tokens_per_block * cache.blocks_per_chunk for group in groups}
        self._block_tokens = max(group.tokens_per_block for group in groups)

        self._queue = CompletionQueue()
        self._lookups: list[RunningLookup] = []
        self._transfers: dict[Job, TransferPart] = {}
        self._failed_loads = FailedLoads()
        self._finished_jobs: list[JobResult] = []
        # The lookup results of each request; `None` while a lookup is running.
        self._lookup_results: dict[str, dict[OffloadKey, bool | None]] = {}
        self._requested_keys: dict[str, RequestedKeys] = {}
        model = served_names(config)[0]
        rank = offloading_spec.config.parallel.data_parallel_index
        # After an error, the engine is unchanged.
        with ExitStack() as parts:
            self._client = parts.enter_context(AdapterClient(self._settings.addr, tls_dir=self._settings.tls_dir))
            weights = EngineWeights(config, self._settings, guard, self._make_requests_stale, has_host_cache=True)
            self._weights = parts.enter_context(closing(weights))
            self._identity = self._weights.identity
            self._client.report_bandwidth(model, engine_id_of(config), rank)
            self._reporter = parts.enter_context(closing(start_reports(self._client, config, settings)))
            host_tokens = len(self._chunks) // len(groups) * min(self._chunk_tokens.values())
            self._reporter.cache_tokens = max(self._reporter.cache_tokens, host_tokens)
            hints = FinishedHints(self._settings.save_timeout_ms, self._reporter.set_problem)
            self._finished_hints = parts.enter_context(closing(hints))
            # vLLM passes a chunk to its tiers only after the output of its step, so no save has to be held.
            self._nan_reports = NanReports(self._identity, self._reporter, self._reject_requests)
            parts.callback(observe_step_outputs(self._nan_reports.check, guard).remove)
            self._identity.attach(EpochWatcher(self._client), self._use_origin)
            self._identity.report_to(self._reporter, self._describe_layout)
            self._parts = parts.pop_all()
        self._lost_saves = LostSaves(self._reporter.set_problem)

    def add_request(self, req_context: ReqContext) -> None:
        """Records a new request with its hints and its LoRA adapter.

        vLLM passes only a context with the request's name to a tier. The request itself comes from Hearth's
        `OffloadingConnector`. Without it nothing is recorded, and the request neither loads nor stores chunks.
        """
        request = current_request()
        if request is None:
            return
        self._identity.refresh()
        # An earlier reset is processed first, or a later call would take this request for one that the reset has restarted.
        self._restart_after_reset()
        is_stale = self._check_start(request)
        hints = Hints(hints_of(req_context))
        record_media(request, self._config, self._reporter)
        self._requests[req_context.req_id] = TierRequest(request, hints, adapter_of(request), is_stale, request.prefill_stats)

    def lookup(self, key: OffloadKey, req_context: ReqContext) -> LookupResult:
        """Returns whether a chunk is stored, or `RETRY` until that is known, upon which vLLM asks again in a later step.

        The first call for a key only notes it. `end_step` then looks up all new keys for the request together.
        """
        if not self._is_current(req_context):
            if tracked := self._requests.get(req_context.req_id):
                tracked.was_refused = True
            return LookupResult.MISS
        if not self._is_shared(key, req_context):
            return LookupResult.MISS
        results = self._lookup_results.setdefault(req_context.req_id, {})
        if key not in results:
            results[key] = None
            requested = self._requested_keys.setdefault(req_context.req_id, RequestedKeys(req_context, []))
            requested.keys.append(key)
        is_stored = results[key]
        if is_stored is None:
            return LookupResult.RETRY
        return LookupResult.HIT if is_stored else LookupResult.MISS

    def end_step(self) -> None:
        """Starts the lookups that this step has requested, and processes completed jobs."""
        # The requests may run in this step, so `_make_requests_stale` must stop assuming that they have no chunks.
        self._restart_after_reset()
        self._identity.refresh()
        self._process_completions()

        requested_keys = self._requested_keys
        self._requested_keys = {}
        for request, requested in requested_keys.items():
            for batch in key_batches(len(requested.keys)):
                keys = requested.keys[batch]
                salted_keys = self._salted_keys(keys, requested.context)
                chain = LookupChain(self._client_of(requested.context), salted_keys)
                lookup = RetryingLookup([chain], self._settings.lookup_timeout_ms)
                self._lookups.append(RunningLookup(request, keys, lookup))

    def submit_load(self, job_metadata: TransferJob) -> None:
        """Starts loading a vLLM job's chunks into host memory. `take_finished_jobs` returns the result later."""
        context = job_metadata.req_context
        if context.req_id not in self._requests:
            # The request has finished, and its chunk keys depend on its adapter.
            self._finished_jobs.append(JobResult(job_metadata.job_id, success=False))
            return
        # vLLM may have cancelled the job, have no space for it, or have all its chunks by now. Nothing is to be loaded then,
        # but the job still needs a result. vLLM itself knows whether the job has got its memory.
        has_memory = claim_chunks(job_metadata)
        if not has_memory or not job_metadata.keys:
            self._finished_jobs.append(JobResult(job_metadata.job_id, success=True))
            return

        transfer = TierTransfer(job_metadata, list(job_metadata.keys))
        client = self._client_of(context)
        tracked = self._requests[context.req_id]
        urgency = tracked.hints.urgency(tracked.request.priority)
        for run in chunk_runs(job_metadata, self._chunk_tokens):
            salted_keys = self._salted_keys(run.keys, context)
            # The keys are remembered so that their chunks can be demoted after a change of the weights.
            self._identity.used_blocks.add(salted_keys)
            buffers = [self._chunks[row] for row in run.rows]
            job = client.submit_get(
                salted_keys, buffers, deadline_ms=self._settings.load_timeout_ms, urgency=urgency, queue=self._queue
            )
            self._transfers[job] = TransferPart(transfer, run.keys)

    def submit_store(self, job_metadata: TransferJob) -> None:
        """Starts storing a vLLM job's chunks from host memory. `take_finished_jobs` returns the result later.

        The job fails immediately if its chunks may depend on earlier weights or have NaN.
        Chunks after named media are left out.
        """
        context = job_metadata.req_context
        keys = [key for key in job_metadata.keys if self._is_shared(key, context)] if self._is_current(context) else []
        is_replaced = bool(keys) and was_adapter_replaced(self._requests[context.req_id].request)
        if not keys or is_replaced or not self._nan_reports.is_checking or self._has_foreign_blocks(context):
            self._finished_jobs.append(JobResult(job_metadata.job_id, success=False))
            return

        hints = self._requests[context.req_id].hints
        transfer = TierTransfer(job_metadata, keys)
        for run in chunk_runs(job_metadata, self._chunk_tokens, omitted=set(job_metadata.keys).difference(keys)):
            salted_keys = self._salted_keys(run.keys, context)
            # The keys are remembered so that their chunks can be demoted after a change of the weights.
            self._identity.used_blocks.add(salted_keys)
            buffers = [self._chunks[row] for row in run.rows]
            chunk_tokens = self._chunk_tokens[get_offload_group_idx(run.keys[0])]
            # A put has only one retention.
            for first, end, retention in hints.retentions(run.first, run.first + len(run.keys), chunk_tokens):
                part = slice(first - run.first, end - run.first)
                job = self._client_of(context).submit_put(
                    salted_keys[part],
                    buffers[part],
                    deadline_ms=self._settings.save_timeout_ms,
                    depth=first,
                    priority=retention.priority,
                    retention_ms=retention.duration_ms,
                    queue=self._queue,
                )
                self._transfers[job] = TransferPart(transfer, run.keys[part])

    def take_finished_jobs(self) -> list[JobResult]:
        """Returns the results of the jobs that have finished since the last call."""
        if self._transfers and self._control_calls.is_paused:
            self._cancel_transfers()
        self._process_completions()
        finished_jobs = self._finished_jobs
        self._finished_jobs = []
        return finished_jobs

    def forget_request(self, req_context: ReqContext) -> None:
        """Removes a finished request's state, counts its prompt in the hit rate, and starts executing its hints."""
        tracked = self._requests.get(req_context.req_id)
        if tracked and tracked.hits:
            self._count_prompt(tracked)
        # This is called for requests without hints too, because it records that vLLM's caches may keep the prompt.
        is_current = self._is_current(req_context)
        if is_current and tracked and tracked.hints:
            self._execute_hints(tracked, req_context)

        self._requests.pop(req_context.req_id, None)
        self._lookup_results.pop(req_context.req_id, None)
        self._requested_keys.pop(req_context.req_id, None)

    def reset(self) -> None:
        """Stops all jobs that use the host memory, and records an external cache reset as a possible weight change."""
        self._drain()
        self._weights.record_external_reset()
        # The results may concern the former weights, so the waiting requests look their chunks up again.
        self._lookup_results.clear()

    def close(self) -> None:
        """Waits until no job uses the host memory, and closes the connections."""
        for job in self._transfers:
            job.wait()
        self._parts.close()
        # vLLM frees the memory after this call.
        del self._chunks

    def _count_prompt(self, tracked: TierRequest) -> None:
        """Reports where the tokens of a finished request's prompt came from."""
        # All groups of layers cover the same tokens, so their counts must not be added.
        loaded_tokens = max(tracked.loaded_tokens.values(), default=0)
        # Only the loaded tokens that the request has used count.
        hearth_tokens = min(loaded_tokens, tracked.hits.num_external_cached_tokens)
        engine_tokens = tracked.hits.num_cached_tokens - hearth_tokens
        computed_tokens = tracked.hits.num_computed_tokens

        causes: CauseEnds
        if tracked.was_refused or must_skip_store(tracked.request):
            causes = [("not_allowed", tracked.request.num_tokens)]
        else:
            # vLLM looks up only the chunks after those in its GPU and host caches.
            results = self._lookup_results.get(tracked.request.request_id, {})
            offered_keys = [key for key, is_stored in results.items() if is_stored or key in tracked.failed_keys]
            offered_end = engine_tokens + self._count_tokens(offered_keys)
            causes = [("late_or_failed" if tracked.failed_keys else "unusable", offered_end)]
        causes = with_media_cause(causes, tracked.request)
        self._reporter.count_prompt(engine=engine_tokens, hearth=hearth_tokens, computed=computed_tokens, causes=causes)

    def _count_tokens(self, keys: list[OffloadKey]) -> int:
        """Returns the tokens that chunks cover in the group of layers in which they cover the most."""
        chunks_by_group = Counter(map(get_offload_group_idx, keys))
        return max((chunks * self._chunk_tokens[group] for group, chunks in chunks_by_group.items()), default=0)

    def _execute_hints(self, tracked: TierRequest, context: ReqContext) -> None:
        """Starts executing a finished request's hints for each group's chunks."""
        for group, chunk_tokens in self._chunk_tokens.items():
            # A chunk is identified by the last of its hashes.
            hashes_per_chunk = chunk_tokens // self._tokens_per_hash
            chunk_hashes = tracked.request.block_hashes[hashes_per_chunk - 1 :: hashes_per_chunk]
            # The last token is never computed.
            computed_chunks = min(tracked.request.num_tokens - 1, shared_tokens(tracked.request)) // chunk_tokens
            keys = [make_offload_key(chunk_hash, group) for chunk_hash in chunk_hashes[:computed_chunks]]
            self._finished_hints.execute(tracked.hints, self._client, self._salted_keys(keys, context), chunk_tokens, group)

    def _use_origin(self, origin: BlockOrigin) -> list[AdapterClient]:
        """Makes later lookups and transfers concern the chunks of `origin`, and returns their client."""
        self._client = self._client.with_layout(with_origin(self._layout, origin), block_bytes=self._chunk_bytes)
        return [self._client]

    def _describe_layout(self) -> LayoutDescription:
        """Describes the current layout, so that the cluster's router can compute this engine's keys."""
        layout = self._client.layout
        # Models with several groups have windows or states. A load then ends where all groups have a chunk.
        is_checkpoint = len(self._chunk_tokens) > 1
        series = [
            KeySeries(layout.id.hex(), tokens, is_checkpoint=is_checkpoint, key_suffix=make_offload_key(b"", group).hex())
            for group, tokens in self._chunk_tokens.items()
        ]
        description = EngineLayout(
            "vLLM tier",
            block_tokens=self._block_tokens,
            token_bytes=self._chunk_bytes // series[0].tokens,
            series=series,
        )
        return with_hashing(description, self._config, self._tokens_per_hash), self._traits

    def _make_requests_stale(self) -> None:
        """Keeps the requests in progress from loading and storing, because they may have chunks of a former origin."""
        self._cancel_transfers()
        if self._resets != self._weights.resets:
            # The requests have not run since the engine has emptied its caches, so they have no chunks.
            return
        for tracked in self._requests.values():
            tracked.is_stale = True
            self._weights.record_prompt(tracked.request, is_stale=True)

    def _reject_requests(self, is_affected: IsAffected) -> None:
        """Keeps the requests that a step with NaN affects from loading and storing."""
        for tracked in self._requests.values():
            if is_affected(tracked.request):
                tracked.is_stale = True

    def _is_shared(self, key: OffloadKey, context: ReqContext) -> bool:
        """Returns whether a chunk is known to end before the first named image or other item in its request."""
        end_token = context.get_offload_key_position(key) or ALL_TOKENS
        return end_token <= shared_tokens(self._requests[context.req_id].request)

    def _check_start(self, request: Request) -> bool:
        """Records whether a request that starts now may get blocks without an origin. Returns whether the request is stale."""
        first_blocks = request.block_hashes[:1]
        # vLLM does not report the hits of other stores to a tier, so any request may have one (INV-REVOKE).
        if self._has_other_stores or has_remote_prefill(request):
            self._identity.record_foreign_blocks(first_blocks)
            # `submit_store` cannot recognize a prompt that is shorter than a block.
            if not first_blocks:
                return True
        # vLLM has not searched its caches for this request yet, so the request may find any of their blocks.
        return self._weights.is_stale(request, is_cached=True)

    def _has_foreign_blocks(self, context: ReqContext) -> bool:
        return self._identity.has_foreign_blocks(self._requests[context.req_id].request.block_hashes[:1])

    def _restart_after_reset(self) -> None:
        """Lets all requests in progress load and store again, if vLLM has emptied its caches since the last call.

        Such requests are computed from the start, with the current weights and the current version of their LoRA adapter.
        """
        if self._resets != self._weights.resets:
            self._resets = self._weights.resets
            for tracked in self._requests.values():
                tracked.is_stale = self._check_start(tracked.request)
                tracked.adapter = adapter_of(tracked.request)
                record_media(tracked.request, self._config, self._reporter)

    def _is_current(self, context: ReqContext) -> bool:
        """Returns whether a request may load and store chunks, because it uses only the current weights and LoRA adapter.

        This also records that vLLM's caches may have the request's prompt, which makes that prompt stale after the next change of
        the weights.
        """
        self._restart_after_reset()
        tracked = self._requests.get(context.req_id)
        if tracked is None:
            # This request's adapter is unknown, as are the weights that computed its cached blocks.
            return False
        self._weights.record_prompt(tracked.request, is_stale=tracked.is_stale)
        return self._identity.origin is not None and not tracked.is_stale and has_adapter(tracked.request, tracked.adapter)

    def _cancel_transfers(self) -> None:
        """Cancels all loads, and the saves that have had `SAVE_GRACE_SECONDS`.

        Each save has that time from its own start, because requests continue to run during a pause with the mode `wait`.
        """
        now = time.monotonic()
        for job, (transfer, _) in self._transfers.items():
            if transfer.job.is_promotion or now >= transfer.job.submit_time + SAVE_GRACE_SECONDS:
                job.cancel()

    def _drain(self) -> None:
        """Stops all jobs within `SAVE_GRACE_SECONDS`, after which none uses the host memory."""
        cutoff = TransferCutoff()
        cutoff.begin()
        while self._transfers:
            for job, (transfer, _) in self._transfers.items():
                cutoff.wait_or_cancel(job, is_save=not transfer.job.is_promotion)
            # A job may finish slightly before it appears in the queue.
            self._process_completions()

    def _client_of(self, context: ReqContext) -> AdapterClient:
        """Returns the client with the trace of a request."""
        headers = self._requests[context.req_id].request.trace_headers
        return self._client.with_trace(traceparent_of(context.req_id, headers))

    def _salted_keys(self, keys: list[OffloadKey], context: ReqContext) -> list[bytes]:
        """Converts vLLM's chunk keys to Hearth keys, by prefixing the request's LoRA adapter id, if it has one."""
        salt = self._requests[context.req_id].adapter
        return [salt + key for key in keys]

    def _process_completions(self) -> None:
        """Records the results of finished lookups, gets and puts. A vLLM job finishes with its last get or put."""
        self._process_lookups()
        for job in self._queue.drain():
            transfer, keys = self._transfers.pop(job)
            # vLLM calls a load a promotion. A load that has missed a chunk is logged with its reason.
            if transfer.job.is_promotion:
                self._failed_loads.check(transfer.job.req_context.req_id, job)
            transfer.results.update(zip(keys, job.result(), strict=True))
            if len(transfer.results) == len(transfer.keys):
                self._finish(transfer)

    def _process_lookups(self) -> None:
        """Records the results of finished lookups, for `lookup` to return."""
        lookups = self._lookups
        self._lookups = []
        for running in lookups:
            results = running.lookup.results()
            if results is None:
                self._lookups.append(running)
                continue
            # The request may have finished meanwhile.
            if running.request in self._lookup_results:
                self._lookup_results[running.request].update(zip(running.keys, results, strict=True))
                for key, is_stored, status in zip(running.keys, results, results.statuses, strict=True):
                    if not is_stored and status != "not_stored":
                        self._requests[running.request].failed_keys.add(key)

    def _finish(self, transfer: TierTransfer) -> None:
        """Queues a vLLM job's result for `take_finished_jobs`, after all its chunks have a result.

        vLLM calls a load a promotion, and keeps the chunks that have arrived even if others are missing.
        """
        job = transfer.job
        transferred_keys = [key for key in transfer.keys if transfer.results[key]]
        if job.is_promotion:
            self._record_load(transfer, transferred_keys)
        elif transferred_keys:
            self._lost_saves.record_success()
        else:
            self._lost_saves.record_loss()

        result = JobResult(
            job.job_id,
            success=len(transferred_keys) == len(transfer.keys),
            successful_keys=transferred_keys if job.is_promotion else None,
            transfer_time=time.monotonic() - job.submit_time,
            transfer_bytes=len(transferred_keys) * self._chunk_bytes,
        )
        self._finished_jobs.append(result)

    def _record_load(self, transfer: TierTransfer, loaded_keys: list[OffloadKey]) -> None:
        """Counts a request's loaded tokens, and makes its later lookups miss the chunks that have not arrived.

        Does nothing if the request has finished.
        """
        request = transfer.job.req_context.req_id
        if request in self._lookup_results:
            # The request must not wait for the missing chunks again, even if a lookup finds them.
            for key in transfer.keys:
                if not transfer.results[key]:
                    self._lookup_results[request][key] = False
                    self._requests[request].failed_keys.add(key)

        tracked = self._requests.get(request)
        if tracked:
            for key in loaded_keys:
                group = get_offload_group_idx(key)
                tracked.loaded_tokens[group] += self._chunk_tokens[group]


@dataclass(frozen=True)
class ChunkRun:
    """Consecutive prompt chunks that fit into one call."""

    first: int
    """Number of chunks before them."""
    keys: list[OffloadKey]
    rows: list[int]
    """The row of each chunk in vLLM's memory."""


class Chunk(NamedTuple):
    """One chunk in a job. Chunks are ordered by their group, and then by their position."""

    group: int
    end_token: int
    """The chunk's end position in the prompt; 0 if that is unknown."""
    key: OffloadKey
    row: int
    """Its row in vLLM's memory."""


def chunk_runs(job: TransferJob, chunk_tokens: Mapping[int, int], omitted: Container[OffloadKey] = ()) -> Iterator[ChunkRun]:
    """Splits a vLLM job's chunks into runs that are consecutive in the prompt, and that each fit into one call.

    A put needs such a run, because Hearth evicts blocks by their position. Chunks without a known position count as the first
    ones in the prompt. `chunk_tokens` holds the token count per chunk for each layer group.
    """
    chunks = []
    for key, row in zip(job.keys, job.chunk_ids.tolist(), strict=True):
        if key in omitted:
            continue
        end_token = job.req_context.get_offload_key_position(key) or 0
        chunks.append(Chunk(get_offload_group_idx(key), end_token, key, row))

    runs: list[list[Chunk]] = []
    for chunk in sorted(chunks):
        if runs and _follows(chunk, runs[-1][-1], chunk_tokens[chunk.group]):
            runs[-1].append(chunk)
        else:
            runs.append([chunk])

    for run in runs:
        # A prompt's first chunk ends after one chunk's tokens and has position 0. An unknown end, which is 0, gets it too.
        first_position = max(0, run[0].end_token // chunk_tokens[run[0].group] - 1)
        for batch in key_batches(len(run)):
            keys = [chunk.key for chunk in run[batch]]
            rows = [chunk.row for chunk in run[batch]]
            yield ChunkRun(first_position + batch.start, keys, rows)


def _follows(chunk: Chunk, previous: Chunk, chunk_tokens: int) -> bool:
    """Returns whether a chunk continues the run of the previous one. The chunks without a position form one run."""
    if chunk.group != previous.group:
        return False
    if previous.end_token == 0:
        return chunk.end_token == 0
    return chunk.end_token == previous.end_token + chunk_tokens
