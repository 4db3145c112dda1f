"""The adapter for a release of LMCache that lacks something that `HearthL2Adapter` needs.

It uses only LMCache's interface for plugins.
"""

import os
import threading
from collections.abc import Mapping, Sized
from contextlib import suppress
from itertools import count
from typing import Any, ClassVar

from lmcache.lmcache_native import Bitmap
from lmcache.v1.distributed.internal_api import L2StoreResult
from lmcache.v1.distributed.l2_adapters.base import L2AdapterInterface

from ..engine.reports.causes import EngineProblem
from ..engine.reports.problem_reporter import EngineNames, ProblemReporter
from .layout import memory_tags
from .settings import Settings


class EndedTasks:
    """The results of one kind of task until LMCache collects them, and the eventfd that announces them."""

    def __init__(self) -> None:
        self.event_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._lock = threading.Lock()
        self._ids = count()
        self._results: dict[int, Any] = {}

    def add(self, result: Any) -> int:
        """Adds a task that has already ended with `result`, signals the eventfd so that LMCache collects it, and returns its
        id.
        """
        with self._lock:
            task_id = next(self._ids)
            self._results[task_id] = result
        os.eventfd_write(self.event_fd, 1)
        return task_id

    def pop(self, task_id: int) -> Any | None:
        """Removes and returns the result of a task; `None` if it was collected before."""
        with self._lock:
            return self._results.pop(task_id, None)

    def pop_all(self) -> dict[int, Any]:
        """Removes and returns all results, by the ids of their tasks."""
        with self._lock:
            results = self._results
            self._results = {}
        return results


class NoStoreAdapter(L2AdapterInterface):
    """An adapter that stores nothing, and for which every chunk is a miss."""

    problem: ClassVar[EngineProblem | None] = None
    """Why the package has returned this substitute."""

    def __init__(self, options: Mapping[str, Any], *_args: Any, **_kwargs: Any) -> None:
        super().__init__()
        # Only the names of chunks would show the server's models.
        self._problems = ProblemReporter(lambda: EngineNames(Settings.read(options), "(LMCache)"))
        self._problems.set_problem("adapter", self.problem)
        self._tags = None
        # The tags may be what this release lacks.
        with suppress(AttributeError, TypeError):
            self._tags = memory_tags()
        self._stores = EndedTasks()
        self._lookups = EndedTasks()
        self._loads = EndedTasks()

    def get_store_event_fd(self) -> int:
        return self._stores.event_fd

    def get_lookup_and_lock_event_fd(self) -> int:
        return self._lookups.event_fd

    def get_load_event_fd(self) -> int:
        return self._loads.event_fd

    def submit_store_task(self, *_args: Any, **_kwargs: Any) -> int:
        """Returns the id of a task that has already failed. LMCache collects it with `pop_completed_store_tasks`."""
        return self._stores.add(L2StoreResult(success=False, bytes_transferred=0))

    def pop_completed_store_tasks(self) -> dict[int, L2StoreResult]:
        """Removes and returns the results of all store tasks by their ids. LMCache calls this when their eventfd is readable."""
        return self._stores.pop_all()

    def submit_lookup_and_lock_task(self, keys: Sized, *_args: Any, **_kwargs: Any) -> int:
        """Returns the id of a lookup that has already ended. Its result has one bit for each key, and no bit is set."""
        return self._lookups.add(Bitmap(len(keys)))

    def query_lookup_and_lock_result(self, task_id: int) -> Bitmap | None:
        """Returns to LMCache which keys a lookup has found, which is none; `None` if the result was collected before."""
        return self._lookups.pop(task_id)

    def submit_unlock(self, *_args: Any, **_kwargs: Any) -> None:
        """Does nothing, because a lookup locks no chunk."""

    def submit_load_task(self, keys: Sized, *_args: Any, **_kwargs: Any) -> int:
        """Returns the id of a load that has already ended. Its result has one bit for each key, and no bit is set."""
        return self._loads.add(Bitmap(len(keys)))

    def query_load_result(self, task_id: int) -> Bitmap | None:
        """Returns to LMCache which chunks a task has loaded, which is none; `None` if the result was collected before."""
        return self._loads.pop(task_id)

    def get_memory_tags(self) -> Any:
        return self._tags

    def report_status(self) -> dict[str, Any]:
        """Returns that LMCache is healthy, because it works without the store."""
        return {"is_healthy": True, "type": "hearth", "is_unavailable": True}

    def close(self) -> None:
        self._problems.close()
        for tasks in (self._stores, self._lookups, self._loads):
            os.close(tasks.event_fd)
