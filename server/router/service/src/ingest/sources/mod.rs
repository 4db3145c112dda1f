//! The two sources of an engine's KV events, and the sink to which both pass them.
//!
//! Hearth's adapter forwards events on its authenticated connection. Any other engine publishes them over ZMQ. One task
//! follows each source.

mod forwarded;
mod status;
mod zmq_subscriber;

use std::sync::Arc;

use hearth_router::catalog::StateLoss;
use hearth_router::events::ClearReason;
use hearth_router::workers::Fleet;
use metrics::counter;
use parking_lot::Mutex;

pub(super) use self::forwarded::EventInboxes;
pub(super) use self::status::{SourceStatus, StatusView};
pub(super) use self::zmq_subscriber::ZmqSubscriber;
use super::EngineFeed;
use crate::Clock;

/// Applies what one source reports to the catalog, the fleet and the source's status.
pub(super) struct EventSink {
    pub(super) feed: EngineFeed,
    pub(super) clock: Clock,
    pub(super) status: Arc<SourceStatus>,
    /// The fleet, which must know whether the engine is reachable.
    pub(super) fleet: Arc<Mutex<Fleet>>,
}

impl EventSink {
    /// Applies batch number `seq`. If it cannot be decoded, the engine's blocks are discarded.
    async fn apply(&mut self, seq: u64, payload: &[u8]) {
        if let Err(error) = self.feed.apply(payload, self.clock.now_ms()).await {
            tracing::warn!(
                worker = %self.feed.worker, seq, %error,
                "cannot decode a batch of KV events; discarding the blocks of this worker"
            );
            counter!("hearth_router_invalid_batches_total").increment(1);
            self.clear(ClearReason::Forgotten);
        }
    }

    /// Discards all blocks of the engine, and logs and counts the reason.
    fn clear(&mut self, reason: ClearReason) {
        tracing::info!(worker = %self.feed.worker, reason = reason.as_str(), "discarding the blocks of a worker");
        counter!("hearth_router_workers_cleared_total", "reason" => reason.as_str()).increment(1);
        self.feed.clear(state_loss(reason), self.clock.now_ms());
    }

    /// Records that the source is connected, and that all its workers have events.
    fn record_connected(&self) {
        self.status.set_connected();
        let workers: Vec<_> = self.feed.workers().collect();
        let mut fleet = self.fleet.lock();
        for (worker, _) in workers {
            fleet.set_events_lost(worker, false);
        }
    }

    /// Records in the fleet that the workers of this source have no events, except those that other sources report too.
    fn record_events_lost(&self) {
        let workers: Vec<_> = self.feed.workers().collect();
        let mut fleet = self.fleet.lock();
        for (worker, publisher_count) in workers {
            if publisher_count == 1 {
                fleet.set_events_lost(worker, true);
            }
        }
    }

    /// Removes the source's workers and their blocks from the catalog. Workers that no other source reports are also
    /// removed from the fleet.
    fn close(self) {
        let removed = self.feed.unregister();
        let mut fleet = self.fleet.lock();
        for worker in removed {
            fleet.remove_worker(worker.id);
        }
    }
}

/// Converts the stream's reason for discarding blocks to the one that the catalog records.
fn state_loss(reason: ClearReason) -> StateLoss {
    match reason {
        ClearReason::Restarted => StateLoss::Restarted,
        ClearReason::Forgotten | ClearReason::ReplayLost | ClearReason::NoReplay => StateLoss::EventsLost,
    }
}
