"""Connector metrics, for vLLM's log and `/metrics`."""

from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorPromMetrics, KVConnectorStats

COUNTERS = {
    "loaded_blocks": "Blocks loaded from Hearth.",
    "loaded_bytes": "Bytes loaded from Hearth.",
    "loaded_loopback_bytes": "Bytes that an RDMA device has copied from a node on this host into the GPU.",
    "loaded_shm_bytes": "Bytes that CPUs have copied to the GPU from the memory of a node on this host.",
    "loaded_gpudirect_bytes": "Bytes that the RDMA device of a node has written into the GPU.",
    "loaded_rdma_host_bytes": "Bytes that have reached the GPU by RDMA into host memory.",
    "loaded_tcp_bytes": "Bytes that have reached the GPU by TCP.",
    "loaded_portable_bytes": "Bytes that a CPU has copied to staging memory, and PyTorch to the cache.",
    "load_failed_blocks": "Blocks that were stored in Hearth but not loaded in time, and were computed instead.",
    "saved_blocks": "Blocks saved to Hearth, including those that were already stored.",
    "saved_bytes": "Bytes of the saved blocks.",
    "save_failed_blocks": "Blocks that Hearth did not store in time.",
    "save_skipped_blocks": "Blocks that vLLM released before every worker had staging memory to save its part of them.",
}
TOKEN_BYTES = "token_bytes"
"""The name of a gauge that is reported once, in the first step. The gateway converts Hearth's capacity to tokens with it."""


class HearthStats(KVConnectorStats):
    """Counters since the last report. vLLM sends them from the workers to the scheduler and to the logging process."""

    data: dict[str, int]

    def count(self, **counts: int) -> None:
        """Increments counters."""
        for name, count in counts.items():
            assert name in COUNTERS or name == TOKEN_BYTES
            # Zeros get no entry, so that `take` and `is_empty` recognize that there is nothing to report.
            if count:
                self.data[name] = self.data.get(name, 0) + count

    def take(self) -> "HearthStats | None":
        """Returns and resets the counters; `None` if all are zero."""
        taken = self.data
        self.data = {}
        return HearthStats(taken) if taken else None

    def reset(self) -> None:
        """Sets all counters to zero."""
        self.data = {}

    def aggregate(self, other: KVConnectorStats) -> "HearthStats":
        """Adds `other`'s counters to these. vLLM calls this to combine counters from several workers or steps."""
        self.count(**other.data)
        return self

    def reduce(self) -> dict[str, int | float]:
        """Returns the counters under the names that vLLM prints in its periodic log line."""
        return {f"Hearth {name.replace('_', ' ')}": count for name, count in self.data.items()}

    def is_empty(self) -> bool:
        return not self.data


class HearthPromMetrics(KVConnectorPromMetrics):
    """The Prometheus metrics `vllm:hearth_...`, for each engine."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._counters: dict[str, dict[int, Any]] = {}
        for name, text in COUNTERS.items():
            counter = self._counter_cls(name=f"vllm:hearth_{name}", documentation=text, labelnames=self._labelnames)
            self._counters[name] = self._by_engine(counter)

        # The gauge is reported only once, so `observe` can increment it like a counter.
        gauge = self._gauge_cls(
            name=f"vllm:hearth_{TOKEN_BYTES}",
            documentation="Bytes that one token occupies in Hearth, over all workers.",
            multiprocess_mode="max",
            labelnames=self._labelnames,
        )
        self._counters[TOKEN_BYTES] = self._by_engine(gauge)

    def _by_engine(self, metric: Any) -> dict[int, Any]:
        """Returns the series of a metric for each engine, by the engine's index."""
        return {engine: metric.labels(*values) for engine, values in self.per_engine_labelvalues.items()}

    def observe(self, transfer_stats_data: dict[str, Any], engine_idx: int = 0) -> None:
        """Adds `HearthStats` `data` to one data-parallel engine's metrics. vLLM calls this for each report."""
        for name, count in transfer_stats_data.items():
            self._counters[name][engine_idx].inc(count)


class NoPromMetrics(KVConnectorPromMetrics):
    """The substitute for `HearthPromMetrics`. A `MultiConnector` needs metrics for each member that reports counters."""

    def observe(self, *args: Any, **kwargs: Any) -> None:
        """Discards the counters."""
