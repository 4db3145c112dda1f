"""The parts of vLLM that create and call the connector. Tests use them so that their order of calls is the real one."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Protocol
from unittest.mock import patch

import torch
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request
from vllm.v1.worker.gpu import kv_connector

from hearth.vllm.internals.caches import HAS_GROUP_MANAGERS


class Model(Protocol):
    """The work of a step that reads or writes the cache of one worker."""

    def prepare_pages(self, plan: SchedulerOutput) -> None:
        """Zeroes the new pages, and copies shared pages that a request continues. A step without tokens does this too."""

    def forward(self, plan: SchedulerOutput) -> None:
        """Computes the tokens of the step."""


class CreatingScheduler(Scheduler):
    """A scheduler that only creates a connector, a tier or a part of them, and that discards the outputs of steps."""

    def __init__(self, create: Callable[[], Any], requests: dict[str, Request] | None = None) -> None:
        self.requests = {} if requests is None else requests
        self.created = create()

    def update_from_output(self, scheduler_output: SchedulerOutput, model_runner_output: Any) -> None:
        pass


class Runner:
    """Executes the steps of one worker. *Source*: `execute_model` and `sample_tokens` in `v1/worker/gpu/model_runner.py`."""

    def __init__(
        self, config: VllmConfig, cache: KVCacheConfig, connector: KVConnectorBase_V1, tensors: dict[str, torch.Tensor]
    ) -> None:
        """Registers the tensors of the cache with the connector."""
        arguments: tuple[Any, ...] = (config, cache, tensors, None) if HAS_GROUP_MANAGERS else (config, tensors)
        with patch.object(kv_connector, "get_kv_transfer_group", lambda: connector):
            self._calls = kv_connector.ActiveKVConnector(*arguments)

    def execute(self, plan: SchedulerOutput, model: Model) -> KVConnectorOutput:
        """Executes a step, and returns the output of the connector."""
        return self.launch(plan, model)()

    def launch(self, plan: SchedulerOutput, model: Model) -> Callable[[], KVConnectorOutput]:
        """Queues the work of a step. The returned function yields the output of the connector once that work has ended."""
        # Earlier releases do this in `pre_forward`.
        if HAS_GROUP_MANAGERS:
            self._calls.handle_preemptions(plan)
        model.prepare_pages(plan)
        if not plan.total_num_scheduled_tokens:
            output = self._calls.no_forward(plan).kv_connector_output or KVConnectorOutput()
            return lambda: output

        self._calls.pre_forward(plan)
        model.forward(plan)
        self._calls.finish_forward()
        output = self._calls.post_forward(plan.finished_req_ids)
        # Earlier releases do not poll, and hold no results back.
        take_results = self._calls.transfer_results_taker() if hasattr(self._calls, "poll") else None

        def finish() -> KVConnectorOutput:
            if take_results:
                # A worker polls several times in a millisecond, so its last poll is just before the end of the step.
                if self._calls.next_poll_time() is not None:
                    self._calls.poll()
                take_results(SimpleNamespace(kv_connector_output=output))
            return output

        return finish
