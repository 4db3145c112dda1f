"""The empty steps that release the last held saves in an engine that does not run its own loop
(docs/internals/correctness.md).

Only a later step's plan releases a save. An engine in its own process runs that step by itself. With
`VLLM_ENABLE_V1_MULTIPROCESSING=0`, the `LLM` class stops after the last token, and its prompts would stay in staging memory.
"""

from collections.abc import Callable
from typing import Any

from ...engine.interface import Guard
from ...engine.reports.reporter import EngineReporter
from ...patches.table import VLLM_FINAL_STEPS
from ...patches.wrapping import Patch, Patches
from ..internals.owners import is_stepped_by_caller, running_core
from ..internals.queues import EmptySteps
from .held_saves import HeldSaves


class FinalSteps:
    """Runs empty steps after the last request in the engine that is being constructed, until no save is held."""

    def __init__(self, held_saves: HeldSaves, reporter: EngineReporter) -> None:
        self._held_saves = held_saves
        self._guard = Guard("vLLM", consequence="stores the blocks of its last step only with its next request")
        self._guard.report_to(reporter)
        self._core: Any = None
        self._patches: Patches | None = None
        core = running_core()
        # Data-parallel ranks run their steps together, so one of them must not add any.
        if core is not None and is_stepped_by_caller(core) and core.vllm_config.parallel_config.data_parallel_size == 1:
            self._patches = Patches(VLLM_FINAL_STEPS, Patch(core, "post_step", self._release_when_idle))
            self._core = core

    def close(self) -> None:
        """Removes the patch, so that no reference from this object keeps the engine's memory allocated."""
        if self._patches:
            self._patches.remove()
        self._core = None

    def _release_when_idle(self, post_step: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """The hook for `post_step`, which is the original. vLLM calls it after each step."""
        post_step(*args, **kwargs)
        with self._guard:
            core = self._core
            if self._held_saves.is_empty or core.scheduler.has_unfinished_requests():
                return
            # The steps in flight finish first. The next one saves what the finished requests have left, and another releases
            # those saves.
            steps_max = 2 * (core.vllm_config.max_concurrent_batches + 1)
            with EmptySteps(core) as steps:
                for _ in range(steps_max):
                    steps.run_step()
                    if self._held_saves.is_empty:
                        break
