"""All differences between the releases of SGLang that the integration supports."""

import sglang
from sglang.srt.mem_cache import hicache_storage
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig, PoolHitPolicy
from sglang.srt.mem_cache.pool_host import HostKVCache

from ..engine.compatibility import report_untested

TESTED = "0.5.20", "0.5.23", "1.0.1"
"""The releases with which the tests pass, as in `docs/integrations/compatibility.md`."""

BLOCK_GROUPS: PoolHitPolicy | None = getattr(PoolHitPolicy, "BLOCK_GROUPS", None)
"""The policy of pools that never shorten a loadable prefix, which exists since 0.5.22."""


def check_release() -> None:
    """Logs a warning if this release of SGLang is untested."""
    report_untested("SGLang", sglang.__version__, TESTED)


def storage_format(pool: HostKVCache) -> str | None:
    """Returns the name of a pool's format if it has a special one, which is possible since 0.5.22."""
    return getattr(pool, "storage_format_tag", None)


def has_equal_ranks(config: HiCacheStorageConfig) -> bool:
    """Returns whether all tensor-parallel ranks have the same pages. Since 1.0, some models with MLA do not."""
    return getattr(config, "is_rank_replicated", config.is_mla_model)


def decode_context_rank(config: HiCacheStorageConfig) -> int:
    """Returns the rank in decode context parallelism, in which each rank has other tokens of a page."""
    return getattr(config, "dcp_rank", 0)


def indices_per_page(pool: HostKVCache) -> int:
    """Returns the number of host indices of a page. With decode context parallelism it exceeds the pool's page size."""
    return hicache_storage.l3_page_span(pool) if hasattr(hicache_storage, "l3_page_span") else pool.page_size
