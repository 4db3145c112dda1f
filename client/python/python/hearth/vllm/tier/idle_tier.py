"""The behaviour of `HearthTier` in a release of vLLM with which it does not work."""

import inspect
from collections.abc import Iterable
from typing import Any

from vllm.v1.kv_offload import base
from vllm.v1.kv_offload.tiering import base as tiering


class IdleTier(tiering.SecondaryTierManager):
    """A secondary tier that finds no chunk and fails every job."""

    def __init__(self, **arguments: Any) -> None:
        """vLLM passes its own arguments, which depend on the release, together with the settings of the tier."""
        parameters = inspect.signature(super().__init__).parameters
        super().__init__(**{name: value for name, value in arguments.items() if name in parameters})
        self._options = {name: value for name, value in arguments.items() if name not in parameters}
        # The ids of the jobs whose results vLLM has not received.
        self._open_jobs: set[int] = set()

    def on_new_request(self, req_context: Any) -> Any:
        # Before 0.35, the base class has no default.
        return super().on_new_request(req_context) or base.RequestOffloadingContext()

    def lookup(self, key: Any, req_context: Any) -> Any:
        return base.LookupResult.MISS

    def submit_load(self, job_metadata: Any) -> None:
        self._open_jobs.add(job_metadata.job_id)

    def submit_store(self, job_metadata: Any) -> None:
        self._open_jobs.add(job_metadata.job_id)

    def get_finished_jobs(self) -> Iterable[Any]:
        # The arguments have no names, so that this substitute also works in a release that has renamed them.
        results = [tiering.JobResult(job, False) for job in self._open_jobs]  # noqa: FBT003
        self._open_jobs.clear()
        return results

    def has_pending_work(self) -> bool:
        return bool(self._open_jobs)

    def drain_jobs(self) -> None:
        """Does nothing, because no job uses the host memory."""
