"""All differences between the releases of vLLM that the integration supports."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil
from typing import TYPE_CHECKING, Any, Protocol

import vllm
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1 import base as connector_base
from vllm.v1 import kv_cache_interface
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.sched.output import KVConnectorBlockState
from vllm.v1.kv_cache_interface import KVCacheConfig, KVCacheSpec, MambaSpec, MLAAttentionSpec
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request

from ..engine.compatibility import report_untested
from ..engine.hints import Envelope, envelope_of

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.kv_offload.base import ReqContext

TESTED = "0.29", "0.30", "0.31", "0.32"
"""The minor releases with which the tests pass, as in `docs/integrations/compatibility.md`."""
WITHOUT_DRAFT_MODEL = {"ngram", "ngram_gpu", "suffix"}
"""Methods of speculative decoding whose drafts need no model."""

FULL_ATTENTION: type | None = getattr(kv_cache_interface, "FullAttentionSpec", None)

IS_RESTART_POSSIBLE = hasattr(connector_base, "KVConnectorTransferResults")
"""Whether a request can be computed from the start after a load has failed. Release 0.29 cannot do that."""
STARTS_LOADED_REQUESTS_FIRST = vllm.__version_tuple__[:2] >= (0, 31)
"""Whether a request that holds pages starts even if an earlier one does not fit."""


def check_release() -> None:
    """Logs a warning if this release of vLLM is untested."""
    report_untested("vLLM", vllm.__version__, TESTED)


def cached_groups(cache: KVCacheConfig) -> tuple[int, ...]:
    """Returns the groups of layers whose caches can be stored."""
    return getattr(cache, "prefix_cacheable_group_ids", tuple(range(len(cache.kv_cache_groups))))


def page_tokens(config: VllmConfig, cache: KVCacheConfig, group: int) -> int:
    """Returns the number of tokens that a page number stands for in a group of layers. With decode context parallelism,
    each rank has a part of these tokens in its page of that number.
    """
    layers, ranks = cache.kv_cache_groups[group], config.parallel_config.decode_context_parallel_size
    tokens = layers.kv_cache_spec.block_size if hasattr(layers, "kv_cache_spec") else layers.block_size
    return tokens * ranks if ranks > 1 and _specs(cache, group)[0].dcp_sharded else tokens


def request_pages_max(config: VllmConfig, cache: KVCacheConfig, group: int) -> int:
    """Returns the greatest number of pages that one request needs in a group of layers while it is computed."""
    if pages_of := getattr(cache.kv_cache_groups[group], "max_allocated_blocks_per_request", None):
        # Since 0.35.
        return pages_of(config)
    return max(ceil(spec.max_memory_usage_bytes(config) / spec.page_size_bytes) for spec in _specs(cache, group))


def knows_context_parallel_pages(cache: KVCacheConfig) -> bool:
    """Returns whether this release states which groups of layers are divided between context parallel ranks, as all
    do since 0.31.
    """
    return all(hasattr(spec, "dcp_sharded") for group in cached_groups(cache) for spec in _specs(cache, group))


def has_state(cache: KVCacheConfig, group: int) -> bool:
    """Returns whether the layers of a group have a state, such as Mamba's, and no cache for each token."""
    return any(isinstance(spec, MambaSpec) for spec in _specs(cache, group))


def has_all_pages(cache: KVCacheConfig) -> bool:
    """Returns whether all layers attend to all tokens, so that a request has pages for each of them."""
    if FULL_ATTENTION:
        return [type(spec) for group in range(len(cache.kv_cache_groups)) for spec in _specs(cache, group)] in (
            [FULL_ATTENTION],
            [MLAAttentionSpec],
        )
    return [group.manager_cls.__name__ for group in cache.kv_cache_groups] == ["FullAttentionManager"]


def begins_with_full_attention(cache: KVCacheConfig) -> bool:
    """Returns whether there is one group of layers, and its first layer attends to all tokens. Unlike `has_all_pages`, this is
    the same in the scheduler and in the workers, although the scheduler knows only the first of different layers in a group.
    """
    if FULL_ATTENTION:
        return len(cache.kv_cache_groups) == 1 and type(layer_specs(cache, 0)[0]) in (FULL_ATTENTION, MLAAttentionSpec)
    return has_all_pages(cache)


def _specs(cache: KVCacheConfig, group: int) -> list[KVCacheSpec]:
    """Returns the kinds of caches in a group. Before 0.35, all its layers have the same."""
    layers = cache.kv_cache_groups[group]
    return [layers.kv_cache_spec] if hasattr(layers, "kv_cache_spec") else list(layers.kv_cache_specs.values())


def layer_specs(cache: KVCacheConfig, group: int) -> list[KVCacheSpec]:
    """Returns the kinds of caches of a worker's layers in a group, also if the group combines different ones."""
    combined = (getattr(spec, "kv_cache_specs", {"": spec}) for spec in _specs(cache, group))
    return [spec for specs in combined for spec in specs.values()]


