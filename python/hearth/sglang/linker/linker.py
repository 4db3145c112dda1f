"""`HearthLinker`, the class that SGLang calls. It leaves keys, layouts and transfers to `SegmentStore`.

Loads use SGLang's `prefetch` mode, in which a request waits in the queue and a failed load is computed. In the other mode,
`layer_wise`, a failed load would abort its request (INV-HARMLESS).

SGLang combines all ranks' results with collectives. It does not combine whether a save was accepted, so every rank accepts
every save, even after an error.
"""

from collections import deque
from concurrent.futures import Future, wait
from contextlib import ExitStack
from typing import Any
from weakref import WeakSet

import torch
from sglang.srt.mem_cache.hicache_storage import PoolTransfer
from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinker
from sglang.srt.runtime_context import get_memory

from ...engine.device.reserve import discard_reserved
from ...engine.interface import Guard, require_overrides
from ...errors import ConfigError
from ...patches.table import SGLANG_LINKER_NEEDS
from ..control_calls import install_control_hooks
from ..problems import report_failure
from ..settings import LinkerSettings
from ..weights.changes import WeightChanges
from .device_pool import DevicePool
from .hooks import caller_of_lookup, install_hooks, slots_up_to_save
from .lookup import LookupFuture
from .saver import completed_save
from .segment_store import SegmentStore


