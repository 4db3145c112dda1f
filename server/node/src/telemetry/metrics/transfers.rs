//! Get and put metrics. Recording a block takes no lock, allocates nothing and searches for no label.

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
/// Puts whose key is already stored with a different length. The store's counter also includes puts with different bytes but
/// the same length, which are not a fault.
pub(crate) static PUT_CONFLICTS: AtomicU64 = AtomicU64::new(0);

/// Bytes and durations of the blocks that one transport transfers.
pub(crate) struct TransferMetrics {
    got_bytes: Counter,
    put_bytes: Counter,
    get_seconds: TierHistograms,
    put_seconds: TierHistograms,
}

/// The durations of one operation, by the tier that it waits for.
struct TierHistograms {
    host: &'static LatencyHistogram,
    nvme: &'static LatencyHistogram,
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
        Self {
            got_bytes: counter!("hearth_transferred_bytes_total", "transport" => transport, "operation" => "get"),
            put_bytes: counter!("hearth_transferred_bytes_total", "transport" => transport, "operation" => "put"),
            get_seconds: TierHistograms::register(&GET_SECONDS, transport),
            put_seconds: TierHistograms::register(&PUT_SECONDS, transport),
        }
    }

    /// Counts the bytes of a block that was found.
    pub(crate) fn count_get(&self, len: usize) {
        self.got_bytes.increment(len as u64);
    }

    /// Returns the timer of a get, which the caller drops when the block is sent.
    pub(crate) fn time_get(&self, tier: Tier, started_at: Instant) -> LatencyTimer {
        let histogram = match tier {
            Tier::Gpu | Tier::Host => self.get_seconds.host,
            Tier::Nvme | Tier::Remote => self.get_seconds.nvme,
        };
        histogram.time_from(started_at)
    }

    /// Records the bytes and the duration of a successful put. A durable put counts for the tier `nvme`, because it has
    /// waited for the disk.
    pub(crate) fn record_put(&self, ack: AckLevel, len: usize, started_at: Instant) {
        self.put_bytes.increment(len as u64);
        let histogram = match ack {
            AckLevel::Host => self.put_seconds.host,
            AckLevel::Durable => self.put_seconds.nvme,
        };
        histogram.record(started_at.elapsed());
    }
}

impl TierHistograms {
    fn register(metric: &LatencyMetric, transport: &'static str) -> Self {
        Self {
            host: metric.register(&[("tier", "host"), ("transport", transport)]),
            nvme: metric.register(&[("tier", "nvme"), ("transport", transport)]),
        }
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

/// Returns the number of puts refused for insufficient memory since the process started.
pub(crate) fn refused_puts() -> u64 {
    PUT_FAILURES.count(BlockStatus::Full) + PUT_FAILURES.count(BlockStatus::Overloaded)
}

/// Copies the counters of the fabric into the exporter.
pub(super) fn refresh_process_counters() {
    counter!("hearth_rdma_registrations_total").absolute(ProcessCounters::read().registrations);
}

/// Registers the metric descriptions.
pub(super) fn describe_metrics() {
    describe_counter!(
        "hearth_rdma_registrations_total",
        "RDMA memory registrations: the arena at startup, and one for each connection"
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
