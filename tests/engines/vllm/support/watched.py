"""`HearthConnector` that reports the start of a load and can then hold its gets, so that a test can stop the store."""

import os
import time
from itertools import count
from pathlib import Path
from threading import current_thread
from typing import Any

from hearth import Client, Job
from hearth.engine.device import load_deadline
from hearth.vllm import HearthConnector
from hearth.vllm.connector.scheduling.machines import steps

# With a long wait, the loads of requests that arrive together start in the same step.
steps.IDLE_SECONDS = float(os.environ.get("IDLE_SECONDS", steps.IDLE_SECONDS))
load_deadline.SLACK_SECONDS_MIN = float(os.environ.get("SLACK_SECONDS", load_deadline.SLACK_SECONDS_MIN))
FREE_GETS = int(os.environ.get("FREE_GETS", "0"))
"""Number of the engine's first gets that are never held."""

submit_get = Client.submit_get
get_numbers = count()


def submit_watched_get(*arguments: Any, **options: Any) -> Job:
    # Another thread reads the settings of other engines.
    if current_thread().name == "hearth-loads" and next(get_numbers) >= FREE_GETS:
        loading = Path(os.environ["LOADING_FILE"])
        loading.touch()
        while loading.with_suffix(".held").exists():
            time.sleep(0.001)
    return submit_get(*arguments, **options)


class WatchedConnector(HearthConnector):
    def register_kv_caches(self, kv_caches: Any) -> None:
        Client.submit_get = submit_watched_get
        super().register_kv_caches(kv_caches)
