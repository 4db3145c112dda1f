"""Calculation of the loadable prefix of a prompt, to which several pools must contribute. Pure."""

from collections.abc import Mapping, Sequence
from itertools import takewhile

from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolName, PoolTransfer, PoolTransferResult


def prefix_length(pages: Sequence[bool]) -> int:
    """Returns the number of consecutive stored pages, starting with the first one."""
    return sum(1 for _ in takewhile(bool, pages))


def loadable_prefixes(stored: Mapping[str, Sequence[bool]], transfers: Sequence[PoolTransfer]) -> PoolTransferResult:
    """Returns the prefixes of which every pool has the required pages.

    `stored` has for each pool whether each page of the prompt is stored.
    """
    longest = prefix_length(stored[PoolName.KV])
    hits = {PoolName.KV: longest}
    prefixes = set(range(1, longest + 1))
    for transfer in transfers:
        if transfer.hit_policy == PoolHitPolicy.BLOCK_GROUPS:
            # Such a pool never shortens a loadable prefix.
            continue
        window = max(1, len(transfer.keys or ())) if transfer.hit_policy == PoolHitPolicy.TRAILING_PAGES else longest
        lengths = _prefix_lengths(stored[transfer.name][:longest], window)
        hits[transfer.name] = max(lengths, default=0)
        prefixes &= lengths
    return PoolTransferResult(max(prefixes, default=0), {name: pages for name, pages in hits.items() if pages}, sorted(prefixes))


def _prefix_lengths(pages: Sequence[bool], window: int) -> set[int]:
    """Returns the lengths of the prefixes whose last `window` pages are stored, or all pages of a shorter prefix."""
    lengths, run_length = set(), 0
    for length, is_stored in enumerate(pages, 1):
        run_length = run_length + 1 if is_stored else 0
        if run_length >= min(window, length):
            lengths.add(length)
    return lengths
