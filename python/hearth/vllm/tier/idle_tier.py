"""`HearthTier`'s behaviour on incompatible vLLM releases."""

import inspect
from collections.abc import Iterable
from typing import Any, ClassVar

from vllm.v1.kv_offload import base
from vllm.v1.kv_offload.tiering import base as tiering

from ...engine.reports.causes import EngineProblem
from ...engine.reports.problem_reporter import EngineNames, ProblemReporter
from ..names import report_settings


class IdleTier(tiering.SecondaryTierManager):
    """A secondary tier that finds no chunk and fails every job."""

    def __init__(self, **arguments: Any) -> None:
        """Passes vLLM's own arguments to the base class, and keeps the others in `_options`.

        vLLM mixes its arguments, which depend on the release, with the settings of the tier from `secondary_tiers`.
        """
        parameters = inspect.signature(super().__init__).parameters
        super().__init__(**{name: value for name, value in arguments.items() if name in parameters})
        self._options = {name: value for name, value in arguments.items() if name not in parameters}
        # The ids of the jobs whose results vLLM has not received.
        self._open_jobs: set[int] = set()

    def on_new_request(self, req_context: Any) -> Any:
        """Returns vLLM's default policy for storing a request's chunks.

        vLLM calls this when its scheduler first sees the request.
        """
        # Before 0.35, the base class has no default.
        return super().on_new_request(req_context) or base.RequestOffloadingContext()

    def lookup(self, key: Any, req_context: Any) -> Any:
        return base.LookupResult.MISS

    def submit_load(self, job_metadata: Any) -> None:
        """Accepts a job without loading anything. `get_finished_jobs` reports it as failed."""
        self._open_jobs.add(job_metadata.job_id)

    def submit_store(self, job_metadata: Any) -> None:
        """Accepts a job without storing anything. `get_finished_jobs` reports it as failed."""
        self._open_jobs.add(job_metadata.job_id)

    def get_finished_jobs(self) -> Iterable[Any]:
        """Reports all open jobs as failed. vLLM polls this method, and then releases these jobs' host memory."""
        # The arguments have no names, so that this substitute also works in a release that has renamed them.
        results = [tiering.JobResult(job, False) for job in self._open_jobs]  # noqa: FBT003
        self._open_jobs.clear()
        return results

    def has_pending_work(self) -> bool:
        """Returns whether a job has no result yet. While that is true, vLLM keeps polling the tier even without requests."""
        return bool(self._open_jobs)

    def drain_jobs(self) -> None:
        """Does nothing, because no job uses the host memory."""


class NoTier(IdleTier):
    """The substitute for `HearthTier` below vLLM's own `OffloadingConnector`, which does not pass the model's served name."""

    problem: ClassVar[EngineProblem | None] = None
    """Why the package has returned this substitute."""

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._problems = ProblemReporter(lambda: EngineNames(report_settings(arguments), "(vLLM)"))
        self._problems.set_problem("adapter", self.problem)

    def shutdown(self) -> None:
        """Stops the reports. vLLM calls this at engine shutdown."""
        self._problems.close()
