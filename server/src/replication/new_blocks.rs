//! Queue of blocks that were just stored on this node and may need replicas. Replicas from other
//! nodes are excluded.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};

use hearth_proto::{BlockDelta, BlockId, Tier};
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashSet;
use tokio::sync::Notify;

use super::queue::COPY_QUEUE_MAX;

/// The queue, which connects the store and the block service with replication. While it is disabled, a batch
/// of changes costs one atomic load.
#[derive(Debug)]
pub(crate) struct NewBlocks {
    /// The tier whose blocks are replicated: NVMe if the node has it, otherwise memory.
    tier: Tier,
    is_enabled: AtomicBool,
    state: Mutex<NewBlocksState>,
    arrived: Notify,
}

#[derive(Debug, Default)]
struct NewBlocksState {
    queue: Vec<(BlockId, u32)>,
    /// Whether blocks were dropped because the queue was full.
    has_lost: bool,
    incoming: IncomingReplicas,
}

/// Replicas that other nodes are sending. They must not be copied further.
#[derive(Debug, Default)]
struct IncomingReplicas {
    known: FxHashSet<BlockId>,
    order: VecDeque<BlockId>,
}

impl NewBlocks {
    pub(crate) fn new(has_nvme: bool) -> Self {
        Self {
            tier: if has_nvme { Tier::Nvme } else { Tier::Host },
            is_enabled: AtomicBool::new(false),
            state: Mutex::default(),
            arrived: Notify::new(),
        }
    }

    /// Adds new blocks from changes of the store.
    pub(crate) fn observe(&self, deltas: &[BlockDelta]) {
        if deltas.is_empty() || !self.is_enabled() {
            return;
        }
        let mut state = self.lock();
        let before = state.queue.len();
        for delta in deltas.iter().filter(|delta| delta.added && delta.tier == self.tier) {
            if state.incoming.known.remove(&delta.id) {
                continue;
            }
            if state.queue.len() < COPY_QUEUE_MAX {
                state.queue.push((delta.id, delta.payload_len));
            } else {
                state.has_lost = true;
            }
        }
        let has_new = state.queue.len() > before || state.has_lost;
        drop(state);
        if has_new {
            self.arrived.notify_one();
        }
    }

    /// Records that changes of the store were lost.
    pub(crate) fn mark_incomplete(&self) {
        if self.is_enabled() {
            self.lock().has_lost = true;
            self.arrived.notify_one();
        }
    }

    /// Announces that the store is about to receive a replica.
    pub(crate) fn expect_replica(&self, id: BlockId) {
        if !self.is_enabled() {
            return;
        }
        let mut state = self.lock();
        if state.incoming.known.insert(id) {
            state.incoming.order.push_back(id);
        }
        if state.incoming.order.len() > COPY_QUEUE_MAX
            && let Some(oldest) = state.incoming.order.pop_front()
        {
            state.incoming.known.remove(&oldest);
        }
    }

    /// Cancels an announcement because the replica was not stored.
    pub(crate) fn cancel_replica(&self, id: &BlockId) {
        if self.is_enabled() {
            self.lock().incoming.known.remove(id);
        }
    }

    /// Enables or disables the queue.
    pub(super) fn set_enabled(&self, is_enabled: bool) {
        if self.is_enabled.swap(is_enabled, Ordering::Relaxed) && !is_enabled {
            *self.lock() = NewBlocksState::default();
        }
    }

    /// Waits for new blocks. Returns them, and whether others were lost.
    ///
    /// *Cancel safety*: no block is lost.
    pub(super) async fn next(&self) -> (Vec<(BlockId, u32)>, bool) {
        loop {
            {
                let mut state = self.lock();
                if !state.queue.is_empty() || state.has_lost {
                    return (std::mem::take(&mut state.queue), std::mem::take(&mut state.has_lost));
                }
            }
            self.arrived.notified().await;
        }
    }

    fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, NewBlocksState> {
        self.state.lock()
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::{BlockKey, NamespaceId};

    use super::*;

    fn delta(number: u32, tier: Tier, added: bool) -> BlockDelta {
        let mut key = [0; 32];
        key[..4].copy_from_slice(&number.to_be_bytes());
        let id = BlockId { namespace: NamespaceId::DEFAULT, key: BlockKey(key) };
        BlockDelta { id, tier, added, payload_len: number }
    }

    fn take_new(new_blocks: &NewBlocks) -> Option<(Vec<u32>, bool)> {
        let next = futures::FutureExt::now_or_never(new_blocks.next());
        next.map(|(blocks, has_lost)| (blocks.into_iter().map(|(_, len)| len).collect(), has_lost))
    }

    #[test]
    fn durable_blocks_are_new_unless_they_are_replicas() {
        let new_blocks = NewBlocks::new(true);
        new_blocks.observe(&[delta(1, Tier::Nvme, true)]);
        assert_eq!(take_new(&new_blocks), None, "the queue is disabled");
        new_blocks.set_enabled(true);
        new_blocks.expect_replica(delta(3, Tier::Nvme, true).id);
        new_blocks.observe(&[
            delta(2, Tier::Nvme, true),
            delta(3, Tier::Nvme, true),
            delta(4, Tier::Host, true),
            delta(5, Tier::Nvme, false),
        ]);
        assert_eq!(take_new(&new_blocks), Some((vec![2], false)));
        new_blocks.observe(&[delta(3, Tier::Nvme, true)]);
        assert_eq!(take_new(&new_blocks), Some((vec![3], false)), "an announcement covers one replica");
        new_blocks.expect_replica(delta(7, Tier::Nvme, true).id);
        new_blocks.cancel_replica(&delta(7, Tier::Nvme, true).id);
        new_blocks.observe(&[delta(7, Tier::Nvme, true)]);
        assert_eq!(
            take_new(&new_blocks),
            Some((vec![7], false)),
            "the client's put is new because the replica was not stored"
        );
        let memory_only = NewBlocks::new(false);
        memory_only.set_enabled(true);
        memory_only.observe(&[delta(6, Tier::Host, true)]);
        assert_eq!(take_new(&memory_only), Some((vec![6], false)));
    }

    #[test]
    fn overflow_is_reported_as_lost() {
        let new_blocks = NewBlocks::new(true);
        new_blocks.set_enabled(true);
        let many: Vec<_> = (0..COPY_QUEUE_MAX as u32 + 1).map(|n| delta(n, Tier::Nvme, true)).collect();
        new_blocks.observe(&many);
        let (blocks, has_lost) = take_new(&new_blocks).expect("the queue is full");
        assert!(blocks.len() == COPY_QUEUE_MAX && has_lost);
        assert_eq!(take_new(&new_blocks), None);
        new_blocks.mark_incomplete();
        assert_eq!(take_new(&new_blocks), Some((vec![], true)));
        (0..COPY_QUEUE_MAX as u32 * 2).for_each(|n| new_blocks.expect_replica(delta(n, Tier::Nvme, true).id));
        assert!(new_blocks.lock().incoming.known.len() <= COPY_QUEUE_MAX);
        new_blocks.set_enabled(false);
        assert!(new_blocks.lock().incoming.known.is_empty(), "a disabled queue uses no memory");
    }
}
