"""A subclass of vLLM's `OffloadingConnector` that passes the engine's configuration and requests to `HearthTier`. vLLM
itself passes only names and keys to its tiers.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from vllm.config import VllmConfig, set_current_vllm_config
from vllm.distributed.kv_transfer.kv_connector.v1 import offloading_connector
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import build_offloading_config
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.request import Request

from ...engine.interface import Guard, InterfaceError, require_overrides
from ...engine.reports.problem_reporter import ProblemReporter
from ...engine.segments import count_segment_blocks
from ..fallback.neighbours import PREFILL_CONNECTORS, check_neighbours, connectors_of
from ..fallback.startup import without_hearth_tiers
from ..internals.caches import begins_with_full_attention
from ..internals.owners import running_core, running_worker
from ..layout import export_engine_info
from ..names import names_of
from ..requests.kv_events import record_host_events
from ..requests.nan_counts import enable_nan_counts
from ..requests.process_guards import report_process_problems


class OffloadingConnector(offloading_connector.OffloadingConnector):
    """vLLM's `OffloadingConnector`, with access to the engine's weights, hash settings and requests for `HearthTier`.

    Names are not sufficient for a tier, because the weights behind a model or adapter name may change.
    """

    def __init__(self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        """Chooses the chunk length, and creates vLLM's connector with its tiers.

        If this vLLM release does not allow that choice, Hearth's tiers are left out, and the engine serves without them.
        """
        transfer = vllm_config.kv_transfer_config
        # `choose_chunk_length` changes the options, and may fail after it has added one that vLLM does not know.
        given_options = dict(transfer.kv_connector_extra_config)
        self._problems = ProblemReporter(lambda: names_of(vllm_config, given_options))
        guard = Guard("vLLM")
        guard.report_to(self._problems)
        with guard:
            choose_chunk_length(vllm_config, kv_cache_config)
            is_worker = role == KVConnectorRole.WORKER
            if is_worker:
                enable_nan_counts(running_worker())
        if guard.has_failed:
            transfer.kv_connector_extra_config = without_hearth_tiers(given_options)
        # Some other tiers refuse to start with events that their user has not configured.
        elif not is_worker and not without_hearth_tiers(given_options)["secondary_tiers"]:
            record_host_events(vllm_config)
        # The constructor creates the tiers, which can read the configuration only from this context.
        with set_current_vllm_config(vllm_config):
            super().__init__(vllm_config, role, kv_cache_config)
        report_process_problems(self._problems)

    def on_new_request(self, request: Request) -> None:
        """Lets `HearthTier` read a new request through `current_request`, while the base class notifies the tiers of it.

        vLLM calls this when the request is added to its scheduler.
        """
        with set_current_request(request):
            super().on_new_request(request)

    def shutdown(self) -> None:
        """Closes the tiers and stops the reports. vLLM calls this at engine shutdown."""
        super().shutdown()
        self._problems.close()

    @classmethod
    def build_prom_metrics(cls, *args: Any, **kwargs: Any) -> Any:
        """Adds the engine id to the vLLM connector's Prometheus metrics. vLLM calls this at startup."""
        with Guard("vLLM", consequence="exports no Hearth metrics"):
            export_engine_info(*args, **kwargs)
        return super().build_prom_metrics(*args, **kwargs)

    @staticmethod
    def _check_interface() -> None:
        """Raises `InterfaceError` unless vLLM calls the connector as it expects."""
        require_overrides(OffloadingConnector)


def has_other_stores(config: VllmConfig, options: Mapping[str, Any]) -> bool:
    """Returns whether the engine can load blocks from another secondary tier, or from another store in a `MultiConnector`.

    `options` are the `OffloadingConnector`'s options. The caller must be a tier's constructor.

    Raises:
        UnsupportedError: Hearth cannot run alongside one of the connectors.
    """
    # In a `MultiConnector`, `config` is a copy with only the part of this connector.
    core = running_core()
    engine_config = core.vllm_config if core else config
    connectors = connectors_of(engine_config.kv_transfer_config)
    check_neighbours(connectors)
    stores = [connector for connector in connectors if connector.get("kv_connector") not in PREFILL_CONNECTORS]
    # One store is this tier's connector, and one tier is this tier.
    return len(stores) > 1 or len(options.get("secondary_tiers", ())) > 1


def choose_chunk_length(config: VllmConfig, cache: KVCacheConfig) -> None:
    """Sets the connector's `blocks_per_chunk` option in `config`, so that a chunk is about as long as a segment.

    A chunk is the storage unit in vLLM's host cache, and becomes one Hearth block. The option is left alone if the user has
    chosen a length. It is also left at one block with pipeline parallelism, whose stages might choose different lengths, and
    with sliding windows or states, where longer chunks lose hits.
    """
    options = config.kv_transfer_config.kv_connector_extra_config
    parallel = config.parallel_config
    is_chosen_by_user = "block_size" in options or "blocks_per_chunk" in options
    if is_chosen_by_user or parallel.pipeline_parallel_size > 1 or not begins_with_full_attention(cache):
        return

    offloading = build_offloading_config(config, cache)
    # Data that all workers have in common are stored once.
    distinct_workers = 1 if offloading.replicated_layout else parallel.world_size
    block_bytes = offloading.worker_kv_bytes_per_block * distinct_workers
    chunk_blocks = count_segment_blocks(offloading.groups[0].tokens_per_block, block_bytes)
    options["blocks_per_chunk"] = chunk_blocks
    # Later, vLLM would refuse to start with an option that it does not know.
    if build_offloading_config(config, cache).cache.blocks_per_chunk != chunk_blocks:
        raise InterfaceError("the option blocks_per_chunk is missing")


_current_request: ContextVar[Request | None] = ContextVar("current_request", default=None)


@contextmanager
def set_current_request(request: Request) -> Iterator[None]:
    """Makes a new request available to the tiers that are notified within the context."""
    token = _current_request.set(request)
    try:
        yield
    finally:
        _current_request.reset(token)


def current_request() -> Request | None:
    """Returns the request that vLLM is notifying the tiers about; `None` if it has not passed through the connector."""
    return _current_request.get()
