"""Decides which part of a prompt to load, from the speeds that this engine has measured. Pure.

The time to compute tokens grows with their position in the prompt, because each one attends to all before it. The time to
load a block depends on the slowest tier that has a part of the load.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf

STEP_TOKENS_MIN = 64
"""Steps with fewer tokens only generate, and say little about prompts."""
MEMORY = 0.9
"""Weight of the earlier measurements after a new one."""
LOOKUP_SHARE = 0.03
"""Part of the time to compute a prompt that its lookup may take. After two longer ones in a row, requests wait no longer
than this for some time."""
LOOKUP_SECONDS_MIN = 0.02
"""Lookups of this duration are normal."""
RETRY_SHARE = 0.1
"""Part of a prompt with which a tier that was too slow is tried again."""
LOAD_MEMORY = 0.45
"""Weight of the earlier loads after a new one."""
LOAD_BLOCKS_MIN = 64
"""Smaller loads measure the latency of the store and not its bandwidth, and count as this many blocks."""
BACKOFF_SECONDS_MIN, BACKOFF_SECONDS_MAX = 0.25, 30
"""The first and the longest time for which an engine avoids an operation that was too slow."""


@dataclass
class Backoff:
    """The time for which an engine avoids an operation. It doubles as long as the operation keeps failing."""

    until: float = 0
    """End of the current pause."""
    _seconds: float = 0

    def record_failure(self, now: float) -> None:
        """Starts a pause. Failures during a pause have the same cause as the one before it, and are ignored."""
        if now >= self.until:
            is_repeated = now < self.until + BACKOFF_SECONDS_MAX
            self._seconds = min(BACKOFF_SECONDS_MAX, max(BACKOFF_SECONDS_MIN, 2 * self._seconds * is_repeated))
            self.until = now + self._seconds


@dataclass
class ComputeSpeed:
    """The time to compute the tokens of prompts, fitted to the steps of the engine: `seconds = a * tokens + b * pairs`,
    where a pair is a token and one that it attends to.
    """

    # Decayed sums of the products of tokens, pairs and seconds, for the least squares.
    _tt: float = 0
    _tp: float = 0
    _pp: float = 0
    _ts: float = 0
    _ps: float = 0

    def record(self, tokens: int, pairs: int, seconds: float) -> None:
        """Records a step of the engine."""
        products = tokens * tokens, tokens * pairs, pairs * pairs, tokens * seconds, pairs * seconds
        sums = self._tt, self._tp, self._pp, self._ts, self._ps
        self._tt, self._tp, self._pp, self._ts, self._ps = (
            MEMORY * total + new for total, new in zip(sums, products, strict=True)
        )

    def seconds(self, first: int, last: int) -> float | None:
        """Returns the time to compute the tokens from `first` to `last` of a prompt; `None` before the first step."""
        if not self._tt:
            return None
        tokens, pairs = last - first, count_pairs(first, last)
        determinant = self._tt * self._pp - self._tp**2
        if determinant > 1e-6 * self._tt * self._pp:
            per_token = (self._ts * self._pp - self._ps * self._tp) / determinant
            per_pair = (self._ps * self._tt - self._ts * self._tp) / determinant
            if per_token >= 0 and per_pair >= 0:
                return per_token * tokens + per_pair * pairs
        # All steps were alike.
        return self._ts / self._tt * tokens


def count_pairs(first: int, last: int) -> int:
    """Returns the number of pairs in the tokens from `first` to `last`."""
    return (last - first) * (first + last + 1) // 2


@dataclass
class TierSpeed:
    """The time to load blocks from a tier: decayed sums of the durations of loads and of their blocks."""

    seconds: float = 0
    blocks: float = 0
    late_at: float | None = None
    """End of the first load in a row that was slower than computing."""
    retries: Backoff = field(default_factory=Backoff)

    @property
    def block_seconds(self) -> float:
        """The time for a block; 0 if it is unknown."""
        return self.seconds / self.blocks if self.blocks else 0


@dataclass
class LoadCost:
    """Compares the time to load the blocks of a prompt with the time to compute them."""

    block_tokens: int
    compute: ComputeSpeed = field(default_factory=ComputeSpeed)
    _slow_lookups: Backoff = field(default_factory=Backoff)
    _was_lookup_slow: bool = False
    _tiers: dict[str, TierSpeed] = field(default_factory=dict)

    def record_load(self, tier: str, blocks: int, seconds: float, compute_block_seconds: float | None, now: float) -> None:
        """Records a load that has delivered `blocks` blocks, of which `tier` is the slowest tier. `compute_block_seconds`
        is the time to compute one of them, if it is known.

        Loads that are slower than computing count only from the second bad moment in a row, and are forgotten after the
        next fast one.
        """
        speed, blocks = self._tiers.setdefault(tier, TierSpeed()), max(blocks, LOAD_BLOCKS_MIN)
        if compute_block_seconds is None or seconds > compute_block_seconds * blocks:
            if speed.late_at is None:
                speed.late_at = now
            if now - seconds <= speed.late_at:
                return
        elif speed.late_at is not None:
            speed.seconds, speed.blocks, speed.late_at = 0, 0, None
        speed.seconds = LOAD_MEMORY * speed.seconds + seconds
        speed.blocks = LOAD_MEMORY * speed.blocks + blocks

    def record_lookup(self, seconds: float, first: int, last: int, now: float) -> None:
        """Records the time that a request waited for the lookup of the blocks from `first` to `last`."""
        is_slow = seconds > max(LOOKUP_SECONDS_MIN, self._lookup_seconds_max(first, last))
        if not is_slow:
            self._slow_lookups = Backoff()
        elif self._was_lookup_slow:
            self._slow_lookups.record_failure(now)
        self._was_lookup_slow = is_slow

    def is_lookup_late(self, seconds: float, first: int, last: int, now: float) -> bool:
        """Returns whether a request should compute the blocks from `first` to `last`, rather than wait `seconds` in total
        for their lookup.
        """
        return now < self._slow_lookups.until and seconds > self._lookup_seconds_max(first, last)

    def _lookup_seconds_max(self, first: int, last: int) -> float:
        computed = self.compute.seconds(first * self.block_tokens, last * self.block_tokens)
        return inf if computed is None else LOOKUP_SHARE * computed

    def worthwhile(self, first: int, runs: Sequence[tuple[int, str]], ends: Sequence[int], now: float) -> int:
        """Returns the end of the blocks to load, from `first` on.

        `runs` has the end of each run of stored blocks, with its tier. `ends` are the positions at which a request can continue,
        in ascending order, up to the end of the last run. Later tokens take longer to compute, so only the last end within a
        run can be the best.
        """
        best, most_saved, start, load_seconds = first, 0.0, first, 0.0
        for run_end, tier in runs:
            block_seconds = self._tiers[tier].block_seconds if tier in self._tiers else 0
            count = bisect_right(ends, run_end)
            if count and (end := ends[count - 1]) > start:
                computed = self.compute.seconds(first * self.block_tokens, end * self.block_tokens)
                if computed is None:
                    return ends[-1]
                if (saved := computed - load_seconds - block_seconds * (end - start)) >= most_saved:
                    best, most_saved = end, saved
            start, load_seconds = run_end, load_seconds + block_seconds * (run_end - start)
        speeds = (self._tiers[tier] for run_end, tier in runs if run_end > best and tier in self._tiers)
        slow = max(speeds, key=lambda speed: speed.block_seconds, default=None)
        if slow and now >= slow.retries.until:
            slow.retries.record_failure(now)
            return ends[bisect_left(ends, best + max(1, int(RETRY_SHARE * (ends[-1] - best))))]
        return best

    def is_store_faster(self, first: int, blocks: int) -> bool:
        """Returns whether `blocks` blocks from `first` on could be loaded from memory in less time than it takes to
        compute them, as far as is known.
        """
        known = self._tiers.get("host")
        computed = self.compute.seconds(first * self.block_tokens, (first + blocks) * self.block_tokens)
        return known is None or computed is None or known.block_seconds * blocks < computed
