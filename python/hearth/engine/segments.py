"""Segment and window lengths. A segment is a run of consecutive engine blocks that are stored together. Pure."""

from collections.abc import Iterable
from dataclasses import dataclass
from math import gcd

SEGMENT_TOKENS = 256
"""Usual length of a segment. A prompt that branches from another one loses half a segment on average."""
SEGMENT_BYTES_MAX = 32 << 20
"""Maximum size of a segment or snapshot part, unless it cannot be divided. Larger parts would save little more metadata."""


@dataclass(frozen=True)
class Window:
    """The trailing prompt tokens that some layers attend to, if they do not attend to all earlier tokens."""

    tokens: int
    """The greatest number of earlier tokens in the window."""
    is_chunk: bool = False
    """Whether the window does not slide, but restarts at each multiple of `tokens`."""

    def first_token(self, end: int) -> int:
        """Returns the first token that the layers need to continue after `end` tokens."""
        if self.is_chunk:
            return end - end % self.tokens
        return max(0, end - self.tokens)

    def covers_segments(self, segment_tokens: int) -> bool:
        """Returns whether the window still contains a whole segment when the segment's last token is computed.

        Otherwise the engine may release the segment's first pages before it can be saved.
        """
        if self.is_chunk:
            return self.tokens % segment_tokens == 0
        # `tokens` does not count the token that is computed.
        return self.tokens + 1 >= segment_tokens


def count_segment_blocks(block_tokens: int, block_bytes: int, segment_tokens: int = SEGMENT_TOKENS) -> int:
    """Returns how many engine blocks form a segment, at least 1.

    The segment has about `segment_tokens` tokens, as far as `SEGMENT_BYTES_MAX` allows. `block_bytes` is the size of one
    block in one worker's part.
    """
    blocks = round(segment_tokens / block_tokens)
    blocks = min(blocks, SEGMENT_BYTES_MAX // block_bytes)
    return max(1, blocks)


def count_equal_ranks(rank_count: int, shard_counts: Iterable[int]) -> int:
    """Returns how many consecutive tensor parallel ranks have identical caches. Such ranks store one copy, which they write
    round-robin.

    `rank_count` is the total rank count. `shard_counts` holds, for each layer type, the number of shards into which its cache
    can be divided: its KV heads, or 1 with latent attention (MLA). With 8 ranks and 2 KV heads, the result is 4.
    """
    replicas = rank_count
    for shard_count in shard_counts:
        # Unless each shard is repeated on equally many ranks, no two ranks are known to have equal caches.
        if rank_count % shard_count:
            return 1
        # The ranks in a group must have identical caches for every layer type.
        replicas = gcd(replicas, rank_count // shard_count)
    return replicas
