"""A subclass of vLLM's `OffloadingConnector` that passes the engine's configuration and requests to `HearthTier`. vLLM
itself passes only names and keys to its tiers.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from vllm.config import VllmConfig, set_current_vllm_config
from vllm.distributed.kv_transfer.kv_connector.v1 import offloading_connector
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.kv_offload.base import ReqContext
from vllm.v1.request import Request

from .adapters import adapter_of


class OffloadingConnector(offloading_connector.OffloadingConnector):
    """vLLM's `OffloadingConnector`, with access to the engine's weights, hash settings and requests for `HearthTier`.

    Names are not sufficient for a tier, because the weights behind the name of a model or an adapter may change.
    """

    def __init__(self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        # The constructor creates the tiers, which can read the configuration only from this context.
        with set_current_vllm_config(vllm_config):
            super().__init__(vllm_config, role, kv_cache_config)

    def on_new_request(self, request: Request) -> None:
        with set_current_origin(request):
            super().on_new_request(request)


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
