"""Calculation of a prompt's loadable prefix across several pools. Pure."""

from collections.abc import Mapping, Sequence
from itertools import takewhile

from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolName, PoolTransfer, PoolTransferResult


def prefix_length(pages: Sequence[bool]) -> int:
    """Returns the number of consecutive stored pages, starting with the first one."""
    return sum(1 for _ in takewhile(bool, pages))


def loadable_prefixes(stored: Mapping[str, Sequence[bool]], transfers: Sequence[PoolTransfer]) -> PoolTransferResult:
    """Returns the prompt prefixes for which every pool has the pages that SGLang needs to continue after them.

    `stored` indicates, per pool, whether each prompt page is stored. The KV pool must have all pages in a prefix. `transfers`
    specify what each other pool needs: all pages too, or only the last ones, as for a sliding window or a state.

    The result has the longest such prefix, each individual pool's longest prefix, and all such prefixes, in pages.
    """
    kv_pages = prefix_length(stored[PoolName.KV])
    longest_by_pool = {PoolName.KV: kv_pages}
    loadable_lengths = set(range(1, kv_pages + 1))
    for transfer in transfers:
        # SGLang 0.5.21 has no such policy. If a later release renames it, the pool needs all pages, which costs only hits.
        if transfer.hit_policy.name == "BLOCK_GROUPS":
            # Such a pool never shortens a loadable prefix.
            continue
        # With this policy, the transfer's key count is the number of trailing pages that the pool needs.
        if transfer.hit_policy == PoolHitPolicy.TRAILING_PAGES:
            window_pages = max(1, len(transfer.keys or ()))
        else:
            # A pool that needs all pages is treated as a window over the whole prompt.
            window_pages = kv_pages
        pool_lengths = _prefix_lengths(stored[transfer.name][:kv_pages], window_pages)
        longest_by_pool[transfer.name] = max(pool_lengths, default=0)
        loadable_lengths &= pool_lengths

    longest = max(loadable_lengths, default=0)
    pools_with_hits = {name: pages for name, pages in longest_by_pool.items() if pages > 0}
    return PoolTransferResult(longest, pools_with_hits, sorted(loadable_lengths))


def _prefix_lengths(pages: Sequence[bool], window_pages: int) -> set[int]:
    """Returns the prefix lengths for which the last `window_pages` pages are stored, or all pages if the prefix is shorter."""
    lengths = set()
    consecutive_stored = 0
    for length, is_stored in enumerate(pages, 1):
        if is_stored:
            consecutive_stored += 1
        else:
            consecutive_stored = 0
        if consecutive_stored >= min(window_pages, length):
            lengths.add(length)
    return lengths
