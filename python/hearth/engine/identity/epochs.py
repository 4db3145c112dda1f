"""Purge epochs, from which an engine learns that its model's blocks were revoked (INV-REVOKE)."""

import time
import weakref
from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from threading import Event, Thread

from ...client import AdapterClient
from ...errors import ClosedError
from ..reports.layouts import model_tag_of

POLL_SECONDS = 0.5
"""Pause between two questions to the node. `hearth purge` takes longer, so a connected engine knows of it when it returns."""
DEADLINE_MS = 2_000
"""Deadline for one epoch query, and therefore the longest that an unresponsive node delays engine startup."""


@dataclass(frozen=True)
class Epochs:
    """The purge epochs for all weights in a namespace. Each epoch except the first is its purge time, in Unix seconds."""

    cluster_formed_at_ms: int
    latest: int
    """The epoch of all model tags that are not in `spared`."""
    spared: Mapping[bytes, int]
    clock_offset_seconds: float
    """The node's time minus `time.monotonic()`."""

    def of(self, layout_model: str) -> int:
        """Returns the epoch for layouts with this `Layout.model`."""
        return self.spared.get(model_tag_of(layout_model), self.latest)

    def purged_at(self, layout_model: str) -> float:
        """Returns the `time.monotonic()` at which layouts with this model were last purged, rounded up by at most a second."""
        return self.of(layout_model) - self.clock_offset_seconds


class EpochWatcher:
    """Polls for new epochs on a dedicated thread, until its client is closed or the watcher is no longer referenced."""

    def __init__(self, client: AdapterClient) -> None:
        """Waits until the first query has succeeded or failed, so that an engine usually shares from its first request."""
        self.current: Epochs | None = None
        """`None` until a node has responded. Each purge replaces the object."""
        self.first_answer: Future[None] = Future()
        self._client = client
        self._has_asked = Event()
        Thread(target=_run, args=(weakref.ref(self),), name="hearth-epochs", daemon=True).start()
        self._has_asked.wait(DEADLINE_MS / 1_000)

    def _refresh(self) -> None:
        known = (self.current.cluster_formed_at_ms, self.current.latest) if self.current else (0, 0)
        answer = self._client.fetch_epochs(*known, deadline_ms=DEADLINE_MS)
        if answer:
            self.current = Epochs(
                cluster_formed_at_ms=answer["cluster_formed_at_ms"],
                latest=answer["latest"],
                spared={bytes.fromhex(spared["model_tag"]): spared["epoch"] for spared in answer["spared"]},
                clock_offset_seconds=answer["now_ms"] / 1_000 - time.monotonic(),
            )
            if not self.first_answer.done():
                self.first_answer.set_result(None)
        elif self.current is None:
            # The client logs why the store is unavailable only after a call for blocks, and the engine makes none yet.
            self._client.submit_lookup([bytes(32)], is_use=False)
        self._has_asked.set()


def _run(reference: "weakref.ref[EpochWatcher]") -> None:
    while watcher := reference():
        try:
            watcher._refresh()
        except ClosedError:
            return
        # A reference during the pause would keep the watcher alive.
        del watcher
        time.sleep(POLL_SECONDS)
