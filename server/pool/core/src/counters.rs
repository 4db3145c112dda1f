//! Replication counters, for metrics and drain progress.

use std::sync::atomic::{AtomicU64, Ordering};

/// Totals since startup, and the current work.
#[derive(Debug, Default)]
pub struct ReplicationCounters {
    /// Replicas that this node has sent, also for drains.
    pub copied_blocks: SharedCount,
    /// Payload bytes of the replicas that this node has sent.
    pub copied_bytes: SharedCount,
    /// Number of failed replica transfers.
    pub copy_failures: SharedCount,
    /// Blocks that wait for a missing replica from this node. A new block counts once its first copy has failed.
    pub under_replicated_blocks: SharedCount,
    /// Payload bytes of the blocks that wait for a missing replica.
    pub under_replicated_bytes: SharedCount,
    /// Number of completed searches for missing replicas.
    pub searches: SharedCount,
    /// Blocks that wait for a transfer to another node, or are being transferred.
    pub queued_blocks: SharedCount,
    /// Time for which the oldest new block has waited for its replicas, beyond the intended delay.
    pub lag_ms: SharedCount,
}

/// An atomic counter.
#[derive(Debug, Default)]
pub struct SharedCount(AtomicU64);

impl SharedCount {
    /// The current value.
    pub fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    pub(crate) fn set(&self, count: u64) {
        self.0.store(count, Ordering::Relaxed);
    }
}
