"""Tags in place of the bytes of pages, with which the model verifies every page that a step reads (INV-SAME).

Each page of each layer and rank has one number. It depends on the layer, the shard, and all tokens up to the last one that was
computed into the page. A forward pass writes the tags, and the connector's copies carry them through its staging memory and the
store. A tag moves when its copy is queued, so a missing wait between two streams goes unnoticed.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from unittest.mock import patch

import numpy as np
import torch
from configuration import first_attended
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig

from hearth.engine.device.pages import CachePages
from hearth.engine.device.staging import CopyStream, StagedBlocks

from .clock import RANKS
from .shapes import MODEL_TOKENS_MAX, ModelShape, has_state

SAMPLED_TOKEN = 5
"""The token that every request generates."""
POSITION_FACTORS = np.random.default_rng(0).integers(1, 1 << 62, MODEL_TOKENS_MAX)
"""The hash of a prefix is the sum of its tokens, each multiplied by the factor of its position."""

staged_tags: dict[int, np.ndarray] = {}
"""The tags in each row of staging memory, by its address. The reader of a row removes them, so that no stale ones remain."""


@dataclass(frozen=True)
class TaggedPages:
    """Some pages of a request in one group of layers."""

    numbers: np.ndarray
    hashes: np.ndarray
    """For each page, the hash of the tokens up to its last computed one."""


@dataclass(frozen=True)
class PageAccess:
    """The pages of one request that a step reads and writes in one group of layers."""

    request: str
    is_first_step: bool
    group: int
    read: TaggedPages
    written: TaggedPages


class PageTables:
    """The pages and the tokens of the running requests. Like vLLM's workers, it knows only the plans of the steps."""

    def __init__(self, shape: ModelShape, cache: KVCacheConfig) -> None:
        layers = shape.named_layers
        # All layers of a group attend to the same tokens.
        self._group_layers = [layers[group.layer_names[0]] for group in cache.kv_cache_groups]
        self._tables: dict[str, list[list[int]]] = {}
        self._hashes: dict[str, np.ndarray] = {}

    def add_step(self, plan: SchedulerOutput) -> list[PageAccess]:
        """Records the new requests and pages of a step, and returns the pages that the step reads and writes."""
        for name in plan.finished_req_ids:
            self._tables.pop(name, None)
            self._hashes.pop(name, None)
        accesses = []
        cached = plan.scheduled_cached_reqs
        for name, first, new_pages in zip(cached.req_ids, cached.num_computed_tokens, cached.new_block_ids, strict=True):
            for group, pages in enumerate(new_pages or ()):
                self._tables[name][group] += pages
            accesses += self._accesses(name, first, first + plan.num_scheduled_tokens[name], is_first_step=False)
        for request in plan.scheduled_new_reqs:
            name = request.req_id
            first = request.num_computed_tokens
            tokens = np.full(MODEL_TOKENS_MAX, SAMPLED_TOKEN)
            tokens[: len(request.prefill_token_ids)] = request.prefill_token_ids
            self._hashes[name] = np.cumsum(tokens * POSITION_FACTORS)
            self._tables[name] = [list(pages) for pages in request.block_ids]
            accesses += self._accesses(name, first, first + plan.num_scheduled_tokens[name], is_first_step=True)
        return accesses

    def _accesses(self, name: str, first: int, end: int, *, is_first_step: bool) -> Iterator[PageAccess]:
        for group, layer in enumerate(self._group_layers):
            if has_state(layer):
                read = self._pages(name, group, max(0, first - 1), first)
                written = self._pages(name, group, end - 1, end)
            else:
                read = self._pages(name, group, first_attended(layer, first), first)
                written = self._pages(name, group, first, end)
            yield PageAccess(name, is_first_step, group, read, written)

    def _pages(self, name: str, group: int, first: int, end: int) -> TaggedPages:
        """Returns the pages with the tokens from `first` to `end`, as they are when `end` tokens are computed."""
        page_tokens = self._group_layers[group].spec.block_size
        first_page = first // page_tokens
        end_page = (end + page_tokens - 1) // page_tokens
        last_tokens = np.minimum(np.arange(first_page + 1, end_page + 1) * page_tokens, end) - 1
        numbers = np.array(self._tables[name][group][first_page:end_page], np.int64)
        return TaggedPages(numbers, self._hashes[name][last_tokens])


