"""The class `HearthConnector`, of which vLLM creates one instance in the scheduler and one in each worker."""

from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import torch
import vllm
from vllm.config import KVTransferConfig, VllmConfig
from vllm.distributed.kv_events import KVCacheEvent
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorMetadata,
    KVConnectorRole,
    SupportsHMA,
)
from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorStats
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.outputs import KVConnectorOutput

from ...errors import ConfigError
from ..releases import (
    IS_RESTART_POSSIBLE,
    check_release,
    has_all_pages,
    knows_context_parallel_pages,
    stores_states,
    transfer_results,
)
from ..settings import Settings
from ..weight_changes import running_core
from .metrics import HearthPromMetrics, HearthStats
from .plan import TransferPlan, WorkerReport
from .scheduler import Scheduler
from .worker import Worker

if TYPE_CHECKING:
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorTransferResults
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

    Raises:
        ConfigError: The settings are invalid, or the engine has an unsupported kind of cache.
    """

    def __init__(self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        check_supported(vllm_config, kv_cache_config)
        settings = Settings.read(self._kv_transfer_config.kv_connector_extra_config)
        self._part: Scheduler | Worker
        if role == KVConnectorRole.SCHEDULER:
            check_release()
            # In a `MultiConnector`, this connector has a copy of the configuration with only its own part.
            core = running_core()
            transfer = (core.vllm_config if core else vllm_config).kv_transfer_config
            check_transfer_config(transfer)
            self._has_neighbours = transfer.kv_connector == "MultiConnector"
            self._part = Scheduler(vllm_config, kv_cache_config, settings)
        else:
            self._part = Worker(vllm_config, kv_cache_config, settings)

    def __init_subclass__(cls) -> None:
        _register(cls)

    @property
    def requires_kv_delivery(self) -> bool:
        """False, because a block that was not saved can be computed again."""
        return False

    def shutdown(self) -> None:
        self._part.close()

    # Methods in the scheduler.

    def bind_kv_cache_manager(self, kv_cache_manager: "KVCacheManager") -> None:
        super().bind_kv_cache_manager(kv_cache_manager)
        self._scheduler.page_tables.manager = kv_cache_manager

    def get_num_new_matched_tokens(self, request: "Request", num_computed_tokens: int) -> tuple[int | None, bool]:
        # Another connector receives the whole prompt from a prefill engine, which keeps its blocks until then.
        is_remote = self._has_neighbours and bool((request.kv_transfer_params or {}).get("do_remote_prefill"))
        tokens = self._scheduler.loadable_tokens(request, num_computed_tokens, may_load=not is_remote)
        return tokens, bool(tokens)

    def update_state_after_alloc(
        self, request: "Request", blocks: "KVCacheBlocks", num_external_tokens: int
    ) -> None:
        self._scheduler.plan_load(request, blocks, num_external_tokens)

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> KVConnectorMetadata:
        return self._scheduler.plan(scheduler_output)

    def update_connector_output(self, connector_output: KVConnectorOutput) -> None:
        self._scheduler.take_output(connector_output)

    def reset_cache(self) -> bool:
        self._scheduler.reset()
        return True

    def take_events(self) -> Iterable[KVCacheEvent]:
        return self._scheduler.take_events()

    def request_finished(self, request: "Request", block_ids: list[int]) -> tuple[bool, dict[str, Any] | None]:
        return self.request_finished_all_groups(request, (block_ids,))

    def request_finished_all_groups(
        self, request: "Request", block_ids: tuple[list[int], ...]
    ) -> tuple[bool, dict[str, Any] | None]:
        self._scheduler.forget(request)
        return False, None

    # Methods in a worker.

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        self._worker.register(kv_caches)

    def bind_connector_metadata(self, connector_metadata: KVConnectorMetadata) -> None:
        # vLLM has queued the zeroing of new pages by now, but not the work of the step.
        super().bind_connector_metadata(connector_metadata)
        self._worker.begin_step(self._plan)

    def start_load_kv(self, forward_context: "ForwardContext", **kwargs: Any) -> None:
        """Does nothing, because the loads have started before the step."""

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Does nothing, because a request runs only after its blocks are loaded."""

    def save_kv_layer(
        self, layer_name: str, kv_layer: torch.Tensor, attn_metadata: "AttentionMetadata", **kwargs: Any
    ) -> None:
        """Does nothing: with microbatches, a layer is incomplete at this point."""

    def wait_for_save(self) -> None:
        self._worker.save(self._plan)

    def get_transfer_results(self, finished_req_ids: set[str]) -> "KVConnectorTransferResults":
        return transfer_results(*self._worker.finished_loads(finished_req_ids))

    def get_finished(self, finished_req_ids: set[str]) -> tuple[None, set[str]]:
        """The form of `get_transfer_results` in vLLM 0.29."""
        return None, self._worker.finished_loads(finished_req_ids)[0]

    def get_block_ids_with_load_errors(self) -> set[int]:
        return self._worker.take_invalid_pages()

    def build_connector_worker_meta(self) -> WorkerReport | None:
        return self._worker.take_report()

    # Metrics.

    def get_kv_connector_stats(self) -> KVConnectorStats | None:
        return self._part.take_stats()

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> KVConnectorStats:
        return HearthStats(data or {})

    @classmethod
    def build_prom_metrics(cls, *args: Any) -> HearthPromMetrics:
        return HearthPromMetrics(*args)

    @property
    def _scheduler(self) -> Scheduler:
        assert isinstance(self._part, Scheduler), "vLLM calls this method only in the scheduler"
        return self._part

    @property
    def _worker(self) -> Worker:
        assert isinstance(self._part, Worker), "vLLM calls this method only in a worker"
        return self._part

    @property
    def _plan(self) -> TransferPlan:
        plan = self._get_connector_metadata()
        assert isinstance(plan, TransferPlan)
        return plan


