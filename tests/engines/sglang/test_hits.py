"""Test of the loadable prefixes of a prompt with a simple and slow reference."""

import random

import pytest
from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolName, PoolTransfer

from hearth.sglang.hicache.prefix_hits import loadable_prefixes

PAGES = 12


def expected(found: dict[str, list[bool]], windows: dict[str, int]) -> list[int]:
    """Returns the lengths of the prefixes for which every pool has the pages that it needs."""
    return [
        length
        for length in range(1, PAGES + 1)
        if all(all(found[name][max(0, length - window) : length]) for name, window in windows.items())
    ]


@pytest.mark.parametrize("seed", range(200))
def test_a_prefix_is_loadable_if_every_pool_has_its_pages(seed):
    dice = random.Random(seed)
    windows = {PoolName.KV: PAGES, PoolName.INDEXER: PAGES, PoolName.SWA: dice.randint(1, 4), PoolName.MAMBA: 1}
    found = {name: [dice.random() < 0.9 for _ in range(PAGES)] for name in windows}
    transfers = [PoolTransfer(PoolName.INDEXER)] + [
        PoolTransfer(name, keys=["page"] * windows[name], hit_policy=PoolHitPolicy.TRAILING_PAGES)
        for name in (PoolName.SWA, PoolName.MAMBA)
    ]
    result = loadable_prefixes(found, transfers)
    assert result.restorable_prefix_pages == expected(found, windows)
    assert result.kv_hit_pages == max(result.restorable_prefix_pages, default=0)
    for name in windows:
        alone = expected(found, {PoolName.KV: PAGES, name: windows[name]})
        assert result.extra_pool_hit_pages.get(name, 0) == max(alone, default=0)
