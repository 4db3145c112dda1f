"""The hook that reserves the linker's GPU memory before SGLang measures the memory available for its cache."""

from collections.abc import Callable
from typing import Any

import torch
from sglang.srt.runtime_context import get_memory

from ...engine.device.reserve import reserve_transport
from ...patches.table import SGLANG_RESERVATION
from ...patches.wrapping import Patch, Patches
from ..problems import RESERVATION_GUARD
from ..settings import LinkerSettings


def install_reservation() -> None:
    """Wraps the method in which SGLang measures the free memory."""
    from sglang.srt.mem_cache.kv_cache_configurator import KVCacheConfigurator

    Patches(SGLANG_RESERVATION, Patch(KVCacheConfigurator, "_profile_available_bytes", _reserve_and_measure))


def _reserve_and_measure(measure: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with RESERVATION_GUARD:
        _reserve(configurator=args[0])
    return measure(*args, **kwargs)


def _reserve(configurator: Any) -> None:
    """Takes the device memory of this rank's linker, if the engine uses `HearthLinker`."""
    memory = get_memory()
    if not memory.enable_unified_cache_external_linker:
        return
    config = memory.unified_cache_external_linker_config or {}
    if config.get("linker") == "HearthLinker":
        settings = LinkerSettings.read(config.get("linker_extra_config") or {})
        reserve_transport(torch.device(configurator.device, configurator.gpu_id), settings)
