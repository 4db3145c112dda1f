"""The load of an engine, which each report repeats. Pure.

The fields are those of `WorkerLoad` in the router's protocol, which documents them.
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class EngineUtilization:
    """The requests in one data-parallel rank."""

    waiting_requests: int
    waiting_tokens: int
    running_sequences: int
    blocks: int
