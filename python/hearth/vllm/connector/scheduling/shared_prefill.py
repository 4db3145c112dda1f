"""Makes engines that receive the same new prompt compute it once.

An engine claims a prompt's first missing block before it computes it. In each step, it claims the next step's first block,
and stores the current step's claimed block last, so that engines waiting for that block then find all the step's blocks. They
wait as long as blocks arrive fast enough, and then compute the rest. In this module, a block is the Hearth block that engines
claim: each segment's first part.
"""

import hashlib
import os
from dataclasses import dataclass

from .... import Job
from ....client import DEADLINE_MS_MAX, KEYS_MAX, AdapterClient
from ....engine.device.transfer import SETTLE_SECONDS
from .machines.load_cost import Backoff, LoadCost

SHARED_SECONDS_MIN = 0.2
"""Prompts that take less time to compute are not shared, because a claim takes some milliseconds."""
WAIT_STEPS = 4
"""A request waits for new blocks as long as this engine takes to compute this many steps. The other engine has to compute
and to store them, and the measured speed may be that of shorter prompts."""
CLAIM_SHARE = 0.1
"""Bounds two waits, as a fraction of the blocks' compute time: the wait for a claim response, and the wait for another
engine's workers to store all their parts.
"""
CLAIM_STEPS = 4
"""A claim expires after the time for this many steps."""
CLAIM_SECONDS_MIN = 1.0
"""A claim lasts at least this long, however short the steps are."""
SLOWDOWN_MAX = 2
"""The engine that computes may take this many times as long as the one that waits would."""
ABANDONED_MAX = 64
"""Limit of claims that are remembered for repeated requests."""
FIRST_TOKEN_SECONDS = 0.001
"""The time for a token that an engine assumes until it has measured its own speed. The assumption is slow, so that the engine
waits for another one that has just started too."""
FIRST_STEP_SECONDS_MAX = 2
"""Limit of the time that an engine assumes for a whole step until it has measured its own speed."""


@dataclass
class PrefillClaim:
    """A request's claim to compute its prompt's missing blocks, or its wait for them."""

    client: AdapterClient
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
    """Until this time, the request repeats a lookup that finds fewer than `stored` blocks. A claim sees only the first part of
    a block, and other workers store their parts a little later."""
    snapshot_end: int = 0
    """The position of the snapshot whose key is last in `keys`; 0 if the claim has no snapshot."""


