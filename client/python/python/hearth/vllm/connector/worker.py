"""Worker part of the connector."""

import sys
from collections import deque
from dataclasses import replace
from functools import partial
from itertools import chain
from math import ceil

import torch
from vllm.config import VllmConfig
from vllm.v1.kv_cache_interface import KVCacheConfig

from ... import Client
from ...engine.device.loader import LoadResult
from ...engine.device.pages import CachePages, memory_order
from ...engine.device.transfer import SEGMENT_GROUPS, CacheId, PlannedLoad, SegmentTransfer, StoredPart, WorkerPart
from ...engine.device.worker_transfers import StagingSizes, WorkerTransfers, pinned_size
from ...engine.segments import count_segment_blocks
from ...engine.weights import digest_of
from ..internals import has_all_pages, window_of
from ..layout import WorkerRegistration, engine_id_of, worker_registration
from ..settings import Settings
from .caches import LayerGroups, divide_layers
from .metrics import HearthStats
from .plan import LoadMeasurement, TransferPlan, WorkerReport
from .replicas import count_replicas
from .reservation import take_transport
from .segment_format import SegmentFormat

STEPS_IN_FLIGHT = 3
"""The staging memory has space for the blocks of this many steps: one is queued, one is computed, and one is stored."""
DEVICE_BUFFER_DIVISOR = 64
"""The buffer in which the device gathers the blocks of a step is at most 1/N of the cache, where N is this value, because the
engine uses nearly all of the device. A larger step takes several copies, between which the engine's stream waits for the bus."""

LayerCaches = dict[str, torch.Tensor | list[torch.Tensor]]