class RankTags:
    """The tags in the cache of one rank. vLLM overlays the groups, so layers that start at the same address share their tags."""

    def __init__(self, shape: ModelShape, cache: KVCacheConfig, rank: int, tensors: dict[str, torch.Tensor]) -> None:
        self.wrong_pages = 0
        """Number of the pages that had a wrong tag when a step read them. A page counts once for each layer and step."""
        self.first_read_bytes: dict[str, int] = defaultdict(int)
        """For each request, the size of the pages that were verified in its first step."""
        self._layers = shape.named_layers
        self._groups = [group.layer_names for group in cache.kv_cache_groups]
        self._offsets = {name: tensor.storage_offset() * tensor.element_size() for name, tensor in tensors.items()}
        self._tags = {offset: np.zeros(cache.num_blocks, np.int64) for offset in self._offsets.values()}
        self._salts = {}
        for index, (name, layer) in enumerate(self._layers.items()):
            shard = rank if has_state(layer) else rank * shape.shards // RANKS
            self._salts[name] = index * RANKS + shard

    @property
    def layer_names(self) -> list[str]:
        """The layers, in the order in which the model computes them."""
        return list(self._layers)

    def prepare_pages(self, plan: SchedulerOutput) -> None:
        """Zeroes and copies the pages that the plan of a step names."""
        for tags in self._tags.values():
            tags[plan.new_block_ids_to_zero or []] = 0
            for source, target in plan.kv_cache_block_copies or ():
                tags[target] = tags[source]

    def compute(self, accesses: list[PageAccess], layer_names: list[str]) -> None:
        """Verifies the pages that some layers read in a step, and writes those that they compute."""
        selected = set(layer_names)
        for access in accesses:
            for name in selected.intersection(self._groups[access.group]):
                tags = self._tags[self._offsets[name]]
                salt = self._salts[name]
                self.wrong_pages += np.count_nonzero(tags[access.read.numbers] != access.read.hashes + salt)
                if access.is_first_step:
                    page_bytes = self._layers[name].spec.real_page_size_bytes
                    self.first_read_bytes[access.request] += len(access.read.numbers) * page_bytes
                tags[access.written.numbers] = access.written.hashes + salt

    def gather(self, cache: CachePages, pages: Sequence[Sequence[int]], rows: torch.Tensor) -> None:
        """Copies the tags of some blocks to their rows of staging memory."""
        # *Shape*: blocks, and the pages of all layers in one.
        block_tags = np.stack([tags[numbers] for tags, numbers in self._locate(cache, pages)], axis=1)
        for row, row_tags in zip(rows.numpy(), np.split(block_tags, len(rows)), strict=True):
            staged_tags[row.ctypes.data] = row_tags

    def scatter(self, cache: CachePages, pages: Sequence[Sequence[int]], rows: torch.Tensor) -> None:
        """Copies the tags in rows of staging memory to the pages of their blocks, except to page 0."""
        loaded = np.concatenate([staged_tags.pop(row.ctypes.data) for row in rows.numpy()])
        for (tags, numbers), of_layer in zip(self._locate(cache, pages), loaded.T, strict=True):
            tags[numbers[numbers > 0]] = of_layer[numbers > 0]

    def _locate(self, cache: CachePages, pages: Sequence[Sequence[int]]) -> list[tuple[np.ndarray, np.ndarray]]:
        """Returns for each page of a block, in the order of its bytes, the tags of its layer and its number in each block."""
        ((_, runs),) = cache._runs
        by_block = cache._by_block(pages)
        return [(self._tags[run.offset], by_block[:, run.column]) for run in runs]


@contextmanager
def copying_tags(ranks: dict[int, RankTags]) -> Iterator[None]:
    """Makes the connector's copies between the caches and the staging memory also move the tags."""
    real_to_host = CopyStream.to_host
    real_to_device = CopyStream.to_device

    def to_host(stream: CopyStream, batch: list[StagedBlocks]) -> torch.Event | None:
        for blocks in batch:
            ranks[stream.device.index].gather(blocks.cache, blocks.pages, blocks.rows)
        return real_to_host(stream, batch)

    def to_device(
        stream: CopyStream, cache: CachePages, pages: Sequence[Sequence[int]], rows: torch.Tensor
    ) -> torch.Event | None:
        ranks[stream.device.index].scatter(cache, pages, rows)
        return real_to_device(stream, cache, pages, rows)

    with patch.multiple(CopyStream, to_host=to_host, to_device=to_device):
        yield
