"""Why an engine does not share blocks, and why it computes tokens (INV-VISIBLE). Pure.

The names match `EngineProblem` and `PromptTokens` in `engines.proto`, which documents them.
"""

from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

ComputeCause = Literal["not_stored", "unusable", "cheaper_to_compute", "late_or_failed", "not_allowed"]
CauseEnds = Sequence[tuple[ComputeCause, int]]
"""Causes, each with the prompt token position before which it applies. If several apply, the first one counts."""
LOST_SAVES_MIN = 8
"""Number of consecutive lost saves that counts as a problem. A burst or a node restart loses a few."""
RECENT_SAVES = 64
"""Number of the last saves among which the skipped ones are counted."""
SKIPPED_SAVES_MIN = 24
"""Number of skipped saves among the recent ones that are a problem. A burst skips fewer."""


@dataclass(frozen=True)
class EngineProblem:
    """A reason why an engine gains less from Hearth than it could. `hearth doctor` shows it with the engine's name."""

    state: Literal["sharing", "alone", "off"]
    """What remains: the engine still shares blocks, finds only its own blocks, or does not use the store."""
    cause: str
    """A clause, such as "the model cannot be identified"."""
    fix: str
    """An instruction, such as "restart the engine"."""


def problem_of_error(effect: str, error: BaseException) -> EngineProblem:
    """Describes an exception on an adapter thread that keeps running. `effect` is a clause."""
    return EngineProblem("sharing", f"{effect}: {type(error).__name__}: {error}", "see the stack trace in the engine's log")


SAVES_FAIL = EngineProblem(
    "sharing",
    "none of its recent saves has reached a node",
    'check the nodes with `hearth fabric probe` on its host, and read its log; on a slow network, raise "save_timeout_ms"',
)
SAVES_SKIPPED = EngineProblem(
    "sharing",
    "it skips many saves, because its staging memory is full",
    'use the default "staging_bytes" or shorter steps, and check the network speed with `hearth fabric probe` on its host',
)


def split_by_cause(first_token: int, end_token: int, causes: CauseEnds) -> Counter[ComputeCause]:
    """Counts the computed tokens from `first_token` to `end_token` by cause. Tokens beyond all `causes` are not stored."""
    counts: Counter[ComputeCause] = Counter()
    position = first_token
    for cause, cause_end in causes:
        tokens = max(0, min(cause_end, end_token) - position)
        counts[cause] += tokens
        position += tokens
    counts["not_stored"] += end_token - position
    return counts


class LostSaves:
    """Detects an engine whose saves do not arrive. To other engines, its prompts would only look like new ones."""

    def __init__(self, set_problem: Callable[[str, EngineProblem | None], None]) -> None:
        """`set_problem` is that method of a reporter."""
        self._set_problem = set_problem
        self._losses = 0

    def record_success(self) -> None:
        """Records that blocks were stored, which clears the problem."""
        self._losses = 0
        self._set_problem("saves", None)

    def record_loss(self, problem: EngineProblem = SAVES_FAIL) -> None:
        """Records a save that has stored nothing. Reports `problem` once there are `LOST_SAVES_MIN` consecutive losses."""
        self._losses += 1
        if self._losses >= LOST_SAVES_MIN:
            self._set_problem("saves", problem)

    def record_counts(self, counts: Mapping[str, int]) -> None:
        """Records a success or a loss if the counters from `SegmentSaver.take_counts` show one."""
        if counts.get("saved_bytes"):
            self.record_success()
        elif counts.get("save_failed_blocks"):
            self.record_loss()


class SkippedSaves:
    """Detects a persistent staging memory shortage. Some saves still succeed then, so `LostSaves` does not see it."""

    def __init__(self) -> None:
        self.problem: EngineProblem | None = None
        self._recent: deque[bool] = deque(maxlen=RECENT_SAVES)

    def record_save(self, *, is_skipped: bool) -> None:
        """Records whether a save was skipped because staging memory was full, and updates `problem`."""
        self._recent.append(is_skipped)
        self.problem = SAVES_SKIPPED if sum(self._recent) >= SKIPPED_SAVES_MIN else None
