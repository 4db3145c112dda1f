"""The `HearthConnector` class. vLLM creates one instance in the scheduler and one in each worker."""

import sys
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch
from vllm.config import KVTransferConfig, VllmConfig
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

from ...engine.device.reserve import discard_reserved
from ...engine.interface import Guard, UnsupportedError, require_members, require_overrides
from ...engine.reports.causes import EngineProblem, LostSaves
from ...engine.reports.problem_reporter import ProblemReporter
from ...errors import ConfigError
from ...patches.table import VLLM_METRICS
from ..control_calls import ControlCalls
from ..fallback.neighbours import check_neighbours, connectors_of
from ..internals.caches import stores_states
from ..internals.configuration import check_release
from ..internals.owners import running_core, running_worker
from ..internals.requests import has_remote_prefill
from ..internals.workers import have_experts_failed, ignores_failed_experts
from ..layout import export_engine_info
from ..names import names_of
from ..requests.nan_counts import enable_nan_counts
from ..requests.process_guards import report_process_problems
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

SAVES_DROPPED = EngineProblem(
    "sharing",
    "it saves nothing, because its steps or its experts appear to have failed",
    "look for errors in the engine's log, and restart it",
)


class HearthConnector(KVConnectorBase_V1, SupportsHMA):
    """Loads prompt blocks from the cluster, and saves the blocks that this engine computes.

    Blocks are stored in segments of about 256 tokens, and each distinct shard once. Requests wait for their blocks while
    others run, and the loads do not depend on the engine's steps. If a block does not arrive in time, it and all later ones
    are computed, which requires `"kv_load_failure_policy": "recompute"`. Blocks are copied before they are saved, so that
    their pages can be reused immediately. The copies are made after a step and not per layer, so that full CUDA graphs work.

    With the `kv_role` `kv_consumer`, the engine only loads blocks. The connector can be one of several in a
    `MultiConnector`, in any position.

    If vLLM is missing something that the connector needs, or has an unsupported cache type, the engine serves without the
    store and reports why. A worker that fails at startup does not register, and the scheduler plans no transfer until all
    workers have registered. After an error in a running worker, its loads count as failed, and the scheduler part stops too.

    Raises:
        ConfigError: The settings are invalid.
    """

    def __init__(self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        self._scheduler_config = vllm_config.scheduler_config
        self._problems = ProblemReporter(lambda: names_of(vllm_config))
        self._lost_saves = LostSaves(self._problems.set_problem)
        self._guard = Guard("vLLM", self._turn_off)
        self._guard.report_to(self._problems)
        # Only the one for `role` is set, and neither after an error.
        self._scheduler: Scheduler | None = None
        self._worker: Worker | None = None
        self._control_calls: ControlCalls | None = None
        # The requests that wait for a load and are in no plan yet.
        self._unplanned_loads: set[str] = set()
        # The requests that wait for pages, into which another connector fetches their prompts from a prefill engine.
        self._remote_requests: set[Request] = set()
        self._plan = TransferPlan(loads=[], saves=[])
        # In a worker: the requests whose loads have started, and those whose loads are to be reported as failed.
        self._running_loads: set[str] = set()
        self._failed_loads: set[str] = set()
        with self._guard:
            if role == KVConnectorRole.SCHEDULER:
                self._control_calls = ControlCalls(self._problems, self._restart_load)
            check_supported(vllm_config, kv_cache_config)
            settings = Settings.read(vllm_config.kv_transfer_config.kv_connector_extra_config)
            if self._control_calls:
                # Only the scheduler checks the release, so that the workers do not repeat its warning.
                check_release()
                # In a `MultiConnector`, this connector has a copy of the configuration with only its own part.
                core = running_core()
                engine_config = core.vllm_config if core else vllm_config
                transfer = engine_config.kv_transfer_config
                check_transfer_config(transfer)
                # The name identifies a subclass, which has another module.
                check_neighbours(each for each in connectors_of(transfer) if each["kv_connector"] != type(self).__name__)
                self._is_in_multi_connector = transfer.kv_connector == "MultiConnector"
                self._has_states = kv_cache_config.has_mamba_layers
                self._scheduler = Scheduler(
                    vllm_config,
                    kv_cache_config,
                    settings,
                    self._guard,
                    self._control_calls,
                    in_multi_connector=self._is_in_multi_connector,
                )
            else:
                enable_nan_counts(running_worker())
                self._failures = StepFailures(vllm_config)
                self._worker = Worker(vllm_config, kv_cache_config, settings)
        report_process_problems(self._problems)

    @staticmethod
    def _check_interface() -> None:
        """Raises `InterfaceError` unless vLLM calls the connector as it expects, and accepts the reports of its workers."""
        require_overrides(HearthConnector, "may_load_async", "only_restores_canonical_kv", "supports_transfer_polling")
        require_overrides(WorkerReport, "__init__", "has_failed")
        require_overrides(HearthStats, "count", "take")
        require_overrides(HearthPromMetrics)
        VLLM_METRICS.check()
        require_members(KVConnectorStats, "data")
        require_members(KVConnectorTransferResults, "finished_recving", "failed_recving")

    def __init_subclass__(cls) -> None:
        """Registers each subclass with vLLM under its own name, as `HearthConnector` itself is registered."""
        _register(cls)

    @property
    def requires_kv_delivery(self) -> bool:
        """False, so that vLLM need not recompute a preempted request just to save its blocks.

        A lost save is only a later miss.
        """
        return False

    @property
    def supports_divergent_local_hybrid_hits(self) -> bool:
        """Whether vLLM may reuse cached attention for which it has no state, because the state arrives with a load.

        A decode engine then fetches only a conversation's new tokens. vLLM asks before each lookup in its cache, and a
        `MultiConnector` agrees only if all members do. Hearth cannot continue such a hit, so it loads nothing for a model
        with states while this is true: always on a decode engine, and on other engines while a request waits for a remote
        prompt.
        """
        return self._scheduler is None or self._scheduler.only_decodes or bool(self._remote_requests)

    @property
    def supports_transfer_polling(self) -> bool:
        """True, so that a load's completion is reported with the running step's output, not with a later step's.

        vLLM then also calls `get_transfer_results` between steps. Older releases do not have this hook.
        """
        return True

    @classmethod
    def only_restores_canonical_kv(cls, kv_transfer_config: KVTransferConfig) -> bool:
        """True, because every loaded page is a copy of a whole page that vLLM has written with the same layout.

        vLLM would otherwise turn off some models' fastest kernels on AMD GPUs. Older releases do not have this hook.
        """
        return True

    def shutdown(self) -> None:
        """Stops transfers and reports. vLLM calls this at engine shutdown."""
        self._close_part()
        if self._control_calls:
            self._control_calls.close()
        self._problems.close()

    def _turn_off(self) -> None:
        self._close_part()
        discard_reserved()

    def _close_part(self) -> None:
        """Closes the scheduler or worker part, after which the connector transfers nothing."""
        part = self._scheduler or self._worker
        self._scheduler = None
        self._worker = None
        if part:
            part.close()

    def _restart_load(self, request: "Request") -> None:
        if self._scheduler:
            self._scheduler.restart_load(request)

    # Methods in the scheduler.

    def bind_kv_cache_manager(self, kv_cache_manager: "KVCacheManager") -> None:
        """Keeps vLLM's page allocator, from which the scheduler part reads the pages to save.

        vLLM calls this at startup.
        """
        super().bind_kv_cache_manager(kv_cache_manager)
        if self._scheduler:
            self._scheduler.gpu_cache.manager = kv_cache_manager

    def on_new_request(self, request: "Request") -> None:
        """Records a request, and whether a prefill engine has its prompt. vLLM calls this when it adds the request."""
        if self._scheduler:
            with self._guard:
                if self._is_in_multi_connector and has_remote_prefill(request):
                    self._remote_requests.add(request)
                else:
                    self._scheduler.add(request)

    def may_load_async(self, request: "Request") -> bool:
        """Returns whether a request may have a load. Older releases do not have this hook.

        With `--max-num-inflight-kv-loads`, vLLM then starts the load while its batch is full. Such requests have their own
        queue, where one without a hit delays other connectors' loads, and which `--cache-aware-admission-window` does not
        reorder. The result is false in both cases.
        """
        if self._scheduler and not self._is_in_multi_connector:
            with self._guard:
                return not self._scheduler_config.cache_aware_admission_window
        return False

    def get_num_new_matched_tokens(self, request: "Request", num_computed_tokens: int) -> tuple[int | None, bool]:
        """Returns how many request tokens Hearth can load, and whether the load is asynchronous.

        vLLM calls this whenever it tries to schedule a waiting request, with `num_computed_tokens` already in its prefix
        cache. If the count is `None`, vLLM skips the request and asks again in a later step. If it is positive, vLLM
        allocates pages for these tokens, and holds the request back until the workers report that the load has finished.
        """
        if self._scheduler:
            with self._guard:
                # With disaggregated prefill, another connector fetches the whole prompt from the engine that has computed it.
                # That engine keeps its blocks until they are fetched, so Hearth must not load them instead.
                is_remote = self._is_in_multi_connector and has_remote_prefill(request)
                may_lack_state = self._has_states and self.supports_divergent_local_hybrid_hits
                tokens = self._scheduler.loadable_tokens(
                    request, num_computed_tokens, is_remote=is_remote, may_load=not may_lack_state
                )
                # Every load is asynchronous: its request waits while others run.
                is_asynchronous = bool(tokens)
                return tokens, is_asynchronous
        return 0, False

    def update_state_after_alloc(self, request: "Request", blocks: "KVCacheBlocks", num_external_tokens: int) -> None:
        """Plans a load of `num_external_tokens` tokens, if any, into the pages in `blocks`.

        vLLM calls this after it has allocated pages for a waiting request. It calls it again, without external tokens, when the
        request starts after its load.
        """
        self._remote_requests.discard(request)
        # vLLM now waits for this load even if the scheduler part fails. `build_connector_meta` then reports the load as failed.
        if num_external_tokens:
            self._unplanned_loads.add(request.request_id)
        if self._scheduler:
            with self._guard:
                self._scheduler.plan_load(request, blocks, num_external_tokens)

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> KVConnectorMetadata:
        """Returns the loads and saves that start in a step.

        vLLM calls this after it has scheduled the step, and passes the result to `bind_connector_metadata` in every worker.
        """
        waiting_requests = self._unplanned_loads
        self._unplanned_loads = set()
        if self._scheduler:
            with self._guard:
                return self._scheduler.plan(scheduler_output)
        # The scheduler part has failed. Only the workers can unblock these requests.
        return TransferPlan(loads=[], saves=[], failed_loads=waiting_requests)

    def update_connector_output(self, connector_output: KVConnectorOutput) -> None:
        """Passes all workers' combined results to the scheduler part. vLLM calls this when a step's output arrives."""
        if self._scheduler:
            with self._guard:
                self._scheduler.take_output(connector_output)

    def has_pending_push_work(self) -> bool:
        """Returns whether a load is running or a save is held. Until that is false, vLLM runs steps and completes no pause."""
        return self._scheduler is not None and self._scheduler.has_pending_work

    def reset_cache(self) -> bool:
        """Records that a caller has reset the engine's external caches, which may mean that the weights have changed.

        No blocks are removed from Hearth. The result is always true, because false would make vLLM report a failed reset.
        """
        if self._scheduler:
            with self._guard:
                self._scheduler.reset()
        return True

    def request_finished(self, request: "Request", block_ids: list[int]) -> tuple[bool, dict[str, Any] | None]:
        """The single-group variant of `request_finished_all_groups`, for vLLM's older interface."""
        return self.request_finished_all_groups(request, (block_ids,))

    def request_finished_all_groups(
        self, request: "Request", block_ids: tuple[list[int], ...]
    ) -> tuple[bool, dict[str, Any] | None]:
        """Removes a request's state. vLLM calls this once when the request has finished, before it frees the pages.

        The result is whether vLLM must keep the pages for a running save, and parameters to add to the response.
        """
        self._remote_requests.discard(request)
        if self._scheduler:
            with self._guard:
                self._scheduler.forget(request)
        # vLLM may free the pages immediately, because saves use copies.
        return False, None

    # Methods in a worker.

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        """Prepares the worker's transfers. vLLM calls this at startup, with each layer's allocated cache by name."""
        if self._worker:
            with self._guard:
                self._worker.register(kv_caches)
                self._worker.report_problems(self._problems)

    def handle_preemptions(self, kv_connector_metadata: KVConnectorMetadata) -> None:
        """Records that a step starts, because this is vLLM's first call to a worker's connector in each step.

        vLLM provides the hook for saves that still read pages which the step will overwrite. Hearth's saves read copies.
        """
        if self._worker:
            self._failures.begin_step()

    def bind_connector_metadata(self, connector_metadata: KVConnectorMetadata) -> None:
        """Receives the scheduler part's plan for a step, and starts its loads. vLLM calls this before the step's forward pass."""
        # Loads wait for the work that the device has queued by now. That includes vLLM's zeroing of new pages, but not the step.
        super().bind_connector_metadata(connector_metadata)
        assert isinstance(connector_metadata, TransferPlan)
        # vLLM passes no arguments to `wait_for_save`, which starts the saves of this plan.
        self._plan = connector_metadata
        self._running_loads.update(load.request for load in self._plan.loads)
        self._failed_loads |= self._plan.failed_loads
        if self._worker:
            with self._guard:
                self._worker.begin_step(self._plan)

    def start_load_kv(self, forward_context: "ForwardContext", **kwargs: Any) -> None:
        """Does nothing. vLLM calls this hook after `bind_connector_metadata`, which has already started the loads."""

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Does nothing.

        vLLM calls this before each layer's attention, but a request runs only after all its blocks are loaded.
        """

    def save_kv_layer(self, layer_name: str, kv_layer: torch.Tensor, attn_metadata: "AttentionMetadata", **kwargs: Any) -> None:
        """Does nothing, because `wait_for_save` saves all layers together.

        vLLM calls this in each layer's attention. If it divides a step into microbatches, the layer is incomplete at that point.
        """

    def wait_for_save(self) -> None:
        """Starts the saves in the step's plan. vLLM calls this in every step, after it has queued the forward pass.

        Despite its name, this does not wait for the store, because the pages are copied first. The saves are dropped if a failed
        step may have left wrong bytes in their pages.
        """
        if self._worker is None:
            return
        self._failures.end_step()
        plan = self._plan
        with self._guard:
            # The check may wait for the device, so a step without saves omits it.
            if plan.saves and self._failures.may_have_wrong_pages():
                self._lost_saves.record_loss(SAVES_DROPPED)
                plan = replace(plan, saves=[])
            # Without saves, the call still processes the earlier ones that have finished.
            self._worker.save(plan)

    def get_transfer_results(self, finished_req_ids: set[str]) -> KVConnectorTransferResults:
        """Returns the requests whose loads have finished in this worker, and those among them whose loads have failed
        entirely.

        vLLM calls this after and between steps. It lets a request run once all workers have reported it, and computes a
        failed one from the start. `finished_req_ids` are the requests that have finished meanwhile, whose loads are
        cancelled.
        """
        finished: set[str] = set()
        if self._worker:
            with self._guard:
                finished, failed = self._worker.finished_loads(finished_req_ids)
                self._failed_loads |= failed
        if self._worker is None:
            # The worker part has cancelled its loads after an error, and starts no others.
            self._failed_loads |= self._running_loads
        results = KVConnectorTransferResults(finished_recving=finished | self._failed_loads, failed_recving=self._failed_loads)
        self._running_loads -= results.finished_recving
        self._failed_loads = set()
        return results

    def get_block_ids_with_load_errors(self) -> set[int]:
        """Returns the pages that incomplete loads have not written.

        vLLM calls this after `get_transfer_results`, and computes each affected request from its first such page on.
        """
        return self._worker.take_invalid_pages() if self._worker else set()

    def build_connector_worker_meta(self) -> WorkerReport | None:
        """Returns this worker's report for the scheduler part, if it has one.

        vLLM calls this after each step, merges all workers' reports, and passes them to `update_connector_output`.
        """
        if self._worker:
            with self._guard:
                return self._worker.take_report()
        # A worker that has failed at its start never registers, and so gets no transfers.
        has_transfers = self._plan.loads or self._plan.saves
        return WorkerReport(skipped={}, free_blocks=0, has_failed=True) if has_transfers else None

    # Metrics.

    def get_kv_connector_stats(self) -> KVConnectorStats | None:
        """Returns the counters since the last call. vLLM collects them after each step, in the scheduler and in every worker."""
        if self._scheduler:
            return self._scheduler.take_stats()
        if self._worker is None:
            return None
        stats = None
        with self._guard:
            report_process_problems(self._problems)
            stats = self._worker.take_stats()
            if stats:
                # Only transfers change the problems of a worker.
                self._worker.report_problems(self._problems)
                self._lost_saves.record_counts(stats.data)
        return stats

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> KVConnectorStats:
        """Rebuilds counters from their dictionary, in which form vLLM sends them to the process that logs them."""
        return HearthStats(data or {})

    @classmethod
    def build_prom_metrics(cls, *args: Any, **kwargs: Any) -> KVConnectorPromMetrics:
        """Creates Hearth's Prometheus metrics. vLLM calls this at startup, and passes all later counters to their `observe`."""
        # This runs in the process of the frontend, which transfers nothing.
        with Guard("vLLM", consequence="exports no Hearth metrics"):
            export_engine_info(*args, **kwargs)
            return HearthPromMetrics(*args, **kwargs)
        # The guard has logged and suppressed an error.
        return NoPromMetrics(*args, **kwargs)


class StepFailures:
    """Detects the worker steps whose pages must not be saved (INV-SAME).

    A worker continues with its queued steps after one has failed, and these steps read the pages that the failed one has not
    written. When the scheduler receives the failure, vLLM exits or evicts all these pages from its prefix cache.
    """

    def __init__(self, config: VllmConfig) -> None:
        self._queued_steps_max = config.max_concurrent_batches
        self._ignores_failed_experts = ignores_failed_experts(config)
        self._step = 0
        self._is_step_complete = True
        # An engine that was started in an `except` block handles that exception during all its steps.
        self._outer_exception: BaseException | None = None
        # The first step that the scheduler has certainly planned after it has received the last failure.
        self._first_safe_step = 0

    def begin_step(self) -> None:
        """Records the start of a step.

        If the previous step has not reached a successful `end_step`, it has failed. The steps that the scheduler may already have
        queued behind it then save nothing.
        """
        if not self._is_step_complete:
            self._first_safe_step = self._step + self._queued_steps_max
        self._step += 1
        self._is_step_complete = False
        self._outer_exception = sys.exception()

    def end_step(self) -> None:
        """Records that all work for a step is queued on the device.

        vLLM's first model runner also gets here while an exception from the step propagates. Such a step counts as failed.
        """
        self._is_step_complete = sys.exception() is self._outer_exception

    def may_have_wrong_pages(self) -> bool:
        """Returns whether the step that just finished has failed, or may have read a failed step's pages."""
        if not self._is_step_complete or self._step < self._first_safe_step:
            return True
        return self._ignores_failed_experts and have_experts_failed()


def check_supported(config: VllmConfig, cache: KVCacheConfig) -> None:
    """Raises `UnsupportedError` for a configuration whose blocks would be stored incorrectly."""
    if cache.has_mamba_layers and not stores_states(config):
        raise UnsupportedError(
            "vLLM does not keep the states of this model's recurrent layers",
            "start the engine with --enable-prefix-caching --mamba-cache-mode align",
        )
    if not config.cache_config.enable_prefix_caching:
        raise UnsupportedError(
            "vLLM's prefix caching is off",
            "start the engine with --enable-prefix-caching, on a device on which the model supports it",
        )
    parallel = config.parallel_config
    has_external_launcher = parallel.distributed_executor_backend == "external_launcher"
    if has_external_launcher and parallel.tensor_parallel_size * parallel.pipeline_parallel_size > 1:
        raise UnsupportedError(
            "with external_launcher, each rank has a scheduler, and these would decide differently",
            "use another --distributed-executor-backend",
        )


def check_transfer_config(transfer: KVTransferConfig) -> None:
    """Rejects a `--kv-transfer-config` with which a miss would fail a request, or blocks are saved twice."""
    if transfer.kv_load_failure_policy != "recompute":
        raise ConfigError(
            'HearthConnector needs "kv_load_failure_policy": "recompute" at the top level of --kv-transfer-config; a miss '
            "fails the request otherwise"
        )
    connectors = transfer.kv_connector_extra_config.get("connectors", ())
    module_paths = [connector.get("kv_connector_module_path") for connector in connectors]
    if module_paths.count("hearth.vllm") > 1:
        raise ConfigError("a MultiConnector can have only one connector of hearth.vllm; remove the others")


def _register(connector: type) -> None:
    """Adds a connector class to vLLM's registry, in which a `MultiConnector` finds the class for its metrics by name."""
    # The name is taken if the module is imported a second time.
    with suppress(ValueError):
        KVConnectorFactory.register_connector(connector.__name__, connector.__module__, connector.__name__)


_register(HearthConnector)