class SharedPrefill:
    """Claims missing prompt blocks. No method waits."""

    def __init__(self, cost: LoadCost, step_tokens: int, timeout_ms: int, segment_tokens: int) -> None:
        """Creates one engine's claim state.

        `step_tokens` is the maximum token count per step. `timeout_ms` is the minimum time that the cluster gets to respond
        to a claim.
        """
        self._cost = cost
        self._segment_tokens = segment_tokens
        self._step_tokens = step_tokens
        self._timeout_ms = timeout_ms
        self._engine = os.urandom(16)
        # Pauses the claims after the cluster could not decide about one.
        self._backoff = Backoff()
        # The claimants of requests that finished early, by the block that they had claimed.
        self._abandoned: dict[bytes, bytes] = {}

    def begin(self, client: AdapterClient, request: str, keys: list[bytes], first: int, now: float) -> PrefillClaim:
        """Starts claiming a prompt's first missing block, and returns the claim that the caller polls with `may_start`.

        `keys` are the missing blocks' keys, and `first` is the number of blocks before them. Nothing is claimed if the blocks
        are computed quickly, if loading them would be slower, or if a claim has recently failed.
        """
        claimant = self._take_claimant(request, keys)
        # A claim is one call of the client, which takes at most `KEYS_MAX` keys.
        claim = PrefillClaim(client, claimant, keys[:KEYS_MAX], first, began=now)

        compute_seconds = self._compute_seconds(first, len(keys))
        is_store_faster = self._cost.is_store_faster(first * self._segment_tokens, len(keys) * self._segment_tokens)
        if compute_seconds >= SHARED_SECONDS_MIN and now >= self._backoff.until and is_store_faster:
            # The longer the blocks take to compute, the longer it is worth waiting for the cluster's response.
            deadline_ms = max(self._timeout_ms, int(1_000 * CLAIM_SHARE * compute_seconds))
            claim.job = self._claim(claim, claim.keys, deadline_ms)
        return claim

    def may_start(self, claim: PrefillClaim, now: float) -> bool:
        """Polls a claim. Returns whether its request should now load what is stored and compute the rest.

        The result is false while the claim has no response. It is also false if another engine holds the claim and stores
        blocks fast enough: this method then starts another claim that waits for that engine.

        Each response updates the `PrefillClaim` with the blocks that were stored meanwhile, and with whether this request
        holds the claim.
        """
        # `begin` has claimed nothing, or an earlier call has processed the last response.
        if claim.job is None:
            return True
        if not claim.job.done():
            return False

        statuses = claim.job.result().statuses
        waited_seconds = now - claim.began
        new_blocks = statuses.count("stored")
        if claim.is_waiting:
            # If the other engine is much slower than this one would be, the request stops waiting and computes the rest.
            is_other_fast = waited_seconds <= SLOWDOWN_MAX * self._compute_seconds(claim.first + claim.stored, new_blocks)
        else:
            # The first job only claims a block, and is too short to show how fast the other engine stores new ones.
            is_other_fast = True

        claim.job = None
        claim.stored += new_blocks
        claim.is_claimant = "claimed" in statuses
        # A claim concerns the first missing block.
        claim.claimed = claim.keys[min(claim.stored, len(claim.keys) - 1)]
        saved_seconds = self._compute_seconds(claim.first, claim.stored)
        # If the request has hardly waited, the blocks were stored earlier, and their missing parts will not arrive. The
        # lookup is then repeated only briefly.
        settle_seconds = max(waited_seconds, SETTLE_SECONDS)
        claim.load_by = now + min(CLAIM_SHARE * saved_seconds, settle_seconds)

        if "claimed_by_other" in statuses and is_other_fast:
            self._wait_for_other_engine(claim, now)
            return False
        # Any other status means that the cluster could not decide about the claim.
        if statuses[0] not in ("stored", "claimed", "claimed_by_other"):
            self._backoff.record_failure(now)
        return True

    def compute(self, claim: PrefillClaim, end: int) -> bool:
        """Advances a claim, because the next step computes the prompt's blocks up to `end`.

        The block after them is claimed now, so that the claim exists before other engines find this step's blocks. Returns
        whether other engines may be waiting for these blocks, which is the case if the request held the claim.
        """
        if not claim.is_claimant:
            return False
        next_index = max(0, end - claim.first)
        if next_index < len(claim.keys):
            claim.claimed = claim.keys[next_index]
            # The job is not kept, because the request computes the block regardless of the response.
            self._claim(claim, [claim.claimed], self._timeout_ms)
        else:
            # This step computes the claim's last block, so nothing is left to claim.
            claim.is_claimant = False
        return True

    def end(self, claim: PrefillClaim) -> None:
        """Ends a request's claim, and cancels its wait.

        If the request finishes before it has computed the blocks, the claim stays valid in the cluster for a while. The
        claimant is remembered, so that a request with the same prompt, such as a client's retry, takes the claim over instead
        of waiting for it.
        """
        if claim.job:
            claim.job.cancel()
        # The cluster may have granted a claim whose response the request has not read.
        is_unanswered = claim.job is not None and not claim.is_waiting
        if is_unanswered:
            claim.claimed = claim.keys[0]
        if claim.is_claimant or is_unanswered:
            while len(self._abandoned) >= ABANDONED_MAX:
                oldest_key = next(iter(self._abandoned))
                del self._abandoned[oldest_key]
            self._abandoned[claim.claimed] = claim.claimant

    def _take_claimant(self, request: str, keys: list[bytes]) -> bytes:
        """Returns the name under which a request claims the blocks `keys`.

        That is the name of a finished request that has left a claim on the first key, and otherwise a new name.
        """
        if keys and keys[0] in self._abandoned:
            # A finished request's claim may still be valid, and the cluster grants it again only under the same name.
            return self._abandoned.pop(keys[0])
        return hashlib.sha256(self._engine + request.encode()).digest()

    def _wait_for_other_engine(self, claim: PrefillClaim, now: float) -> None:
        """Starts a claim of the remaining blocks that waits while another engine computes them."""
        claim.is_waiting = True
        claim.began = now
        # The wait covers several steps, because the other engine has to compute the blocks and also to store them.
        wait_ms = int(1_000 * WAIT_STEPS * self._step_seconds(claim)) + self._timeout_ms
        claim.job = self._claim(claim, claim.keys[claim.stored :], wait_ms)

    def _claim(self, claim: PrefillClaim, keys: list[bytes], deadline_ms: int) -> Job:
        """Starts a job that claims the first missing block among `keys`, for as long as the next few steps take.

        If another engine holds that claim, the job waits up to `deadline_ms` for it to store the blocks.
        """
        ttl_seconds = max(CLAIM_SECONDS_MIN, CLAIM_STEPS * self._step_seconds(claim))
        ttl_ms = min(int(1_000 * ttl_seconds), DEADLINE_MS_MAX)
        return claim.client.submit_claim(keys, claim.claimant, ttl_ms=ttl_ms, deadline_ms=min(deadline_ms, DEADLINE_MS_MAX))

    def _step_seconds(self, claim: PrefillClaim) -> float:
        """Estimates how long this engine would take for one step over the claim's blocks that are still missing."""
        remaining_blocks = len(claim.keys) - claim.stored
        step_blocks = max(1, self._step_tokens // self._segment_tokens)
        return self._compute_seconds(claim.first + claim.stored, min(remaining_blocks, step_blocks))

    def _compute_seconds(self, first: int, blocks: int) -> float:
        """Estimates the time to compute `blocks` segments of a prompt from segment `first` on.

        Until the engine has measured its speed, a slow one is assumed.
        """
        first_token = first * self._segment_tokens
        tokens = blocks * self._segment_tokens
        measured_seconds = self._cost.compute.seconds(first_token, first_token + tokens)
        if measured_seconds is not None:
            return measured_seconds
        # A slow speed makes a new engine claim prompts, and wait for another engine that has just started too.
        assumed_token_seconds = min(FIRST_TOKEN_SECONDS, FIRST_STEP_SECONDS_MAX / self._step_tokens)
        return tokens * assumed_token_seconds
