"""SGLang page layouts, which determine which engines can share pages.

A layout includes every SGLang server argument and environment variable that `classification.toml` does not list as harmless.
The strings here are part of the keys: changing them makes stored pages unreachable.
"""

import os
from dataclasses import dataclass
from pathlib import Path

import sglang
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig, PoolName
from sglang.srt.mem_cache.pool_host import HostKVCache
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost
from sglang.srt.runtime_context import get_context

from ..engine.classification import Classification
from ..engine.reports.compatibility import format_traits
from ..engine.settings import EngineSettings
from ..layout import Layout
from .releases import RankRole, format_tag
from .settings import Settings

CLASSIFICATION = Path(__file__).with_name("classification.toml")


@dataclass(frozen=True)
class Shard:
    """One rank's position among the ranks that have distinct pages in a pool."""

    position: int
    count: int
    """Number of the ranks with distinct pages."""


def traits_of(config: HiCacheStorageConfig, pool: HostKVCache, settings: Settings) -> dict[str, str]:
    """Returns the traits of the storage backend's pages, which are the properties that determine their bytes.

    The result is equal on all ranks in a pipeline stage. `pool` is the KV host pool.
    """
    is_replicated = RankRole.of_config(config).is_replicated
    return {
        "revision": settings.revision,
        "SGLang": sglang.__version__,
        "type of the cache": str(pool.dtype),
        "tokens of a page": str(pool.page_size),
        "arrangement": f"{pool.layout}, in place",
        "layers": f"{pool.start_layer} to {pool.end_layer}",
        # Replicated pages are identical for any rank count. Engines with the same `tp_lcm_size` can share head groups.
        "tensor parallel ranks": "any" if is_replicated else str(config.tp_lcm_size or config.tp_size),
        "pipeline parallel ranks": str(config.pp_size),
        "context parallel ranks": str(config.attn_cp_size),
        **argument_traits(settings),
    }


def argument_traits(settings: EngineSettings) -> dict[str, str]:
    """Returns the traits that both adapters have: those from the server's arguments and environment variables."""
    classification = Classification(CLASSIFICATION, settings.harmless)
    arguments = get_context().resolved_server_args_dict()
    variables = classification.variables(os.environ, "SGLANG_", "SGL_")
    # Earlier releases of Hearth stored pages without this check, which must be misses.
    return classification.traits((arguments | variables).items()) | {"checked for NaN": "yes"}


def head_groups_of(config: HiCacheStorageConfig, pool: HostKVCache) -> range | None:
    """Returns the indices of this rank's KV head groups; `None` if its pages are not split by head.

    Engines with different tensor parallel sizes can share pages if each head group is stored separately. SGLang's
    `tp_lcm_size` option is a common multiple of these sizes, and equals the group count across all ranks. With the
    `page_head` memory layout, SGLang guarantees that a group has the same bytes in all such engines.
    """
    if RankRole.of_config(config).is_replicated or not config.tp_lcm_size or pool.layout != "page_head":
        return None
    groups_per_rank = config.tp_lcm_size // config.tp_size
    first_group = config.tp_rank * groups_per_rank
    return range(first_group, first_group + groups_per_rank)


def shard_of(config: HiCacheStorageConfig, name: str, pool: HostKVCache) -> Shard:
    """Returns this rank's shard in the pool `name`, and the number of distinct shards.

    Usually each tensor parallel rank has its own shard. If all ranks have the same bytes, as with latent attention (MLA), there
    is one shard, which one rank stores for all.
    """
    # Even in such a model, each rank has its own states, and its own heads in a pool with ordinary attention (MHA).
    has_own_data = name == PoolName.MAMBA or isinstance(pool, MHATokenToKVPoolHost)
    if RankRole.of_config(config).is_replicated and not has_own_data:
        return Shard(position=0, count=1)
    return Shard(position=config.tp_rank, count=config.tp_size)


def layout_of(
    config: HiCacheStorageConfig,
    traits: dict[str, str],
    name: str,
    pool: HostKVCache,
    part_bytes: tuple[int, ...],
    *,
    has_groups: bool,
) -> Layout:
    """Returns the page layout for the pool `name`, which is equal on all tensor parallel ranks.

    `has_groups` is whether each KV head group is stored separately. `part_bytes` are the sizes of the contiguous pieces in a
    page, or in one such group.
    """
    traits = traits | {
        "pool": f"{name!s}, {type(pool).__name__}, {pool.layout}, {format_tag(pool)}",
        "context parallel rank": f"{config.attn_cp_rank}, in decoding {RankRole.of_config(config).dcp_rank}",
        "groups of heads": str(config.tp_lcm_size if has_groups else 1),
    }
    # Engines with different rank counts share head groups, so the rank count is not in their layout.
    shard_count = 1 if has_groups else shard_of(config, name, pool).count
    return Layout(
        model="SGLang",
        revision=traits["revision"],
        dtype=str(pool.dtype),
        block_tokens=pool.page_size,
        # All ranks have one layout, because their shards are parts of the same segment.
        tensor_parallel=(0, shard_count),
        pipeline_parallel=(config.pp_rank, config.pp_size),
        shape=part_bytes,
        page_order=format_traits(traits),
    )
