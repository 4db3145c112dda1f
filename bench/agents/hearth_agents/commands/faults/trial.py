"""One run: new hosts, the first turns, an event, and the second turns."""

import shutil
import time
from collections import Counter
from contextlib import ExitStack
from http.client import HTTPException
from pathlib import Path
from random import Random

from ... import RunError, time_limit
from ...stores import StoreSettings
from ...stores.catalog import STORES
from .cluster import BACKGROUND_SESSIONS, MEMORY_BYTES, Cluster, Reply
from .events import EVENTS
from .oracle import SESSION_COUNT, STORED_TOKENS, Oracle
from .report import SAFEST, Cell, Outcome

RETURN_ORDER = Random(0).sample(range(SESSION_COUNT), SESSION_COUNT)
"""In the order of their first turns, each session would evict the next one from memory, and no load would come from there."""


def measure(cell: Cell, oracle: Oracle, timeout_s: int, log_folder: Path) -> Outcome:
    """Executes one run. If a store does not start or hangs, the outcome records that, and all processes are still terminated."""
    event = EVENTS[cell.event]
    settings = StoreSettings(MEMORY_BYTES, event.disk_bytes, is_safest=cell.settings == SAFEST, has_tenants=event.has_tenants)
    began = time.monotonic()
    step = "creating the hosts"
    try:
        with ExitStack() as cleanup, time_limit(timeout_s):
            cluster = Cluster(cleanup, STORES[cell.store], settings, oracle, log_folder)
            event.prepare(cluster)
            step = "starting the store"
            cluster.store.start()
            step = "starting the engines"
            cluster.group.start(cluster.engines)
            event.begin(cluster)
            step = "storing the first turns"
            cluster.store_first_turns()
            step = "causing the event"
            event.happen(cluster)
            step = "sending the second turns"
            replies = cluster.send_second_turns(RETURN_ORDER, event.interval_s)
            return summarize(cluster, replies, time.monotonic() - began)
    except (RunError, OSError, HTTPException) as error:
        first_line = str(error).partition("\n")[0]
        return Outcome(run_s=round(time.monotonic() - began), error=f"{step}: {first_line}")


def summarize(cluster: Cluster, replies: list[Reply], run_s: float) -> Outcome:
    """Returns the results for the second turns, and for those that were sent during the event."""
    all_replies = cluster.background_replies + replies
    # The sessions of a background load have stored their tokens anew, so they cannot show what the store has kept.
    if cluster.background_replies:
        replies = [reply for reply in replies if reply.session not in BACKGROUND_SESSIONS]
    cached_tokens = sum(reply.count_cached_tokens() for reply in replies)
    return Outcome(
        run_s=round(run_s),
        requests=len(all_replies),
        wrong_answers=sum(reply.is_wrong for reply in all_replies),
        failures=dict(Counter(reply.error for reply in all_replies if reply.error)),
        longest_request_s=round(max(reply.duration_s for reply in all_replies), 2),
        cached_share=round(cached_tokens / (len(replies) * STORED_TOKENS), 3),
        disk_used_mb=sum(shutil.disk_usage(disk).used for disk in cluster.disks) // 1_000_000,
        crashed_engines=sum(not engine.host.processes.is_running(engine.name) for engine in cluster.engines),
    )
