//! The delta queue: the replicas that the store gained or lost, for its caller to report.
//!
//! A block's deltas are queued under its index shard lock, so they are in the same order as the changes.

use std::collections::VecDeque;

use hearth_proto::BlockDelta;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum number of queued deltas. After an overflow the caller reports the whole inventory.
const DELTA_QUEUE_MAX: usize = 262_144;

/// The queue state after deltas were taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeltaStatus {
    /// The queue is empty.
    Complete,
    /// More deltas are left.
    More,
    /// The queue overflowed and was cleared. The caller reports the inventory, then the deltas that follow.
    Overflowed,
}

/// A bounded queue of deltas, which is cleared when it overflows.
pub(crate) struct DeltaQueue {
    state: Mutex<DeltaQueueState>,
    ready: Notify,
    max: usize,
}

#[derive(Default)]
struct DeltaQueueState {
    queue: VecDeque<BlockDelta>,
    overflowed: bool,
}

impl DeltaQueue {
    pub(crate) fn new() -> Self {
        Self::with_max(DELTA_QUEUE_MAX)
    }

    fn with_max(max: usize) -> Self {
        Self { state: Mutex::new(DeltaQueueState::default()), ready: Notify::new(), max }
    }

    /// Queues a delta and wakes the task that waits for deltas. If the queue is full, all deltas are dropped, and the
    /// next [`Self::take`] reports the overflow.
    pub(crate) fn push(&self, delta: BlockDelta) {
        let mut state = self.state.lock();
        if state.overflowed {
            // The inventory that the caller reads after the overflow includes this change.
            return;
        }
        if state.queue.len() == self.max {
            state.queue = VecDeque::new();
            state.overflowed = true;
        } else {
            state.queue.push_back(delta);
        }

        // The caller waits only while there is nothing to take.
        if state.overflowed || state.queue.len() == 1 {
            self.ready.notify_one();
        }
    }

    /// Moves up to `max` deltas to `out`, oldest first. An overflow is reported once, without deltas.
    pub(crate) fn take(&self, max: usize, out: &mut Vec<BlockDelta>) -> DeltaStatus {
        let mut state = self.state.lock();
        if state.overflowed {
            state.overflowed = false;
            return DeltaStatus::Overflowed;
        }
        let count = max.min(state.queue.len());
        out.extend(state.queue.drain(..count));
        if state.queue.is_empty() { DeltaStatus::Complete } else { DeltaStatus::More }
    }

    /// Waits until there are deltas to take. Cancel safe. One task at a time may wait.
    pub(crate) async fn ready(&self) {
        while !self.is_ready() {
            self.ready.notified().await;
        }
    }

    /// True if there are deltas to take, or an overflow to report.
    fn is_ready(&self) -> bool {
        let state = self.state.lock();
        state.overflowed || !state.queue.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::{BlockId, BlockKey, NamespaceId, Tier};

    use super::*;

    fn delta(n: u8) -> BlockDelta {
        let id = BlockId { namespace: NamespaceId(0), key: BlockKey([n; 32]) };
        BlockDelta { id, tier: Tier::Host, added: true, payload_len: 1 }
    }

    #[test]
    fn deltas_are_taken_in_order() {
        let queue = DeltaQueue::with_max(10);
        for n in 0..5 {
            queue.push(delta(n));
        }
        let mut out = Vec::new();
        assert_eq!(queue.take(3, &mut out), DeltaStatus::More);
        assert_eq!(queue.take(3, &mut out), DeltaStatus::Complete);
        assert_eq!(out, (0..5).map(delta).collect::<Vec<_>>());
    }

    #[test]
    fn overflow_is_reported_once() {
        let queue = DeltaQueue::with_max(2);
        for n in 0..5 {
            queue.push(delta(n));
        }
        let mut out = Vec::new();
        assert_eq!(queue.take(9, &mut out), DeltaStatus::Overflowed);
        assert!(out.is_empty());
        queue.push(delta(7));
        assert_eq!(queue.take(9, &mut out), DeltaStatus::Complete);
        assert_eq!(out, [delta(7)]);
    }

    #[tokio::test]
    async fn a_waiter_is_woken_by_the_first_delta() {
        let queue = DeltaQueue::with_max(2);
        tokio::join!(queue.ready(), async { queue.push(delta(1)) });
        queue.ready().await;
    }
}
