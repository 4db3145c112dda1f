"""The load limit for an engine whose responses list the experts that a mixture-of-experts model has chosen for each token.

vLLM has that list only for tokens that it has computed. A request may declare that it needs none for its first tokens, with
`routed_experts_prompt_start`. vLLM refuses a longer load entirely, so the connector has to offer no more than that.
"""

import logging
import weakref
from collections.abc import Callable

from vllm.config import VllmConfig
from vllm.v1.request import Request

from ...patches.table import VLLM_ROUTED_EXPERTS
from .owners import creating_scheduler

log = logging.getLogger("hearth")


def limit_of_loads(config: VllmConfig) -> Callable[[Request], int] | None:
    """Returns a function that returns up to which token a request may load; `None` if the engine returns no routed experts.

    The caller must be a connector's constructor.
    """
    if not config.aux_output_config.enabled:
        return None
    VLLM_ROUTED_EXPERTS.check()
    if not all(name.is_needed() for name in VLLM_ROUTED_EXPERTS.names):
        log.warning("this engine loads nothing from Hearth, because vLLM before 0.36 needs the routed experts of all tokens")
        return lambda _: 0
    # A strong reference would keep the engine's memory allocated.
    scheduler = weakref.proxy(creating_scheduler())

    def limit(request: Request) -> int:
        # The scheduler creates this object after its connector.
        return scheduler.aux_output_connector.max_cache_hit(request)

    return limit
