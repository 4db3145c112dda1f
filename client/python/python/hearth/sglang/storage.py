"""Storage backend `HearthHiCache` for SGLang's hierarchical cache."""

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import wraps
from importlib import import_module
from threading import Lock
from types import SimpleNamespace
from typing import Any, TypeVar, cast

import torch
from sglang.srt.mem_cache.hicache_storage import (
    HiCacheStorage,
    HiCacheStorageConfig,
    HiCacheStorageExtraInfo,
    PoolName,
    PoolTransfer,
    PoolTransferResult,
)
from sglang.srt.mem_cache.pool_host import HostKVCache
from sglang.srt.observability.metrics_collector import StorageMetrics

from .. import Client, Job
from ..client import key_batches
from ..engine.hints import FinishedHints, Hints
from ..engine.interface import Guard, require_overrides
from ..engine.reports.reporter import EngineReporter
from ..engine.weight_versions import UsedBlocks
from ..engine.weights import digest_of
from .host_pool import PagePool, key_of, part_bytes_of
from .layout import head_groups_of, layout_of, shard_of, traits_of
from .prefix_hits import loadable_prefixes, prefix_length
from .releases import check_release
from .reports import describe_layout, start_reports
from .settings import Settings
from .weight_changes import WeightChanges

log = logging.getLogger("hearth")

RETRY_SECONDS_MAX = 5
"""Limit of the retries between two successful saves. SGLang cannot evict the pages of waiting saves."""
RETRY_PAUSE_SECONDS = 0.1

Method = TypeVar("Method", bound=Callable[..., Any])


def guarded(method: Method) -> Method:
    """Decorates a method that SGLang calls. From the first error on, `NoStorage` answers all calls."""

    @wraps(method)
    def call(backend: "HearthHiCache", *args: Any, **kwargs: Any) -> Any:
        if not backend._guard.has_failed:
            with backend._guard:
                return method(backend, *args, **kwargs)
        substitute = import_module(".no_storage", __package__).NoStorage()
        return getattr(substitute, method.__name__)(*args, **kwargs)

    return cast(Method, call)


