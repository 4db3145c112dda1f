"""`HearthConnector` that reports the start of a load and can then wait, so that a test can stop the store."""

import os
import time
from pathlib import Path
from typing import Any

from hearth.vllm import HearthConnector
from hearth.vllm.connector.scheduling import steps

# With a long wait, the loads of requests that arrive together start in the same step.
steps.IDLE_SECONDS = float(os.environ.get("IDLE_SECONDS", steps.IDLE_SECONDS))


class WatchedConnector(HearthConnector):
    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        super().start_load_kv(forward_context, **kwargs)
        if self._plan.loads:
            loading = Path(os.environ["LOADING_FILE"])
            loading.touch()
            while loading.with_suffix(".held").exists():
                time.sleep(0.001)
