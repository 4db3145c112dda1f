"""The ordering of tiers, which results identify by name."""

from collections.abc import Iterable

TIERS_FASTEST_FIRST = ("gpu", "host", "nvme", "remote")
"""Every tier, in the order of `Tier` in the protocol."""


def slowest_tier(tiers: Iterable[str]) -> str:
    """Returns the slowest of one or more tiers.

    Raises:
        ValueError: A name is not in `TIERS_FASTEST_FIRST`.
    """
    return max(tiers, key=_rank)


def _rank(tier: str) -> int:
    if tier not in TIERS_FASTEST_FIRST:
        raise ValueError(f"the tier {tier!r} is not one of {TIERS_FASTEST_FIRST}; add it there, ordered by its speed")
    return TIERS_FASTEST_FIRST.index(tier)
