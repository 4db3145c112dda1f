"""Transfer cancellation during an engine control call, such as a pause or a flush (INV-HARMLESS).

Such a call fails or waits while a transfer uses the engine's memory. Lookups and loads are therefore cancelled immediately,
and saves after a short time. The engine may reuse a cancelled job's memory: a get writes nothing more, and a node rejects a
block that has changed since its put computed the checksum (INV-FENCE).
"""

import time

from ... import Job

SAVE_GRACE_SECONDS = 0.25
"""Time for which a control call lets saves continue, so that a healthy node receives the blocks of the last requests."""
POLL_SECONDS = 0.02
"""Interval at which a thread that waits for a job checks for a control call."""


class TransferCutoff:
    """Whether a control call is cancelling transfers. One thread starts and ends the cutoff, and any thread may read it."""

    def __init__(self) -> None:
        self._began: float | None = None

    def begin(self) -> None:
        """Starts the cutoff. Calling it again does not give saves more time."""
        if self._began is None:
            self._began = time.monotonic()

    def end(self) -> None:
        """Lets transfers run until their own deadlines again."""
        self._began = None

    def has_passed(self, *, is_save: bool) -> bool:
        """Returns whether transfers of this kind must stop now, and no new one may start."""
        began = self._began
        if began is None:
            return False
        return not is_save or time.monotonic() >= began + SAVE_GRACE_SECONDS

    def wait_or_cancel(self, job: Job, *, is_save: bool) -> None:
        """Waits for a job to finish, and cancels it once the cutoff has passed."""
        while not self.has_passed(is_save=is_save):
            if job.wait(POLL_SECONDS):
                return
        job.cancel()
