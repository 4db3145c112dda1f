"""The part of vLLM's second model runner that calls the connector. Tests use it so that their order of calls is the real one."""

from typing import Any
from unittest.mock import patch

import torch
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.worker.gpu import kv_connector

from hearth.vllm.internals import HAS_GROUP_MANAGERS


class Runner:
    """Calls the connector of one worker before and after each forward pass."""

    def __init__(
        self, config: VllmConfig, cache: KVCacheConfig, connector: KVConnectorBase_V1, tensors: dict[str, torch.Tensor]
    ) -> None:
        """Registers the tensors of the cache with the connector."""
        arguments: tuple[Any, ...] = (config, cache, tensors, None) if HAS_GROUP_MANAGERS else (config, tensors)
        with patch.object(kv_connector, "get_kv_transfer_group", lambda: connector):
            self._calls = kv_connector.ActiveKVConnector(*arguments)

    def before_forward(self, plan: SchedulerOutput) -> None:
        """Begins a step, which may have no tokens."""
        if HAS_GROUP_MANAGERS:
            self._calls.handle_preemptions(plan)
        self._calls.pre_forward(plan)

    def after_forward(self, plan: SchedulerOutput) -> KVConnectorOutput:
        """Ends a step, and returns the output of the connector."""
        self._calls.finish_forward()
        return self._calls.post_forward(plan.finished_req_ids)
