"""Admission of loads, so that every request can be computed if its load fails (INV-HARMLESS).

A request holds pages while it waits for its blocks, and vLLM cannot preempt it. With a sliding window or a state, computing
a prompt needs more pages than loading it. vLLM's scheduler stops at the first request that does not fit, and does not
release the pages of those behind it. So if loads hold most of the cache and fail, the engine never answers again.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from math import ceil

from vllm.config import VllmConfig
from vllm.v1.kv_cache_interface import KVCacheConfig

from ...internals import has_state, page_tokens, request_pages_max


@dataclass(frozen=True)
class PageDemand:
    """The pages of a request that has not begun to run."""

    held: int
    further: int
    """The further pages that it needs to compute its whole prompt."""


class LoadAdmission:
    """Keeps enough pages for any one waiting request to be computed while the others hold theirs.

    Running requests do not count, because they end or are preempted. A page that several requests share counts for each.
    """

    def __init__(self, config: VllmConfig, cache: KVCacheConfig) -> None:
        # Page 0 is never allocated.
        self._capacity = cache.num_blocks - 1
        # The tokens of a page, which are `None` for a state, and the limit of a request's pages, by group.
        self._groups = [
            (None if has_state(cache, group) else page_tokens(config, cache, group), request_pages_max(config, cache, group))
            for group in range(len(cache.kv_cache_groups))
        ]
        speculative = config.speculative_config
        self._draft_tokens = 2 * (speculative.num_speculative_tokens + 1) if speculative else 0
        self._waiting: dict[str, PageDemand] = {}

    def has_capacity(self, tokens: int) -> bool:
        """Returns whether a request with a prompt of `tokens` tokens may start a load now."""
        waiting = self._waiting.values()
        reserved = sum(demand.held for demand in waiting) + max((demand.further for demand in waiting), default=0)
        return not waiting or reserved + self._pages_to_compute(tokens) <= self._capacity

    def add(self, request: str, tokens: int, pages: Iterable[list[int]]) -> None:
        """Records the pages of a request that may wait for a load, also for that of another connector."""
        held = sum(len(numbers) - numbers.count(0) for numbers in pages)
        self._waiting[request] = PageDemand(held, max(0, self._pages_to_compute(tokens) - held))

    def is_waiting(self, request: str) -> bool:
        """Returns whether a request has pages and has not begun to run."""
        return request in self._waiting

    def remove(self, request: str) -> bool:
        """Records that a request runs or has ended. Returns whether it has waited until now."""
        return self._waiting.pop(request, None) is not None

    def _pages_to_compute(self, tokens: int) -> int:
        tokens += self._draft_tokens
        return sum(limit if size is None else min(limit, ceil(tokens / size)) for size, limit in self._groups)
