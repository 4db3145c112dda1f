"""Early eviction of blocks computed with an engine's previous weights."""

from contextlib import suppress
from threading import Lock, Thread

from ...client import AdapterClient, key_batches
from ...errors import Error

USED_KEYS_MAX = 1 << 19
"""Maximum remembered keys per weight version, which take about 60 MB. Older blocks are evicted early anyway."""
DEMOTE_TIMEOUT_MS = 10_000
"""Deadline for each call that demotes blocks from previous weights. It can be long, because no request waits for these calls."""


class UsedBlocks:
    """The block keys that an engine has recently stored or loaded with its current weights. Thread-safe.

    Nodes know only key digests, so the engine has to name the blocks that are evicted first after a change.
    """

    def __init__(self) -> None:
        self._lock = Lock()
        # A dictionary keeps the order of insertion.
        self._newer: dict[bytes, None] = {}
        self._older: dict[bytes, None] = {}

    def add(self, keys: list[bytes]) -> None:
        """Remembers block keys. At `USED_KEYS_MAX`, the older half is forgotten."""
        with self._lock:
            # `_newer` and `_older` each have half of the limit, so that old keys are dropped without a search.
            if 2 * len(self._newer) >= USED_KEYS_MAX:
                self._older = self._newer
                self._newer = {}
            self._newer.update(dict.fromkeys(keys))

    def demote(self, clients: list[AdapterClient]) -> Thread:
        """Forgets all keys, and starts a thread that marks their blocks for early eviction. Returns that thread.

        Call this after the weights change. `clients` holds one client per layout used with the previous weights. A later use
        by an engine that still has the previous weights cancels a block's demotion.
        """
        with self._lock:
            keys = list(self._older | self._newer)
            self._older = {}
            self._newer = {}
        thread = Thread(target=_demote, args=(clients, keys), name="hearth-demote", daemon=True)
        thread.start()
        return thread


def _demote(clients: list[AdapterClient], keys: list[bytes]) -> None:
    """Demotes the blocks with these keys in the layout of each client, and waits for each call."""
    # The client may be closed meanwhile.
    with suppress(Error):
        for client in clients:
            for batch in key_batches(len(keys), client.parts):
                client.demote(keys[batch], deadline_ms=DEMOTE_TIMEOUT_MS)
