"""Secondary tier `HearthTier` for vLLM's `OffloadingConnector`."""

import inspect
from collections.abc import Iterable
from typing import Any, ClassVar

from vllm.v1.kv_offload.base import (
    Locality,
    LookupResult,
    Medium,
    OffloadingEvent,
    OffloadKey,
    ReqContext,
    RequestOffloadingContext,
    ScheduleEndContext,
)
from vllm.v1.kv_offload.tiering.base import JobResult, TransferJob

from ...engine.interface import Guard, InterfaceError, require_members, require_overrides
from ...errors import ConfigError
from ..internals import check_release
from ..settings import Settings
from .chunk_store import ChunkStore
from .idle_tier import IdleTier


class HearthTier(IdleTier):
    """The secondary tier that vLLM creates. It passes each call to a `ChunkStore`, and becomes idle after the first error."""

    medium: ClassVar[Medium] = Medium.STORAGE

    def __init__(self, **arguments: Any) -> None:
        """Creates a tier. It connects on first use, so that vLLM starts without waiting for the store.

        Raises:
            ConfigError: The settings are invalid, the chunks are too large, or the connector is not that of
                `hearth.vllm`.
        """
        super().__init__(**arguments)
        self._guard = Guard("vLLM", self.shutdown)
        self._store: ChunkStore | None = None
        with self._guard:
            check_release()
            settings = Settings.read(self._options)
            if settings.locality not in (None, "LOCAL", "REMOTE"):
                raise ConfigError(f'locality of HearthTier is {settings.locality!r}; use "LOCAL" or "REMOTE"')
            self.locality = Locality(settings.locality) if settings.locality else None
            self._store = ChunkStore(self._offloading_spec, self._primary_kv_view, settings, self.locality)

    @staticmethod
    def _check_interface() -> None:
        """Raises `InterfaceError` unless vLLM calls the tier as it expects, and the tier can become idle."""
        require_overrides(IdleTier)
        require_overrides(HearthTier, "cache_hit_source")
        require_members(LookupResult, "MISS")
        require_members(JobResult, "job_id", "success")
        if "job_id" not in inspect.signature(TransferJob).parameters:
            raise InterfaceError("TransferJob.job_id is missing")

    def on_new_request(self, req_context: ReqContext) -> RequestOffloadingContext:
        if self._store:
            with self._guard:
                self._store.add_request(req_context)
        return super().on_new_request(req_context)

    def lookup(self, key: OffloadKey, req_context: ReqContext) -> LookupResult:
        if self._store:
            with self._guard:
                return self._store.lookup(key, req_context)
        return super().lookup(key, req_context)

    def on_schedule_end(self, context: ScheduleEndContext) -> None:
        if self._store:
            with self._guard:
                self._store.end_step()

    def submit_load(self, job_metadata: TransferJob) -> None:
        # The idle tier records the job, so that it can fail it after an error of the store.
        super().submit_load(job_metadata)
        if self._store:
            with self._guard:
                self._store.submit_load(job_metadata)

    def submit_store(self, job_metadata: TransferJob) -> None:
        super().submit_store(job_metadata)
        if self._store:
            with self._guard:
                self._store.submit_store(job_metadata)

    def get_finished_jobs(self) -> Iterable[JobResult]:
        if self._store:
            with self._guard:
                results = self._store.take_finished_jobs()
                self._open_jobs.difference_update(result.job_id for result in results)
                return results
        return super().get_finished_jobs()

    def take_events(self) -> Iterable[OffloadingEvent]:
        return self._store.take_events() if self._store else ()

    def on_request_finished(self, req_context: ReqContext) -> None:
        if self._store:
            with self._guard:
                self._store.forget_request(req_context)

    def drain_jobs(self) -> None:
        """Waits until no job uses the host memory. vLLM calls this method only for a reset of external caches."""
        if self._store:
            with self._guard:
                self._store.reset()

    def shutdown(self) -> None:
        store = self._store
        self._store = None
        if store:
            store.close()
