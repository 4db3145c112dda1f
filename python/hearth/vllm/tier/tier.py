"""The `HearthTier` secondary tier for vLLM's `OffloadingConnector`."""

import inspect
from collections.abc import Iterable
from typing import Any, ClassVar

from vllm.config import get_current_vllm_config_or_none
from vllm.v1.kv_offload.base import (
    LookupResult,
    Medium,
    OffloadKey,
    ReqContext,
    RequestOffloadingContext,
    ScheduleEndContext,
)
from vllm.v1.kv_offload.tiering.base import JobResult, TransferJob

from ...engine.interface import Guard, InterfaceError, require_members, require_overrides
from ...engine.reports.problem_reporter import ProblemReporter
from ...patches.table import VLLM_TIER
from ..control_calls import ControlCalls
from ..internals.configuration import check_release
from ..names import names_of
from ..settings import Settings
from .chunk_store import ChunkStore
from .idle_tier import IdleTier


class HearthTier(IdleTier):
    """The secondary tier that vLLM creates. It passes each call to a `ChunkStore`, and becomes idle after the first error."""

    medium: ClassVar[Medium] = Medium.STORAGE

    def __init__(self, **arguments: Any) -> None:
        """Creates a tier. vLLM starts even if the store is unavailable.

        Raises:
            ConfigError: The settings are invalid, or the connector is not that of `hearth.vllm`.
        """
        super().__init__(**arguments)
        config = get_current_vllm_config_or_none()
        self._problems = ProblemReporter(lambda: names_of(config, arguments))
        self._guard = Guard("vLLM", self._close_store)
        self._guard.report_to(self._problems)
        self._store: ChunkStore | None = None
        self._control_calls: ControlCalls | None = None
        with self._guard:
            self._control_calls = ControlCalls(self._problems)
            check_release()
            settings = Settings.read(self._options)
            self._store = ChunkStore(self._offloading_spec, self._primary_kv_view, settings, self._guard, self._control_calls)

    @staticmethod
    def _check_interface() -> None:
        """Raises `InterfaceError` unless vLLM calls the tier as it expects, and the tier can become idle."""
        VLLM_TIER.check()
        require_overrides(IdleTier)
        require_overrides(HearthTier, "cache_hit_source")
        require_members(LookupResult, "MISS")
        require_members(JobResult, "job_id", "success")
        if "job_id" not in inspect.signature(TransferJob).parameters:
            raise InterfaceError("TransferJob.job_id is missing")

    def on_new_request(self, req_context: ReqContext) -> RequestOffloadingContext:
        """Records a request that vLLM's scheduler sees for the first time. Returns the default policy for storing its chunks."""
        if self._store:
            with self._guard:
                self._store.add_request(req_context)
        return super().on_new_request(req_context)

    def lookup(self, key: OffloadKey, req_context: ReqContext) -> LookupResult:
        """Returns whether Hearth has a chunk. vLLM calls this for a prompt chunk that is missing from its host memory.

        After `HIT`, vLLM submits a load for the chunk. After `RETRY`, it asks again in a later step.
        """
        if self._store:
            with self._guard:
                return self._store.lookup(key, req_context)
        # The tier is idle after an error, which the guard may have suppressed just now. Every chunk is then a miss.
        return super().lookup(key, req_context)

    def on_schedule_end(self, context: ScheduleEndContext) -> None:
        """Starts the lookups that `lookup` has noted. vLLM calls this each time that it has scheduled a step."""
        if self._store:
            with self._guard:
                self._store.end_step()

    def submit_load(self, job_metadata: TransferJob) -> None:
        """Starts loading chunks that a lookup has found into vLLM's host memory. `get_finished_jobs` reports the result."""
        # The base class records the job, so that it can report the job as failed if an error closes the `ChunkStore`.
        super().submit_load(job_metadata)
        if self._store:
            with self._guard:
                self._store.submit_load(job_metadata)

    def submit_store(self, job_metadata: TransferJob) -> None:
        """Starts storing chunks, which vLLM keeps in its host memory until `get_finished_jobs` reports the result.

        vLLM calls this after it has copied the chunks from the GPU.
        """
        # The base class records the job, so that it can report the job as failed if an error closes the `ChunkStore`.
        super().submit_store(job_metadata)
        if self._store:
            with self._guard:
                self._store.submit_store(job_metadata)

    def get_finished_jobs(self) -> Iterable[JobResult]:
        """Returns the results of the loads and stores that have finished.

        vLLM polls this, and may then use their host memory again.
        """
        if self._store:
            with self._guard:
                results = self._store.take_finished_jobs()
                # The base class must not report these jobs a second time after a later error.
                self._open_jobs.difference_update(result.job_id for result in results)
                return results
        # The tier is idle after an error. The base class fails the open jobs, so that vLLM releases their host memory.
        return super().get_finished_jobs()

    def on_request_finished(self, req_context: ReqContext) -> None:
        """Removes a request's state. vLLM calls this after the request has finished and all its jobs are submitted."""
        if self._store:
            with self._guard:
                self._store.forget_request(req_context)

    def drain_jobs(self) -> None:
        """Stops all jobs that use the host memory. vLLM calls this method only for an external cache reset."""
        if self._store:
            with self._guard:
                self._store.reset()

    def shutdown(self) -> None:
        """Stops transfers and reports. vLLM calls this at engine shutdown."""
        self._close_store()
        if self._control_calls:
            self._control_calls.close()
        self._problems.close()

    def _close_store(self) -> None:
        """Waits for the running jobs and closes their connections, after which the tier is idle."""
        store = self._store
        self._store = None
        if store:
            store.close()
