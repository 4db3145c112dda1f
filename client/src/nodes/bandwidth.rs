//! Measurements of block transfers to this client. Engines report them to the router, which estimates load times
//! from them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use hearth_fabric::TransportKind;
use hearth_proto::Tier;
use hearth_proto::limits::ROUTER_MEASURES_MAX;
use hearth_proto::router;
use parking_lot::Mutex;

/// Finished transfers since the last report. When the log is full, the oldest are dropped.
#[derive(Default)]
pub(crate) struct TransferLog {
    finished: Mutex<VecDeque<router::TransferMeasure>>,
    /// Bytes that were requested and have neither arrived nor failed.
    in_flight_bytes: AtomicU64,
}

/// A running transfer of blocks from one node. Dropping it adds its measurements to the log.
pub(crate) struct Transfer<'a> {
    log: &'a TransferLog,
    transport: TransportKind,
    is_from_local_node: bool,
    started: Instant,
    /// Bytes of the other transfers that were in flight when this one started.
    ahead_bytes: u64,
    requested_bytes: u64,
    tiers: BTreeMap<Tier, TierProgress>,
}

/// What a transfer has received from one tier.
struct TierProgress {
    bytes: u64,
    last_block_at: Instant,
}

impl TransferLog {
    /// Starts measuring a transfer of up to `requested_bytes`.
    pub(crate) fn begin(
        &self,
        requested_bytes: u64,
        transport: TransportKind,
        is_from_local_node: bool,
    ) -> Transfer<'_> {
        let ahead_bytes = self.in_flight_bytes.fetch_add(requested_bytes, Ordering::Relaxed);
        Transfer {
            log: self,
            transport,
            is_from_local_node,
            started: Instant::now(),
            ahead_bytes,
            requested_bytes,
            tiers: BTreeMap::new(),
        }
    }

    /// Removes and returns the measurements of the finished transfers, for the next report to the router.
    pub(crate) fn take(&self) -> Vec<router::TransferMeasure> {
        self.finished.lock().drain(..).collect()
    }
}

impl Transfer<'_> {
    /// Records that a block of `len` bytes has arrived now, which the node has read from `tier`.
    pub(crate) fn record_block(&mut self, tier: Tier, len: usize) {
        let progress =
            self.tiers.entry(tier).or_insert(TierProgress { bytes: 0, last_block_at: self.started });
        progress.bytes += len as u64;
        progress.last_block_at = Instant::now();
    }
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        self.log.in_flight_bytes.fetch_sub(self.requested_bytes, Ordering::Relaxed);

        let transport = match self.transport {
            TransportKind::Shm => router::Transport::Shm,
            TransportKind::Rdma => router::Transport::Rdma,
            TransportKind::Tcp => router::Transport::Tcp,
        };
        // Each tier gets a separate measurement, which ends with the last block from that tier.
        let mut finished = self.log.finished.lock();
        for (&tier, progress) in &self.tiers {
            if finished.len() == ROUTER_MEASURES_MAX {
                finished.pop_front();
            }
            finished.push_back(router::TransferMeasure {
                // Both enums number the tiers in the same way.
                tier: tier as i32,
                is_local: self.is_from_local_node,
                transport: transport.into(),
                bytes: progress.bytes,
                ahead_bytes: self.ahead_bytes,
                seconds: progress.last_block_at.duration_since(self.started).as_secs_f64(),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_are_reported_once_by_tier_and_bounded() {
        let log = TransferLog::default();
        let mut first = log.begin(1_000, TransportKind::Shm, true);
        let mut second = log.begin(50, TransportKind::Rdma, false);
        first.record_block(Tier::Host, 400);
        first.record_block(Tier::Host, 300);
        first.record_block(Tier::Nvme, 300);
        second.record_block(Tier::Nvme, 50);
        drop((first, second));
        let without_blocks = log.begin(10, TransportKind::Tcp, false);
        drop(without_blocks);
        let summary =
            |t: &router::TransferMeasure| (t.tier(), t.is_local, t.transport(), t.bytes, t.ahead_bytes);
        let reported = log.take();
        assert_eq!(
            reported.iter().map(summary).collect::<Vec<_>>(),
            [
                (router::Tier::Host, true, router::Transport::Shm, 700, 0),
                (router::Tier::Nvme, true, router::Transport::Shm, 300, 0),
                (router::Tier::Nvme, false, router::Transport::Rdma, 50, 1_000)
            ]
        );
        assert!(reported.iter().all(|t| t.seconds >= 0.0) && log.take().is_empty());
        for _ in 0..ROUTER_MEASURES_MAX + 10 {
            log.begin(1, TransportKind::Tcp, false).record_block(Tier::Host, 1);
        }
        assert_eq!(log.take().len(), ROUTER_MEASURES_MAX);
    }
}
