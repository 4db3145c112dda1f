"""Worker part of the connector."""

import sys
from itertools import chain
from math import ceil, lcm

import torch
from vllm.config import VllmConfig
from vllm.v1.kv_cache_interface import KVCacheConfig

from ... import Client
from ...client import BLOCK_BYTES_MAX
from ...errors import ConfigError
from ...layout import Layout
from ..layout import WorkerRegistration, worker_registration
from ..releases import has_all_pages, page_tokens
from ..settings import Settings
from .metrics import HearthStats
from .plan import TransferPlan, WorkerReport, split_groups
from .staging import CachePages
from .transfer import BlockLoader, BlockSaver

STEPS_IN_FLIGHT = 2
"""The staging memory has space for the blocks of this many steps: the blocks of one are stored while the next is
computed."""


class Worker:
    """Transfers blocks between the cache of one worker and Hearth."""

    def __init__(self, config: VllmConfig, cache: KVCacheConfig, settings: Settings) -> None:
        self._config = config
        self._cache = cache
        self._settings = settings
        self._stats = HearthStats()
        self._invalid: set[int] = set()
        self._needs_registration = self._is_empty_step = False
        # One per layout: for blocks, and for the states of each group.
        self._loaders: list[BlockLoader] = []
        self._savers: list[BlockSaver] = []
        # The number of transfers by which each request is being loaded, and the requests with a failed one.
        self._loading: dict[str, int] = {}
        self._failed: set[str] = set()

    def register(self, caches: dict[str, torch.Tensor | list[torch.Tensor]]) -> None:
        """Registers the cache after the engine has allocated it."""
        groups, states = split_groups(self._cache)
        if not groups:
            raise ConfigError("HearthConnector does not support models without attention")
        tokens = {group: page_tokens(self._config, self._cache, group) for group in groups + states}
        block_tokens = lcm(*tokens.values())
        layers, state_layers = ([self._pages_of(group, caches) for group in part] for part in (groups, states))
        pages = CachePages(layers, [block_tokens // tokens[group] for group in groups])
        state_pages = [CachePages([layers], [1]) for layers in state_layers]
        self.registration: WorkerRegistration = worker_registration(
            self._config, self._settings, block_tokens, layers, state_layers
        )
        self.registration.batch_blocks, self.registration.block_bytes = pages.batch, pages.block_bytes
        self._client = Client(self._settings.addr, tls_dir=self._settings.tls_dir)
        if instance := self._settings.instance:
            rank = self._config.parallel_config.data_parallel_index
            self._client.report_bandwidth(self._config.model_config.served_model_name, instance, rank)
        computed = STEPS_IN_FLIGHT * ceil(self._config.scheduler_config.max_num_batched_tokens / block_tokens)
        requests = self._config.scheduler_config.max_num_seqs
        # Half of the staging memory is for loads and half for saves. The sizes are powers of two, because PyTorch
        # rounds pinned memory up to one.
        part_bytes = (1 << self._settings.staging_bytes.bit_length()) // 4
        if states:
            part_bytes //= 2
        self._add_transfers(self.registration.layout, pages, min(computed, part_bytes // pages.block_bytes))
        for layout, each in zip(self.registration.states, state_pages, strict=True):
            self._add_transfers(layout, each, min(requests, part_bytes // len(states) // each.block_bytes))

    def _pages_of(self, group: int, caches: dict[str, torch.Tensor | list[torch.Tensor]]) -> list[torch.Tensor]:
        """Returns the caches of a group's layers. *Shape* of each: pages, and the content of a page.

        The kernels of a device may divide a page into several. A layer with a state has several tensors.
        """
        layers = (caches[name] for name in self._cache.kv_cache_groups[group].layer_names)
        tensors = chain(*(layer if isinstance(layer, list | tuple) else [layer] for layer in layers))
        return [tensor.unflatten(0, (self._cache.num_blocks, -1)) for tensor in tensors]

    def _add_transfers(self, layout: Layout, pages: CachePages, blocks: int) -> None:
        """Adds the loader and the saver of a layout, each with a staging buffer for `blocks` blocks."""
        if pages.block_bytes > BLOCK_BYTES_MAX:
            raise ConfigError(
                f"{layout.block_tokens} tokens have {pages.block_bytes} bytes in the cache of a worker, but the limit "
                f"of a block is {BLOCK_BYTES_MAX}; reduce --block-size or use more tensor parallel ranks"
            )
        client = self._client.with_layout(layout)
        arguments = client, pages, self._settings, self._stats, max(1, blocks)
        self._loaders.append(BlockLoader(*arguments))
        self._savers.append(BlockSaver(*arguments))

    def load(self, plan: TransferPlan) -> None:
        """Starts the planned loads."""
        self._needs_registration |= plan.needs_registrations
        self._is_empty_step = plan.is_empty
        for transfer in plan.loads:
            self._loading[transfer.request] = self._loading.get(transfer.request, 0) + 1
            self._loaders[transfer.layout].begin(transfer)

    def save(self, plan: TransferPlan) -> None:
        """Saves the blocks that this step has computed."""
        if sys.exc_info()[0] is not None:
            # vLLM ends a step that has failed in the same way as others, but its pages are incomplete.
            return
        for layout, saver in enumerate(self._savers):
            saver.save([transfer for transfer in plan.saves if transfer.layout == layout])

    def finished_loads(self) -> tuple[set[str], set[str]]:
        """Returns the requests whose loads have finished, and those among them that must be computed from the start.

        If all layers attend to all tokens, the engine receives the missing pages and computes only those. Layers with a
        sliding window or a state have no pages for earlier tokens, so their requests cannot continue in the middle.
        """
        finished = set()
        for transfer, loaded in chain(*(loader.take_finished() for loader in self._loaders)):
            self._loading[transfer.request] -= 1
            if not self._loading[transfer.request]:
                del self._loading[transfer.request]
                finished.add(transfer.request)
            if loaded == len(transfer.keys):
                continue
            if has_all_pages(self._cache):
                per_key = len(transfer.pages[0]) // len(transfer.keys)
                self._invalid.update(transfer.pages[0][loaded * per_key :])
            else:
                self._failed.add(transfer.request)
        failed = self._failed & finished
        self._failed -= failed
        return finished, failed

    def take_invalid_pages(self) -> set[int]:
        """Returns the pages whose load has failed since the last call."""
        invalid, self._invalid = self._invalid, set()
        return invalid

    def take_report(self) -> WorkerReport | None:
        """Returns what the scheduler has to know since the last call. Skipped states are lost, because the engine
        overwrites them.
        """
        report, *states = (saver.take_staging_report() for saver in self._savers)
        self._stats.count(save_skipped_blocks=sum(len(state.skipped) for state in states if state))
        loads, *_ = (loader.take_measured() for loader in self._loaders)
        stored, *_ = (saver.take_stored() for saver in self._savers)
        registrations, self._needs_registration = [self.registration] * self._needs_registration, False
        if loads or stored or registrations or self._is_empty_step:
            skipped = report.skipped if report else {}
            report = WorkerReport(skipped, self._savers[0].free_blocks, loads, stored, registrations, self._is_empty_step)
        return report

    def take_stats(self) -> HearthStats | None:
        """Returns the counters since the last call."""
        return self._stats.take()

    def close(self) -> None:
        """Waits for running saves until their deadlines, and closes the connections."""
        if self._savers:
            for saver in self._savers:
                saver.drain()
            self._client.close()
