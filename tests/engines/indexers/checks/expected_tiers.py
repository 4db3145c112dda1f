"""The expected answers, derived from the caches of the engines.

Both indexers return the length of the prefix in GPU memory, in GPU or host memory, and in these or on disks. Hearth
counts a block in any of the tiers. Dynamo searches one tier after the other and never returns: after the first block
that is only in host memory, it does not search GPU memory.
"""

from dataclasses import dataclass

from ..engines.cache import Cache
from ..engines.events import CPU, DISK, GPU, TIERS


@dataclass(frozen=True)
class Tiers:
    """Length of the prefix in blocks, by the lowest tier that is included."""

    gpu: int
    cpu: int
    disk: int


@dataclass(frozen=True)
class Expected:
    """The expected answers for one rank: Hearth's, and the minimum and maximum of Dynamo's."""

    hearth: Tiers
    dynamo_least: Tiers
    dynamo_most: Tiers

    @property
    def is_same(self) -> bool:
        """Whether no allowed difference affects the answer."""
        return self.hearth == self.dynamo_least == self.dynamo_most


def expected(cache: Cache, blocks: list[int]) -> Expected:
    """Returns the expected answers for one rank and a chain."""
    gpu = cache.prefix(blocks, [GPU])
    # Dynamo may have dropped the blocks from the first shadowed one on.
    first_shadowed = next((at for at in range(gpu) if blocks[at] in cache.shadowed), gpu)
    return Expected(
        hearth=Tiers(gpu, cache.prefix(blocks, [GPU, CPU]), cache.prefix(blocks, TIERS)),
        dynamo_least=_search_lower_tiers(cache, blocks, first_shadowed),
        dynamo_most=_search_lower_tiers(cache, blocks, gpu),
    )


def _search_lower_tiers(cache: Cache, blocks: list[int], gpu: int) -> Tiers:
    """Returns Dynamo's answer if it finds the first `gpu` blocks in GPU memory."""
    cpu = cache.prefix(blocks, [CPU], start=gpu)
    disk = cache.prefix(blocks, [DISK], start=cpu)
    return Tiers(gpu, cpu, disk)
