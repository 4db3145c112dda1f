"""An engine's utilization, which every report includes. Pure.

The fields match `WorkerLoad` in the router's protocol, which documents them.
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class EngineUtilization:
    """The requests in one data-parallel rank."""

    waiting_requests: int
    waiting_tokens: int
    running_sequences: int
    blocks: int
