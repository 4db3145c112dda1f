"""Decides which part of a prompt to load, from the speeds that this engine has measured. Pure.

The time to compute tokens grows with their position in the prompt, because each one attends to all before it. The time to
load a token depends on the slowest tier that has a part of the load.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf

STEP_TOKENS_MIN = 64
"""Smallest step that is measured. Smaller steps only generate tokens, and do not show how fast prompts are computed."""
STEP_DECAY = 0.9
"""Factor by which each measured step reduces the weight of the earlier ones."""
LOOKUP_SHARE = 0.03
"""The time that a lookup may take, as a part of the time to compute its prompt. Two slower lookups in a row start a backoff,
during which requests stop waiting after this time."""
LOOKUP_SECONDS_MIN = 0.02
"""A lookup of up to this duration never counts as slow, however short its prompt is."""
RETRY_SHARE = 0.1
"""Part of a prompt with which a tier that was too slow is tried again."""
LOAD_DECAY = 0.45
"""Factor by which each measured load reduces the weight of the earlier ones."""
LOAD_TOKENS_MIN = 1_024
"""Smaller loads measure the latency of the store and not its bandwidth, and count as this many tokens."""
BACKOFF_SECONDS_MIN = 0.25
"""The first time for which an engine avoids an operation that was too slow. A short stall thus has a short effect."""
BACKOFF_SECONDS_MAX = 30
"""The longest time for which an engine avoids an operation. After this time without a failure, pauses are short again."""


@dataclass
class Backoff:
    """The time for which an engine avoids an operation. It doubles as long as the operation keeps failing."""

    until: float = 0
    """When the current pause ends."""
    _seconds: float = 0

    def record_failure(self, now: float) -> None:
        """Starts a pause, which is twice as long as the previous one if that has ended recently.

        A failure during a pause is ignored, because it has the same cause as the failure that has started the pause.
        """
        if now < self.until:
            return
        is_repeated = now < self.until + BACKOFF_SECONDS_MAX
        if is_repeated:
            self._seconds = min(BACKOFF_SECONDS_MAX, max(BACKOFF_SECONDS_MIN, 2 * self._seconds))
        else:
            self._seconds = BACKOFF_SECONDS_MIN
        self.until = now + self._seconds


@dataclass
class ComputeSpeed:
    """Prefill time, fitted to the engine's steps: `seconds = a * tokens + b * pairs`, where a pair is a token and one that it
    attends to.
    """

    # Decayed sums of the products of tokens, pairs and seconds, for the least-squares fit.
    _tokens_squared: float = 0
    _pairs_squared: float = 0
    _tokens_pairs: float = 0
    _tokens_seconds: float = 0
    _pairs_seconds: float = 0

    def record(self, tokens: int, pairs: int, seconds: float) -> None:
        """Adds a step that computed `tokens` tokens with `pairs` attention pairs in `seconds` to the fit."""
        self._tokens_squared = STEP_DECAY * self._tokens_squared + tokens * tokens
        self._pairs_squared = STEP_DECAY * self._pairs_squared + pairs * pairs
        self._tokens_pairs = STEP_DECAY * self._tokens_pairs + tokens * pairs
        self._tokens_seconds = STEP_DECAY * self._tokens_seconds + tokens * seconds
        self._pairs_seconds = STEP_DECAY * self._pairs_seconds + pairs * seconds

    def seconds(self, first: int, last: int) -> float | None:
        """Estimates the time to compute the prompt tokens from `first` to `last`; `None` until a step has been measured."""
        if self._tokens_squared == 0:
            return None
        tokens = last - first
        pairs = count_pairs(first, last)

        # Cramer's rule solves the two normal equations of the fit.
        determinant = self._tokens_squared * self._pairs_squared - self._tokens_pairs**2
        # The determinant is nearly 0 if all steps had about the same ratio of pairs to tokens.
        is_solvable = determinant > 1e-6 * self._tokens_squared * self._pairs_squared
        if is_solvable:
            token_seconds = (self._tokens_seconds * self._pairs_squared - self._pairs_seconds * self._tokens_pairs) / determinant
            pair_seconds = (self._pairs_seconds * self._tokens_squared - self._tokens_seconds * self._tokens_pairs) / determinant
            # Noise in the durations can make a fitted cost negative, with which an estimate could be negative too.
            if token_seconds >= 0 and pair_seconds >= 0:
                return token_seconds * tokens + pair_seconds * pairs

        # The steps were too alike to separate the two costs, so only the tokens are fitted.
        token_seconds = self._tokens_seconds / self._tokens_squared
        return token_seconds * tokens


def count_pairs(first: int, last: int) -> int:
    """Returns the number of (token, attended token) pairs for the prompt tokens from `first` to `last`."""
    return (last - first) * (first + last + 1) // 2


@dataclass
class TierSpeed:
    """The time to load tokens from a tier, as decayed sums of load durations and token counts."""

    seconds: float = 0
    tokens: float = 0
    late_at: float | None = None
    """Finish time of the first load since the last fast one that was slower than computing; `None` if the last load was fast."""
    retries: Backoff = field(default_factory=Backoff)
    """The pause after which the tier is tried again while it is too slow."""

    @property
    def token_seconds(self) -> float:
        """The load time per token; 0 if it is unknown."""
        # A tier that seems to cost no time is chosen for loads, and these measure it.
        return self.seconds / self.tokens if self.tokens else 0


@dataclass
class LoadCost:
    """Compares the time to load prompt tokens with the time to compute them."""

    compute: ComputeSpeed = field(default_factory=ComputeSpeed)
    _slow_lookups: Backoff = field(default_factory=Backoff)
    _was_lookup_slow: bool = False
    _tiers: dict[str, TierSpeed] = field(default_factory=dict)

    def record_load(self, tier: str, tokens: int, seconds: float, compute_token_seconds: float | None, now: float) -> None:
        """Updates a tier's measured speed with a load that has delivered `tokens` tokens in `seconds`.

        `tier` is the slowest tier that had one of the tokens. `compute_token_seconds` is the time to compute one token instead,
        if it is known. A load is *late* if it was slower than computing, or if that time is unknown.

        One stall must not make a tier seem slow. So a late load counts only if it started after an earlier late load
        finished, with no fast one in between. The first fast load after a late one erases the earlier measurements.
        """
        speed = self._tiers.setdefault(tier, TierSpeed())
        # A small load's duration reflects the store's latency, and would understate its bandwidth.
        tokens = max(tokens, LOAD_TOKENS_MIN)
        is_late = compute_token_seconds is None or seconds > compute_token_seconds * tokens
        if is_late:
            if speed.late_at is None:
                speed.late_at = now
            # The loads that overlap the first late one have suffered from the same stall.
            began = now - seconds
            if began <= speed.late_at:
                return
        elif speed.late_at is not None:
            # The tier has recovered. Its slow measurements would keep further loads away from it.
            speed.seconds = 0
            speed.tokens = 0
            speed.late_at = None
        speed.seconds = LOAD_DECAY * speed.seconds + seconds
        speed.tokens = LOAD_DECAY * speed.tokens + tokens

    def record_lookup(self, seconds: float, first: int, last: int, now: float) -> None:
        """Records that a request has waited `seconds` for the lookup of its tokens from `first` to `last`.

        Two slow lookups in a row start a period in which `is_lookup_late` limits the waits. A fast lookup ends that period.
        """
        is_slow = seconds > max(LOOKUP_SECONDS_MIN, self._lookup_seconds_max(first, last))
        if not is_slow:
            self._slow_lookups = Backoff()
        # One slow lookup may be a short stall, which is no reason to give up the hits of later requests.
        elif self._was_lookup_slow:
            self._slow_lookups.record_failure(now)
        self._was_lookup_slow = is_slow

    def is_lookup_late(self, seconds: float, first: int, last: int, now: float) -> bool:
        """Returns whether a request should compute its tokens from `first` to `last`, rather than wait `seconds` for their
        lookup.

        That is the case only while recent lookups were slow, and only if the wait is long compared with the computation.
        """
        return now < self._slow_lookups.until and seconds > self._lookup_seconds_max(first, last)

    def _lookup_seconds_max(self, first: int, last: int) -> float:
        """Returns the longest worthwhile wait for the lookup of the tokens from `first` to `last`.

        That is `LOOKUP_SHARE` of the time to compute them, and unlimited until the engine has measured its speed.
        """
        compute_seconds = self.compute.seconds(first, last)
        if compute_seconds is None:
            return inf
        return LOOKUP_SHARE * compute_seconds

    def choose_load_end(self, first: int, runs: Sequence[tuple[int, str]], ends: Sequence[int], now: float) -> int:
        """Returns the token at which a load from token `first` on should end to save the most time; `first` if no load saves
        any.

        `runs` describes the stored tokens, as an end position and a tier for each token run. `ends` are the positions at
        which the request can continue after a load, in ascending order, up to the end of the last run. Later tokens take
        longer to compute, so only the last of `ends` within a run can be the best.

        If a tier that was too slow is due for another measurement, the result is later than the best end, so that the load
        includes some tokens that it would otherwise leave out.
        """
        best_end = first
        best_saved_seconds = 0.0
        run_start = first
        earlier_runs_seconds = 0.0
        for run_end, tier in runs:
            # A tier without a measurement costs no time, so its tokens are loaded, which measures it.
            token_seconds = self._tiers[tier].token_seconds if tier in self._tiers else 0
            end = _last_end_within(ends, run_start, run_end)
            if end is not None:
                compute_seconds = self.compute.seconds(first, end)
                if compute_seconds is None:
                    # Until the engine has measured its speed, it loads everything.
                    return ends[-1]
                saved_seconds = compute_seconds - earlier_runs_seconds - token_seconds * (end - run_start)
                if saved_seconds >= best_saved_seconds:
                    best_end = end
                    best_saved_seconds = saved_seconds
            earlier_runs_seconds += token_seconds * (run_end - run_start)
            run_start = run_end
        # If this extends the load, it also starts the tier's next pause, so that only one request pays for the measurement.
        return self._extend_for_retry(best_end, runs, ends, now)

    def _extend_for_retry(self, best_end: int, runs: Sequence[tuple[int, str]], ends: Sequence[int], now: float) -> int:
        """Returns `best_end`, or a later one of `ends` if a tier that was too slow is due for another measurement.

        Only a load can show that the tier is fast again. So after each pause, one load also takes `RETRY_SHARE` of the tokens
        that it would otherwise leave out.
        """
        omitted_tiers = [self._tiers[tier] for run_end, tier in runs if run_end > best_end and tier in self._tiers]
        if not omitted_tiers:
            return best_end
        slowest = max(omitted_tiers, key=lambda speed: speed.token_seconds)
        if now < slowest.retries.until:
            return best_end

        # The next pause starts now. It has no effect if the tier turns out to be fast.
        slowest.retries.record_failure(now)
        retried_tokens = max(1, int(RETRY_SHARE * (ends[-1] - best_end)))
        return ends[bisect_left(ends, best_end + retried_tokens)]

    def is_store_faster(self, first: int, tokens: int) -> bool:
        """Returns whether loading `tokens` tokens from a node's memory is faster than computing them from token `first` on.

        The result is true as long as either speed is unknown.
        """
        host_speed = self._tiers.get("host")
        compute_seconds = self.compute.seconds(first, first + tokens)
        if host_speed is None or compute_seconds is None:
            return True
        return host_speed.token_seconds * tokens < compute_seconds


def _last_end_within(ends: Sequence[int], run_start: int, run_end: int) -> int | None:
    """Returns the last of some ascending positions that is after `run_start` and not after `run_end`, if there is one."""
    count = bisect_right(ends, run_end)
    if count == 0 or ends[count - 1] <= run_start:
        return None
    return ends[count - 1]
