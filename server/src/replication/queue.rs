//! Bounded queue of blocks to copy, with the most valuable first. It has no clock: callers pass the time.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use hearth_proto::{BlockId, NodeId};
use hearth_store::EvictionRank;
use rustc_hash::{FxHashMap, FxHashSet};
use smallvec::SmallVec;

/// Largest number of queued blocks. A later search finds the others.
pub(super) const COPY_QUEUE_MAX: usize = 65_536;
/// Delay before a new block is copied, so that the directory has time to record the replicas that other nodes already
/// store.
const COPY_DELAY_MS: u64 = 200;
/// Time for which a finished copy is remembered, until the directory has the replica.
const COPY_SETTLE_MS: u64 = 10_000;

const _: () = assert!(COPY_DELAY_MS < COPY_SETTLE_MS);

/// A block to copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CopyTask {
    pub(super) id: BlockId,
    pub(super) payload_len: u32,
    /// Whether the block was just stored on this node. Otherwise a search found it.
    pub(super) is_new: bool,
    /// Number of previous attempts.
    pub(super) attempts: u32,
}

/// Queue of blocks to copy. It contains each block once.
#[derive(Debug, Default)]
pub(super) struct CopyQueue {
    new: VecDeque<(Instant, CopyTask)>,
    missing: BTreeMap<(EvictionRank, BlockId), CopyTask>,
    /// The blocks that are queued or being copied.
    known: FxHashSet<BlockId>,
}

/// Replicas that were created recently and may be missing in the directory.
#[derive(Debug, Default)]
pub(super) struct RecentCopies {
    /// Replica nodes of each block with the time until which they are remembered, the oldest first.
    copies: FxHashMap<BlockId, SmallVec<[(Instant, NodeId); 2]>>,
    order: VecDeque<(Instant, BlockId)>,
}

impl CopyQueue {
    /// Adds a new block of this node. Returns false if the queue is full.
    pub(super) fn push_new(&mut self, task: CopyTask, now: Instant) -> bool {
        if self.new.len() >= COPY_QUEUE_MAX {
            return false;
        }
        if self.known.insert(task.id) {
            self.new.push_back((now + Duration::from_millis(COPY_DELAY_MS), task));
        }
        true
    }

    /// Adds a block that a search found. Returns false if the queue was full, so that this block or a less
    /// valuable one was dropped.
    pub(super) fn push_missing(&mut self, task: CopyTask, rank: EvictionRank) -> bool {
        if !self.known.insert(task.id) {
            return true;
        }
        self.missing.insert((rank, task.id), task);
        if self.missing.len() <= COPY_QUEUE_MAX {
            return true;
        }
        if let Some((_, least)) = self.missing.pop_first() {
            self.known.remove(&least.id);
        }
        false
    }

    /// Takes the next new block whose delay has passed.
    pub(super) fn pop_new(&mut self, now: Instant) -> Option<CopyTask> {
        let (ready, _) = self.new.front()?;
        if *ready > now {
            return None;
        }
        self.new.pop_front().map(|(_, task)| task)
    }

    /// Returns when the delay of the next new block ends.
    pub(super) fn new_ready_at(&self) -> Option<Instant> {
        self.new.front().map(|(ready, _)| *ready)
    }

    /// Returns the payload length of the most valuable block that a search found.
    pub(super) fn next_missing_len(&self) -> Option<u32> {
        self.missing.last_key_value().map(|(_, task)| task.payload_len)
    }

    /// Takes the most valuable block that a search found.
    pub(super) fn pop_missing(&mut self) -> Option<CopyTask> {
        self.missing.pop_last().map(|(_, task)| task)
    }

    /// Marks a block that was taken as finished, so that it can be added again.
    pub(super) fn finish(&mut self, id: &BlockId) {
        self.known.remove(id);
    }

    /// Returns the number of blocks that are queued or being copied.
    pub(super) fn unfinished_len(&self) -> usize {
        self.known.len()
    }

    pub(super) fn missing_len(&self) -> usize {
        self.missing.len()
    }

    /// Removes all queued blocks.
    pub(super) fn clear(&mut self) {
        let new = self.new.drain(..).map(|(_, task)| task.id);
        let missing = std::mem::take(&mut self.missing);
        for id in new.chain(missing.into_values().map(|task| task.id)) {
            self.known.remove(&id);
        }
    }
}

impl RecentCopies {
    /// Records that a node has a replica.
    pub(super) fn insert(&mut self, id: BlockId, node: NodeId, now: Instant) {
        let until = now + Duration::from_millis(COPY_SETTLE_MS);
        self.order.push_back((until, id));
        self.copies.entry(id).or_default().push((until, node));
        while self.order.len() > COPY_QUEUE_MAX || self.order.front().is_some_and(|(until, _)| *until <= now)
        {
            self.drop_oldest();
        }
    }

