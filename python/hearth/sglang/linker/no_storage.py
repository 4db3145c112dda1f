"""The substitute for `HearthLinker` in a release of SGLang with which it does not work. It imports nothing of SGLang."""

from typing import Any

from ...engine.device.reserve import discard_reserved
from ...engine.interface import Guard
from ..problems import report_failure, subclass_for_sglang
from ..settings import LinkerSettings


class NoLinker:
    """Finds nothing and accepts no save, on all ranks alike."""

    load_mode = "prefetch"
    layer_done_counter = None

    def __init__(self) -> None:
        self.pools: dict[str, object] = {}

    def lookup(self, *args: Any, **kwargs: Any) -> list[int]:
        """Returns that no number of pages can be loaded, so that SGLang computes the prompt."""
        return []

    def start_layer_wise_loading(self, *args: Any, **kwargs: Any) -> int:
        """Returns -1, which is SGLang's value for a step without loads."""
        return -1

    def num_completed_offloads(self, *args: Any, **kwargs: Any) -> int:
        """Returns that SGLang has no result of a save to collect."""
        return 0


def reporting_substitute(guard: Guard) -> type:
    """Returns the class that SGLang creates in place of the linker. It reports the error of `guard` to the cluster."""

    class ReportingNoLinker(NoLinker):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__()
            discard_reserved()
            self._problems = report_failure(guard, lambda: LinkerSettings.read(kwargs["extra_config"]))

        def close(self) -> None:
            self._problems.close()

    return subclass_for_sglang(ReportingNoLinker, "UnifiedCacheLinker")
