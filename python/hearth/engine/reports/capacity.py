"""The log message that compares the cluster's capacity with an engine's prefix cache."""

import logging
import math

log = logging.getLogger("hearth")

GIB = 1 << 30


def log_capacity(model: str, capacity_bytes: int, token_bytes: int, cache_tokens: int) -> None:
    """Logs how many tokens of `model` fit into the cluster, and warns if the engine's prefix cache holds more.

    Hearth then evicts a prompt before the engine does. `cache_tokens` is 0 if the prefix cache size is unknown.
    """
    tokens = capacity_bytes // token_bytes
    capacity = f"the cluster holds {tokens:,} tokens of {model} ({capacity_bytes / GIB:.1f} GiB, {token_bytes:,} bytes a token)"
    if tokens >= cache_tokens:
        log.info("%s", capacity)
        return
    log.warning(
        "%s, but this engine's prefix cache holds %s, so Hearth evicts prompts before the engine does; give Hearth well over "
        "%d GiB for each such engine: raise the nodes' --nvme-capacity or --host-capacity, or the quota of this namespace",
        capacity,
        f"{cache_tokens:,}",
        math.ceil(cache_tokens * token_bytes / GIB),
    )
