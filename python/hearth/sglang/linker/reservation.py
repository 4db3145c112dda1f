"""The hook that takes the linker's GPU memory before SGLang measures what is free for its cache."""

from functools import cache, wraps
from typing import Any

import torch
from sglang.srt.runtime_context import get_memory

from ...engine.device.reserve import reserve_transport
from ...engine.interface import Guard
from .. import WITHOUT_RESERVATION
from ..settings import LinkerSettings


@cache
def install_reservation() -> None:
    """Wraps the method in which SGLang measures the free memory, once in a process."""
    from sglang.srt.mem_cache.kv_cache_configurator import KVCacheConfigurator

    measure = KVCacheConfigurator._profile_available_bytes

    @wraps(measure)
    def reserve_and_measure(configurator: Any, *args: Any, **kwargs: Any) -> Any:
        with Guard("SGLang", consequence=WITHOUT_RESERVATION):
            _reserve(configurator)
        return measure(configurator, *args, **kwargs)

    KVCacheConfigurator._profile_available_bytes = reserve_and_measure


def _reserve(configurator: Any) -> None:
    """Takes the device memory of this rank's linker, if the engine uses `HearthLinker`."""
    memory = get_memory()
    config = memory.unified_cache_external_linker_config or {}
    if memory.enable_unified_cache_external_linker and config.get("linker") == "HearthLinker":
        settings = LinkerSettings.read(config.get("linker_extra_config") or {})
        reserve_transport(torch.device(configurator.device, configurator.gpu_id), settings)
