"""The connector's worker part."""

import sys
from collections import deque
from dataclasses import replace
from functools import partial
from math import ceil

import torch
from vllm.config import VllmConfig
from vllm.v1.kv_cache_interface import KVCacheConfig

from ... import Client
from ...engine.device.loader import LoadResult
from ...engine.device.pages import CachePages, memory_order
from ...engine.device.transfer import SEGMENT_GROUPS, CacheId, PlannedLoad, SegmentTransfer, WorkerPart
from ...engine.device.worker_transfers import StagingSizes, WorkerTransfers, pinned_size
from ...engine.reports.problem_reporter import ProblemReporter
from ...engine.segments import count_segment_blocks
from ...engine.weights import digest_of
from ..internals.caches import has_all_pages, window_of
from ..layout import WorkerRegistration, worker_registration
from ..names import engine_id_of, served_names
from ..settings import Settings
from .caches import divide_layers, layer_groups_of
from .geometry import LayerGroups
from .metrics import HearthStats
from .plan import LoadMeasurement, TransferPlan, WorkerReport
from .replicas import count_replicas
from .reservation import take_transport
from .segment_format import SegmentFormat

STEPS_IN_FLIGHT = 3
"""The staging memory has space for the blocks of this many steps: one is queued, one is computed, and one is stored."""

LayerCaches = dict[str, torch.Tensor | list[torch.Tensor]]


