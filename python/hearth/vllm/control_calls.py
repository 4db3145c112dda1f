"""Support that makes vLLM's pauses, resets and sleep work as they do without a connector (INV-HARMLESS).

vLLM completes a pause once its connector has no transfers, so the adapters cancel their transfers while `is_paused` is true.

A reset, which is also part of sleep and most pauses, fails while any page is in use. With a connector, pages are also held by
requests that wait for a load, and by steps in flight. This module releases both kinds before the reset.
"""

import time
from collections.abc import Callable
from typing import Any

from vllm.v1.request import Request

from ..engine.interface import Guard
from ..engine.reports.problem_reporter import ProblemReporter
from ..patches.table import VLLM_RESETS
from ..patches.wrapping import Patch, Patches
from .internals.owners import running_core
from .internals.queues import EmptySteps, holds_pages_for_connector, requeue_loaded_requests

DRAIN_SECONDS_MAX = 30
"""Maximum wait before a reset. Hearth's loads finish within a few steps, but another connector's loads may not."""


class ControlCalls:
    """Observes pauses in the engine that is being constructed, and prepares its resets.

    It keeps working after an adapter error, because vLLM holds its steps' pages even for a connector that does nothing.
    """

    def __init__(self, reporter: ProblemReporter, on_requeue: Callable[[Request], None] | None = None) -> None:
        """`on_requeue` is called for each request from which a reset has taken the pages of its load."""
        self._on_requeue = on_requeue
        self._guard = Guard("vLLM", consequence="may refuse to reset its cache while it has requests")
        self._guard.report_to(reporter)
        self._core = running_core()
        self._patches: Patches | None = None
        if self._core is not None:
            self._patches = Patches(VLLM_RESETS, Patch(self._core, "reset_prefix_cache", self._release_and_reset))

    @property
    def is_paused(self) -> bool:
        """Whether a pause in any mode has started, or a reset is waiting for transfers to finish."""
        return self._core is not None and bool(self._core.is_scheduler_paused())

    def close(self) -> None:
        """Removes the patch, so that no reference from this object keeps the engine's memory allocated."""
        if self._patches:
            self._patches.remove()
        self._core = None

    def _release_and_reset(
        self,
        reset: Callable[..., bool],
        reset_running_requests: bool = False,  # noqa: FBT001, FBT002 (vLLM dictates the signature)
        *args: Any,
        **kwargs: Any,
    ) -> bool:
        """The hook for `reset_prefix_cache`. `reset` is the original."""
        with self._guard:
            scheduler = self._core.scheduler
            # A reset that vLLM refuses because of its requests must not cost them their loads.
            if reset_running_requests or not (scheduler.running or scheduler.kv_holding_waiting):
                self._release_pages(self._core)
        return reset(reset_running_requests, *args, **kwargs)

    def _release_pages(self, core: Any) -> None:
        """Waits until no worker writes to a page, and takes the pages from the requests that have waited for loads."""
        if holds_pages_for_connector(core.scheduler):
            deadline = time.monotonic() + DRAIN_SECONDS_MAX
            # Only steps carry the cancellation to the workers, and their results back.
            with EmptySteps(core) as steps:
                while holds_pages_for_connector(core.scheduler) and time.monotonic() < deadline:
                    steps.run_step()

        for request in requeue_loaded_requests(core.scheduler):
            if self._on_requeue:
                self._on_requeue(request)
