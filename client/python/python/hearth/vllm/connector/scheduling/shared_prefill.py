"""Makes engines that receive the same new prompt compute it once.

An engine claims the first missing block of a prompt before it computes it. In each step, it claims the first block of the
next step, and it stores the claimed block of the step last: others that wait for it then find all blocks of the step. They
wait as long as blocks arrive fast enough, and then compute the rest. The blocks of this module are those of Hearth that
engines claim: the first part of each segment.
"""

import hashlib
import os
from dataclasses import dataclass

from .... import Client, Job
from ....client import DEADLINE_MS_MAX, KEYS_MAX
from ....engine.device.transfer import SETTLE_SECONDS
from .load_cost import Backoff, LoadCost

SECONDS_MIN = 0.2
"""Prompts that take less time to compute are not shared, because a claim takes some milliseconds."""
WAIT_STEPS = 4
"""A request waits for new blocks as long as this engine takes to compute this many steps. The other engine has to compute
and to store them, and the measured speed may be that of shorter prompts."""
CLAIM_SHARE = 0.1
"""Part of the time to compute a prompt that the answer to a claim may take, and the blocks until all workers find them."""
CLAIM_STEPS = 4
"""A claim ends after the time for this many steps."""
CLAIM_SECONDS_MIN = 1.0
SLACK = 2
"""The engine that computes may take this many times as long as the one that waits would."""
ABANDONED_MAX = 64
"""Limit of claims that are remembered for repeated requests."""
FIRST_TOKEN_SECONDS, FIRST_STEP_SECONDS_MAX = 0.001, 2
"""The speed that an engine assumes until it has measured its own: a token takes this long, and a step at most this long.
The assumption is slow, so that the engine waits for another one that has just started too."""


@dataclass
class PrefillTurn:
    """The turn of a request to compute the missing blocks of its prompt, or to wait for them."""

    client: Client
    claimant: bytes
    keys: list[bytes]
    """The keys of the blocks that were missing at first."""
    first: int
    """Number of blocks before them."""
    began: float
    """Start of the current job."""
    job: Job | None = None
    """The claim or the wait in progress."""
    stored: int = 0
    """Number of the blocks that others have stored meanwhile."""
    is_waiting: bool = False
    """Whether the current job waits for new blocks, and does not only claim one."""
    claimed: bytes = b""
    """The block that it has claimed last."""
    is_claimant: bool = False
    """Whether others wait for this request to compute the blocks."""
    load_by: float = 0
    """When to start with what can be loaded, if this is less than `stored`: other workers store their parts of the blocks a
    little later."""


class SharedPrefill:
    """Claims the missing blocks of prompts. No method waits."""

    def __init__(self, cost: LoadCost, step_tokens: int, timeout_ms: int, segment_blocks: int = 1) -> None:
        """`step_tokens` is the limit of a step, and `timeout_ms` that of a claim. `cost` counts the engine's own blocks, of
        which a segment has `segment_blocks`.
        """
        self._cost = cost
        self._segment_blocks = segment_blocks
        self._segment_tokens = segment_blocks * cost.block_tokens
        self._step_tokens = step_tokens
        self._timeout_ms = timeout_ms
        self._engine = os.urandom(16)
        # Pauses the claims after the cluster could not decide about one.
        self._backoff = Backoff()
        # The claimants of requests that ended early, by the block that they had claimed.
        self._abandoned: dict[bytes, bytes] = {}

    def begin(self, client: Client, request: str, keys: list[bytes], first: int, now: float) -> PrefillTurn:
        """Claims the first of the missing blocks, if that can save time."""
        # The same claimant receives a claim again.
        abandoned = self._abandoned.pop(keys[0], None) if keys else None
        claimant = abandoned or hashlib.sha256(self._engine + request.encode()).digest()
        turn = PrefillTurn(client, claimant, keys[:KEYS_MAX], first, now)
        seconds = self._seconds(first, len(keys))
        is_faster = self._cost.is_store_faster(first * self._segment_blocks, len(keys) * self._segment_blocks)
        if seconds >= SECONDS_MIN and now >= self._backoff.until and is_faster:
            turn.job = self._claim(turn, turn.keys, max(self._timeout_ms, int(1_000 * CLAIM_SHARE * seconds)))
        return turn

    def may_start(self, turn: PrefillTurn, now: float) -> bool:
        """Returns whether the request should now load what is stored and compute the rest."""
        if turn.job is None:
            return True
        if not turn.job.done():
            return False
        statuses, waited = turn.job.result().statuses, now - turn.began
        stored = statuses.count("stored")
        # The first job only claims a block, and is too short for new ones.
        is_fast = not turn.is_waiting or SLACK * self._seconds(turn.first + turn.stored, stored) >= waited
        turn.stored += stored
        turn.job, turn.is_claimant = None, "claimed" in statuses
        turn.claimed = turn.keys[min(turn.stored, len(turn.keys) - 1)]
        # Without a wait, the blocks are old, and what is missing of them will not be stored.
        turn.load_by = now + min(CLAIM_SHARE * self._seconds(turn.first, turn.stored), max(waited, SETTLE_SECONDS))
        if "claimed_by_other" in statuses and is_fast:
            turn.is_waiting, turn.began = True, now
            wait_ms = int(1_000 * WAIT_STEPS * self._step_seconds(turn)) + self._timeout_ms
            turn.job = self._claim(turn, turn.keys[turn.stored :], wait_ms)
            return False
        if statuses[0] not in ("stored", "claimed", "claimed_by_other"):
            self._backoff.record_failure(now)
        return True

    def compute(self, turn: PrefillTurn, end: int) -> bool:
        """Claims the next block while a step computes the blocks up to `end`, before others can find these. Returns
        whether others may wait for the blocks of this step.
        """
        if not turn.is_claimant:
            return False
        if following := turn.keys[max(0, end - turn.first) :][:1]:
            turn.claimed = following[0]
            self._claim(turn, following, self._timeout_ms)
        else:
            turn.is_claimant = False
        return True

    def end(self, turn: PrefillTurn) -> None:
        """Ends the turn of a request, possibly before it has computed the blocks. A request with the same prompt, such as
        one that the client repeats, then continues with its claim.
        """
        if turn.job:
            turn.job.cancel()
        if turn.is_claimant:
            while len(self._abandoned) >= ABANDONED_MAX:
                del self._abandoned[next(iter(self._abandoned))]
            self._abandoned[turn.claimed] = turn.claimant

    def _claim(self, turn: PrefillTurn, keys: list[bytes], deadline_ms: int) -> Job:
        ttl_ms = int(1_000 * max(CLAIM_SECONDS_MIN, CLAIM_STEPS * self._step_seconds(turn)))
        return turn.client.submit_claim(
            keys, turn.claimant, ttl_ms=min(ttl_ms, DEADLINE_MS_MAX), deadline_ms=min(deadline_ms, DEADLINE_MS_MAX)
        )

    def _step_seconds(self, turn: PrefillTurn) -> float:
        """Returns the time to compute the next step of the prompt."""
        blocks = min(len(turn.keys) - turn.stored, max(1, self._step_tokens // self._segment_tokens))
        return self._seconds(turn.first + turn.stored, blocks)

    def _seconds(self, first: int, blocks: int) -> float:
        """Returns the time to compute blocks."""
        tokens = self._segment_tokens
        seconds = self._cost.compute.seconds(first * tokens, (first + blocks) * tokens)
        if seconds is None:
            return blocks * tokens * min(FIRST_TOKEN_SECONDS, FIRST_STEP_SECONDS_MAX / self._step_tokens)
        return seconds
