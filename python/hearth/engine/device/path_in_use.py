"""The path that a worker's loads actually take, according to its GPU's counters. Pure: time is passed in."""

from collections.abc import Mapping, Sequence

LOCAL_PATHS = ("loopback", "shm")
"""The paths from a node on this host, the fastest first."""
REMOTE_PATHS = ("gpudirect", "rdma_host", "tcp")
"""The paths from other hosts, the fastest first."""
PERIOD_SECONDS = 10
"""Shortest period over which loaded bytes are compared. Two periods in a row must agree on a new path, because a single load
may use TCP while RDMA connects."""
SHARE_MIN = 0.25
"""Minimum share of a period's bytes for a path to count as used. With this share, TCP already takes most of the time."""


class PathInUse:
    """The slowest path that carries a considerable share of the loads, among the local or the remote ones."""

    def __init__(self, paths: Sequence[str], tested_paths: Sequence[str], loaded_bytes: Mapping[str, int], now: float) -> None:
        """Starts with the fastest of `paths` that is among the self-test's `tested_paths`.

        `paths` are ordered from the fastest to the slowest. `loaded_bytes` has the bytes that each path has loaded so far.
        """
        self._paths = paths
        self.current = next((path for path in paths if path in tested_paths), None)
        """`None` until a block has arrived on one of the paths."""
        self.fastest = self.current
        """The fastest path that was ever current."""
        self._period_start = now
        self._bytes_at_start = loaded_bytes
        self._path_of_last_period = self.current

    def update(self, loaded_bytes: Mapping[str, int], now: float) -> None:
        """Tracks the path that loads take, from the total bytes that each path has loaded so far.

        A measurement period ends once it has lasted `PERIOD_SECONDS` and has loads. Its result is the slowest path that has
        carried at least `SHARE_MIN` of its bytes. `current` changes when two periods in a row have the same result.
        """
        period_bytes = {path: loaded_bytes[path] - self._bytes_at_start[path] for path in self._paths}
        total_bytes = sum(period_bytes.values())
        # A period without loads does not show the path, so the period continues.
        if now < self._period_start + PERIOD_SECONDS or total_bytes == 0:
            return

        # There are at most three paths, so one of them has this share.
        considerable_paths = [path for path in self._paths if period_bytes[path] >= SHARE_MIN * total_bytes]
        slowest_path = considerable_paths[-1]
        # One period is not enough, because a single load may use TCP while RDMA connects.
        if slowest_path == self._path_of_last_period:
            self._select(slowest_path)

        self._path_of_last_period = slowest_path
        self._period_start = now
        self._bytes_at_start = loaded_bytes

    def follow_gpudirect(self, *, is_working: bool) -> None:
        """Changes the path immediately when GPUDirect is disabled or works again. The native library reports this, so no
        period has to confirm it.
        """
        if is_working:
            self._select("gpudirect")
        elif self.current == "gpudirect":
            # RDMA continues through host memory. Loads that already take a slower path are not affected.
            self._select("rdma_host")

    def _select(self, path: str) -> None:
        """Makes `path` the current one, and also `fastest` if no faster path was ever current.

        `path` counts as the result of the last period too, so that another path again needs two periods in a row to replace it.
        """
        self.current = path
        self._path_of_last_period = path
        if self.fastest is None or self._paths.index(path) < self._paths.index(self.fastest):
            self.fastest = path
