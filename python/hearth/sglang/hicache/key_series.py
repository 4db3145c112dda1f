"""The description of the backend's keys for the router, with one key series per pool."""

from collections.abc import Mapping
from dataclasses import replace

from sglang.srt.mem_cache.hicache_storage import PoolName

from ...engine.reports.layouts import EngineLayout, KeySeries, PrefixHashing
from .host_pool import PagePool
from .radix_tree import TreeSettings


def describe_layout(pools: Mapping[str, PagePool], tree: TreeSettings) -> EngineLayout:
    """Describes how the engine stores prompts, so that the cluster's router can compute their keys.

    `pools` holds the first rank's pools by name.
    """
    kv_pool = pools[PoolName.KV]
    layout = EngineLayout("SGLang")

    series = []
    snapshot_pools = [name for name in pools if name not in tree.prefix_pools]
    for name in (*tree.prefix_pools, *snapshot_pools):
        pool = pools[name]
        # DeepSeek V4's first pool only numbers the pages, and stores nothing.
        if pool.blocks == 0:
            continue
        # A state has the key of the page that ends at it, although the state pool has single-entry pages.
        series.append(
            KeySeries(
                layout_id=pool.layout.id.hex(),
                tokens=kv_pool.page_tokens,
                parts=pool.parts,
                stored_parts=pool.parts,
                is_checkpoint=name in snapshot_pools,
            )
        )
    # Without any keys, the description serves only for purges and for the comparison with other engines.
    if not series:
        return layout

    page_bytes = sum(pools[name].page_bytes * pools[name].shard_count for name in tree.prefix_pools)
    return replace(
        layout,
        block_tokens=kv_pool.page_tokens,
        token_bytes=page_bytes // kv_pool.page_tokens,
        hashing=PrefixHashing("sglang_sha256", kv_pool.page_tokens, lookahead_tokens=1 if tree.is_bigram else 0),
        series=series,
    )
