//! Queue of changes that wait to be reported to one directory group.

use std::time::{Duration, Instant};

use hearth_proto::BlockDelta;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::state::InventoryDigests;

/// One group's report queue.
///
/// A full queue delays changes for all groups while its group accepts reports. If the group accepts none for some time, it is
/// skipped, and its inventory is compared later.
pub(super) struct ReportQueue {
    state: Mutex<QueueState>,
    /// Notified when there is something to report.
    filled: Notify,
    /// Notified when the changes were taken or dropped.
    emptied: Notify,
    /// Number of changes at which the queue is full.
    deltas_max: usize,
    /// How long a full queue may delay the other groups while its own group accepts nothing.
    stall_timeout: Duration,
}

struct QueueState {
    /// Changes since the inventory scan started.
    deltas: Vec<BlockDelta>,
    inventory: InventoryState,
    /// When the group last made progress: it accepted a report, took changes, or received the inventory.
    progress_at: Instant,
}

/// Whether the group needs the whole inventory.
#[derive(Default)]
enum InventoryState {
    /// The group needs only the changes.
    #[default]
    Synced,
    /// The group has missed changes.
    Missing,
    /// The inventory is being read. Changes from here on are reported after it.
    InProgress,
    /// The inventory was read, and is reported next.
    Ready(InventoryDigests),
}

/// What is reported to the group next.
pub(super) enum NextReport {
    Inventory(InventoryDigests),
    Changes(Vec<BlockDelta>),
}

impl ReportQueue {
    /// Creates an empty queue whose group needs the whole inventory before any changes.
    pub(super) fn new(deltas_max: usize, stall_timeout: Duration) -> Self {
        let state = QueueState {
            deltas: Vec::new(),
            inventory: InventoryState::Missing,
            progress_at: Instant::now(),
        };
        Self {
            state: Mutex::new(state),
            filled: Notify::new(),
            emptied: Notify::new(),
            deltas_max,
            stall_timeout,
        }
    }

    /// Waits until the queue is not full. Returns false if its group has accepted nothing for too long, so that the
    /// inventory has to be compared.
    pub(super) async fn wait_for_capacity(&self) -> bool {
        loop {
            let check_again_at = {
                let state = self.state.lock();
                if state.deltas.len() < self.deltas_max {
                    return true;
                }

                // A group that waits for the inventory is not stalled, because reading the inventory always ends,
                // however long it takes.
                let stalls_at = state.progress_at + self.stall_timeout;
                let awaits_inventory = matches!(state.inventory, InventoryState::InProgress);
                if stalls_at <= Instant::now() && !awaits_inventory {
                    return false;
                }

                // For such a group `stalls_at` may have passed, and the loop must not spin.
                let pause_min = self.stall_timeout / 10;
                stalls_at.max(Instant::now() + pause_min)
            };
            // The result is ignored, because the loop checks the state again after both a notification and a timeout.
            let _ = tokio::time::timeout_at(check_again_at.into(), self.emptied.notified()).await;
        }
    }

    /// Adds changes to the queue, and wakes its reporter. The changes are dropped if the group needs the inventory and the
    /// scan has not started, because that inventory will contain them. The caller enforces the queue's limit with
    /// [`Self::wait_for_capacity`].
    pub(super) fn push(&self, deltas: impl Iterator<Item = BlockDelta>) {
        let mut state = self.state.lock();
        if matches!(state.inventory, InventoryState::Missing) {
            return;
        }
        state.deltas.extend(deltas);
        let is_filled = !state.deltas.is_empty();
        drop(state);
        if is_filled {
            self.filled.notify_one();
        }
    }

    /// Records that the group has accepted a report, so that [`Self::wait_for_capacity`] does not consider it stalled.
    pub(super) fn record_progress(&self) {
        self.state.lock().progress_at = Instant::now();
    }

    /// Drops the queued changes, and records that the group needs the whole inventory instead.
    pub(super) fn require_inventory(&self) {
        let mut state = self.state.lock();
        state.deltas = Vec::new();
        state.inventory = InventoryState::Missing;
        drop(state);
        self.emptied.notify_one();
    }

    /// Returns whether the group needs the inventory. If so, the caller reads the inventory after this call, and the
    /// queue collects changes from now on.
    pub(super) fn start_inventory(&self) -> bool {
        let mut state = self.state.lock();
        let is_missing = matches!(state.inventory, InventoryState::Missing);
        if is_missing {
            state.inventory = InventoryState::InProgress;
        }
        is_missing
    }

