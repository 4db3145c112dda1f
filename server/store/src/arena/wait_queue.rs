//! FIFO wait queues for free arena slots, one per record size.
//!
//! Only the first waiter in a queue retries when a slot may be free. Only one call per size is therefore woken, however many
//! are waiting, and a size with no free slot does not block other sizes. A queue exists while it has waiters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

/// The wait queues of all record sizes.
#[derive(Default)]
pub(super) struct WaitQueues {
    /// The queues by the number of sectors that their calls need.
    queues: Mutex<BTreeMap<u32, Arc<WaitQueue>>>,
    /// Number of queues. Freeing a slot takes no lock while there is none.
    queue_count: AtomicUsize,
}

/// The calls that wait for a slot of one size.
pub(super) struct WaitQueue {
    /// Number of waiters, the first one included.
    waiter_count: AtomicUsize,
    /// Held by the first waiter.
    pub(super) head_permit: Semaphore,
    /// Notifies the first waiter that a slot may be free.
    pub(super) space_freed: Notify,
}

impl WaitQueues {
    /// True if a call waits for a slot of `sectors` sectors.
    pub(super) fn has_waiters(&self, sectors: u32) -> bool {
        self.queue_count.load(Ordering::SeqCst) > 0 && self.queues.lock().contains_key(&sectors)
    }

    /// Notifies the first waiter of each queue.
    pub(super) fn notify_waiters(&self) {
        if self.queue_count.load(Ordering::SeqCst) > 0 {
            for queue in self.queues.lock().values() {
                queue.space_freed.notify_one();
            }
        }
    }

    /// Registers the caller as a waiter for a slot of `sectors`, and returns the queue for that size, creating it if
    /// necessary. The caller must call [`WaitQueues::leave`] when it stops waiting.
    pub(super) fn join(&self, sectors: u32) -> Arc<WaitQueue> {
        let mut queues = self.queues.lock();
        let queue = queues.entry(sectors).or_insert_with(|| Arc::new(WaitQueue::new()));
        let queue = Arc::clone(queue);
        queue.waiter_count.fetch_add(1, Ordering::SeqCst);
        self.queue_count.store(queues.len(), Ordering::SeqCst);
        queue
    }

    /// Removes a waiter from the queue for `sectors`. Returns true if no waiter is left, in which case the queue is
    /// deleted.
    pub(super) fn leave(&self, sectors: u32, queue: &WaitQueue) -> bool {
        let mut queues = self.queues.lock();
        let was_last = queue.waiter_count.fetch_sub(1, Ordering::SeqCst) == 1;
        if was_last {
            queues.remove(&sectors);
            self.queue_count.store(queues.len(), Ordering::SeqCst);
        }
        was_last
    }
}

impl WaitQueue {
    fn new() -> Self {
        Self { waiter_count: AtomicUsize::new(0), head_permit: Semaphore::new(1), space_freed: Notify::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_exists_while_it_has_waiters() {
        let queues = WaitQueues::default();
        let (first, second) = (queues.join(3), queues.join(3));
        assert!(Arc::ptr_eq(&first, &second));
        assert!(queues.has_waiters(3) && !queues.has_waiters(4));
        assert!(!queues.leave(3, &first));
        assert!(queues.has_waiters(3));
        assert!(queues.leave(3, &second));
        assert!(!queues.has_waiters(3));
    }
}
