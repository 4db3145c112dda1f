"""A subclass of vLLM's `OffloadingConnector` that passes the engine's configuration and requests to `HearthTier`. vLLM
itself passes only names and keys to its tiers.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from vllm.config import VllmConfig, set_current_vllm_config
from vllm.distributed.kv_transfer.kv_connector.v1 import offloading_connector
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import build_offloading_config
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.kv_offload.base import ReqContext
from vllm.v1.request import Request

from ..engine.segments import count_segment_blocks
from .adapters import adapter_of
from .releases import begins_with_full_attention


class OffloadingConnector(offloading_connector.OffloadingConnector):
    """vLLM's `OffloadingConnector`, with access to the engine's weights, hash settings and requests for `HearthTier`.

    Names are not sufficient for a tier, because the weights behind the name of a model or an adapter may change.
    """

    def __init__(self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        choose_chunk_length(vllm_config, kv_cache_config)
        # The constructor creates the tiers, which can read the configuration only from this context.
        with set_current_vllm_config(vllm_config):
            super().__init__(vllm_config, role, kv_cache_config)

    def on_new_request(self, request: Request) -> None:
        with set_current_origin(request):
            super().on_new_request(request)


def choose_chunk_length(config: VllmConfig, cache: KVCacheConfig) -> None:
    """Makes a chunk, which has the data of all workers, as long as a segment, unless the user has chosen its length.

    Pipeline stages might choose different lengths. With a sliding window or a state, longer chunks lose hits. Such engines
    keep one block in a chunk.
    """
    options, parallel = config.kv_transfer_config.kv_connector_extra_config, config.parallel_config
    if options.keys() & {"block_size", "blocks_per_chunk"} or parallel.pipeline_parallel_size > 1:
        return
    if begins_with_full_attention(cache):
        offloading = build_offloading_config(config, cache)
        block_bytes = offloading.worker_kv_bytes_per_block * (1 if offloading.replicated_layout else parallel.world_size)
        options["blocks_per_chunk"] = count_segment_blocks(offloading.groups[0].tokens_per_block, block_bytes)


class RequestOrigin:
    """The request and its adapter, which a tier stores in the context of the request."""

    def __init__(self, request: Request) -> None:
        self.request = request
        self.adapter = adapter_of(request)
        """Id of its LoRA adapter."""
        self.is_stale = False
        """Whether its chunks may depend on earlier weights."""


_current_origin: ContextVar[RequestOrigin | None] = ContextVar("current_origin", default=None)


@contextmanager
def set_current_origin(request: Request) -> Iterator[None]:
    """Makes a new request available to the tiers that are notified within the context."""
    token = _current_origin.set(RequestOrigin(request))
    try:
        yield
    finally:
        _current_origin.reset(token)


def attach_origin(context: ReqContext) -> None:
    """Stores the current request in the tier's context."""
    if origin := _current_origin.get():
        context.set_state(origin)