def check_supported(config: VllmConfig, cache: KVCacheConfig) -> None:
    """Rejects unsupported configurations at the start of the engine, because their blocks would be stored incorrectly.
    """
    parallel = config.parallel_config
    unsupported: Iterable[tuple[str, bool]] = (
        (
            "layers with a state, such as Mamba's, without --enable-prefix-caching --mamba-cache-mode align",
            cache.has_mamba_layers and not stores_states(config),
        ),
        (
            f"layers with a sliding window or a state in vLLM {vllm.__version__}",
            not (IS_RESTART_POSSIBLE or has_all_pages(cache)),
        ),
        (
            "engines without --enable-prefix-caching, which vLLM turns off if a model cannot continue a loaded prompt on "
            "this device,",
            not config.cache_config.enable_prefix_caching,
        ),
        (
            f"context parallelism in vLLM {vllm.__version__}",
            parallel.decode_context_parallel_size * parallel.prefill_context_parallel_size > 1
            and not knows_context_parallel_pages(cache),
        ),
        (
            "several ranks with --distributed-executor-backend external_launcher, whose schedulers would decide differently,",
            parallel.distributed_executor_backend == "external_launcher"
            and parallel.tensor_parallel_size * parallel.pipeline_parallel_size > 1,
        ),
    )
    if named := [what for what, is_used in unsupported if is_used]:
        raise ConfigError(f"HearthConnector does not support {' and '.join(named)} yet")


def check_transfer_config(transfer: KVTransferConfig) -> None:
    """Rejects a `--kv-transfer-config` with which a miss would fail a request, or with which blocks are saved twice."""
    if transfer.kv_load_failure_policy != "recompute":
        raise ConfigError(
            'HearthConnector needs "kv_load_failure_policy": "recompute" at the top level of --kv-transfer-config; a miss '
            "fails the request otherwise"
        )
    connectors = transfer.kv_connector_extra_config.get("connectors", ())
    if sum(each.get("kv_connector_module_path") == "hearth.vllm" for each in connectors) > 1:
        raise ConfigError("a MultiConnector can have only one connector of hearth.vllm; remove the others")


def _register(connector: type) -> None:
    """Registers a connector under its name, by which a `MultiConnector` finds the class of its metrics."""
    # The name is taken if the module is imported a second time.
    with suppress(ValueError):
        KVConnectorFactory.register_connector(connector.__name__, connector.__module__, connector.__name__)


_register(HearthConnector)
