"""The `HearthHiCache` storage backend for SGLang's hierarchical cache.

That cache (HiCache) has three levels: the GPU, pools in host memory, and a storage backend. For a new request, SGLang's
prefetch threads look up the pages that are missing from the first two levels, and load those that are found into host memory.
Its backup thread stores pages after they were copied from the GPU to host memory. The `keys` in all calls are SGLang's page
hashes. Each hash covers the whole prompt up to that page.
"""

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import wraps
from itertools import groupby
from types import SimpleNamespace
from typing import Any, TypeVar, cast

import torch
from sglang.srt.mem_cache.hicache_storage import (
    STORAGE_BATCH_SIZE,
    HiCacheStorage,
    HiCacheStorageConfig,
    HiCacheStorageExtraInfo,
    PoolName,
    PoolTransfer,
    PoolTransferResult,
)
from sglang.srt.mem_cache.pool_host import HostKVCache
from sglang.srt.observability.metrics_collector import StorageMetrics

from ... import Job
from ...client import AdapterClient
from ...engine.hints import FinishedHints, Hints
from ...engine.identity.epochs import EpochWatcher
from ...engine.identity.identity import LayoutDescription
from ...engine.identity.origin import BlockOrigin, with_origin
from ...engine.interface import Guard, InterfaceError, UnsupportedError, require_overrides
from ...engine.reports.causes import CauseEnds, EngineProblem, LostSaves
from ...engine.reports.reporter import EngineReporter
from ...engine.traces import new_traceparent
from ...patches.table import SGLANG_HICACHE_NEEDS
from ..control_calls import cutoff, install_control_hooks
from ..layout import head_groups_of, layout_of, shard_of, traits_of
from ..problems import report_failure
from ..releases import RankRole, check_release, is_before_1_0
from ..reports import PROMPT_END, record_causes, start_reports
from ..settings import Settings
from ..weights.changes import WeightChanges
from .host_pool import PagePool, key_of, part_bytes_of, without_layout_lease
from .key_series import describe_layout
from .no_storage import NoStorage
from .page_jobs import BlockBatch, PageFailures, PageHashes, PageMemory, PageResults, run_jobs, successes
from .prefix_hits import loadable_prefixes, prefix_length
from .radix_tree import TreeReader, TreeSettings

log = logging.getLogger("hearth")

RETRY_SECONDS_MAX = 5
"""Longest time for which saves are retried without a success. It is short, because SGLang cannot evict the pages of waiting
saves."""
RETRY_PAUSE_SECONDS = 0.1
"""Delay before a save is retried. Without it the thread would spin, because calls to an unavailable store fail immediately."""
BATCH_GAP_SECONDS_MAX = 1
"""Longest pause between two batches that count as one save. SGLang does not report to a backend where a save starts."""
COPIES_UNSUPPORTED = "SGLang passes copies of its pages, but Hearth transfers pages only in place"
LOST_PAGES = EngineProblem(
    "sharing",
    "Hearth has lost the start of a prompt, and the tree of SGLang 0.5 does not show where the engine keeps it",
    "upgrade SGLang, which can then save it again",
)

Method = TypeVar("Method", bound=Callable[..., Any])


def guarded(method: Method) -> Method:
    """Decorates a `HearthHiCache` method, so that an error in the adapter does not reach SGLang.

    The call that fails and all later calls are handled by `NoStorage`, with which every page is a miss.
    """

    @wraps(method)
    def call(backend: "HearthHiCache", *args: Any, **kwargs: Any) -> Any:
        if not backend._guard.has_failed:
            with backend._guard:
                return method(backend, *args, **kwargs)
        # This is reached if the guard has suppressed an error, in this call or an earlier one.
        return getattr(NoStorage(), method.__name__)(*args, **kwargs)

    return cast(Method, call)


