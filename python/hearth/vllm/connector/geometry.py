"""The relation between vLLM's hashes, pages and blocks, and Hearth's segments. Pure."""

from dataclasses import dataclass
from math import ceil, lcm
from typing import TYPE_CHECKING

from ...engine.segments import Window
from ..requests.media import shared_tokens

if TYPE_CHECKING:
    from vllm.v1.request import Request


@dataclass(frozen=True)
class LayerGroups:
    """The layer groups that a request needs to continue a prompt, by vLLM's group index. The scheduler and all workers derive
    the same groups.
    """

    in_segments: list[int]
    """The groups that attend to the most tokens, which usually is all of them."""
    windows: dict[int, Window]
    """The groups with a shorter window. They are stored in snapshots."""
    states: list[int]
    """The groups with a state, such as Mamba's. They are stored in snapshots."""
    page_tokens: dict[int, int]
    """Tokens per page, for each group."""
    draft_windows: list[int]
    """The groups among `windows` that have pages only for the last tokens of each step."""

    @property
    def block_tokens(self) -> int:
        """Block length: the shortest run of tokens that has whole pages in every group."""
        return lcm(*self.page_tokens.values())

    @property
    def needs_snapshots(self) -> bool:
        """Whether a prompt can be continued only at a snapshot."""
        return bool(self.windows or self.states)

    def pages_per_block(self, group: int) -> int:
        """Returns a group's page count per block."""
        return self.block_tokens // self.page_tokens[group]

    def window_pages(self, group: int, end: int) -> range:
        """Returns which pages in a windowed group a request needs to continue after `end` tokens.

        The result holds positions in the request's page list, and is never empty.
        """
        end_page = ceil(end / self.page_tokens[group])
        first_token = self.windows[group].first_token(end)
        first_page = first_token // self.page_tokens[group]
        # At the start of a chunk, the window has no tokens. The last page is included anyway, because a snapshot is found
        # only if all its parts are stored.
        return range(min(first_page, end_page - 1), end_page)

    def snapshot_pages_max(self, group: int) -> int:
        """Returns the maximum page count that a snapshot holds for a window or state group."""
        if group not in self.windows:
            # A state has one page.
            return 1
        return ceil(self.windows[group].tokens / self.page_tokens[group])


@dataclass(frozen=True)
class CacheShape:
    """What is known about an engine's cache before its workers have reported their layouts."""

    groups: LayerGroups
    hash_tokens: int
    match_tokens: int
    """The engine can continue a prompt at the multiples of this length."""
    dropped_tokens: int = 0
    """The trailing prefix tokens that the engine recomputes because of speculative decoding."""
    computed_tokens_min: int = 1
    """The trailing prompt tokens that the engine must compute."""
    requests_states: bool = False
    """Whether the model has states, and the connector may choose where vLLM keeps them."""


@dataclass(frozen=True)
class BlockGeometry:
    """The units into which an engine divides a prompt. Each length is a multiple of the previous one."""

    hash_tokens: int
    match_tokens: int
    """The engine can continue a prompt at the multiples of this length."""
    block_tokens: int
    segment_tokens: int

    @property
    def segment_blocks(self) -> int:
        return self.segment_tokens // self.block_tokens

    @property
    def has_tails(self) -> bool:
        """Whether a snapshot can lie within a segment. Every snapshot then includes its last segment's blocks, its *tail*."""
        return self.match_tokens < self.segment_tokens

    def hashed_tokens(self, request: "Request") -> int:
        """Returns how many leading request tokens vLLM has hashed by content. Only these have keys."""
        return min(len(request.block_hashes), shared_tokens(request) // self.hash_tokens) * self.hash_tokens

    def last_match(self, request: "Request", end: int) -> int:
        """Returns the last position up to `end` that has a key, and at which the engine can continue."""
        return round_down(min(max(0, end), self.hashed_tokens(request)), self.match_tokens)

    def matches(self, first: int, last: int) -> range:
        """Returns the positions after `first` and up to `last` at which the engine can continue."""
        return range(round_down(first, self.match_tokens) + self.match_tokens, last + 1, self.match_tokens)

    def matches_in_segment(self, first: int, last: int) -> range:
        """Returns the `matches` that lie within the segment containing token `first`."""
        segment_end = round_down(first, self.segment_tokens) + self.segment_tokens
        return self.matches(first, min(segment_end - 1, last))

    def hash_before(self, request: "Request", end: int) -> bytes:
        """Returns the hash of a request's first `end` tokens."""
        return request.block_hashes[end // self.hash_tokens - 1]

    def segment_hashes(self, request: "Request", first_segment: int, end_segment: int) -> list[bytes]:
        """Returns the hash at each segment's end, as far as vLLM has hashed these segments."""
        hashes_per_segment = self.segment_tokens // self.hash_tokens
        last_of_first_segment = (first_segment + 1) * hashes_per_segment - 1
        return request.block_hashes[last_of_first_segment : end_segment * hashes_per_segment : hashes_per_segment]


def round_down(tokens: int, unit_tokens: int) -> int:
    """Returns the greatest multiple of `unit_tokens` that does not exceed `tokens`."""
    return tokens - tokens % unit_tokens
