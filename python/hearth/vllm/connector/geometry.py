"""The relation between vLLM's hashes, its blocks and Hearth's segments."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from ..requests.media import shared_tokens

if TYPE_CHECKING:
    from vllm.v1.request import Request


@dataclass(frozen=True)
class BlockGeometry:
    """The lengths in which an engine divides a prompt. Each is a multiple of the one before it."""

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
        """Whether a checkpoint can lie within a segment. Every checkpoint then has the blocks of its last segment, its *tail*."""
        return self.match_tokens < self.segment_tokens

    def hashed_tokens(self, request: "Request") -> int:
        """Returns the number of a request's leading tokens that vLLM has hashed by their content. Only these have keys."""
        return min(len(request.block_hashes), shared_tokens(request) // self.hash_tokens) * self.hash_tokens

    def last_match(self, request: "Request", end: int) -> int:
        """Returns the last position up to `end` that has a key, and at which the engine can continue."""
        return round_down(min(max(0, end), self.hashed_tokens(request)), self.match_tokens)

    def matches(self, first: int, last: int) -> range:
        """Returns the positions after `first` and up to `last` at which the engine can continue."""
        return range(round_down(first, self.match_tokens) + self.match_tokens, last + 1, self.match_tokens)

    def hash_before(self, request: "Request", end: int) -> bytes:
        """Returns the hash of a request's first `end` tokens."""
        return request.block_hashes[end // self.hash_tokens - 1]

    def segment_hashes(self, request: "Request", first_segment: int, end_segment: int) -> list[bytes]:
        """Returns the hash at the end of each of these segments, as far as vLLM has hashed them."""
        hashes_per_segment = self.segment_tokens // self.hash_tokens
        last_of_first_segment = (first_segment + 1) * hashes_per_segment - 1
        return request.block_hashes[last_of_first_segment : end_segment * hashes_per_segment : hashes_per_segment]


def round_down(tokens: int, unit_tokens: int) -> int:
    """Returns the greatest multiple of `unit_tokens` that does not exceed `tokens`."""
    return tokens - tokens % unit_tokens