class HearthHiCache(HiCacheStorage):
    """Stores pages from SGLang's host memory, and loads them back.

    SGLang calls the backend from its own threads, which wait at most as long as `Settings` specify. If the store is
    slow, full or unavailable, the pages are misses; no call raises an exception for this.

    Pages are transferred directly from and to SGLang's memory. SGLang does that only with `"interface_v1": 1`, so an engine
    without this key serves without the store.
    """

    rank_keyed_mha_drafts = True
    """Makes every rank store its pages for an MHA draft model, even if one rank stores the main model's pages."""

    def __init__(self, storage_config: HiCacheStorageConfig, *options: Any, **named_options: Any) -> None:
        """Creates a backend. SGLang starts even if the store is unavailable.

        Raises:
            ConfigError: See `Settings.read`.
        """
        self._guard = Guard("SGLang")
        self._resources = ExitStack()
        self._problems = report_failure(self._guard, lambda: Settings.read(storage_config.extra_config or {}))
        self._resources.callback(self._problems.close)
        self._lost_saves = LostSaves(self._problems.set_problem)
        with self._guard:
            self._start(storage_config)

    @staticmethod
    def _check_interface() -> None:
        """Raises `InterfaceError` unless SGLang calls the backend as it expects. Also installs the wrappers of control calls."""
        # SGLang 0.5's base class does not have these names. That release calls `close` nevertheless, and does not use the
        # others.
        later_names = ("close", "consumes_kv_hints", "rank_keyed_mha_drafts") if is_before_1_0() else ()
        require_overrides(HearthHiCache, "__init__", *later_names)
        for entry in SGLANG_HICACHE_NEEDS:
            entry.check()
        install_control_hooks()

    def _start(self, storage_config: HiCacheStorageConfig) -> None:
        """Reads the settings, and creates the client. The engine's first rank also starts the reports to the cluster."""
        extra_config = storage_config.extra_config or {}
        self._settings = Settings.read(extra_config)
        self._config = storage_config
        if not extra_config.get("interface_v1"):
            raise UnsupportedError(COPIES_UNSUPPORTED, f'set "interface_v1": 1 in {self._settings.config_name}')

        self._client = AdapterClient(self._settings.addr, tls_dir=self._settings.tls_dir)
        self._resources.callback(self._client.close)
        self._pools: dict[str, PagePool] = {}
        self._hints = FinishedHints(self._settings.save_timeout_ms, self._problems.set_problem)
        self._resources.callback(self._hints.close)
        self._retry_until: float | None = None
        self._save_trace = new_traceparent()
        # For each pool whose last batch was full: its last page's hash, and the time at which it finished.
        self._full_batches: dict[str, tuple[str, float]] = {}
        self._stats = StorageMetrics()
        self._tree_settings = TreeSettings()
        self._has_all_pools = False
        self._tree = TreeReader(storage_config, self._guard, self._use_tree_settings)
        self._resources.callback(self._tree.close)

        self._reporter: EngineReporter | None = None
        # Every rank has a backend, but the cluster must see the engine and its tokens only once.
        is_first_rank = storage_config.tp_rank == 0 and storage_config.attn_cp_rank == 0 and storage_config.pp_rank == 0
        if is_first_rank:
            check_release()
            self._reporter = start_reports(self._client, self._settings, self._guard)
            self._resources.callback(self._reporter.close)

    @guarded
    def consumes_kv_hints(self) -> bool:
        """Returns whether SGLang should pass a request's hints to lookups and loads."""
        return True

    @guarded
    def register_mem_pool_host(self, mem_pool_host: HostKVCache) -> None:
        """Identifies the weights, and registers SGLang's KV host pool.

        SGLang calls this when it attaches the backend, before any lookup or transfer.
        """
        super().register_mem_pool_host(mem_pool_host)
        self._weights = WeightChanges.for_pool(mem_pool_host, self._settings, self._problems)
        self._identity = self._weights.identity
        self._traits = traits_of(self._config, mem_pool_host, self._settings)
        self.register_mem_host_pool_v2(mem_pool_host, PoolName.KV)
        self._epochs = EpochWatcher(self._client)
        self._identity.attach(self._epochs, self._use_origin)
        if self._reporter:
            # The host pool has a copy of each page in the GPU's cache.
            self._reporter.cache_tokens = mem_pool_host.size
            self._identity.report_to(self._reporter, self._describe_layout)

    @guarded
    def register_mem_host_pool_v2(self, host_pool: HostKVCache, host_pool_name: str) -> None:
        """Maps a host pool's pages to Hearth blocks.

        SGLang calls this for each pool if a model has several, such as one for sliding windows or for states.
        """
        with self._identity.lock:
            super().register_mem_host_pool_v2(host_pool, host_pool_name)
            # No page is transferred until the origin is known, and `_use_origin` then replaces the pool.
            self._pools[host_pool_name] = self._page_pool(host_pool, host_pool_name, self._identity.origin or BlockOrigin())

    @guarded
    def batch_exists(self, keys: list[str], extra_info: HiCacheStorageExtraInfo | None = None) -> int:
        """Returns how many leading pages in `keys` are stored without a gap.

        SGLang calls this before it loads a prompt, and then loads only these pages.
        """
        return int(self.batch_exists_v2(keys, None, extra_info).kv_hit_pages)

    @guarded
    def batch_exists_v2(
        self,
        keys: list[str],
        pool_transfers: list[PoolTransfer] | None = None,
        extra_info: HiCacheStorageExtraInfo | None = None,
    ) -> PoolTransferResult:
        """Returns the loadable prefixes of `keys`, for a model with several pools.

        SGLang calls this in place of `batch_exists`. `pool_transfers` state which pages each additional pool must have.

        This also starts executing the request's hints, because SGLang does not report request completion to a backend.
        """
        transfers = pool_transfers or []
        pages = {PoolName.KV: keys}
        # Each pool is asked for every page, because it is not known yet where a loadable prefix ends.
        for transfer in transfers:
            pages[transfer.name] = keys

        request_id = (extra_info.extra_info or {}).get("request_id", "") if extra_info else ""
        pools = self._current_pools()
        if pools is None:
            record_causes(request_id, [("not_allowed", PROMPT_END)])
            return PoolTransferResult.empty()
        self._execute_hints(pools, keys, extra_info)

        # The request does not wait for a slow lookup, and may finish before it.
        record_causes(request_id, [("late_or_failed", PROMPT_END)])
        deadline_ms = self._settings.lookup_timeout_ms
        failures = run_jobs(pools, pages, lambda batch: batch.client.submit_lookup(batch.page_keys, deadline_ms=deadline_ms))
        result = loadable_prefixes(successes(failures), transfers)
        record_causes(request_id, self._causes_after_lookup(failures, result.kv_hit_pages))
        return result

    @guarded
    def batch_get_v1(
        self, keys: list[str], host_indices: torch.Tensor, extra_info: HiCacheStorageExtraInfo | None = None
    ) -> list[bool]:
        """Loads pages directly into the KV host pool, and returns whether each was loaded.

        SGLang calls this after a lookup, with `host_indices`, the positions that it has allocated for the pages' tokens.
        """
        transfer = PoolTransfer(PoolName.KV, host_indices, keys=keys)
        return self.batch_get_v2([transfer], extra_info)[PoolName.KV]

    @guarded
    def batch_set_v1(
        self, keys: list[str], host_indices: torch.Tensor, extra_info: HiCacheStorageExtraInfo | None = None
    ) -> list[bool]:
        """Stores pages directly from the KV host pool, and returns whether each is stored.

        SGLang's backup thread calls this with `host_indices`, the pages' token positions in that pool.
        """
        transfer = PoolTransfer(PoolName.KV, host_indices, keys=keys)
        return self.batch_set_v2([transfer], extra_info)[PoolName.KV]

    @guarded
    def batch_get_v2(
        self, transfers: list[PoolTransfer], extra_info: HiCacheStorageExtraInfo | None = None
    ) -> dict[str, list[bool]]:
        """Loads pages into several host pools, and returns for each pool whether each page was loaded.

        Each transfer names a pool, the page hashes, and the positions that SGLang has allocated for them.
        """
        return self._load(_hashes_of(transfers), self._memory_of(transfers), extra_info)

    @guarded
    def batch_set_v2(
        self, transfers: list[PoolTransfer], extra_info: HiCacheStorageExtraInfo | None = None
    ) -> dict[str, list[bool]]:
        """Stores pages from several host pools, and returns for each pool whether each page is stored.

        Each transfer names a pool, the page hashes, and the pages' positions in the pool.
        """
        pools = self._current_pools(is_save=True)
        if pools is None:
            # Nothing is stored, but success is reported, because SGLang would log a warning for every failed save. A later
            # lookup finds that the pages are missing. Only an unavailable store is worth these warnings.
            has_reached_store = self._epochs.current is not None
            return {name: [has_reached_store] * len(hashes) for name, hashes in _hashes_of(transfers).items()}

        earlier_hashes = _earlier_hashes(extra_info)
        began = time.monotonic()
        # The batches of a save share a trace, by which nodes evict its last pages first.
        if not any(earlier_hashes[-1:] == [last_hash] for last_hash, _ in self._full_batches.values()):
            self._save_trace = new_traceparent()
        results = self._retry(lambda: self._put(pools, transfers, len(earlier_hashes)))
        self._record_stats(results, time.monotonic() - began, self._stats.backup_pgs, self._stats.backup_bandwidth)
        # A pool without memory of its own always succeeds.
        stored = [is_stored for name in results if pools[name].blocks for is_stored in results[name]]
        if any(stored):
            self._lost_saves.record_success()
        elif stored and not cutoff.has_passed(is_save=True):
            self._lost_saves.record_loss()

        prefix_transfers = [each for each in transfers if each.name in self._tree_settings.prefix_pools]
        # A store that has not accepted the new pages gets no further ones.
        if prefix_transfers and _has_all_pages(results):
            first = prefix_transfers[0]
            last_hash, ended = self._full_batches.pop(first.name, ("", began))
            # Looking up the earlier pages for each batch in a save would take quadratic time.
            is_same_save = earlier_hashes[-1:] == [last_hash] and began < ended + BATCH_GAP_SECONDS_MAX
            if earlier_hashes and not is_same_save:
                self._save_lost_pages(pools, prefix_transfers, earlier_hashes)
            if len(first.keys) == STORAGE_BATCH_SIZE:
                self._full_batches[first.name] = (first.keys[-1], time.monotonic())
        return results

    @guarded
    def batch_get(
        self, keys: list[str], target_locations: Sequence[torch.Tensor] | None = None, target_sizes: Any = None
    ) -> list[torch.Tensor | None]:
        """Refuses to load page copies. SGLang's base class requires this method."""
        raise InterfaceError(COPIES_UNSUPPORTED)

    @guarded
    def get(self, key: str, target_location: torch.Tensor | None = None, target_sizes: Any = None) -> torch.Tensor | None:
        """Refuses to load a page copy. SGLang's base class requires this method."""
        raise InterfaceError(COPIES_UNSUPPORTED)

    @guarded
    def batch_set(
        self,
        keys: list[str],
        values: Sequence[torch.Tensor] | None = None,
        target_locations: Any = None,
        target_sizes: Any = None,
    ) -> bool:
        """Refuses to store page copies. SGLang's base class requires this method."""
        raise InterfaceError(COPIES_UNSUPPORTED)

    @guarded
    def set(self, key: str, value: torch.Tensor | None = None, target_location: Any = None, target_sizes: Any = None) -> bool:
        """Refuses to store a page copy. SGLang's base class requires this method."""
        raise InterfaceError(COPIES_UNSUPPORTED)

    def exists(self, key: str) -> bool:
        """Returns whether a page is stored."""
        return self.batch_exists([key]) == 1

    def clear(self) -> None:
        """Not supported, because other engines use the pages too. SGLang logs the exception."""
        raise NotImplementedError("nothing was removed: pages in Hearth are for all engines; run `hearth purge --model`")

    @guarded
    def get_stats(self) -> StorageMetrics:
        """Returns the page counts and bandwidths of the transfers since the last call. SGLang exports them as its metrics."""
        stats = self._stats
        self._stats = StorageMetrics()
        return stats

    def close(self) -> None:
        """Stops the background threads and closes the connections. SGLang calls this when it detaches the backend."""
        self._resources.close()

    def _memory_of(self, transfers: list[PoolTransfer]) -> PageMemory:
        """Returns the buffers of the pages that SGLang's transfers name, by pool."""
        return {transfer.name: self._pools[transfer.name].memory(transfer.host_indices) for transfer in transfers}

    def _causes_after_lookup(self, failures: PageFailures, loadable_pages: int) -> CauseEnds:
        """Returns why a request would compute the tokens of a lookup, with positions counted from the lookup's first page."""
        for pool_failures in failures.values():
            if set(pool_failures) - {None, "not_stored"}:
                return [("late_or_failed", PROMPT_END)]

        stored = successes(failures)
        stored_pages = min(prefix_length(stored[name]) for name in stored if name in self._tree_settings.prefix_pools)
        page_tokens = self._pools[PoolName.KV].page_tokens
        is_too_short = loadable_pages * page_tokens < self._tree_settings.load_tokens_min
        return [
            ("cheaper_to_compute" if is_too_short else "late_or_failed", loadable_pages * page_tokens),
            # No window or state is stored after these pages.
            ("unusable", stored_pages * page_tokens),
        ]

    def _execute_hints(self, pools: dict[str, PagePool], hashes: list[str], extra_info: HiCacheStorageExtraInfo | None) -> None:
        """Starts to execute the hints of a request in the background, on the ranks that store pages.

        The hints concern the whole prompt: the pages that SGLang has already, and then `hashes`, which it is looking up.
        """
        hints = hints_of(extra_info)
        # Ranks with equal pages have the same blocks, so one of them is enough.
        if not hints or not RankRole.of_config(self._config).is_writer:
            return
        keys = [key_of(page_hash) for page_hash in [*_earlier_hashes(extra_info), *hashes]]
        for name in self._tree_settings.prefix_pools:
            # Each block in a page, such as K or V, has its own client.
            for client in pools[name].clients:
                self._hints.execute(hints, client, keys, pools[PoolName.KV].page_tokens)

    def _load(self, pages: PageHashes, memory: PageMemory, extra_info: HiCacheStorageExtraInfo | None) -> PageResults:
        """Loads pages into `memory`, waits for them, and returns whether each was loaded."""
        # SGLang does not pass the priority of the request.
        urgency = hints_of(extra_info).urgency(vllm_priority=0)

        def submit_get(batch: BlockBatch) -> Job:
            # The keys are remembered, so that their blocks can be demoted after a change of the weights.
            self._identity.used_blocks.add(batch.page_keys)
            buffers = memory[batch.pool_name][batch.block_positions]
            return batch.client.submit_get(batch.page_keys, buffers, deadline_ms=self._settings.load_timeout_ms, urgency=urgency)

        pools = self._current_pools()
        if pools is None:
            return {name: [False] * len(hashes) for name, hashes in pages.items()}
        began = time.monotonic()
        results = successes(run_jobs(pools, pages, submit_get))
        self._record_stats(results, time.monotonic() - began, self._stats.prefetch_pgs, self._stats.prefetch_bandwidth)
        return results

    def _put(self, pools: dict[str, PagePool], transfers: list[PoolTransfer], pages_before: int) -> PageResults:
        """Stores pages that follow `pages_before` pages of a prompt, waits for the puts, and returns whether each is stored."""
        memory = self._memory_of(transfers)

        def submit_put(batch: BlockBatch) -> Job:
            # The keys are remembered, so that their blocks can be demoted after a change of the weights.
            self._identity.used_blocks.add(batch.page_keys)
            buffers = memory[batch.pool_name][batch.block_positions]
            # A put carries its pages' position in the prompt, because Hearth evicts prompt tails first.
            depth = pages_before + batch.first_page
            client = batch.client.with_trace(self._save_trace)
            return client.submit_put(batch.page_keys, buffers, deadline_ms=self._settings.save_timeout_ms, depth=depth)

        return successes(run_jobs(pools, _hashes_of(transfers), submit_put, is_save=True))

    def _save_lost_pages(self, pools: dict[str, PagePool], saved: list[PoolTransfer], earlier_hashes: list[str]) -> None:
        """Stores the pages in `earlier_hashes` that are missing from Hearth. They precede the pages in `saved` in their
        prompt.

        SGLang saves a page only once. Without this, no other engine could load a conversation after an early page is lost,
        for as long as this engine has it (INV-REUSE). Earlier windows and states are not saved, because new pages have their
        own.
        """

        def submit_lookup(batch: BlockBatch) -> Job:
            return batch.client.submit_lookup(batch.page_keys, deadline_ms=self._settings.lookup_timeout_ms, is_use=False)

        with without_layout_lease(self.registered_pools.values()):
            failures = run_jobs(pools, {transfer.name: earlier_hashes for transfer in saved}, submit_lookup, is_save=True)
            lost_runs = [(name, run) for name, pool_failures in failures.items() for run in _lost_runs(pool_failures)]
            if is_before_1_0():
                self._problems.set_problem("lost pages", LOST_PAGES if lost_runs else None)
                return
            if not lost_runs:
                return
            host_indices = self._tree.host_indices_before(saved[0].keys[0])
        if host_indices is None:
            return

        indices_by_page = host_indices.view(len(earlier_hashes), -1)
        for name, run in lost_runs:
            # The scheduler thus waits for at most one put, and not for the whole prefix.
            with without_layout_lease(self.registered_pools.values()):
                transfer = PoolTransfer(name, indices_by_page[run].flatten(), keys=earlier_hashes[run])
            # The next save of this prompt continues after a failure.
            if not _has_all_pages(self._put(pools, [transfer], run.start)):
                return

    def _retry(self, save: Callable[[], PageResults]) -> PageResults:
        """Calls `save` until it has stored all pages, for at most `RETRY_SECONDS_MAX`. Returns the last attempt's results.

        This bridges a short store stall. SGLang does not repeat a save, and the conversation's next turn may go to another
        engine.
        """
        # Only a success resets the deadline, so that each save during a long outage has a single attempt.
        if self._retry_until is None:
            retry_seconds = min(RETRY_SECONDS_MAX, self._settings.save_timeout_ms / 1_000)
            self._retry_until = time.monotonic() + retry_seconds

        while True:
            results = save()
            if _has_all_pages(results):
                self._retry_until = None
                return results
            if time.monotonic() > self._retry_until or cutoff.has_passed(is_save=True):
                return results
            time.sleep(RETRY_PAUSE_SECONDS)

    def _current_pools(self, *, is_save: bool = False) -> dict[str, PagePool] | None:
        """Returns the pools with the layouts for the current weights, and switches to these layouts after a change.

        Returns `None` if no page may be transferred now: during a weight update, and for a save also while SGLang's caches
        may have pages from earlier weights.
        """
        with self._identity.lock:
            may_transfer = self._weights.may_transfer(is_save=is_save)
            return self._pools if may_transfer and not self._guard.has_failed else None

    def _use_origin(self, origin: BlockOrigin) -> list[AdapterClient]:
        """Makes later lookups and transfers concern the pages of `origin`, and returns their clients."""
        with self._guard:
            # A new dictionary, because running calls keep the former layouts.
            self._pools = {name: self._page_pool(pool, name, origin) for name, pool in self.registered_pools.items()}
        return [client for pool in self._pools.values() for client in pool.clients]

    def _use_tree_settings(self, settings: TreeSettings) -> None:
        """Reports the layout and the problems of the engine. This runs in its first step, when all pools are registered."""
        if settings.problem:
            log.warning("%s; %s", settings.problem.cause, settings.problem.fix)
        with self._identity.lock:
            self._tree_settings = settings
            self._has_all_pools = True
            self._identity.rebuild()
            # An idle engine thus reports unknown weights too.
            self._weights.may_transfer()
            if self._reporter:
                self._reporter.set_problem("flags", settings.problem)

    def _describe_layout(self) -> LayoutDescription | None:
        if not self._has_all_pools:
            return None
        return describe_layout(self._pools, self._tree_settings), self._traits

    def _page_pool(self, host_pool: HostKVCache, name: str, origin: BlockOrigin) -> PagePool:
        """Returns the mapping from the SGLang host pool `name` to one origin's Hearth blocks."""
        part_bytes = part_bytes_of(host_pool)
        head_groups = head_groups_of(self._config, host_pool)
        # Each head group is stored separately, and has an equal share of every part.
        if head_groups:
            part_bytes = tuple(size // len(head_groups) for size in part_bytes)

        layout = layout_of(self._config, self._traits, name, host_pool, part_bytes, has_groups=bool(head_groups))
        shard = shard_of(self._config, name, host_pool)
        return PagePool(self._client.with_layout(with_origin(layout, origin)), host_pool, part_bytes, shard, head_groups)

    def _record_stats(self, results: PageResults, seconds: float, page_counts: list[int], bandwidths: list[float]) -> None:
        """Adds a finished load or save to SGLang's metrics, if these are enabled and any page was transferred.

        Appends the number of pages to `page_counts`, and the speed in GiB per second to `bandwidths`.
        """
        moved_pages = {name: pool_results.count(True) for name, pool_results in results.items()}
        if self._config.enable_storage_metrics and any(moved_pages.values()):
            moved_bytes = sum(count * self._pools[name].page_bytes for name, count in moved_pages.items())
            # Several pools have data of the same pages, so a sum would count a page repeatedly.
            page_counts.append(max(moved_pages.values()))
            bandwidths.append(moved_bytes / seconds / (1 << 30))


def _hashes_of(transfers: list[PoolTransfer]) -> PageHashes:
    return {transfer.name: transfer.keys or [] for transfer in transfers}


def _earlier_hashes(extra_info: HiCacheStorageExtraInfo | None) -> list[str]:
    """Returns the page hashes that precede a call's pages in their prompt."""
    return (extra_info.prefix_keys or []) if extra_info else []


def _has_all_pages(results: PageResults) -> bool:
    return all(all(pool_results) for pool_results in results.values())


def _lost_runs(failures: list[str | None]) -> list[slice]:
    """Returns the page runs that a lookup has found missing, each at most as long as a regular SGLang save.

    A page whose lookup has failed is not missing, because saving it again would put more pressure on a slow store.
    """
    runs = []
    start = 0
    for failure, pages in groupby(failures):
        end = start + len(list(pages))
        if failure == "not_stored":
            runs += [slice(first, min(first + STORAGE_BATCH_SIZE, end)) for first in range(start, end, STORAGE_BATCH_SIZE)]
        start = end
    return runs


def hints_of(extra_info: HiCacheStorageExtraInfo | None) -> Hints:
    """Returns the hints that accompany a lookup or a load.

    `kv.demote` is omitted. SGLang does not report request completion, and the request's own load would cancel an earlier
    demotion.
    """
    envelope = None
    if extra_info and extra_info.extra_info:
        envelope = extra_info.extra_info.get("kv_hints")
    actions = []
    if envelope:
        actions = [each for each in envelope.actions if "demote" not in each.action_type.lower()]
    return Hints(SimpleNamespace(actions=actions))
