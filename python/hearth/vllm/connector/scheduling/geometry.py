"""The relation between vLLM's hashes, its blocks and Hearth's segments."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vllm.v1.request import Request


@dataclass(frozen=True)
class BlockGeometry:
    """The lengths of an engine's hashes, blocks and segments."""

    hash_tokens: int
    block_tokens: int
    segment_blocks: int = 1

    @property
    def segment_tokens(self) -> int:
        return self.segment_blocks * self.block_tokens

    def hashes(self, request: "Request", first: int, end: int, blocks: int = 1) -> list[bytes]:
        """Returns one hash for each run of `blocks` blocks in a request's prompt, for the runs from `first` to before `end`.

        With the default, a run is one block. With `segment_blocks`, it is a segment. A hash covers all tokens up to its end, so
        the last of vLLM's hashes within a run identifies the run. Runs that vLLM has not hashed yet are left out.
        """
        hashes_per_run = blocks * self.block_tokens // self.hash_tokens
        last_of_first_run = (first + 1) * hashes_per_run - 1
        return request.block_hashes[last_of_first_run : end * hashes_per_run : hashes_per_run]
