"""The substitute for `HearthLinker` on incompatible SGLang releases. It imports nothing from SGLang."""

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
        """Returns no loadable page counts, so that SGLang computes the prompt."""
        return []

    def start_layer_wise_loading(self, *args: Any, **kwargs: Any) -> int:
        """Returns -1, which is SGLang's value for a step without loads."""
        return -1

    def num_completed_offloads(self, *args: Any, **kwargs: Any) -> int:
        """Returns 0: SGLang has no save results to collect."""
        return 0


def reporting_substitute(guard: Guard) -> type:
    """Returns the class that SGLang creates in place of the linker. It reports the error in `guard` to the cluster."""

    class ReportingNoLinker(NoLinker):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__()
            discard_reserved()
            self._problems = report_failure(guard, lambda: LinkerSettings.read(kwargs["extra_config"]))

        def close(self) -> None:
            self._problems.close()

    return subclass_for_sglang(ReportingNoLinker, "UnifiedCacheLinker")
