"""vLLM's offloading with tiers, on a CPU.

vLLM copies blocks between the engine's cache and its memory tier with CUDA. This module replaces that copy with a CPU copy.
The scheduler side and the file tier are unchanged.
"""

from typing import Any

from vllm.v1.kv_offload.base import TransferResult
from vllm.v1.kv_offload.cpu import gpu_worker
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec


class BlockCopier:
    """Copies blocks synchronously in one direction. vLLM dictates the method and argument names."""

    def __init__(self, *, gpu_tensors: list[Any], cpu_tensors: list[Any], gpu_to_cpu: bool, **_: Any) -> None:
        cache = [tensor.numpy() for tensor in gpu_tensors]
        tier = [tensor.numpy() for tensor in cpu_tensors]
        self._sources = cache if gpu_to_cpu else tier
        self._targets = tier if gpu_to_cpu else cache
        self._results: list[TransferResult] = []

    def transfer_async(self, job_id: int, source_blocks: Any, target_blocks: Any) -> bool:
        for source, target in zip(self._sources, self._targets, strict=True):
            for source_index, target_index in zip(source_blocks.block_ids, target_blocks.block_ids, strict=True):
                target[target_index] = source[source_index]
        self._results.append(TransferResult(job_id, success=True))
        return True

    def get_finished(self) -> list[TransferResult]:
        results = self._results
        self._results = []
        return results

    def wait(self, job_ids: set[int]) -> None:
        """Returns immediately."""

    def shutdown(self) -> None:
        """Does nothing."""


class CpuTieringSpec(TieringOffloadingSpec):
    """vLLM's class, without its check for a GPU."""

    def get_worker(self, kv_caches: Any) -> Any:
        gpu_worker.SingleDirectionOffloadingHandler = BlockCopier
        if self._worker is None:
            self._worker = self.create_worker(kv_caches)
        return self._worker
