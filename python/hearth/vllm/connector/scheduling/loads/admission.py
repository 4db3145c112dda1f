"""Load admission, so that every request can be computed if its load fails (INV-HARMLESS).

A request holds pages while it waits for its blocks, and vLLM cannot preempt it. With a sliding window or a state, computing a
prompt needs more pages than loading it. vLLM's scheduler stops at the first request that does not fit, and does not release
the pages held by requests behind it. So if loads hold most of the cache and fail, the engine never responds again.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from math import ceil

from vllm.config import VllmConfig
from vllm.v1.kv_cache_interface import KVCacheConfig

from ....internals.caches import has_state, page_tokens, request_pages_max


@dataclass(frozen=True)
class PageDemand:
    """The page demand of a request that has not started running."""

    held: int
    """The pages that it has."""
    further: int
    """The further pages that it needs to compute its whole prompt."""


@dataclass(frozen=True)
class GroupPages:
    """How many pages a request needs in one layer group."""

    page_tokens: int | None
    """`None` for a state, whose pages do not depend on the length of the prompt."""
    pages_max: int
    """Maximum pages per request."""

    def pages_for(self, tokens: int) -> int:
        """Returns how many pages a request needs in this group to compute a prompt with `tokens` tokens."""
        if self.page_tokens is None:
            return self.pages_max
        return min(self.pages_max, ceil(tokens / self.page_tokens))


class LoadAdmission:
    """Keeps enough pages for any one waiting request to be computed while the others hold theirs.

    Running requests do not count, because they finish or are preempted. A page that several requests share counts for each.
    """

    def __init__(self, config: VllmConfig, cache: KVCacheConfig) -> None:
        # Page 0 is never allocated.
        self._capacity = cache.num_blocks - 1
        self._groups: list[GroupPages] = []
        for group in range(len(cache.kv_cache_groups)):
            tokens = None if has_state(cache, group) else page_tokens(config, cache, group)
            self._groups.append(GroupPages(tokens, request_pages_max(config, cache, group)))
        speculative = config.speculative_config
        # Speculative decoding needs pages beyond the prompt. The margin is the tokens of two steps: the drafts and one more each.
        self._draft_tokens = 2 * (speculative.num_speculative_tokens + 1) if speculative else 0
        self._waiting: dict[str, PageDemand] = {}

    def has_capacity(self, tokens: int) -> bool:
        """Returns whether a request with a prompt of `tokens` tokens may start a load now.

        It may if the cache would still have enough pages to compute any waiting request, should all loads fail.
        """
        # A single waiting request blocks no other, and can have all pages once the running requests have finished.
        if not self._waiting:
            return True
        held_pages = sum(demand.held for demand in self._waiting.values())
        # The waiting requests can be computed one after the other, so only the greatest demand counts.
        further_pages = max(demand.further for demand in self._waiting.values())
        return held_pages + further_pages + self._pages_to_compute(tokens) <= self._capacity

    def add(self, request: str, tokens: int, pages: Iterable[list[int]]) -> None:
        """Records that a request with a prompt of `tokens` tokens holds `pages`, by layer group, and is not running yet.

        This is called for every request that gets pages, because it may also wait for another connector's load.
        """
        # Page 0 stands for a position without a page.
        held = sum(len(numbers) - numbers.count(0) for numbers in pages)
        further = max(0, self._pages_to_compute(tokens) - held)
        self._waiting[request] = PageDemand(held, further)

    def is_waiting(self, request: str) -> bool:
        """Returns whether a request holds pages and has not started running."""
        return request in self._waiting

    def remove(self, request: str) -> bool:
        """Stops counting a running or finished request's pages. Returns whether it was still recorded as waiting."""
        return self._waiting.pop(request, None) is not None

    def _pages_to_compute(self, tokens: int) -> int:
        """Returns how many pages a request needs across all groups to compute a prompt with `tokens` tokens."""
        return sum(group.pages_for(tokens + self._draft_tokens) for group in self._groups)