class HearthHiCache(HiCacheStorage):
    """Stores pages from SGLang's host memory, and loads them back.

    SGLang calls the backend from its own threads, which wait at most as long as `Settings` specify. If the store is
    slow, full or unavailable, the pages are misses; no call raises an exception for this.

    With `"interface_v1": 1`, pages are transferred directly from and to SGLang's memory. Without it, SGLang copies them
    to tensors and back, and uses `batch_set` and `batch_get`. An engine only finds pages that were stored in the same
    mode.
    """

    rank_keyed_mha_drafts = True
    """Makes every rank store its pages of a draft model with MHA, even if one rank stores those of the main model."""

    def __init__(self, storage_config: HiCacheStorageConfig, *options: Any, **named_options: Any) -> None:
        """Creates a backend. It connects on first use, so that SGLang starts without waiting for the store.

        Raises:
            ConfigError: See `Settings.read`.
        """
        self._guard = Guard("SGLang")
        self._resources = ExitStack()
        with self._guard:
            self._start(storage_config)

    @staticmethod
    def _check_interface() -> None:
        """Raises `InterfaceError` unless SGLang calls the backend as it expects."""
        require_overrides(HearthHiCache, "__init__")

    def _start(self, storage_config: HiCacheStorageConfig) -> None:
        extra_config = storage_config.extra_config or {}
        self._settings = Settings.read(extra_config)
        self._config = storage_config
        self._is_copied = not extra_config.get("interface_v1")
        if self._is_copied:
            config_name = self._settings.config_name
            log.warning('SGLang copies every page twice; set "interface_v1": 1 in %s to avoid this', config_name)
        self._client = Client(self._settings.addr, tls_dir=self._settings.tls_dir)
        self._resources.callback(self._client.close)
        self._pools: dict[str, PagePool] = {}
        self._pools_lock = Lock()
        self._used = UsedBlocks()
        self._hints = FinishedHints(self._settings.save_timeout_ms)
        self._resources.callback(self._hints.close)
        self._retry_until: float | None = None
        self._is_first_rank = (storage_config.tp_rank, storage_config.attn_cp_rank) == (0, 0)
        self._stats = StorageMetrics()
        self._reporter: EngineReporter | None = None
        if self._is_first_rank and storage_config.pp_rank == 0:
            check_release()
            self._reporter = start_reports(self._client, self._settings, storage_config.dp_rank)
            self._resources.callback(self._reporter.close)

    @guarded
    def consumes_kv_hints(self) -> bool:
        """Makes SGLang pass the hints of a request to lookups and loads."""
        return not self._is_copied

    @guarded
    def register_mem_pool_host(self, mem_pool_host: HostKVCache) -> None:
        """Registers the pool of keys and values.

        Raises:
            ConfigError: The pages are too large.
        """
        super().register_mem_pool_host(mem_pool_host)
        transfer_mode = "copied" if self._is_copied else "in place"
        self._weights = WeightChanges.for_pool(mem_pool_host, self._settings)
        self._traits = {
            "weights": self._weights.weights_id() or "",
            "other files of the model": digest_of(self._weights.other_files),
            **traits_of(self._config, mem_pool_host, transfer_mode, self._settings),
        }
        self.register_mem_host_pool_v2(mem_pool_host, PoolName.KV)

    @guarded
    def register_mem_host_pool_v2(self, host_pool: HostKVCache, host_pool_name: str) -> None:
        """Registers any pool, like `register_mem_pool_host`."""
        with self._pools_lock:
            super().register_mem_host_pool_v2(host_pool, host_pool_name)
            self._pools[host_pool_name] = self._page_pool(host_pool, host_pool_name)
            self._register_layout()

    @guarded
    def batch_exists(self, keys: list[str], extra_info: HiCacheStorageExtraInfo | None = None) -> int:
        """Returns the number of consecutive stored pages, starting with the first one."""
        return prefix_length(self._find({PoolName.KV: keys}, extra_info)[PoolName.KV])

    @guarded
    def batch_exists_v2(
        self,
        keys: list[str],
        pool_transfers: list[PoolTransfer] | None = None,
        extra_info: HiCacheStorageExtraInfo | None = None,
    ) -> PoolTransferResult:
        """Returns the loadable prefixes. `pool_transfers` specify which pages the other pools must have."""
        transfers = pool_transfers or []
        found = self._find({PoolName.KV: keys} | {transfer.name: keys for transfer in transfers}, extra_info)
        return loadable_prefixes(found, transfers)

    @guarded
    def batch_get_v1(
        self, keys: list[str], host_indices: torch.Tensor, extra_info: HiCacheStorageExtraInfo | None = None
    ) -> list[bool]:
        """Loads pages to `host_indices`, and returns whether each was loaded."""
        return self.batch_get_v2([PoolTransfer(PoolName.KV, host_indices, keys=keys)], extra_info)[PoolName.KV]

    @guarded
    def batch_set_v1(
        self, keys: list[str], host_indices: torch.Tensor, extra_info: HiCacheStorageExtraInfo | None = None
    ) -> list[bool]:
        """Stores the pages at `host_indices`, and returns whether each is stored."""
        return self.batch_set_v2([PoolTransfer(PoolName.KV, host_indices, keys=keys)], extra_info)[PoolName.KV]

    @guarded
    def batch_get_v2(
        self, transfers: list[PoolTransfer], extra_info: HiCacheStorageExtraInfo | None = None
    ) -> dict[str, list[bool]]:
        """Loads pages of several pools, like `batch_get_v1`."""
        return self._load(*self._memory(transfers), extra_info)

    @guarded
    def batch_set_v2(
        self, transfers: list[PoolTransfer], extra_info: HiCacheStorageExtraInfo | None = None
    ) -> dict[str, list[bool]]:
        """Stores pages of several pools, like `batch_set_v1`."""
        return self._save(*self._memory(transfers), extra_info)

    @guarded
    def batch_get(
        self, keys: list[str], target_locations: Sequence[torch.Tensor] | None = None, target_sizes: Any = None
    ) -> list[torch.Tensor | None]:
        """Loads pages to tensors, and returns `None` for each missing page."""
        tensors = target_locations or [self.mem_pool_host.get_dummy_flat_data_page() for _ in keys]
        results = self._load({PoolName.KV: keys}, {PoolName.KV: tensors})[PoolName.KV]
        return [tensor if is_stored else None for tensor, is_stored in zip(tensors, results, strict=True)]

    def get(self, key: str, target_location: torch.Tensor | None = None, target_sizes: Any = None) -> torch.Tensor | None:
        """Loads one page, like `batch_get`."""
        return self.batch_get([key], None if target_location is None else [target_location])[0]

    @guarded
    def batch_set(
        self,
        keys: list[str],
        values: Sequence[torch.Tensor] | None = None,
        target_locations: Any = None,
        target_sizes: Any = None,
    ) -> bool:
        """Stores pages from tensors, and returns whether all are stored."""
        return all(self._save({PoolName.KV: keys}, {PoolName.KV: values or []})[PoolName.KV])

    def set(self, key: str, value: torch.Tensor | None = None, target_location: Any = None, target_sizes: Any = None) -> bool:
        """Stores one page, like `batch_set`."""
        return self.batch_set([key], [] if value is None else [value])

    def exists(self, key: str) -> bool:
        """Returns whether a page is stored."""
        return self.batch_exists([key]) == 1

    def clear(self) -> None:
        """Not supported, because other engines use the pages too. SGLang logs the exception."""
        raise NotImplementedError("pages in Hearth are for all engines of the cluster; they are evicted when necessary")

    @guarded
    def get_stats(self) -> StorageMetrics:
        """Returns the transfer statistics since the last call."""
        stats, self._stats = self._stats, StorageMetrics()
        return stats

    def close(self) -> None:
        """Closes the connections."""
        self._resources.close()

    def _memory(self, transfers: list[PoolTransfer]) -> tuple[dict[str, list[str]], dict[str, list[Any]]]:
        """Returns the pages of each pool, and the memory of their blocks."""
        pages = {transfer.name: transfer.keys or [] for transfer in transfers}
        memory = {transfer.name: self._pools[transfer.name].memory(transfer.host_indices) for transfer in transfers}
        return pages, memory

    def _find(self, pages: Mapping[str, list[str]], extra_info: HiCacheStorageExtraInfo | None) -> dict[str, list[bool]]:
        pools, deadline_ms = self._current_pools(), self._settings.lookup_timeout_ms
        if pools and extra_info and (hints := hints_of(extra_info)) and self._config.is_storage_writer:
            pool = pools[PoolName.KV]
            keys = list(map(key_of, [*(extra_info.prefix_keys or ()), *pages[PoolName.KV]]))
            for client in pool.clients:
                self._hints.execute(hints, client, keys, pool.page_tokens)
        return _run(pools, pages, lambda client, name, keys, blocks: client.submit_lookup(keys, deadline_ms=deadline_ms))

    def _load(
        self,
        pages: Mapping[str, list[str]],
        memory: Mapping[str, Sequence[Any]],
        extra_info: HiCacheStorageExtraInfo | None = None,
    ) -> dict[str, list[bool]]:
        # SGLang does not pass the priority of the request.
        urgency, deadline_ms = hints_of(extra_info).urgency(0), self._settings.load_timeout_ms

        def submit(client: Client, name: str, keys: list[bytes], blocks: slice) -> Job:
            self._used.add(keys)
            return client.submit_get(keys, memory[name][blocks], deadline_ms=deadline_ms, urgency=urgency)

        pools, began = self._current_pools(), time.monotonic()
        results = _run(pools, pages, submit)
        self._record_stats(results, time.monotonic() - began, self._stats.prefetch_pgs, self._stats.prefetch_bandwidth)
        return results

    def _save(
        self,
        pages: Mapping[str, list[str]],
        memory: Mapping[str, Sequence[Any]],
        extra_info: HiCacheStorageExtraInfo | None = None,
    ) -> dict[str, list[bool]]:
        depth = len(extra_info.prefix_keys or ()) if extra_info else 0

        def submit(client: Client, name: str, keys: list[bytes], blocks: slice) -> Job:
            self._used.add(keys)
            first = depth + blocks.start // self._pools[name].blocks
            return client.submit_put(keys, memory[name][blocks], deadline_ms=self._settings.save_timeout_ms, depth=first)

        pools, began = self._current_pools(is_save=True), time.monotonic()
        if pools is None:
            # SGLang would log a warning for every failed save. A later lookup finds that the pages are missing.
            return {name: [True] * len(hashes) for name, hashes in pages.items()}
        results = self._retry(lambda: _run(pools, pages, submit))
        self._record_stats(results, time.monotonic() - began, self._stats.backup_pgs, self._stats.backup_bandwidth)
        return results

    def _retry(self, save: Callable[[], dict[str, list[bool]]]) -> dict[str, list[bool]]:
        """Repeats a save during a short stall of the store. SGLang does not repeat it, and the later pages of a prompt
        are useless without the earlier ones.
        """
        seconds = min(RETRY_SECONDS_MAX, self._settings.save_timeout_ms / 1_000)
        self._retry_until = self._retry_until or time.monotonic() + seconds
        while not all(map(all, (results := save()).values())):
            if time.monotonic() > self._retry_until:
                return results
            time.sleep(RETRY_PAUSE_SECONDS)
        self._retry_until = None
        return results

    def _current_pools(self, *, is_save: bool = False) -> dict[str, PagePool] | None:
        """Returns the pools with the layouts of the current weights; `None` if `WeightChanges.weights_id` has no id."""
        with self._pools_lock:
            weights = self._weights.weights_id(is_save=is_save)
            if weights is None:
                return None
            if weights != self._traits["weights"]:
                self._used.demote([client for pool in self._pools.values() for client in pool.clients])
                self._traits = self._traits | {"weights": weights}
                # A new dictionary, because running calls keep the former layouts.
                self._pools = {name: self._page_pool(pool, name) for name, pool in self.registered_pools.items()}
                self._register_layout()
            return self._pools

    def _register_layout(self) -> None:
        """Registers the layout of the current weights in the cluster. The caller holds the lock of the pools."""
        if self._reporter and PoolName.KV in self._pools:
            self._reporter.set_layout(describe_layout(self._pools, self._traits["weights"]), self._traits)

    def _page_pool(self, host_pool: HostKVCache, name: str) -> PagePool:
        part_bytes, head_groups = part_bytes_of(host_pool), None
        if self._is_copied and part_bytes and name == PoolName.KV:
            part_bytes = (sum(part_bytes),)
        elif head_groups := head_groups_of(self._config, host_pool):
            part_bytes = tuple(size // len(head_groups) for size in part_bytes)
        layout = layout_of(self._config, self._traits, name, host_pool, part_bytes, bool(head_groups))
        log.info("`hearth purge --layout-model %r` erases the pages of these weights", layout.model)
        shard = shard_of(self._config, name, host_pool)
        return PagePool(self._client.with_layout(layout), host_pool, part_bytes, shard, head_groups)

    def _record_stats(self, results: Mapping[str, list[bool]], seconds: float, pages: list[int], bandwidth: list[float]) -> None:
        """Records a transfer, if SGLang collects metrics. *Units*: GiB per second."""
        moved_pages = {name: sum(done) for name, done in results.items()}
        if self._config.enable_storage_metrics and any(moved_pages.values()):
            moved_bytes = sum(count * self._pools[name].page_bytes for name, count in moved_pages.items())
            pages.append(max(moved_pages.values()))
            bandwidth.append(moved_bytes / seconds / (1 << 30))


def _run(
    pools: Mapping[str, PagePool] | None,
    pages: Mapping[str, list[str]],
    submit: Callable[[Client, str, list[bytes], slice], Job],
) -> dict[str, list[bool]]:
    """Submits jobs for the blocks of all pages, waits for them, and returns whether each page succeeded completely.
    `submit` receives the positions of a job's blocks among those of all pages. Without `pools`, every page is a miss.
    """
    if pools is None:
        return {name: [False] * len(hashes) for name, hashes in pages.items()}
    # Each job with its pool and its first page.
    jobs: list[tuple[str, int, Job]] = []
    try:
        for name, hashes in pages.items():
            keys, count = list(map(key_of, hashes)), pools[name].blocks
            for batch in key_batches(len(keys)):
                for block, client in enumerate(pools[name].clients):
                    blocks = slice(batch.start * count + block, batch.stop * count, count)
                    jobs.append((name, batch.start, submit(client, name, keys[batch], blocks)))
    except BaseException:
        # Running jobs must not write to pages that SGLang reuses after the exception.
        for *_, job in jobs:
            job.cancel()
        raise
    # In a pool without memory of its own, all pages are complete.
    results = {name: [True] * len(hashes) for name, hashes in pages.items()}
    for name, first, job in jobs:
        for page, is_done in enumerate(job.result(), first):
            results[name][page] &= is_done
    return results


def hints_of(extra_info: HiCacheStorageExtraInfo | None) -> Hints:
    """Returns the hints that accompany a lookup or a load.

    `kv.demote` is omitted. SGLang does not report the end of a request, and the request's own load would cancel an
    earlier demotion.
    """
    fields = extra_info.extra_info if extra_info else None
    envelope = fields.get("kv_hints") if fields else None
    actions = [each for each in envelope.actions if "demote" not in each.action_type.lower()] if envelope else []
    return Hints(SimpleNamespace(actions=actions))
