"""Imitation of a checkpoint that takes longer to read than the start of an engine may wait."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from hearth.engine import weights
from hearth.engine.identity import weight_versions


@contextmanager
def slow_digests() -> Iterator[None]:
    """Holds back the digests of all files until the context ends, and then waits for them."""
    may_continue = threading.Event()
    digest_files = weights._digest_files

    def digest_later(files: dict[str, Path]) -> dict[str, str]:
        assert may_continue.wait(120), "the engine waits for its digests"
        return digest_files(files)

    with patch.object(weights, "_digest_files", digest_later), patch.object(weight_versions, "START_WAIT_SECONDS", 0):
        try:
            yield
        finally:
            threads = [thread for thread in threading.enumerate() if thread.name == "hearth-digests"]
            may_continue.set()
            for thread in threads:
                thread.join()
