"""Lookups of chains of any length, which are retried while the client is overloaded."""

import time

from ... import BlockResults, Job
from ...client import AdapterClient, key_batches

ATTEMPTS_MAX = 8
"""Limit of attempts, spread over the timeout of the lookup."""


class RetryingLookup:
    """A lookup of as many blocks as fit into one call of the client.

    During a burst of requests, the client rejects jobs above its limit. This does not mean that the blocks are missing,
    so the lookup is retried until its timeout.
    """

    def __init__(self, client: AdapterClient, keys: list[bytes], timeout_ms: int, *, is_use: bool = True) -> None:
        self._client = client
        self._is_use = is_use
        self._keys = keys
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
        """Returns the results of a finished lookup. An earlier call of `results` must have returned them."""
        assert self._results is not None, "the lookup is still running"
        return self._results

    def cancel(self) -> None:
        """Cancels the lookup."""
        self.job.cancel()

    def _submit(self, deadline_ms: int) -> Job:
        self._attempts += 1
        return self._client.submit_lookup(self._keys, deadline_ms=deadline_ms, is_use=self._is_use)


class ChainLookup:
    """A lookup of all parts of consecutive blocks, in as few calls of the client as possible."""

    def __init__(self, client: AdapterClient, keys: list[bytes], timeout_ms: int, *, is_use: bool = True) -> None:
        """Starts the lookup of `keys`. With `is_use`, it counts as a use of the blocks, which delays their eviction."""
        self.calls: list[RetryingLookup] = []
        for batch in key_batches(len(keys), client.parts):
            self.calls.append(RetryingLookup(client, keys[batch], timeout_ms, is_use=is_use))

    def statuses(self) -> list[str]:
        """Returns a status for each key: the slowest tier that has one of its parts, or the reason why a part was not found.

        All of `calls` must have returned their results.
        """
        statuses = []
        for call in self.calls:
            statuses += call.finished_results().statuses
        return statuses
