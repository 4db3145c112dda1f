//! Events from the entries that are applied on this node.
//!
//! The events have three receivers: calls that wait until a claim ends; the store, which has to know the pins on its blocks;
//! and the storage nodes that follow the control group.

use std::sync::Arc;

use hearth_proto::BlockId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, watch};

use super::relay::AppliedEntries;
use crate::config::CLAIM_WAITERS_MAX;
use crate::state::{ApplyEffects, BlockMap, NamespaceCounts};

/// Blocks with a changed pin that may wait for the store. Beyond that number the store reads all pins again.
const PIN_CHANGES_MAX: usize = 65_536;

/// The events of one group.
#[derive(Debug, Default)]
pub(crate) struct ApplyEvents {
    pub(crate) claim_waiters: ClaimWaiters,
    /// Read only in the control group.
    pub(crate) pin_queue: PinQueue,
    /// Empty in a directory group.
    pub(crate) applied_entries: AppliedEntries,
    /// Signals every change of the state.
    pub(crate) changed: watch::Sender<()>,
}

impl ApplyEvents {
    /// Publishes an applied entry's effects: wakes the calls that wait for its ended claims, queues its changed pins for the
    /// store, and notifies state subscribers.
    pub(crate) fn publish(&self, effects: ApplyEffects) {
        if !effects.ended_claims.is_empty() {
            self.claim_waiters.wake(&effects.ended_claims);
        }
        self.pin_queue.push(effects.pin_changes);
        self.changed.send_replace(());
    }

    /// Notifies all receivers that the whole state was replaced.
    pub(crate) fn state_replaced(&self) {
        self.claim_waiters.wake_all();
        self.pin_queue.push_all();
        self.changed.send_replace(());
    }
}

/// Queue of blocks whose pin changed, for the store.
#[derive(Debug)]
pub(crate) struct PinQueue {
    changes: Mutex<PinChanges>,
    filled: Notify,
}

/// The blocks in the queue.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PinChanges {
    /// Every block with a pin.
    All,
    Blocks(Vec<BlockId>),
}

impl Default for PinQueue {
    /// A store that starts knows no pins, so it reads all of them first.
    fn default() -> Self {
        Self { changes: Mutex::new(PinChanges::All), filled: Notify::new() }
    }
}

impl PinQueue {
    /// Queues blocks whose pins have changed. If the queue would grow too long, the store reads all pins again instead.
    pub(crate) fn push(&self, blocks: Vec<BlockId>) {
        if blocks.is_empty() {
            return;
        }
        let mut changes = self.lock();
        match &mut *changes {
            PinChanges::All => {}
            PinChanges::Blocks(queued) if queued.len() + blocks.len() > PIN_CHANGES_MAX => {
                *changes = PinChanges::All;
            }
            PinChanges::Blocks(queued) => queued.extend(blocks),
        }
        drop(changes);
        self.filled.notify_one();
    }

    /// Makes the store read all pins again.
    pub(crate) fn push_all(&self) {
        *self.lock() = PinChanges::All;
        self.filled.notify_one();
    }

    /// Waits for changes and returns them. *Cancel safety*: changes that were not returned remain in the queue.
    pub(crate) async fn take(&self) -> PinChanges {
        loop {
            let changes = std::mem::replace(&mut *self.lock(), PinChanges::Blocks(Vec::new()));
            match changes {
                PinChanges::Blocks(blocks) if blocks.is_empty() => self.filled.notified().await,
                changes => return changes,
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, PinChanges> {
        self.changes.lock()
    }
}

/// Calls on this node that wait until the claim on a block ends. Applied entries wake them, so that none of them polls.
#[derive(Debug, Default)]
pub(crate) struct ClaimWaiters(Mutex<ClaimWaiterTable>);

#[derive(Debug, Default)]
struct ClaimWaiterTable {
    by_block: BlockMap<BlockWaiters>,
    counts: NamespaceCounts,
}

/// The calls that wait for one block.
#[derive(Debug, Default)]
struct BlockWaiters {
    notify: Arc<Notify>,
    count: usize,
}

/// A call that waits for the end of a claim. It counts against [`CLAIM_WAITERS_MAX`] until it is dropped.
#[derive(Debug)]
pub(crate) struct ClaimWaiter<'a> {
    waiters: &'a ClaimWaiters,
    id: BlockId,
    notify: Arc<Notify>,
}

impl ClaimWaiters {
    /// Registers a call that waits for the end of the claim on a block, until the returned waiter is dropped. Returns
    /// `None` if the block's namespace has used up its share of the waiting calls (INV-BOUND).
    pub(crate) fn register(&self, id: BlockId) -> Option<ClaimWaiter<'_>> {
        let mut table = self.lock();
        if !table.counts.may_add(id.namespace, 1, CLAIM_WAITERS_MAX) {
            return None;
        }

        table.counts.add(id.namespace, 1);
        let block_waiters = table.by_block.entry(id).or_default();
        block_waiters.count += 1;
        let notify = Arc::clone(&block_waiters.notify);
        drop(table);
        Some(ClaimWaiter { waiters: self, id, notify })
    }

    /// Wakes the calls that wait for the end of the claims on these blocks.
    pub(crate) fn wake(&self, blocks: &[BlockId]) {
        let table = self.lock();
        for id in blocks {
            if let Some(block_waiters) = table.by_block.get(id) {
                block_waiters.notify.notify_waiters();
            }
        }
    }

    /// Wakes every call. Used after the state was replaced, because it is unknown which claims ended.
    pub(crate) fn wake_all(&self) {
        let table = self.lock();
        for block_waiters in table.by_block.values() {
            block_waiters.notify.notify_waiters();
        }
    }

    fn lock(&self) -> MutexGuard<'_, ClaimWaiterTable> {
        self.0.lock()
    }
}