class HearthLinker(UnifiedCacheLinker):
    """Stores pages from the device's pool, and loads them back. SGLang calls it from the scheduler's thread.

    If the store is slow, full or unavailable, the pages are misses. After the adapter's first error, all pages are misses.
    """

    load_mode = "prefetch"
    prefetch_async_lookup = True

    def __init__(
        self, server_args: Any, params: Any, *, components: set[Any], extra_config: dict[str, Any], forward_stream: Any
    ) -> None:
        """Creates one rank's linker, and runs the GPU transport's self-test.

        Raises:
            ConfigError: A setting is invalid.
        """
        self.forward_stream = forward_stream
        # SGLang uses these two for loads layer by layer, and for windows and states.
        self.layer_done_counter = None
        self.pools: dict[str, object] = {}
        # The saves that SGLang has not collected, from the oldest on.
        self._saves: deque[Future[bool]] = deque()
        self._lookups: WeakSet[LookupFuture] = WeakSet()
        self._store: SegmentStore | None = None
        self._guard = Guard("SGLang", discard_reserved)
        problems = report_failure(self._guard, lambda: LinkerSettings.read(extra_config))
        self._save_guard = Guard("SGLang", consequence="has failed to save pages")
        self._save_guard.report_to(problems)
        self._resources = ExitStack()
        # After an error, the inner stack closes what was started so far.
        with self._guard, ExitStack() as resources:
            settings = LinkerSettings.read(extra_config)
            _check_load_options()
            pool = DevicePool.of_engine(params, components)
            weights = WeightChanges.for_pool(params.token_to_kv_pool_allocator, settings, problems)
            self._store = SegmentStore(pool, weights, settings, self._guard, problems, resources)
            self._resources = resources.pop_all()
        self._resources.callback(problems.close)

    @staticmethod
    def _check_interface() -> None:
        """Raises `InterfaceError` unless SGLang calls the linker as it expects. Also installs the linker's wrappers in SGLang."""
        require_overrides(HearthLinker, "__init__")
        for entry in SGLANG_LINKER_NEEDS:
            entry.check()
        install_hooks()
        install_control_hooks()

    def submit_lookup(self, rid: str, transfers: list[PoolTransfer], peer_hint: str | None = None) -> LookupFuture | None:
        """Starts looking up the prompt pages that follow those in SGLang's prefix cache. Returns `None` for an immediate
        miss.

        SGLang calls this for a request in its queue, and polls the returned future. The future's result lists every page
        count that this rank can load. SGLang then calls `prefetch` for the largest count that all ranks have listed.
        """
        if self._store is None or self._guard.has_failed:
            return None
        with self._guard:
            (transfer,) = transfers
            caller = caller_of_lookup()
            stored_ends = self._store.lookup(rid, transfer.keys, caller.tokens_before)
            if stored_ends is not None:
                lookup = LookupFuture(stored_ends, transfer.keys, caller, self._guard)
                self._lookups.add(lookup)
                return lookup
        return None

    def lookup(self, rid: str, transfers: list[PoolTransfer]) -> list[int]:
        """Confirms that all pages in `transfers` can be loaded, by returning their count.

        SGLang calls this before a load that is shorter than this rank's `submit_lookup` result, because another rank has
        found less. The store is not asked again, because the scheduler would have to wait. The load fails if a segment is
        missing.
        """
        with self._guard:
            return [len(transfers[0].keys)]
        # This is reached only if the guard has suppressed an error.
        return []

    def prefetch(self, transfers: list[PoolTransfer]) -> Future[bool] | None:
        """Starts loading pages into the device memory that SGLang has allocated for them. Returns `None` for an immediate
        miss.

        SGLang calls this after a lookup with a hit, and polls the returned future, whose result is whether all pages have
        arrived. If they have on all ranks, SGLang adds them to its cache. Otherwise it computes them.
        """
        if self._store is None or self._guard.has_failed:
            return None
        with self._guard:
            (transfer,) = transfers
            return self._store.load(transfer.keys, transfer.device_indices, self._record_events)
        return None

    def offload(self, transfers: list[PoolTransfer], session_id: str | None = None) -> bool:
        """Starts saving the pages in one SGLang radix tree node, which is a run of cached tokens.

        Returns true, which means that the save is accepted, even if nothing can be saved: all ranks must have the same save
        queue. SGLang keeps the pages until it has collected the result with `pop_completed_offload`.
        """
        save = completed_save(is_saved=False)
        # SGLang offers all nodes again that were not saved, so an outage must cost little for each.
        if self._store and not self._guard.has_failed and not self._store.is_unavailable:
            with self._guard:
                (transfer,) = transfers
                save = self._store.save(transfer.keys, slots_up_to_save(), self._record_events)
        self._saves.append(save)
        return True

    def num_completed_offloads(self) -> int:
        """Returns how many saves have finished, counted from the oldest up to the first that still needs its pages.

        SGLang polls this, and collects as many results with `pop_completed_offload` as all ranks have.
        """
        for index, save in enumerate(self._saves):
            if not save.done():
                return index
        return len(self._saves)

    def pop_completed_offload(self) -> bool:
        """Removes the oldest save, which has finished, and returns whether its pages were copied for storing.

        SGLang may evict the pages after this call. After a failure, it offers them again later.
        """
        save = self._saves.popleft()
        with self._save_guard:
            return save.result()
        # This is reached only if the guard has suppressed an error of the save's thread.
        return False

    def load(self, rid: str, transfers: list[PoolTransfer]) -> bool:
        """Refuses the load. SGLang calls this only in its `layer_wise` mode, which this linker does not use."""
        return False

    def start_layer_wise_loading(self) -> int:
        """Returns -1, which is SGLang's value for a step without loads in `layer_wise` mode. This linker never has any."""
        return -1

    def finish_layer_wise_loading(self, counter_index: int) -> bool:
        """Returns true, which means that no load in the step has failed. This linker has no loads in `layer_wise` mode."""
        return True

    def cancel_queued_load(self, rid: str) -> bool:
        """Returns false, which means that nothing was cancelled. This linker queues no loads in `layer_wise` mode."""
        return False

    def reset(self) -> None:
        """Cancels all lookups and loads, and waits until no load or save accesses the device's pool.

        SGLang calls this before it empties its cache. No blocks are removed from Hearth.
        """
        for lookup in self._lookups:
            lookup.cancel()
        if self._store:
            self._store.stop_loads()
        # A save cannot be cancelled, but finishes as soon as its pages are copied, without waiting for a put.
        wait(self._saves)
        self._saves.clear()

    def close(self) -> None:
        """Stops all transfers and threads, and closes the connections."""
        self.reset()
        self._store = None
        self._resources.close()

    def _record_events(self) -> list[torch.Event]:
        """Returns events that pass when the work that SGLang has queued on the device so far is done.

        A transfer waits for them, because that work may still compute its page numbers or use its pages.
        """
        # There is no event for the forward pass if it runs in the current stream.
        return [event for event in self.record_transfer_ready() if event is not None]


def _check_load_options() -> None:
    """Refuses the options with which SGLang would abort a request, or wait for a lookup on the scheduler's thread."""
    options = get_memory().unified_cache_external_linker_config
    needed_options = {"load_mode": "prefetch", "prefetch_async_lookup": True}
    for name, needed_value in needed_options.items():
        # A missing option is fine, because SGLang then takes the value from the attributes of `HearthLinker`.
        if options.get(name) not in (None, needed_value):
            raise ConfigError(f"{name} in --unified-cache-external-linker-config is {options[name]!r}; remove this key")
