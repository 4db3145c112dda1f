"""Reporting for a process that has only problems to report: a worker, or an adapter that has disabled itself."""

import logging
from collections.abc import Callable
from dataclasses import dataclass

from ...client import AdapterClient
from ..settings import EngineSettings
from .causes import EngineProblem
from .names import ServingAddress
from .reporter import EngineReporter

log = logging.getLogger("hearth")


@dataclass(frozen=True)
class EngineNames:
    """Where an engine reports, and under which names. Processes with the same id and rank are shown as one engine."""

    settings: EngineSettings
    model: str
    engine_id: str = ""
    dp_rank: int = 0
    address: ServingAddress | None = None


class ProblemReporter:
    """Reports problems through a dedicated client, until it is closed or no longer referenced.

    It connects only at the first problem, so healthy workers send no reports. No method raises an error (INV-HARMLESS).
    """

    def __init__(self, identify: Callable[[], EngineNames]) -> None:
        """`identify` is called at the first problem. It may fail, because it reads the engine's configuration."""
        self._identify = identify
        self._may_start = True
        self._client: AdapterClient | None = None
        self._reporter: EngineReporter | None = None

    def set_problem(self, topic: str, problem: EngineProblem | None) -> None:
        """Replaces the reported problem with this `topic`. `None` clears it."""
        if problem and self._may_start:
            self._may_start = False
            try:
                self._start()
            except Exception:
                log.warning("`hearth doctor` cannot show the problems of this engine", exc_info=True)
        if self._reporter:
            self._reporter.set_problem(topic, problem)

    def close(self) -> None:
        """Sends the last report, and closes the connections."""
        self._may_start = False
        if self._reporter:
            self._reporter.close()
        if self._client:
            self._client.close()

    def _start(self) -> None:
        engine = self._identify()
        self._client = AdapterClient(engine.settings.addr, tls_dir=engine.settings.tls_dir)
        self._reporter = EngineReporter(
            self._client,
            engine.model,
            address=engine.address,
            engine_id=engine.engine_id,
            instance=engine.settings.instance,
            dp_rank=engine.dp_rank,
            has_only_problems=True,
        )
