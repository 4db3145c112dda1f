"""The substitute for Hearth's connectors on incompatible vLLM releases.

It imports only its base class from vLLM, and no adapter module that needs vLLM or PyTorch.
"""

import sys
from copy import copy
from typing import Any, ClassVar

from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import MultiConnector

from ...engine.reports.causes import EngineProblem
from ...engine.reports.problem_reporter import ProblemReporter
from ..names import names_of


class NoConnector(MultiConnector):
    """A connector that transfers nothing.

    It is vLLM's `MultiConnector`, which forwards each call to a list of member connectors, with an empty list. It therefore has
    the interface of whichever release is installed.
    """

    problem: ClassVar[EngineProblem | None] = None
    """Why the package has returned this substitute."""

    def __init__(self, vllm_config: Any, *args: Any, **kwargs: Any) -> None:
        """Passes a copy of the engine's configuration, with an empty member list, to `MultiConnector`."""
        config = copy(vllm_config)
        config.kv_transfer_config = copy(config.kv_transfer_config)
        config.kv_transfer_config.kv_connector_extra_config = {"connectors": []}
        # Without members, the constructor refuses a cache with several groups of layers.
        config.scheduler_config = copy(config.scheduler_config)
        config.scheduler_config.disable_hybrid_kv_cache_manager = True
        super().__init__(config, *args, **kwargs)
        self._problems = ProblemReporter(lambda: names_of(vllm_config))
        self._problems.set_problem("adapter", self.problem)
        # The import of that module may be what has failed. Nothing is reserved then.
        if reserve := sys.modules.get("hearth.engine.device.reserve"):
            reserve.discard_reserved()

    @property
    def supports_divergent_local_hybrid_hits(self) -> bool:
        """True, because a `MultiConnector` has a capability only if all its members have it."""
        return True

    @property
    def supports_transfer_polling(self) -> bool:
        """True, because a `MultiConnector` supports polling only if all its members do."""
        return True

    @classmethod
    def only_restores_canonical_kv(cls, kv_transfer_config: Any) -> bool:
        """True, so that vLLM uses the same kernels as without a connector."""
        return True

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        """Keeps no pages for a finished request. Without members, `MultiConnector` would accept only one layer group."""
        return False, None

    def shutdown(self) -> None:
        """Stops the reports. vLLM calls this at engine shutdown."""
        self._problems.close()


def _use_default_class_methods() -> None:
    """Gives `NoConnector` the class methods from vLLM's connector base class.

    `MultiConnector`'s versions would look for a member list in the engine's configuration, which has none.
    """
    connector_base = MultiConnector.__bases__[0]
    for name, member in vars(connector_base).items():
        if isinstance(member, classmethod) and name not in vars(NoConnector):
            setattr(NoConnector, name, member)


_use_default_class_methods()
