"""Request tracing. Trace ids appear in both engine and node logs."""

import hashlib
import logging
import re
import secrets
import time
from collections.abc import Mapping

from .. import Job

log = logging.getLogger("hearth")

TRACEPARENT = re.compile(r"00-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}")
NO_SPAN = "f" * 16
"""The span id of a caller that records no spans. Nodes then decide about sampling."""
WARNING_SECONDS_MIN = 1
"""Shortest time between two warnings about failed loads. Those in between have the level `DEBUG`."""


def traceparent_of(request_id: str, headers: Mapping[str, str] | None = None) -> str:
    """Returns the W3C `traceparent` under which the calls for a request appear in node logs.

    It is taken from the request's headers, or else from the request id, in which Hearth's gateway embeds it. Without either,
    the trace id is derived from the request id, so that all workers use the same one.
    """
    header = headers.get("traceparent", "") if headers else ""
    if TRACEPARENT.fullmatch(header):
        return header
    in_request_id = TRACEPARENT.search(request_id)
    if in_request_id:
        return in_request_id[0]
    # A caller may choose the request's id, so the id may have characters that UTF-8 cannot encode.
    trace_id = hashlib.sha256(request_id.encode(errors="replace")).hexdigest()[:32]
    return f"00-{trace_id}-{NO_SPAN}-00"


def new_traceparent() -> str:
    """Returns a `traceparent` for calls that belong together, if the engine does not name their request."""
    return f"00-{secrets.token_hex(16)}-{NO_SPAN}-00"


class FailedLoads:
    """Logs loads that did not get all their blocks."""

    def __init__(self) -> None:
        self._next_warning_at = 0.0

    def check(self, request_id: str, job: Job) -> None:
        """Logs the reason if the finished get `job` has missed a block.

        At most one line in `WARNING_SECONDS_MIN` is a warning. The others are logged at `DEBUG` level.
        """
        results = job.result()
        if results.prefix == len(results):
            return

        # During an outage every load fails, and a warning for each would flood the log.
        now = time.monotonic()
        if now >= self._next_warning_at:
            level = logging.WARNING
            self._next_warning_at = now + WARNING_SECONDS_MIN
        else:
            level = logging.DEBUG
        reason = results.statuses[results.prefix]
        text = "a load from Hearth failed, so the engine computes the blocks: request=%r trace_id=%s reason=%s"
        log.log(level, text, request_id, job.trace_id, reason)
