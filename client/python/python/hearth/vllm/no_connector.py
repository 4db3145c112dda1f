"""The substitute for Hearth's connectors in a release of vLLM with which they do not work."""

from copy import copy
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import MultiConnector


class NoConnector(MultiConnector):
    """vLLM's `MultiConnector` without members. It transfers nothing, and has the interface of the installed release."""

    def __init__(self, vllm_config: Any, *args: Any, **kwargs: Any) -> None:
        config = copy(vllm_config)
        config.kv_transfer_config = copy(config.kv_transfer_config)
        config.kv_transfer_config.kv_connector_extra_config = {"connectors": []}
        # Without members, the constructor refuses a cache with several groups of layers.
        config.scheduler_config = copy(config.scheduler_config)
        config.scheduler_config.disable_hybrid_kv_cache_manager = True
        super().__init__(config, *args, **kwargs)
        self._all_support_hma = True


def _use_default_class_methods() -> None:
    """Replaces the class methods of `MultiConnector`, which look for its members in the engine's configuration."""
    connector_base = MultiConnector.__bases__[0]
    for name, member in vars(connector_base).items():
        if isinstance(member, classmethod):
            setattr(NoConnector, name, member)


_use_default_class_methods()
