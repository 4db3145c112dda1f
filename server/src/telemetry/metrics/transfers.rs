//! Metrics of gets and puts. Recording a block takes no lock, allocates nothing and searches for no label.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use hearth_fabric::{BlockStatus, ProcessCounters};
use hearth_proto::{AckLevel, Tier};
use hearth_service_common::metrics::latency::{
    GET_SECONDS, LatencyHistogram, LatencyMetric, LatencyTimer, PUT_SECONDS,
};
use metrics::{Counter, counter, describe_counter};

/// Gets that returned no block.
pub(crate) static GET_MISSES: FailureCounts = FailureCounts::new(
    "hearth_get_misses_total",
    &[
        (BlockStatus::Miss, "not_stored"),
        (BlockStatus::Corrupt, "corrupt"),
        (BlockStatus::IoError, "io_error"),
        (BlockStatus::DeadlineExceeded, "deadline"),
    ],
);
/// Puts that stored no block.
pub(crate) static PUT_FAILURES: FailureCounts = FailureCounts::new(
    "hearth_put_failures_total",
    &[
        (BlockStatus::Full, "full"),
        (BlockStatus::Overloaded, "overloaded"),
        (BlockStatus::Corrupt, "corrupt"),
        (BlockStatus::IoError, "io_error"),
        (BlockStatus::DeadlineExceeded, "deadline"),
        (BlockStatus::BadRequest, "invalid"),
        (BlockStatus::TooLarge, "too_large"),
    ],
);
/// Puts of a key that is stored with another length. The counter of the store also includes other bytes of the same
/// length, which are not a fault.
pub(crate) static PUT_CONFLICTS: AtomicU64 = AtomicU64::new(0);

/// Bytes and durations of the blocks that one transport transfers.
pub(crate) struct TransferMetrics {
    got_bytes: Counter,
    put_bytes: Counter,
    /// Durations of gets, with one histogram for memory and one for NVMe.
    get_seconds: [&'static LatencyHistogram; 2],
    put_seconds: [&'static LatencyHistogram; 2],
}

/// The failures of one operation, by status.
pub(crate) struct FailureCounts {
    name: &'static str,
    /// The exported statuses, with their labels.
    reasons: &'static [(BlockStatus, &'static str)],
    counts: [AtomicU64; BlockStatus::ALL.len()],
}

impl TransferMetrics {
    pub(crate) fn new(transport: &'static str) -> Self {
        let bytes = |operation: &'static str| {
            let labels = [("transport", transport), ("operation", operation)];
            counter!("hearth_transferred_bytes_total", &labels)
        };
        let seconds = |metric: &LatencyMetric| {
            ["host", "nvme"].map(|tier| metric.register(&[("tier", tier), ("transport", transport)]))
        };
        Self {
            got_bytes: bytes("get"),
            put_bytes: bytes("put"),
            get_seconds: seconds(&GET_SECONDS),
            put_seconds: seconds(&PUT_SECONDS),
        }
    }

    /// Counts the bytes of a block that was found.
    pub(crate) fn count_get(&self, len: usize) {
        self.got_bytes.increment(len as u64);
    }

    /// Returns the timer of a get, which the caller drops when the block is sent.
    pub(crate) fn time_get(&self, tier: Tier, started_at: Instant) -> LatencyTimer {
        let [memory, nvme] = self.get_seconds;
        let histogram = match tier {
            Tier::Gpu | Tier::Host => memory,
            Tier::Nvme | Tier::Remote => nvme,
        };
        histogram.time_from(started_at)
    }

    /// Records a block that was stored.
    pub(crate) fn record_put(&self, ack: AckLevel, len: usize, started_at: Instant) {
        self.put_bytes.increment(len as u64);
        self.put_seconds[usize::from(ack == AckLevel::Durable)].record(started_at.elapsed());
    }
}

impl FailureCounts {
    const fn new(name: &'static str, reasons: &'static [(BlockStatus, &'static str)]) -> Self {
        Self { name, reasons, counts: [const { AtomicU64::new(0) }; BlockStatus::ALL.len()] }
    }

    pub(crate) fn record(&self, status: BlockStatus) {
        self.counts[status as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count(&self, status: BlockStatus) -> u64 {
        self.counts[status as usize].load(Ordering::Relaxed)
    }

    /// Copies the counts into the exporter.
    pub(super) fn refresh(&self) {
        for &(status, reason) in self.reasons {
            counter!(self.name, "reason" => reason).absolute(self.count(status));
        }
    }
}

/// Copies the counters of the fabric into the exporter.
pub(super) fn refresh_process_counters() {
    counter!("hearth_rdma_registrations_total").absolute(ProcessCounters::read().registrations);
}

/// Registers the descriptions of the metrics.
pub(super) fn describe_metrics() {
    describe_counter!(
        "hearth_rdma_registrations_total",
        "Registrations of memory with RDMA devices: the arena at the start, and one for each connection"
    );
    describe_counter!(
        "hearth_transferred_bytes_total",
        "Payload bytes that clients and nodes read (get) from this node or wrote (put) to it, by transport"
    );
    describe_counter!(GET_MISSES.name, "Blocks that this node searched for and did not return, by reason");
    describe_counter!(
        PUT_FAILURES.name,
        "Blocks that this node did not store, by reason; drains are not counted"
    );
}
