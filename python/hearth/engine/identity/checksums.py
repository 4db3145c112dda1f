"""Checksums of the parameters in an engine's device memory, which show whether they have changed (INV-SAME).

A checksum depends on the rank's shard and on how its kernels arrange the weights. It therefore only separates engines: files or
a version must still name the weights (`weight_versions`). The adapters select the tensors, and decide when to read them.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

Checksums = dict[str, str]
"""The checksums of an engine: one for each rank, and one for each expert that can move between ranks."""


class RankChecksums(NamedTuple):
    """One rank's parameter checksums."""

    fixed: str
    """The checksum of all parameters that stay on this rank."""
    experts: list[tuple[str, str]]
    """The name and the checksum of each movable expert. The name does not depend on the expert's place."""


def combine_ranks(ranks: Iterable[RankChecksums]) -> Checksums:
    """Returns the checksums of an engine with these ranks. They are equal for all placements of the same experts."""
    values: dict[str, set[str]] = defaultdict(set)
    for index, rank in enumerate(ranks):
        values[f"rank {index}"].add(rank.fixed)
        # An expert may have several replicas.
        for name, checksum in rank.experts:
            values[name].add(checksum)
    return {name: " ".join(sorted(checksums)) for name, checksums in values.items()}


def combine_known_ranks(ranks: Sequence[RankChecksums | None]) -> Checksums | None:
    """Like `combine_ranks`, but returns `None` if any rank's checksums are unknown."""
    known_ranks = [rank for rank in ranks if rank is not None]
    return combine_ranks(known_ranks) if len(known_ranks) == len(ranks) else None


def are_unchanged(former: Checksums | None, current: Checksums) -> bool:
    """Returns whether `former` is known, and agrees with `current`.

    Only their common experts are compared, because experts also move to and from ranks that the caller does not see.
    """
    if former is None:
        return False
    return all(former[name] == current[name] for name in former.keys() & current.keys())
