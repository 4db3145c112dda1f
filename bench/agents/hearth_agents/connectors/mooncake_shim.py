"""vLLM's connector for Mooncake's store, on a CPU.

The connector waits for a CUDA event before it reads the blocks of a step. A CPU has completed the step by then, so this module
replaces the event with one that does nothing. The connector is otherwise unchanged.
"""

import torch
from vllm.distributed.kv_transfer.kv_connector.v1.mooncake.store.connector import MooncakeStoreConnector

__all__ = ["MooncakeStoreConnector"]


class CompletedEvent:
    """A CUDA event whose work is always complete."""

    def record(self) -> None:
        """Does nothing."""

    def synchronize(self) -> None:
        """Returns immediately."""


torch.cuda.Event = CompletedEvent
