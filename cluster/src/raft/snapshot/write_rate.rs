//! Snapshot write rate, adapted to log growth.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::RateLimiter;

/// How fast a snapshot is written while no entries are applied.
const SNAPSHOT_WRITE_BYTES_PER_SECOND: u64 = 64 << 20;
/// The slowest rate of writing a snapshot. While many entries are applied, it is written twice as fast as the log
/// grows.
const SNAPSHOT_WRITE_BYTES_PER_SECOND_MIN: u64 = 16 << 20;
/// Each byte per second of log growth lowers the snapshot rate by this many bytes per second. The rate thus reaches its
/// minimum exactly where twice the log rate takes over.
const SLOWDOWN_FACTOR: u64 = 6;
/// Shortest period over which the writer of a snapshot measures how fast the log grows.
const MEASUREMENT_PERIOD_MIN: Duration = Duration::from_millis(100);

/// Limits the rate at which a snapshot is written: the faster the log grows, the lower, because both need the same processor
/// and disk. The rate is always high enough to finish the snapshot long before the next one is due.
#[derive(Debug)]
pub(in crate::raft) struct SnapshotRate {
    limiter: RateLimiter,
    /// Log bytes that were applied since the last snapshot started.
    applied_bytes: Arc<AtomicU64>,
    /// When the current measurement period started.
    measured_at: Instant,
    /// The value of `applied_bytes` at that time.
    measured_bytes: u64,
}

impl SnapshotRate {
    pub(in crate::raft) fn new(applied_bytes: Arc<AtomicU64>, now: Instant) -> Self {
        let measured_bytes = applied_bytes.load(Ordering::Relaxed);
        let limiter = RateLimiter::new(SNAPSHOT_WRITE_BYTES_PER_SECOND_MIN, Duration::ZERO, now);
        Self { limiter, applied_bytes, measured_at: now, measured_bytes }
    }

    /// Counts bytes that were written to the snapshot, and returns how long to wait before the next write. At most once
    /// in each `MEASUREMENT_PERIOD_MIN`, it first adapts the rate to how fast the log has grown.
    pub(super) fn consume(&mut self, bytes: usize, now: Instant) -> Duration {
        let period = now.saturating_duration_since(self.measured_at);
        if period >= MEASUREMENT_PERIOD_MIN {
            let applied_bytes = self.applied_bytes.load(Ordering::Relaxed);
            // The counter returns to zero when another snapshot starts.
            let growth_bytes = applied_bytes.saturating_sub(self.measured_bytes);
            let log_bytes_per_second = u128::from(growth_bytes) * 1_000_000 / period.as_micros();
            let log_bytes_per_second = u64::try_from(log_bytes_per_second).unwrap_or(u64::MAX);
            self.limiter.set_rate(snapshot_rate(log_bytes_per_second), now);
            self.measured_at = now;
            self.measured_bytes = applied_bytes;
        }
        self.limiter.consume(bytes as u64, now)
    }
}

/// Returns the rate at which a snapshot is written while the log grows at `log_rate`, both in bytes per second. A growing
/// log first slows the snapshot down, because both share the disk. A log that grows very fast speeds the snapshot up
/// again.
fn snapshot_rate(log_rate: u64) -> u64 {
    let slowdown = log_rate.saturating_mul(SLOWDOWN_FACTOR);
    let slowed_rate = SNAPSHOT_WRITE_BYTES_PER_SECOND.saturating_sub(slowdown);
    // The next snapshot is due when the log has grown by the size of this snapshot. Writing at twice the log rate finishes
    // this snapshot before that.
    let required_rate = log_rate.saturating_mul(2);
    slowed_rate.max(required_rate).max(SNAPSHOT_WRITE_BYTES_PER_SECOND_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_snapshot_rate_depends_on_the_log_rate() {
        const MIB: u64 = 1 << 20;
        let rates = [0, 1, 4, 8, 12, 40, 200].map(|log| (log, snapshot_rate(log * MIB) / MIB));
        assert_eq!(rates, [(0, 64), (1, 58), (4, 40), (8, 16), (12, 24), (40, 80), (200, 400)]);
        assert_eq!(snapshot_rate(u64::MAX), u64::MAX);
    }

    #[test]
    fn the_rate_follows_the_log() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let applied = Arc::new(AtomicU64::new(7));
        let mut rate = SnapshotRate::new(applied.clone(), start);
        assert_eq!(rate.consume(16 << 20, start), Duration::from_secs(1), "the lowest rate at first");
        assert_eq!(rate.consume(64 << 20, at(1_000)), Duration::from_secs(1), "nothing is applied");
        applied.store(7 + (16 << 20), Ordering::Relaxed);
        assert_eq!(rate.consume(32 << 20, at(2_000)), Duration::from_secs(1), "twice the rate of the log");
        applied.store(0, Ordering::Relaxed);
        assert_eq!(rate.consume(64 << 20, at(3_000)), Duration::from_secs(1), "counted again from zero");
    }
}