def shard_limit(spec: KVCacheSpec) -> int | None:
    """Returns the greatest number of distinct shards of a layer's cache, if vLLM knows it. Before 0.31, it does not state it."""
    return getattr(spec, "max_tp_shards", 1 if type(spec) is MLAAttentionSpec else None)


def keeps_pages_of(cache: KVCacheConfig, segment_tokens: int) -> bool:
    """Returns whether a request has all pages of a segment when it completes it. Layers with a sliding window, and those that
    attend within chunks of tokens, release earlier pages.
    """
    for group in cached_groups(cache):
        # Since 0.35, these are parameters of the group.
        manager = getattr(cache.kv_cache_groups[group], "manager_config", None)
        for spec in [manager.params] if manager else layer_specs(cache, group):
            window, chunk = getattr(spec, "sliding_window", None), getattr(spec, "attention_chunk_size", None)
            if (window and window < segment_tokens) or (chunk and chunk % segment_tokens):
                return False
    return True


def event_extra_keys(extra_keys: list[tuple[Any, ...] | None]) -> list[tuple[Any, ...] | None] | None:
    """Returns the further parts of block hashes as the engine publishes them. Before 0.31, it publishes them as they are.
    """
    convert = getattr(kv_cache_utils, "to_event_extra_keys", list)
    return convert(extra_keys) if any(extra_keys) else None


def failed_loads(output: KVConnectorOutput) -> set[str]:
    """Returns the requests that must be computed from the start."""
    return getattr(output, "failed_recving", None) or set()


def transfer_results(finished: set[str], failed: set[str]) -> "connector_base.KVConnectorTransferResults":
    """Returns a worker's report of the loads that have ended. Release 0.29 has no such class and never requests one."""
    return connector_base.KVConnectorTransferResults(finished_recving=finished, failed_recving=failed)


def hash_tokens(cache: KVCacheConfig) -> int | None:
    """Returns the number of tokens per block hash; `None` if it is that of a block."""
    return getattr(cache, "hash_block_size", None)


class PageNumbers(Protocol):
    """The pages of a request in one group of layers."""

    def __getitem__(self, positions: slice, /) -> list[int]: ...


@dataclass(frozen=True)
class LazyPageNumbers:
    """Converts only some of vLLM's blocks to page numbers, because a long prompt has thousands."""

    blocks: Sequence[Any]

    def __getitem__(self, positions: slice, /) -> list[int]:
        return [block.block_id for block in self.blocks[positions]]


class PageTables:
    """The pages of the requests in a step, by group of layers. Release 0.29 passes only those that have changed."""

    def __init__(self) -> None:
        self.manager: KVCacheManager | None = None
        """The scheduler's owner of all pages, which vLLM passes since 0.30."""
        self._state: KVConnectorBlockState | None = None
        self._changed: dict[str, tuple[list[int], ...]] = {}

    def update(self, state: KVConnectorBlockState) -> None:
        """Begins a step."""
        self._state = state
        self._changed.update(getattr(state, "block_ids", {}))

    def of(self, request: str) -> Sequence[PageNumbers]:
        """Returns the pages of a request that runs in this step."""
        if self.manager is not None:
            return list(map(LazyPageNumbers, self.manager.get_blocks(request).blocks))
        if request in self._changed:
            return self._changed[request]
        assert self._state is not None, "`update` begins each step"
        return self._state.get_block_ids(request)

    def forget(self, request: str) -> None:
        """Removes a finished request."""
        self._changed.pop(request, None)


def hints_of(request: "Request | ReqContext") -> Envelope | None:
    """Returns the hints of a request. Its attribute for them exists since 0.31, and vLLM's HTTP interfaces can only set
    `kv_transfer_params`.
    """
    if hints := getattr(request, "kv_hints", None):
        return hints
    hints = (request.kv_transfer_params or {}).get("kv_hints")
    return envelope_of(hints) if hints else None


def reads_no_store(request: Request) -> bool:
    """Returns whether a request must be computed, for example because its prompt's log probabilities are needed."""
    if hasattr(request, "skip_reading_prefix_cache"):
        return request.skip_reading_prefix_cache
    # Since 0.34.
    return request.skip_reading_external_kv


def dropped_blocks(config: VllmConfig) -> int:
    """Returns the number of blocks at the end of a known prompt whose caches in a draft model are not valid. Since 0.35,
    hashes include the tokens that such a model reads ahead.
    """
    speculative = config.speculative_config
    drops = getattr(speculative, "use_eagle_block_drop", None) or getattr(speculative, "use_eagle", None)
    return int(drops is not None and drops())


def has_draft_model(config: VllmConfig) -> bool:
    """Returns whether a draft model has caches of its own."""
    speculative = config.speculative_config
    return speculative is not None and speculative.method not in WITHOUT_DRAFT_MODEL


def stores_states(config: VllmConfig) -> bool:
    """Returns whether the engine keeps the states of layers such as Mamba's at the ends of blocks. Since 0.35, all do.
    """
    return getattr(config.cache_config, "mamba_cache_mode", "align") == "align"
