"""Worker part of the connector."""

import sys
from dataclasses import replace
from itertools import chain
from math import ceil

import torch
from vllm.config import VllmConfig
from vllm.v1.kv_cache_interface import KVCacheConfig

from ... import Client
from ...client import BLOCK_BYTES_MAX
from ...engine.device.pages import CachePages, memory_order
from ...engine.device.staging import UNIT_BYTES, CopyStream, DirectStream, StagingBuffer, count_units
from ...engine.segments import count_segment_blocks
from ...errors import ConfigError
from ..internals import has_all_pages, window_of
from ..layout import SEGMENT_GROUPS, CacheId, WorkerRegistration, engine_id_of, worker_registration
from ..settings import Settings
from .caches import LayerGroups, divide_layers
from .metrics import HearthStats
from .plan import LoadMeasurement, PlannedLoad, SegmentTransfer, TransferPlan, WorkerReport
from .replicas import count_replicas
from .reservation import staging_limits, take_transport
from .segment_format import SegmentFormat, WorkerPart
from .transfers import loader, saver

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
        self._reported_free_bytes = 0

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
        device, limits = next(iter(caches.values())).device, self._config.scheduler_config
        # Each cache, with the greatest number of its blocks in a part.
        segments = []
        for cache, pages in caches.items():
            is_segment = cache.group == SEGMENT_GROUPS
            segments.append((pages, self.registration.segment_blocks if is_segment else groups.checkpoint_pages_max(cache.group)))
        sizes = [pages.block_bytes * count for pages, count in segments]
        if max(sizes) > BLOCK_BYTES_MAX:
            raise ConfigError(
                f"a block or the window of a single layer has {max(sizes)} bytes in a worker, but the limit is "
                f"{BLOCK_BYTES_MAX}; reduce --block-size or use more tensor parallel ranks"
            )
        load_bytes, half_bytes = staging_limits(self._settings)
        least_bytes = _pinned_size(sum(count_units(size) * UNIT_BYTES for size in sizes))
        if half_bytes < least_bytes:
            raise ConfigError(
                f"staging_bytes is {self._settings.staging_bytes}, but a worker needs {2 * least_bytes} to load and to save one "
                "segment and one checkpoint of this model; increase it"
            )
        step_bytes = ceil(limits.max_num_batched_tokens / groups.block_tokens) * self.registration.block_bytes
        save_bytes = min(half_bytes, _pinned_size(STEPS_IN_FLIGHT * step_bytes + limits.max_num_seqs * least_bytes))
        self._transport = take_transport(self._config, self._settings, device)
        self._transport.register(segments, self._cache.num_blocks)
        # Loads have connections of their own, so that no get waits behind a put.
        self._load_client, self._save_client = self._transport.connect(), self._transport.connect()
        rank = self._config.parallel_config.data_parallel_index
        self._load_client.report_bandwidth(self._config.model_config.served_model_name, engine_id_of(self._config), rank)
        load_batch_bytes = max(*sizes, min(loader.BATCH_BYTES, load_bytes // 2))
        # The worker saves only its share of a step.
        batch_bytes = step_bytes // self.registration.replicas + least_bytes
        save_batch_bytes = max(*sizes, min(batch_bytes, cache_bytes // DEVICE_BUFFER_DIVISOR, save_bytes))
        gpu, streams = self._transport.gpu, (load_batch_bytes, save_batch_bytes)
        loads, saves = (DirectStream(device, size, gpu) if gpu else CopyStream(device, size) for size in streams)
        for_loads, for_saves = (StagingBuffer(size, torch.device("meta") if gpu else device) for size in (load_bytes, save_bytes))
        self._loader = loader.SegmentLoader(caches, for_loads, loads, self._settings.load_timeout_ms)
        self._saver = saver.SegmentSaver(self._save_client, caches, for_saves, saves, self._stats, self._settings.save_timeout_ms)
        self._caches, self._save_bytes = caches, for_saves.size_bytes

    def begin_step(self, plan: TransferPlan) -> None:
        """Starts the planned loads before the engine queues the work of a step, so that they do not wait for it."""
        self._format = plan.segment_format or self._format
        self._needs_registration |= plan.needs_registrations
        self._is_empty_step = plan.is_empty
        self._unplanned_loads |= plan.failed_loads
        if plan.loads:
            self._loading.update(load.request for load in plan.loads)
            self._loader.submit(map(self._own_share, plan.loads))

    def _own_share(self, load: PlannedLoad) -> tuple[PlannedLoad, list[Client]]:
        """Returns the transfers of a load for this worker's caches, with their clients."""
        assert self._format is not None, "the scheduler plans transfers only after the format"
        own = self._own_transfers(load.transfers)
        clients = [transfer.client_for(self._load_client, self._format, part) for transfer, part in own]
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
        if sys.exc_info()[0] is not None:
            # vLLM ends a step that has failed in the same way as others, but its pages are incomplete.
            return
        self._saver.process_completions()
        if plan.saves:
            assert self._format is not None, "the scheduler plans transfers only after the format"
            self._saver.save(self._own_transfers(plan.saves), self._format)

    def finished_loads(self, ended_requests: set[str]) -> tuple[set[str], set[str]]:
        """Returns the requests whose loads have finished, and those among them that must be computed from the start. Cancels
        the loads of `ended_requests`, whose pages the engine keeps until they are returned here.

        If all layers attend to all tokens, the engine receives the missing pages and computes only those. Layers with a
        sliding window or a state have no pages for earlier tokens, so their requests cannot continue in the middle.
        """
        if aborted := self._loading & ended_requests:
            self._loader.cancel(aborted)
        failed, self._unplanned_loads = self._unplanned_loads, set()
        finished = set(failed)
        for result in self._loader.take_results():
            request = result.planned.request
            by_path = self._transport.take_loaded_bytes(result.size_bytes)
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
        skipped, stored = self._saver.take_skipped(), self._saver.take_stored() * self._settings.enable_kv_events
        loads, self._measured = self._measured, []
        registrations, self._needs_registration = [self.registration] * self._needs_registration, False
        free_bytes = self._saver.free_bytes
        is_free, self._reported_free_bytes = self._reported_free_bytes == free_bytes == self._save_bytes, free_bytes
        if is_free and not (skipped or stored or loads or registrations or self._is_empty_step):
            return None
        block_bytes = self.registration.block_bytes
        free_blocks = free_bytes // block_bytes * self.registration.replicas if block_bytes else sys.maxsize
        return WorkerReport(skipped, free_blocks, loads, stored, registrations, self._is_empty_step)

    def take_stats(self) -> HearthStats | None:
        """Returns the counters since the last call."""
        return self._stats.take()

    def close(self) -> None:
        """Ends the loads, waits for running saves until their deadlines, and closes the connections."""
        if self._caches:
            self._caches = {}
            self._loader.close()
            self._saver.close()
            self._load_client.close()
            self._save_client.close()
            self._transport.close()


def _pinned_size(size_bytes: int) -> int:
    """Returns the next power of two, to which PyTorch rounds pinned memory."""
    return 1 << (size_bytes - 1).bit_length()
