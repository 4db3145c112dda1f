"""Lookups for chains of any length, retried while the client is overloaded."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from ... import BlockResults, Job
from ...client import LOOKUP_KEYS_MAX, LookupChain, submit_lookups

ATTEMPTS_MAX = 8
"""Maximum attempts, spread over the lookup timeout."""


class RetryingLookup:
    """A lookup for as many blocks as fit into one client call.

    During a request burst, the client rejects jobs above its limit. This does not mean that the blocks are missing, so the
    lookup is retried until its timeout.
    """

    def __init__(self, chains: Sequence[LookupChain], timeout_ms: int) -> None:
        self._chains = chains
        self._timeout_ms = timeout_ms
        self._began = time.monotonic()
        self._attempts = 0
        self._results: BlockResults | None = None
        self.job = self._submit(timeout_ms)
        """The current attempt."""

    def results(self) -> BlockResults | None:
        """Returns the results; `None` while the lookup is running. Never waits.

        The caller has to poll this method, because it also starts the next attempt after the client was overloaded.
        """
        if self._results is not None or not self.job.done():
            return self._results

        results = self.job.result()
        passed_ms = int((time.monotonic() - self._began) * 1_000)
        # Only a refusal by the overloaded client is retried. Any other status is final.
        if passed_ms >= self._timeout_ms or "overloaded" not in results.statuses:
            self._results = results
            return results

        # The attempts are spread over the timeout, because the client would refuse an immediate one too.
        next_attempt_ms = self._attempts * self._timeout_ms / ATTEMPTS_MAX
        if passed_ms >= next_attempt_ms:
            self.job = self._submit(self._timeout_ms - passed_ms)
        return None

    def finished_results(self) -> BlockResults:
        """Returns a finished lookup's results. An earlier `results` call must have returned them."""
        assert self._results is not None, "the lookup is still running"
        return self._results

    def cancel(self) -> None:
        """Cancels the lookup."""
        self.job.cancel()

    def _submit(self, deadline_ms: int) -> Job:
        self._attempts += 1
        return submit_lookups(self._chains, deadline_ms)


class LookupRound:
    """Lookups for several chains, batched into as few calls as possible: one call covers up to a million tokens."""

    def __init__(self, timeout_ms: int) -> None:
        self._timeout_ms = timeout_ms
        self._chains: list[LookupChain] = []
        self._calls: list[RetryingLookup] | None = None

    @property
    def has_started(self) -> bool:
        """Whether the calls were made, so that no chain can be added."""
        return self._calls is not None

    def add(self, chain: LookupChain) -> "ChainLookup":
        """Adds a chain, which is looked up when the round starts."""
        assert not self.has_started, "the calls would lack this chain"
        first = sum(len(earlier.keys) for earlier in self._chains)
        self._chains.append(chain)
        return ChainLookup(self, slice(first, first + len(chain.keys)))

    def start(self) -> list[RetryingLookup]:
        """Makes the calls unless that has happened, and returns them."""
        if self._calls is None:
            self._calls = [RetryingLookup(chains, self._timeout_ms) for chains in _divide_into_calls(self._chains)]
        return self._calls

    def cancel(self) -> None:
        """Cancels the calls that were made."""
        for call in self._calls or ():
            call.cancel()

    @cached_property
    def statuses(self) -> list[str]:
        """A status for each key in all chains. All calls must have returned their results."""
        statuses = []
        for call in self.start():
            statuses += call.finished_results().statuses
        return statuses


@dataclass(frozen=True)
class ChainLookup:
    """One chain's lookup within its round."""

    round: LookupRound
    positions: slice

    def statuses(self) -> list[str]:
        """Returns a status for each key: the slowest tier that has one of its parts, or the reason why a part was not found.

        All calls in the round must have returned their results.
        """
        return self.round.statuses[self.positions]


def _divide_into_calls(chains: Sequence[LookupChain]) -> list[list[LookupChain]]:
    """Divides chains, in their order, so that each call has at most `LOOKUP_KEYS_MAX` parts."""
    calls: list[list[LookupChain]] = []
    free_parts = 0
    for chain in chains:
        parts = chain.client.parts
        keys = chain.keys
        while keys:
            if free_parts < parts:
                calls.append([])
                free_parts = LOOKUP_KEYS_MAX
            fitting_keys = keys[: free_parts // parts]
            calls[-1].append(chain._replace(keys=fitting_keys))
            free_parts -= len(fitting_keys) * parts
            keys = keys[len(fitting_keys) :]
    return calls