impl ClaimWaiter<'_> {
    /// Returns a future that resolves when the claim may have ended. It notices every event after this call, even
    /// before it is polled. The caller therefore creates the future first, then checks the state, and awaits the future
    /// last.
    pub(crate) fn woken(&self) -> Notified<'_> {
        self.notify.notified()
    }
}

impl Drop for ClaimWaiter<'_> {
    fn drop(&mut self) {
        let mut table = self.waiters.lock();
        table.counts.subtract(self.id.namespace, 1);
        let block_waiters =
            table.by_block.get_mut(&self.id).expect("a block stays while a call waits for it");
        block_waiters.count -= 1;
        if block_waiters.count == 0 {
            table.by_block.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use hearth_proto::{BlockKey, NamespaceId};

    use super::*;

    fn blocks(count: usize) -> Vec<BlockId> {
        let block =
            |number: usize| BlockId { namespace: NamespaceId::DEFAULT, key: BlockKey([number as u8; 32]) };
        (0..count).map(block).collect()
    }

    #[test]
    fn too_many_pin_changes_become_a_full_sync() {
        let queue = PinQueue::default();
        queue.push(blocks(1));
        assert_eq!(queue.take().now_or_never(), Some(PinChanges::All));
        assert_eq!(queue.take().now_or_never(), None);
        queue.push(blocks(2));
        queue.push(blocks(1));
        let taken = queue.take().now_or_never();
        assert_eq!(taken, Some(PinChanges::Blocks([blocks(2), blocks(1)].concat())));
        queue.push(blocks(PIN_CHANGES_MAX));
        queue.push(blocks(1));
        assert_eq!(queue.take().now_or_never(), Some(PinChanges::All));
        queue.push_all();
        assert_eq!(queue.take().now_or_never(), Some(PinChanges::All));
        assert_eq!(queue.take().now_or_never(), None);
    }

    fn block(number: u8) -> BlockId {
        BlockId { namespace: NamespaceId::DEFAULT, key: BlockKey([number; 32]) }
    }

    #[test]
    fn only_waiters_of_the_block_are_woken() {
        let waiters = ClaimWaiters::default();
        let [first, second, other] =
            [1, 1, 2].map(|number| waiters.register(block(number)).expect("the limit is not reached"));
        let woken = [&first, &second, &other].map(ClaimWaiter::woken);
        waiters.wake(&[block(1), block(3)]);
        assert_eq!(woken.map(|woken| woken.now_or_never().is_some()), [true, true, false]);
        assert!(first.woken().now_or_never().is_none(), "that event was received before");
        let woken = [&first, &other].map(ClaimWaiter::woken);
        waiters.wake_all();
        assert_eq!(woken.map(|woken| woken.now_or_never().is_some()), [true, true]);
    }

    #[test]
    fn waiters_are_bounded_and_cleaned_up() {
        let waiters = ClaimWaiters::default();
        let mut registered: Vec<_> =
            (0..CLAIM_WAITERS_MAX / 2).map(|number| waiters.register(block(number as u8))).collect();
        assert!(registered.iter().all(Option::is_some) && waiters.register(block(1)).is_none());
        registered.pop();
        assert!(waiters.register(block(1)).is_some());
        drop(registered);
        let left = waiters.lock();
        assert!(left.by_block.is_empty() && left.counts.is_empty(), "INV-LEAK");
    }
}
