"""The class `HearthConnector`, of which vLLM creates one instance in the scheduler and one in each worker."""

import sys
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch
from vllm.config import KVTransferConfig, VllmConfig
from vllm.distributed.kv_events import KVCacheEvent
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorMetadata,
    KVConnectorRole,
    KVConnectorTransferResults,
    SupportsHMA,
)
from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorPromMetrics, KVConnectorStats
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.outputs import KVConnectorOutput

from ...engine.interface import Guard, require_members, require_overrides
from ...errors import ConfigError
from ..internals import check_release, have_experts_failed, ignores_failed_experts, running_core, stores_states
from ..layout import export_engine_id
from ..settings import Settings
from .metrics import HearthPromMetrics, HearthStats, NoPromMetrics
from .plan import TransferPlan, WorkerReport
from .scheduler import Scheduler
from .worker import Worker

if TYPE_CHECKING:
    from vllm.forward_context import ForwardContext
    from vllm.v1.attention.backend import AttentionMetadata
    from vllm.v1.core.kv_cache_manager import KVCacheBlocks, KVCacheManager
    from vllm.v1.request import Request


class HearthConnector(KVConnectorBase_V1, SupportsHMA):
    """Loads blocks of prompts from the cluster, and saves the blocks that this engine computes.

    Blocks are stored in segments of about 256 tokens, and each distinct shard once. Requests wait for their blocks while
    others run, and the loads do not depend on the engine's steps. If a block does not arrive in time, it and all later
    ones are computed, which requires `"kv_load_failure_policy": "recompute"`. Blocks are copied before they are saved, so
    that their pages can be reused at once. The copies are made after a step and not per layer, so that CUDA graphs of
    the whole model work.

    With the `kv_role` `kv_consumer`, the engine only loads blocks. The connector can be one of several in a
    `MultiConnector`, in any position.

    If vLLM lacks something that the connector needs, the engine serves without the store. A worker that fails at its start
    does not register, and the scheduler plans no transfer until all workers have registered.

    Raises:
        ConfigError: The settings are invalid, or the engine has an unsupported kind of cache.
    """

    def __init__(self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        self._guard = Guard("vLLM", self.shutdown)
        # Only the one for `role` is set, and neither after an error.
        self._scheduler: Scheduler | None = None
        self._worker: Worker | None = None
        # The requests that wait for a load and are in no plan yet.
        self._unplanned_loads: set[str] = set()
        self._plan = TransferPlan(loads=[], saves=[])
        with self._guard:
            check_supported(vllm_config, kv_cache_config)
            settings = Settings.read(vllm_config.kv_transfer_config.kv_connector_extra_config)
            if role == KVConnectorRole.SCHEDULER:
                check_release()
                # In a `MultiConnector`, this connector has a copy of the configuration with only its own part.
                core = running_core()
                engine_config = core.vllm_config if core else vllm_config
                transfer = engine_config.kv_transfer_config
                check_transfer_config(transfer)
                self._is_in_multi_connector = transfer.kv_connector == "MultiConnector"
                self._scheduler = Scheduler(vllm_config, kv_cache_config, settings)
            else:
                self._failures = StepFailures(vllm_config)
                self._worker = Worker(vllm_config, kv_cache_config, settings)

    @staticmethod
    def _check_interface() -> None:
        """Raises `InterfaceError` unless vLLM calls the connector as it expects, and accepts the reports of its workers."""
        require_overrides(HearthConnector)
        require_overrides(WorkerReport, "__init__", "is_empty_step")
        require_overrides(HearthStats, "count", "take")
        require_overrides(HearthPromMetrics)
        require_members(KVConnectorStats, "data")
        require_members(KVConnectorTransferResults, "finished_recving", "failed_recving")

    def __init_subclass__(cls) -> None:
        _register(cls)

    @property
    def requires_kv_delivery(self) -> bool:
        """False, because a block that was not saved can be computed again."""
        return False

    def shutdown(self) -> None:
        part = self._scheduler or self._worker
        self._scheduler = None
        self._worker = None
        if part:
            part.close()

    # Methods in the scheduler.

    def bind_kv_cache_manager(self, kv_cache_manager: "KVCacheManager") -> None:
        super().bind_kv_cache_manager(kv_cache_manager)
        if self._scheduler:
            self._scheduler.cache_manager = kv_cache_manager

    def get_num_new_matched_tokens(self, request: "Request", num_computed_tokens: int) -> tuple[int | None, bool]:
        if self._scheduler:
            with self._guard:
                # Nothing is loaded if another connector receives the whole prompt from a prefill engine, because that
                # engine keeps its blocks until then.
                is_remote = self._is_in_multi_connector and _has_remote_prefill(request)
                tokens = self._scheduler.loadable_tokens(request, num_computed_tokens, may_load=not is_remote)
                # Every load is asynchronous: its request waits while others run.
                is_asynchronous = bool(tokens)
                return tokens, is_asynchronous
        return 0, False

    def update_state_after_alloc(self, request: "Request", blocks: "KVCacheBlocks", num_external_tokens: int) -> None:
        if num_external_tokens:
            self._unplanned_loads.add(request.request_id)
        if self._scheduler:
            with self._guard:
                self._scheduler.plan_load(request, blocks, num_external_tokens)

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> KVConnectorMetadata:
        waiting_requests = self._unplanned_loads
        self._unplanned_loads = set()
        if self._scheduler:
            with self._guard:
                return self._scheduler.plan(scheduler_output)
        # The scheduler part has failed. Only the workers can end the wait of these requests.
        return TransferPlan(loads=[], saves=[], failed_loads=waiting_requests)

    def update_connector_output(self, connector_output: KVConnectorOutput) -> None:
        if self._scheduler:
            with self._guard:
                self._scheduler.take_output(connector_output)

    def reset_cache(self) -> bool:
        if self._scheduler:
            with self._guard:
                self._scheduler.reset()
        return True

    def take_events(self) -> Iterable[KVCacheEvent]:
        return self._scheduler.take_events() if self._scheduler else []

    def request_finished(self, request: "Request", block_ids: list[int]) -> tuple[bool, dict[str, Any] | None]:
        return self.request_finished_all_groups(request, (block_ids,))

    def request_finished_all_groups(
        self, request: "Request", block_ids: tuple[list[int], ...]
    ) -> tuple[bool, dict[str, Any] | None]:
        if self._scheduler:
            with self._guard:
                self._scheduler.forget(request)
        # vLLM may free the pages at once, because saves use copies.
        return False, None

    # Methods in a worker.

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        if self._worker:
            with self._guard:
                self._worker.register(kv_caches)

    def handle_preemptions(self, kv_connector_metadata: KVConnectorMetadata) -> None:
        # This is vLLM's first call in each step.
        if self._worker:
            self._failures.begin_step()

    def bind_connector_metadata(self, connector_metadata: KVConnectorMetadata) -> None:
        # vLLM has queued the zeroing of new pages by now, but not the work of the step.
        super().bind_connector_metadata(connector_metadata)
        assert isinstance(connector_metadata, TransferPlan)
        self._plan = connector_metadata
        if self._worker:
            self._worker.begin_step(self._plan)

    def start_load_kv(self, forward_context: "ForwardContext", **kwargs: Any) -> None:
        """Does nothing, because the loads have started before the step."""

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Does nothing, because a request runs only after its blocks are loaded."""

    def save_kv_layer(self, layer_name: str, kv_layer: torch.Tensor, attn_metadata: "AttentionMetadata", **kwargs: Any) -> None:
        """Does nothing: with microbatches, a layer is incomplete at this point."""

    def wait_for_save(self) -> None:
        if self._worker is None:
            return
        self._failures.end_step()
        if self._plan.saves and self._failures.may_have_wrong_pages():
            self._worker.save(replace(self._plan, saves=[]))
        else:
            self._worker.save(self._plan)

    def get_transfer_results(self, finished_req_ids: set[str]) -> KVConnectorTransferResults:
        if self._worker is None:
            return KVConnectorTransferResults()
        finished, failed = self._worker.finished_loads(finished_req_ids)
        return KVConnectorTransferResults(finished_recving=finished, failed_recving=failed)

    def get_block_ids_with_load_errors(self) -> set[int]:
        return self._worker.take_invalid_pages() if self._worker else set()

    def build_connector_worker_meta(self) -> WorkerReport | None:
        return self._worker.take_report() if self._worker else None

    # Metrics.

    def get_kv_connector_stats(self) -> KVConnectorStats | None:
        part = self._scheduler or self._worker
        return part.take_stats() if part else None

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> KVConnectorStats:
        return HearthStats(data or {})

    @classmethod
    def build_prom_metrics(cls, *args: Any, **kwargs: Any) -> KVConnectorPromMetrics:
        # This runs in the process of the frontend, which transfers nothing.
        with Guard("vLLM", consequence="has no metrics of Hearth"):
            export_engine_id(*args, **kwargs)
            return HearthPromMetrics(*args, **kwargs)
        return NoPromMetrics(*args, **kwargs)


class StepFailures:
    """Detects the steps of a worker whose pages must not be saved (INV-SAME).

    A worker continues with its queued steps after one has failed, and these steps read the pages that the failed one has not
    written. When the scheduler receives the failure, vLLM exits or evicts all of these pages from its own cache.
    """

    def __init__(self, config: VllmConfig) -> None:
        self._queued_steps_max = config.max_concurrent_batches
        self._ignores_failed_experts = ignores_failed_experts(config)
        self._step = 0
        self._is_step_complete = True
        # The first step that the scheduler has certainly planned after it has received the last failure.
        self._first_safe_step = 0

    def begin_step(self) -> None:
        """Records the start of a step. The previous step has failed unless it is complete."""
        if not self._is_step_complete:
            self._first_safe_step = self._step + self._queued_steps_max
        self._step += 1
        self._is_step_complete = False

    def end_step(self) -> None:
        """Records that all work of a step is queued. vLLM's first model runner also ends a step that raises an error."""
        self._is_step_complete = sys.exception() is None

    def may_have_wrong_pages(self) -> bool:
        """Returns whether the step that has just ended has failed, or may have read the pages of a failed step."""
        if not self._is_step_complete or self._step < self._first_safe_step:
            return True
        return self._ignores_failed_experts and have_experts_failed()


def check_supported(config: VllmConfig, cache: KVCacheConfig) -> None:
    """Rejects unsupported configurations at the start of the engine, because their blocks would be stored incorrectly."""
    unsupported = []
    if cache.has_mamba_layers and not stores_states(config):
        unsupported.append("layers with a state, such as Mamba's, without --enable-prefix-caching --mamba-cache-mode align")
    if not config.cache_config.enable_prefix_caching:
        unsupported.append(
            "engines without --enable-prefix-caching, which vLLM turns off if a model cannot continue a loaded prompt on "
            "this device,"
        )
    parallel = config.parallel_config
    has_external_launcher = parallel.distributed_executor_backend == "external_launcher"
    if has_external_launcher and parallel.tensor_parallel_size * parallel.pipeline_parallel_size > 1:
        unsupported.append(
            "several ranks with --distributed-executor-backend external_launcher, whose schedulers would decide differently,"
        )
    if unsupported:
        raise ConfigError(f"HearthConnector does not support {' and '.join(unsupported)} yet")


def check_transfer_config(transfer: KVTransferConfig) -> None:
    """Rejects a `--kv-transfer-config` with which a miss would fail a request, or with which blocks are saved twice."""
    if transfer.kv_load_failure_policy != "recompute":
        raise ConfigError(
            'HearthConnector needs "kv_load_failure_policy": "recompute" at the top level of --kv-transfer-config; a miss '
            "fails the request otherwise"
        )
    connectors = transfer.kv_connector_extra_config.get("connectors", ())
    module_paths = [connector.get("kv_connector_module_path") for connector in connectors]
    if module_paths.count("hearth.vllm") > 1:
        raise ConfigError("a MultiConnector can have only one connector of hearth.vllm; remove the others")


def _has_remote_prefill(request: "Request") -> bool:
    """Returns whether a prefill engine has computed the prompt of a request."""
    parameters = request.kv_transfer_params or {}
    return bool(parameters.get("do_remote_prefill"))


def _register(connector: type) -> None:
    """Registers a connector under its name, by which a `MultiConnector` finds the class of its metrics."""
    # The name is taken if the module is imported a second time.
    with suppress(ValueError):
        KVConnectorFactory.register_connector(connector.__name__, connector.__module__, connector.__name__)


_register(HearthConnector)