class Worker:
    """Transfers blocks between the cache of one worker and Hearth. It reads vLLM's objects only until `register` has ended."""

    def __init__(self, config: VllmConfig, cache: KVCacheConfig, settings: Settings) -> None:
        self._config = config
        self._cache = cache
        self._settings = settings
        self._stats = HearthStats()
        self._caches: dict[CacheId, CachePages] = {}
        self._format: SegmentFormat | None = None
        self._needs_registration = self._is_empty_step = False
        self._loading: set[str] = set()
        self._unplanned_loads: set[str] = set()
        self._invalid: set[int] = set()
        self._has_all_pages = has_all_pages(cache)
        self._measured: list[LoadMeasurement] = []
        # The loader's thread appends to this queue.
        self._load_results: deque[LoadResult] = deque()
        self._stored: list[StoredPart] = []
        self._has_reported_idle = False

    def register(self, layers: LayerCaches) -> None:
        """Registers the cache after the engine has allocated it.

        Raises:
            ConfigError: The model has no attention, a layer is too large, or the staging memory is too small.
        """
        groups = LayerGroups.of_cache(self._config, self._cache)
        tensors = {group: self._pages_of(group, layers) for group in [*groups.in_segments, *groups.windows, *groups.states]}
        caches = divide_layers(groups, tensors)
        device = next(iter(caches.values())).device
        shapes = [[(tuple(each.shape[1:]), each.dtype, memory_order(each)) for each in group] for group in tensors.values()]
        self.registration: WorkerRegistration = worker_registration(
            self._config,
            self._settings,
            groups.block_tokens,
            shapes,
            device,
            order=digest_of([pages.order for pages in caches.values()]),
            windows=list(groups.windows.values()),
            has_states=bool(groups.states),
        )
        self._describe_caches(groups, caches)
        cache_bytes = self._cache.num_blocks * max(sum(each[0].nbytes for each in group) for group in tensors.values())
        self._start_transfers(groups, caches, cache_bytes)

    def _describe_caches(self, groups: LayerGroups, caches: dict[CacheId, CachePages]) -> None:
        """Adds the parts of this worker to its registration."""
        registration = self.registration
        for cache, pages in caches.items():
            if cache.group == SEGMENT_GROUPS:
                registration.segment_caches.append(cache)
                registration.block_bytes += pages.block_bytes
            elif cache.group in groups.windows:
                registration.window_caches.append(cache)
                registration.window_bytes += pages.block_bytes * groups.checkpoint_pages_max(cache.group)
            else:
                registration.state_caches.append(cache)
        if registration.segment_caches:
            registration.segment_blocks = self._count_segment_blocks(groups)
        if registration.segment_caches or registration.window_caches:
            registration.replicas = count_replicas(self._config, self._cache, [*groups.in_segments, *groups.windows])

    def _count_segment_blocks(self, groups: LayerGroups) -> int:
        """Returns the length of the longest segment that suits this worker."""
        # Windows are also saved where a prompt leaves the stored segments, so longer segments would cost them hits.
        blocks = count_segment_blocks(
            groups.block_tokens, self.registration.block_bytes, self._settings.segment_tokens, has_checkpoints=bool(groups.states)
        )
        windows = [window for group in groups.in_segments if (window := window_of(self._cache, group))]
        while blocks > 1 and not all(window.covers_segments(blocks * groups.block_tokens) for window in windows):
            blocks -= 1
        return blocks

    def _pages_of(self, group: int, layers: LayerCaches) -> list[torch.Tensor]:
        """Returns the caches of a group's layers. *Shape* of each: pages, and the content of a page.

        The kernels of a device may divide a page into several. A layer with a state has several tensors.
        """
        own = (layers[name] for name in self._cache.kv_cache_groups[group].layer_names)
        tensors = chain(*(layer if isinstance(layer, list | tuple) else [layer] for layer in own))
        return [tensor.unflatten(0, (self._cache.num_blocks, -1)) for tensor in tensors]

    def _start_transfers(self, groups: LayerGroups, caches: dict[CacheId, CachePages], cache_bytes: int) -> None:
        """Allocates the staging memory, and starts the loader and the saver."""
        part_blocks = {}
        for cache in caches:
            is_segment = cache.group == SEGMENT_GROUPS
            part_blocks[cache] = self.registration.segment_blocks if is_segment else groups.checkpoint_pages_max(cache.group)
        sizes = StagingSizes.of_parts(self._settings, [caches[cache].block_bytes * part_blocks[cache] for cache in caches])
        sizes = self._fit_saves_to_steps(sizes, groups.block_tokens, cache_bytes)
        transport = take_transport(self._config, self._settings, next(iter(caches.values())).device)
        transport.register([(caches[cache], part_blocks[cache]) for cache in caches], self._cache.num_blocks)
        self._transfers = WorkerTransfers(transport, caches, sizes, self._settings)
        self._caches = caches
        model, rank = self._config.model_config.served_model_name, self._config.parallel_config.data_parallel_index
        self._transfers.load_client.report_bandwidth(model, engine_id_of(self._config), rank)

    def _fit_saves_to_steps(self, sizes: StagingSizes, block_tokens: int, cache_bytes: int) -> StagingSizes:
        """Returns the sizes with which saves take only the memory that the engine's steps need, and one copy for each step."""
        limits = self._config.scheduler_config
        step_bytes = ceil(limits.max_num_batched_tokens / block_tokens) * self.registration.block_bytes
        save_bytes = min(sizes.save_bytes, pinned_size(STEPS_IN_FLIGHT * step_bytes + limits.max_num_seqs * sizes.least_bytes))
        # The worker saves only its share of a step.
        own_step_bytes = step_bytes // self.registration.replicas + sizes.least_bytes
        batch_bytes = min(own_step_bytes, cache_bytes // DEVICE_BUFFER_DIVISOR, save_bytes)
        return replace(sizes, save_bytes=save_bytes, save_batch_bytes=max(sizes.part_bytes_max, batch_bytes))

    def begin_step(self, plan: TransferPlan) -> None:
        """Starts the planned loads before the engine queues the work of a step, so that they do not wait for it."""
        self._format = plan.segment_format or self._format
        self._needs_registration |= plan.needs_registrations
        self._is_empty_step = plan.is_empty
        self._unplanned_loads |= plan.failed_loads
        if plan.loads:
            self._loading.update(load.request for load in plan.loads)
            self._transfers.loader.submit(map(self._own_share, plan.loads), self._load_results.append)

    def _own_share(self, load: PlannedLoad) -> tuple[PlannedLoad, list[Client]]:
        """Returns the transfers of a load for this worker's caches, with their clients."""
        assert self._format is not None, "the scheduler plans transfers only after the format"
        own = self._own_transfers(load.transfers)
        clients = [self._format.client_for_transfer(self._transfers.load_client, transfer, part) for transfer, part in own]
        return replace(load, transfers=[transfer for transfer, _ in own]), clients

    def _own_transfers(self, transfers: list[SegmentTransfer]) -> list[tuple[SegmentTransfer, WorkerPart]]:
        """Returns a transfer and its part for each piece of the layers that this worker has."""
        assert self._format is not None, "the scheduler plans transfers only after the format"
        own = []
        for transfer in transfers:
            for cache in self._caches:
                if cache.group == transfer.cache.group:
                    of_piece = replace(transfer, cache=cache) if cache.piece else transfer
                    own.append((of_piece, self._format.parts[self.registration.rank, cache]))
        return own

    def save(self, plan: TransferPlan) -> None:
        """Saves the blocks that this step has computed."""
        saver = self._transfers.saver
        stored = saver.process_completions()
        if self._settings.enable_kv_events:
            self._stored += stored
        if plan.saves:
            assert self._format is not None, "the scheduler plans transfers only after the format"
            saver.save(self._own_transfers(plan.saves), partial(self._format.client_for_transfer, self._transfers.save_client))

    def finished_loads(self, ended_requests: set[str]) -> tuple[set[str], set[str]]:
        """Returns the requests whose loads have finished, and those among them that must be computed from the start. Cancels
        the loads of `ended_requests`, whose pages the engine keeps until they are returned here.

        If all layers attend to all tokens, the engine receives the missing pages and computes only those. Layers with a
        sliding window or a state have no pages for earlier tokens, so their requests cannot continue in the middle.
        """
        if aborted := self._loading & ended_requests:
            self._transfers.loader.cancel(aborted)
        failed, self._unplanned_loads = self._unplanned_loads, set()
        finished = set(failed)
        while self._load_results:
            result = self._load_results.popleft()
            request = result.planned.request
            by_path = self._transfers.transport.take_loaded_bytes(result.size_bytes)
            self._stats.count(**{f"loaded_{path}_bytes": size for path, size in by_path.items()})
            loaded, missing = result.planned.count_blocks(result.keys)
            self._stats.count(loaded_blocks=loaded, loaded_bytes=result.size_bytes, load_failed_blocks=missing)
            if self.registration.segment_caches and result.seconds is not None:
                self._measured.append(LoadMeasurement(request, loaded, result.seconds))
            finished.add(request)
            missing_keys = result.planned.key_count - result.keys
            if missing_keys and self._has_all_pages:
                # The pieces of the layers are loaded one after the other, so the last one has the fewest segments.
                last = result.planned.transfers[-1]
                first_missing = max(0, len(last.keys) - missing_keys)
                self._invalid.update(filter(None, last.cut(first_missing, len(last.keys)).pages[0]))
            elif missing_keys:
                failed.add(request)
        self._loading -= finished
        return finished, failed

    def take_invalid_pages(self) -> set[int]:
        """Returns the pages whose load has failed since the last call."""
        invalid, self._invalid = self._invalid, set()
        return invalid

    def take_report(self) -> WorkerReport | None:
        """Returns what the scheduler has to know since the last call."""
        saver = self._transfers.saver
        skipped = saver.take_skipped()
        stored, self._stored = self._stored, []
        loads, self._measured = self._measured, []
        registrations, self._needs_registration = [self.registration] * self._needs_registration, False
        is_still_idle = self._has_reported_idle and saver.is_idle
        self._has_reported_idle = saver.is_idle
        if is_still_idle and not (skipped or stored or loads or registrations or self._is_empty_step):
            return None
        block_bytes = self.registration.block_bytes
        free_blocks = saver.free_bytes // block_bytes * self.registration.replicas if block_bytes else sys.maxsize
        return WorkerReport(skipped, free_blocks, loads, stored, registrations, self._is_empty_step)

    def take_stats(self) -> HearthStats | None:
        """Returns the counters since the last call."""
        self._stats.count(**self._transfers.saver.take_counts())
        return self._stats.take()

    def close(self) -> None:
        """Ends the loads, waits for running saves until their deadlines, and closes the connections."""
        if self._caches:
            self._caches = {}
            self._transfers.close()
