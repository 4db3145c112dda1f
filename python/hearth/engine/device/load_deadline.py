"""A load's deadline, which is extended as the load makes progress (INV-HARMLESS). Pure.

A load times out when the engine could have computed more of the prompt than has arrived. Waiting behind other loads does not
count while their blocks arrive faster than they could be computed, because the engine would have had to compute them too.
"""

from dataclasses import dataclass, field

SLACK = 0.25
"""The time that a load may take before any block arrives, as a part of the time to compute its blocks."""
SLACK_SECONDS_MIN = 0.1
"""Time that a load of any size may take. Shorter delays are normal on a busy host."""
COMPUTE_BYTES_PER_SECOND = 1 << 30
"""The speed at which a worker is assumed to compute its cache until the engine has measured it. It is that of a fast GPU, so that
a slow store cannot keep a request waiting for longer than it would take to compute."""
WAIT_FACTORS = {"urgent": 0, "normal": 1, "background": 4}
"""By urgency, how long later loads may overtake a load, as a multiple of its time to compute. The limit prevents starvation."""


def slack_seconds(compute_seconds: float | None, stall_seconds: float) -> float:
    """Returns how long a load may take before any block arrives. The arguments are those of `LoadDeadline`."""
    if compute_seconds is None:
        # Without the time to compute, only the operator's timeout limits the wait.
        return stall_seconds
    return min(max(SLACK_SECONDS_MIN, SLACK * compute_seconds), stall_seconds)


@dataclass
class LoadDeadline:
    """One load's progress and deadline. Times come from `time.monotonic`."""

    size_bytes: int
    compute_seconds: float | None
    """Time to compute the blocks instead, if it is known."""
    stall_seconds: float
    """Longest time without progress."""
    began: float
    at: float = field(init=False)
    """The load times out at this time unless more blocks arrive."""
    waited_seconds: float = 0
    """Time behind other loads."""

    def __post_init__(self) -> None:
        """Sets the first deadline, by which some blocks must have arrived."""
        self.at = self.began + slack_seconds(self.compute_seconds, self.stall_seconds)

    @property
    def batch_bytes_max(self) -> int:
        """Maximum size of one get. Only a finished get counts as progress, so a larger one could miss the deadline although
        its bytes arrive faster than they could be computed.
        """
        if self.compute_seconds is None or self.compute_seconds <= SLACK_SECONDS_MIN:
            return self.size_bytes
        return int(self.size_bytes * max(SLACK, SLACK_SECONDS_MIN / self.compute_seconds))

    def saved_seconds(self, size_bytes: int) -> float:
        """Returns the compute time that the engine saves by loading `size_bytes` of this load."""
        if self.compute_seconds is None:
            return size_bytes / COMPUTE_BYTES_PER_SECOND
        return self.compute_seconds * size_bytes / max(1, self.size_bytes)

    def rank(self, urgency: str) -> float:
        """Returns the key by which a worker orders its loads. The load with the lowest key is served first.

        The key is the load's start plus the time for which later loads may overtake it. That favours urgent, short and old loads.
        """
        # `stall_seconds` is added, so that the urgency also orders loads that take almost no time to compute.
        length_seconds = self.saved_seconds(self.size_bytes) + self.stall_seconds
        return self.began + WAIT_FACTORS[urgency] * length_seconds

    def record_progress(self, size_bytes: int, now: float) -> None:
        """Extends the deadline by the time to compute `size_bytes` that have arrived, to at most `stall_seconds` from now."""
        self.at = min(self.at + self.saved_seconds(size_bytes), now + self.stall_seconds)

    def record_wait(self, since: float, saved_seconds: float, now: float) -> None:
        """Extends the deadline because this load has waited behind another one.

        From `since` to `now`, the store has delivered bytes of the other load, which take `saved_seconds` to compute.
        """
        # Time before this load started does not count as waiting.
        busy_seconds = now - max(since, self.began)
        # A store that is slower than computing excuses only the time that the engine would have needed.
        excused_seconds = min(saved_seconds, busy_seconds)
        self.at += excused_seconds
        self.waited_seconds += excused_seconds