class Worker:
    """Transfers blocks between one worker's cache and Hearth. It reads vLLM's objects only until `register` returns."""

    def __init__(self, config: VllmConfig, cache: KVCacheConfig, settings: Settings) -> None:
        self._config = config
        self._cache = cache
        self._settings = settings
        self._stats = HearthStats()
        self._caches: dict[CacheId, CachePages] = {}
        self._format: SegmentFormat | None = None
        self._needs_registration = False
        self._loading_requests: set[str] = set()
        self._invalid_pages: set[int] = set()
        self._has_all_pages = has_all_pages(cache)
        self._measured: list[LoadMeasurement] = []
        # The loader's thread appends to this queue.
        self._load_results: deque[LoadResult] = deque()
        self._was_saver_idle = False

    def register(self, layers: LayerCaches) -> None:
        """Prepares this worker's transfers, after vLLM has allocated `layers`, which maps each layer name to its cache.

        Divides the layers into parts, describes them in `registration` for the scheduler, and starts the loader and the saver.

        Raises:
            UnsupportedError: The model has no attention, or a layer is too large.
            ConfigError: The staging memory is too small.
        """
        groups = layer_groups_of(self._config, self._cache)
        all_groups = [*groups.in_segments, *groups.windows, *groups.states]
        tensors = {group: self._pages_of(group, layers) for group in all_groups}
        caches = divide_layers(groups, tensors)
        device = next(iter(caches.values())).device

        # Only layers with attention can be equal on several ranks. Each worker stores its own states.
        attention_groups = [group for group in (*groups.in_segments, *groups.windows) if tensors[group]]
        shapes = [_page_shapes(group_tensors) for group_tensors in tensors.values()]
        self.registration: WorkerRegistration = worker_registration(
            self._config,
            self._settings,
            groups.block_tokens,
            shapes,
            device,
            order=digest_of([pages.order for pages in caches.values()]),
            windows=list(groups.windows.values()),
            has_states=bool(groups.states),
            replicas=count_replicas(self._config, self._cache, attention_groups),
        )
        self._describe_caches(groups, caches)
        self._start_transfers(groups, caches)

    def _describe_caches(self, groups: LayerGroups, caches: dict[CacheId, CachePages]) -> None:
        """Completes `registration` with the parts of this worker and their sizes."""
        registration = self.registration
        for cache, pages in caches.items():
            if cache.group == SEGMENT_GROUPS:
                registration.segment_caches.append(cache)
                registration.block_bytes += pages.block_bytes
            elif cache.group in groups.windows:
                registration.window_caches.append(cache)
                registration.window_bytes += pages.block_bytes * groups.snapshot_pages_max(cache.group)
            else:
                registration.state_caches.append(cache)
                registration.state_bytes += pages.block_bytes
        if registration.segment_caches:
            registration.segment_blocks = self._count_segment_blocks(groups)

    def _count_segment_blocks(self, groups: LayerGroups) -> int:
        """Returns the greatest number of blocks in a segment that this worker's block size and windows allow."""
        blocks = count_segment_blocks(groups.block_tokens, self.registration.block_bytes, self._settings.segment_tokens)

        windows = []
        for group in groups.in_segments:
            window = window_of(self._cache, group)
            if window:
                windows.append(window)
        # The engine releases the pages behind a window, so a longer segment would never be complete.
        while blocks > 1 and not all(window.covers_segments(blocks * groups.block_tokens) for window in windows):
            blocks -= 1
        return blocks

    def _pages_of(self, group: int, layers: LayerCaches) -> list[torch.Tensor]:
        """Returns a group's layer caches as views with one row per scheduler page.

        vLLM's tensors may have several rows for one such page, because an attention kernel may need smaller pages. A layer
        with a state has several tensors, which are separate elements in the result.
        """
        tensors: list[torch.Tensor] = []
        for name in self._cache.kv_cache_groups[group].layer_names:
            layer = layers[name]
            if isinstance(layer, list | tuple):
                tensors.extend(layer)
            else:
                tensors.append(layer)
        return [tensor.unflatten(0, (self._cache.num_blocks, -1)) for tensor in tensors]

    def _start_transfers(self, groups: LayerGroups, caches: dict[CacheId, CachePages]) -> None:
        """Allocates the staging memory, tests the GPU transport on the caches, and starts the loader and the saver."""
        # Each cache with the greatest number of its blocks under one key.
        parts = []
        for cache, pages in caches.items():
            if cache.group == SEGMENT_GROUPS:
                parts.append((pages, self.registration.segment_blocks))
            else:
                parts.append((pages, groups.snapshot_pages_max(cache.group)))
        part_sizes = [pages.block_bytes * key_blocks for pages, key_blocks in parts]
        sizes = StagingSizes.of_parts(self._settings, part_sizes)

        device = next(iter(caches.values())).device
        reserved = take_transport(self._config, self._settings, device)
        transport = reserved.release()
        transport.register(parts, self._cache.num_blocks)
        sizes = self._fit_saves_to_steps(sizes, groups.block_tokens, reserved.save_batch_bytes)
        self._transfers = WorkerTransfers(transport, caches, sizes, self._settings)
        # `close` takes this attribute as the sign that `_transfers` exists, so it is set afterwards.
        self._caches = caches

        # From now on, the client also reports the throughput of this worker's loads to the cluster's router.
        model = served_names(self._config)[0]
        rank = self._config.parallel_config.data_parallel_index
        self._transfers.load_client.report_bandwidth(model, engine_id_of(self._config), rank)

    def _fit_saves_to_steps(self, sizes: StagingSizes, block_tokens: int, batch_bytes_max: int) -> StagingSizes:
        """Returns `sizes` with the memory for saves fitted to the engine's longest step.

        The staging memory shrinks to what `STEPS_IN_FLIGHT` steps need. One copy from the device holds a whole step, as far as
        `batch_bytes_max` allows. A larger step takes several copies, between which the engine's stream waits for the bus.
        """
        limits = self._config.scheduler_config
        step_blocks = ceil(limits.max_num_batched_tokens / block_tokens)
        step_bytes = step_blocks * self.registration.block_bytes
        # The blocks of a step are held until its output has shown no NaN.
        held_steps = self._config.max_concurrent_batches
        # Besides, each running request may complete a segment and a snapshot.
        needed_bytes = (STEPS_IN_FLIGHT + held_steps) * step_bytes + limits.max_num_seqs * sizes.segment_and_snapshot_bytes
        save_bytes = min(sizes.save_bytes, pinned_size(needed_bytes))
        # The worker saves only its share of a step.
        own_step_bytes = step_bytes // self.registration.replicas + sizes.segment_and_snapshot_bytes
        batch_bytes = min(own_step_bytes, batch_bytes_max, save_bytes)
        # A part is never divided between two copies, so a copy must hold the largest part, whatever the other limits are.
        return replace(sizes, save_bytes=save_bytes, save_batch_bytes=max(sizes.part_bytes_max, batch_bytes))

    def begin_step(self, plan: TransferPlan) -> None:
        """Takes the scheduler's plan for a step, and starts its loads.

        This runs before vLLM queues the step's forward pass, so that the loads do not wait for that pass.
        """
        # The scheduler sends the format in only one plan.
        self._format = plan.segment_format or self._format
        # At the end of the step, `take_report` sends the registration if requested.
        self._needs_registration |= plan.needs_registrations
        self._was_saver_idle &= not plan.needs_report
        if plan.loads:
            self._loading_requests.update(load.request for load in plan.loads)
            own_loads = (self._own_share(load) for load in plan.loads)
            self._transfers.loader.submit(own_loads, self._load_results.append)
        if plan.cancelled_loads:
            self._transfers.loader.cancel(plan.cancelled_loads)
        for step, accepted_requests in plan.released_steps.items():
            self._transfers.saver.release(step, accepted_requests)

    def _own_share(self, load: PlannedLoad) -> tuple[PlannedLoad, list[Client]]:
        """Returns a load with only the transfers for this worker's caches, and a client for each of these transfers."""
        assert self._format is not None, "the scheduler plans transfers only after the format"
        transfers = []
        clients: list[Client] = []
        for transfer, part in self._own_transfers(load.transfers):
            transfers.append(replace(transfer, is_shared=part.writers > 1))
            clients.append(self._format.client_for_transfer(self._transfers.load_client, transfer, part))
        return replace(load, transfers=transfers), clients

    def _own_transfers(self, transfers: list[SegmentTransfer]) -> list[tuple[SegmentTransfer, WorkerPart]]:
        """Converts the scheduler's transfers to this worker's transfers, each with the part in which its data are stored.

        The scheduler names only a layer group. This worker may have divided that group into several pieces, each of which
        gets a transfer, or may have no layer in it.
        """
        assert self._format is not None, "the scheduler plans transfers only after the format"
        own_transfers = []
        for transfer in transfers:
            for cache in self._caches:
                if cache.group != transfer.cache.group:
                    continue
                part = self._format.parts[self.registration.rank, cache]
                # The scheduler's transfer already names the first piece.
                piece_transfer = replace(transfer, cache=cache) if cache.piece > 0 else transfer
                own_transfers.append((piece_transfer, part))
        return own_transfers

    def save(self, plan: TransferPlan) -> None:
        """Processes finished saves, and starts the saves in `plan`.

        This runs after vLLM has queued the step's forward pass.
        """
        saver = self._transfers.saver
        # This comes first, because it frees staging memory for the new saves.
        saver.process_completions()
        if plan.saves:
            assert self._format is not None, "the scheduler plans transfers only after the format"
            client_for = partial(self._format.client_for_transfer, self._transfers.save_client)
            saver.save(self._own_transfers(plan.saves), client_for, plan.held_step)

    def finished_loads(self, ended_requests: set[str]) -> tuple[set[str], set[str]]:
        """Returns the requests whose loads have finished, and those among them that must be computed from the start.

        The loads for `ended_requests` are cancelled. The engine keeps their pages until this method returns them as finished.

        If a load is incomplete and all layers attend to all tokens, `take_invalid_pages` reports the missing pages, and the
        engine computes only those. Layers with a sliding window or a state have no pages for earlier tokens, so their
        requests cannot continue in the middle.
        """
        aborted = self._loading_requests & ended_requests
        if aborted:
            self._transfers.loader.cancel(aborted)

        finished = set()
        failed = set()
        while self._load_results:
            result = self._load_results.popleft()
            self._count_load(result)
            finished.add(result.planned.request)
            if result.keys == result.planned.key_count:
                continue
            if self._has_all_pages:
                self._invalid_pages.update(_missing_pages(result))
            else:
                failed.add(result.planned.request)

        self._loading_requests -= finished
        return finished, failed

    def _count_load(self, result: LoadResult) -> None:
        """Adds a finished load to the metrics, and keeps its duration for the scheduler."""
        bytes_by_path = self._transfers.transport.take_loaded_bytes(result.size_bytes)
        self._stats.count(**{f"loaded_{path}_bytes": size for path, size in bytes_by_path.items()})
        loaded_blocks, missing_blocks = result.planned.count_blocks(result.keys)
        self._stats.count(loaded_blocks=loaded_blocks, loaded_bytes=result.size_bytes, load_failed_blocks=missing_blocks)
        # A worker with only windows or states loads about as much for any prompt, so its duration does not show the time for a
        # block. A load that has requested nothing has no duration.
        if self.registration.segment_caches and result.seconds is not None:
            self._measured.append(LoadMeasurement(result.planned.request, loaded_blocks, result.seconds))

    def take_invalid_pages(self) -> set[int]:
        """Returns the pages that incomplete loads have left unwritten since the last call. vLLM computes their tokens."""
        invalid_pages = self._invalid_pages
        self._invalid_pages = set()
        return invalid_pages

    def take_report(self) -> WorkerReport | None:
        """Returns this worker's message to the scheduler after a step; `None` if nothing has changed since the last one.

        The message contains the skipped segments, the load durations, the free staging memory, and the worker's registration
        if the scheduler has asked for it.
        """
        saver = self._transfers.saver
        skipped = saver.take_skipped()
        loads = self._measured
        self._measured = []
        registrations = [self.registration] if self._needs_registration else []
        self._needs_registration = False

        # The scheduler keeps the free memory of the last report, so an idle saver is reported only once.
        is_still_idle = self._was_saver_idle and saver.is_idle
        self._was_saver_idle = saver.is_idle
        has_content = bool(skipped or loads or registrations)
        if is_still_idle and not has_content:
            return None
        return WorkerReport(skipped, self._count_free_blocks(), loads, registrations)

    def _count_free_blocks(self) -> int:
        """Returns how many blocks the engine can save before the staging memory of this worker is full."""
        if self.registration.block_bytes == 0:
            # This worker stores no segments, and must not lower the minimum that the scheduler takes over all workers.
            return sys.maxsize
        own_blocks = self._transfers.saver.free_bytes // self.registration.block_bytes
        # Ranks with identical data write round-robin, so this worker stores only one in `replicas` blocks.
        return own_blocks * self.registration.replicas

    def report_problems(self, reporter: ProblemReporter) -> None:
        """Reports what currently limits this worker's transfers."""
        self._transfers.report_problems(reporter)

    def take_stats(self) -> HearthStats | None:
        """Returns the counters since the last call."""
        self._stats.count(**self._transfers.saver.take_counts())
        return self._stats.take()

    def close(self) -> None:
        """Cancels the loads, waits for running saves until their deadlines, and closes the connections."""
        # Without caches, `register` has not started the transfers, or they are closed already.
        if self._caches:
            self._caches = {}
            self._transfers.close()


def _page_shapes(layers: list[torch.Tensor]) -> list[tuple[tuple[int, ...], torch.dtype, list[int]]]:
    """Returns the shape, the type and the memory order of each layer's page. These tuples' string form is part of the layout."""
    return [(tuple(layer.shape[1:]), layer.dtype, memory_order(layer)) for layer in layers]


def _missing_pages(result: LoadResult) -> set[int]:
    """Returns the pages that an incomplete load has not written in all layers. The model has one group of layers."""
    missing_pages: set[int] = set()
    arrived_keys = result.keys
    for transfer in result.planned.transfers:
        key_count = len(transfer.keys)
        if arrived_keys < key_count:
            missing_pages.update(transfer.cut(arrived_keys, key_count).pages[0])
        arrived_keys = max(0, arrived_keys - key_count)
    # Page 0 stands for a block that was not to be loaded.
    return missing_pages - {0}