    /// Makes the inventory that was read after [`Self::start_inventory`] the next report. If the group has missed changes
    /// again since that call, the inventory is too old and is discarded.
    pub(super) fn set_inventory(&self, inventory: InventoryDigests) {
        let mut state = self.state.lock();
        if matches!(state.inventory, InventoryState::InProgress) {
            state.inventory = InventoryState::Ready(inventory);
            state.progress_at = Instant::now();
            drop(state);
            self.filled.notify_one();
        }
    }

    /// Waits until there is something to report, and removes it from the queue: the inventory if it is ready, or all
    /// queued changes if the group needs no inventory.
    pub(super) async fn next(&self) -> NextReport {
        loop {
            {
                let mut state = self.state.lock();
                // Taking a ready inventory leaves the queue synced. Every other state is put back.
                match std::mem::take(&mut state.inventory) {
                    InventoryState::Ready(inventory) => return NextReport::Inventory(inventory),
                    InventoryState::Synced if !state.deltas.is_empty() => {
                        return NextReport::Changes(self.take_changes(state));
                    }
                    other => state.inventory = other,
                }
            }
            self.filled.notified().await;
        }
    }

    /// Waits until the queue has changes, and removes all of them. Keeps waiting while the group needs the inventory,
    /// which has to be reported before the changes.
    pub(super) async fn next_changes(&self) -> Vec<BlockDelta> {
        loop {
            {
                let state = self.state.lock();
                if matches!(state.inventory, InventoryState::Synced) && !state.deltas.is_empty() {
                    return self.take_changes(state);
                }
            }
            self.filled.notified().await;
        }
    }

    /// Removes and returns all queued changes, which counts as progress of the group. Releases the lock `state`, and
    /// wakes the task that waits for capacity.
    fn take_changes(&self, mut state: MutexGuard<'_, QueueState>) -> Vec<BlockDelta> {
        let deltas = std::mem::take(&mut state.deltas);
        state.progress_at = Instant::now();
        drop(state);
        self.emptied.notify_one();
        deltas
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use hearth_proto::{BlockId, BlockKey, NamespaceId, Tier};

    use super::*;

    fn delta(number: u8) -> BlockDelta {
        let id = BlockId { namespace: NamespaceId::DEFAULT, key: BlockKey([number; 32]) };
        BlockDelta { id, tier: Tier::Host, added: true, payload_len: 1 }
    }

    /// A queue whose inventory was reported.
    async fn synced_queue(stall_timeout: Duration) -> ReportQueue {
        let queue = ReportQueue::new(2, stall_timeout);
        assert!(queue.start_inventory() && !queue.start_inventory());
        queue.set_inventory(InventoryDigests::new(1));
        assert!(matches!(queue.next().await, NextReport::Inventory(_)));
        queue
    }

    #[tokio::test]
    async fn a_full_queue_holds_the_source_back() {
        let queue = synced_queue(Duration::from_secs(60)).await;
        queue.push([delta(1)].into_iter());
        assert!(queue.wait_for_capacity().await);
        queue.push([delta(2), delta(3)].into_iter());
        assert_eq!(queue.wait_for_capacity().now_or_never(), None);
        let (has_capacity, taken) = tokio::join!(queue.wait_for_capacity(), queue.next_changes());
        assert!(has_capacity);
        assert_eq!(taken, [delta(1), delta(2), delta(3)]);
    }

    #[tokio::test]
    async fn a_stalled_group_stops_holding_the_source_back() {
        let (start, stall_timeout) = (Instant::now(), Duration::from_millis(50));
        let queue = synced_queue(stall_timeout).await;
        queue.push([delta(1), delta(2)].into_iter());
        assert!(!queue.wait_for_capacity().await);
        assert!(start.elapsed() >= stall_timeout);
        queue.require_inventory();
        assert!(queue.wait_for_capacity().await);
        queue.push([delta(3)].into_iter());
        assert!(queue.start_inventory());
        // Changes that arrive while the inventory is read are reported after it.
        queue.push([delta(4)].into_iter());
        queue.set_inventory(InventoryDigests::new(1));
        assert!(matches!(queue.next().await, NextReport::Inventory(_)));
        assert_eq!(queue.next_changes().await, [delta(4)]);
    }
}
