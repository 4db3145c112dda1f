//! Queue of store changes for the publisher.

use hearth_proto::BlockDelta;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Largest number of queued changes. If there are more, the publisher compares all names with the store.
const STORE_CHANGES_MAX: usize = 262_144;

/// The queue. Adding changes never waits, because the store must not be delayed.
#[derive(Debug, Default)]
pub(super) struct StoreChanges {
    pending: Mutex<PendingChanges>,
    arrived: Notify,
}

/// The changes since the last call of [`StoreChanges::next`].
#[derive(Debug, Default)]
pub(super) struct PendingChanges {
    pub(super) deltas: Vec<BlockDelta>,
    /// Whether earlier changes were lost.
    pub(super) has_lost: bool,
}

impl StoreChanges {
    pub(super) fn observe(&self, deltas: &[BlockDelta]) {
        if deltas.is_empty() {
            return;
        }
        let mut pending = self.pending.lock();
        if pending.deltas.len() + deltas.len() > STORE_CHANGES_MAX {
            *pending = PendingChanges { deltas: Vec::new(), has_lost: true };
        } else {
            pending.deltas.extend_from_slice(deltas);
        }
        drop(pending);
        self.arrived.notify_one();
    }

    pub(super) fn mark_incomplete(&self) {
        // The comparison with the store includes all earlier changes, so drop them.
        *self.pending.lock() = PendingChanges { deltas: Vec::new(), has_lost: true };
        self.arrived.notify_one();
    }

    /// Waits for changes and returns them.
    ///
    /// *Cancel safety*: no change is lost.
    pub(super) async fn next(&self) -> PendingChanges {
        loop {
            {
                let mut pending = self.pending.lock();
                if pending.has_lost || !pending.deltas.is_empty() {
                    return std::mem::take(&mut *pending);
                }
            }
            self.arrived.notified().await;
        }
    }
}