    /// Returns the nodes that recently received a replica.
    pub(super) fn nodes(&self, id: &BlockId, now: Instant) -> SmallVec<[NodeId; 2]> {
        let copies = self.copies.get(id).into_iter().flatten();
        copies.filter(|(until, _)| *until > now).map(|(_, node)| *node).collect()
    }

    fn drop_oldest(&mut self) {
        let Some((_, id)) = self.order.pop_front() else { return };
        let Some(copies) = self.copies.get_mut(&id) else { return };
        copies.remove(0);
        if copies.is_empty() {
            self.copies.remove(&id);
        }
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::{BlockKey, NamespaceId, Priority};

    use super::*;

    const COPY_DELAY: Duration = Duration::from_millis(COPY_DELAY_MS);
    const COPY_SETTLE_TIME: Duration = Duration::from_millis(COPY_SETTLE_MS);

    fn task(number: u32) -> CopyTask {
        let mut key = [0; 32];
        key[..4].copy_from_slice(&number.to_be_bytes());
        let id = BlockId { namespace: NamespaceId::DEFAULT, key: BlockKey(key) };
        CopyTask { id, payload_len: 1_000 + number, is_new: false, attempts: 0 }
    }

    fn rank(priority: u8, used_ms: u64) -> EvictionRank {
        EvictionRank { priority: Priority::new(priority).expect("within range"), used_ms }
    }

    #[test]
    fn highest_priority_is_copied_first_then_latest_use() {
        let mut queue = CopyQueue::default();
        for (number, rank) in [(1, rank(35, 9)), (2, rank(80, 1)), (3, rank(35, 10)), (4, rank(0, 99))] {
            assert!(queue.push_missing(task(number), rank));
        }
        assert_eq!(queue.next_missing_len(), Some(1_002));
        let order: Vec<u32> =
            std::iter::from_fn(|| queue.pop_missing()).map(|task| task.payload_len - 1_000).collect();
        assert_eq!(order, [2, 3, 1, 4]);
    }

    #[test]
    fn block_is_queued_once_until_its_copy_finishes() {
        let (mut queue, now) = (CopyQueue::default(), Instant::now());
        assert!(queue.push_new(task(1), now) && queue.push_new(task(1), now));
        assert!(queue.push_missing(task(1), rank(1, 1)));
        assert_eq!((queue.missing_len(), queue.pop_new(now)), (0, None), "the block waits for its delay");
        assert_eq!(queue.new_ready_at(), Some(now + COPY_DELAY));
        assert_eq!(queue.pop_new(now + COPY_DELAY), Some(task(1)));
        queue.push_new(task(1), now);
        assert_eq!(queue.pop_new(now + COPY_DELAY), None, "the block is being copied");
        queue.finish(&task(1).id);
        assert!(queue.push_missing(task(1), rank(1, 1)));
        queue.clear();
        assert!(queue.pop_missing().is_none());
        queue.push_missing(task(1), rank(1, 1));
        assert_eq!(queue.missing_len(), 1, "removed blocks can be added again");
    }

    #[test]
    fn full_queue_drops_the_lowest_rank() {
        let (mut queue, now) = (CopyQueue::default(), Instant::now());
        let count = COPY_QUEUE_MAX as u32;
        assert!((0..count).all(|number| queue.push_missing(task(number), rank(50, u64::from(number)))));
        assert!(!queue.push_missing(task(count), rank(50, u64::from(count))), "block 0 is dropped");
        assert!(!queue.push_missing(task(0), rank(10, 0)), "a block of lower rank is not added");
        assert_eq!(queue.missing_len(), COPY_QUEUE_MAX);
        assert_eq!(queue.pop_missing(), Some(task(count)));
        assert!((0..count).all(|number| queue.push_new(task(count + 1 + number), now)));
        assert!(!queue.push_new(task(3 * count), now));
    }

    #[test]
    fn recent_copies_expire_and_are_bounded() {
        let (mut recent, now) = (RecentCopies::default(), Instant::now());
        recent.insert(task(1).id, NodeId(2), now);
        recent.insert(task(1).id, NodeId(3), now + COPY_SETTLE_TIME / 2);
        assert_eq!(recent.nodes(&task(1).id, now)[..], [NodeId(2), NodeId(3)]);
        assert_eq!(recent.nodes(&task(1).id, now + COPY_SETTLE_TIME)[..], [NodeId(3)]);
        recent.insert(task(2).id, NodeId(2), now + COPY_SETTLE_TIME * 2);
        assert_eq!((recent.copies.len(), recent.order.len()), (1, 1), "expired entries are removed");
        (0..COPY_QUEUE_MAX as u32 + 9)
            .for_each(|n| recent.insert(task(n).id, NodeId(2), now + COPY_SETTLE_TIME * 2));
        assert!(recent.order.len() <= COPY_QUEUE_MAX && recent.copies.len() <= COPY_QUEUE_MAX);
    }
}
