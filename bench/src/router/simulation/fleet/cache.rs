//! A block cache with LRU eviction, reference counts and retained blocks.
//!
//! Blocks without users are in one of two queues, the second of which is for retained blocks. Each queue is ordered by last
//! use; among blocks used at the same time, the deepest comes first. Retained blocks are only evicted if there are no others,
//! or after their retention has expired.

use crate::router::simulation::arrivals::BlockNumber;

/// A slot index that refers to no slot.
const NONE: u32 = u32::MAX;

/// Retention of a block without users.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum BlockRetention {
    /// No retention.
    #[default]
    Default,
    /// Evicted after all other blocks until this time, in nanoseconds.
    Until(u64),
}

#[derive(Clone, Copy, Debug)]
struct CacheSlot {
    block: BlockNumber,
    users: u32,
    /// Whether the contents are complete.
    is_ready: bool,
    retention: BlockRetention,
    /// The neighbours in the queue, or [`NONE`].
    previous: u32,
    next: u32,
}

/// A doubly linked list of slots without users. The first one is evicted first.
#[derive(Clone, Copy, Debug)]
struct SlotQueue {
    first: u32,
    last: u32,
}

/// The cache of one memory.
///
/// *Invariants*: cached blocks and reservations never exceed the capacity. A block in use is never evicted.
///
/// A *user* is a request that has acquired a block and has not released it yet. A *reservation* is capacity that a
/// request holds for blocks without numbers.
#[derive(Clone, Debug)]
pub(super) struct BlockCache {
    capacity: usize,
    /// Capacity that is reserved for blocks without numbers.
    reserved: usize,
    /// Number of blocks that have a user.
    in_use: usize,
    /// The slot of each block, indexed by block number.
    slot_indexes: Vec<u32>,
    slots: Vec<CacheSlot>,
    free_slots: Vec<u32>,
    default_queue: SlotQueue,
    retained_queue: SlotQueue,
    /// The blocks that were evicted since the last [`take_evicted`](Self::take_evicted).
    evicted: Vec<BlockNumber>,
}

impl BlockCache {
    /// Creates an empty cache with `capacity` blocks. All block numbers must be below `blocks`.
    pub(super) fn new(capacity: usize, blocks: usize) -> Self {
        // A memory tier that the hardware does not have needs no block table.
        let indexed_blocks = if capacity > 0 { blocks } else { 0 };
        Self {
            capacity,
            reserved: 0,
            in_use: 0,
            slot_indexes: vec![NONE; indexed_blocks],
            slots: Vec::new(),
            free_slots: Vec::new(),
            default_queue: SlotQueue { first: NONE, last: NONE },
            retained_queue: SlotQueue { first: NONE, last: NONE },
            evicted: Vec::new(),
        }
    }

    pub(super) fn capacity(&self) -> usize {
        self.capacity
    }

    /// Returns the number of blocks in the cache.
    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free_slots.len()
    }

    /// Returns the used capacity: blocks and reservations.
    pub(super) fn used_blocks(&self) -> usize {
        self.len() + self.reserved
    }

    /// Returns the capacity that is available if all blocks without users are evicted.
    pub(super) fn free_blocks(&self) -> usize {
        self.capacity - self.in_use - self.reserved
    }

    /// Returns whether the contents of a block are in the cache.
    pub(super) fn contains(&self, block: BlockNumber) -> bool {
        self.slot_index(block).is_some_and(|index| self.slots[index as usize].is_ready)
    }

    /// Returns whether a block has a user.
    pub(super) fn is_used(&self, block: BlockNumber) -> bool {
        self.slot_index(block).is_some_and(|index| self.slots[index as usize].users > 0)
    }

    /// Returns how many blocks of a chain are cached, contiguous from its start.
    pub(super) fn held_prefix(&self, chain: &[BlockNumber]) -> usize {
        chain.iter().take_while(|block| self.contains(**block)).count()
    }

    /// Adds a user to `block`, which prevents its eviction. A missing block is inserted without contents, and no block is
    /// evicted for it: the caller must have made space with [`evict_for`](Self::evict_for).
    pub(super) fn acquire(&mut self, block: BlockNumber) {
        let index = match self.slot_index(block) {
            Some(index) => index,
            None => self.add_slot(block),
        };
        if self.slots[index as usize].users == 0 {
            self.unlink(index);
            self.in_use += 1;
        }
        self.slots[index as usize].users += 1;
    }

    /// Marks the contents of an acquired block as complete, so that [`contains`](Self::contains) finds it. Returns
    /// whether this call has completed the block.
    pub(super) fn mark_ready(&mut self, block: BlockNumber) -> bool {
        let Some(index) = self.slot_index(block) else { return false };
        let slot = &mut self.slots[index as usize];
        let was_ready = slot.is_ready;
        slot.is_ready = true;
        !was_ready
    }

    /// Removes a user from `block`, and extends the block's retention to `retention`. After its last user, a complete block
    /// can be evicted, and an incomplete one is removed immediately.
    pub(super) fn release(&mut self, block: BlockNumber, retention: BlockRetention) {
        let Some(index) = self.slot_index(block) else { return };
        let slot = &mut self.slots[index as usize];
        slot.retention = longer_retention(slot.retention, retention);
        slot.users -= 1;
        if slot.users > 0 {
            return;
        }
        self.in_use -= 1;
        if self.slots[index as usize].is_ready {
            self.link(index);
        } else {
            self.remove_slot(index);
        }
    }

    /// Makes `block` a complete and most recently used block, and evicts another one if it needs the space. Returns
    /// whether the block was inserted, which a cache without capacity never does. The block must have no users.
    ///
    /// The caller must put the blocks of a chain from the deepest to the first, so that the deepest is evicted first.
    pub(super) fn put(&mut self, block: BlockNumber, retention: BlockRetention, now_ns: u64) -> bool {
        if self.capacity == 0 {
            return false;
        }
        let cached_slot = self.slot_index(block);
        let index = match cached_slot {
            Some(index) => {
                self.unlink(index);
                index
            }
            None => {
                self.evict_for(1, now_ns);
                self.add_slot(block)
            }
        };
        let slot = &mut self.slots[index as usize];
        slot.is_ready = true;
        slot.retention = longer_retention(slot.retention, retention);
        self.link(index);
        cached_slot.is_none()
    }

    /// Makes `block` the most recently used block, and extends its retention to `retention`. Does nothing if the block is
    /// not cached. The block must have no users, because the call makes it evictable.
    pub(super) fn touch(&mut self, block: BlockNumber, retention: BlockRetention) {
        if let Some(index) = self.slot_index(block) {
            self.unlink(index);
            let slot = &mut self.slots[index as usize];
            slot.retention = longer_retention(slot.retention, retention);
            self.link(index);
        }
    }

    /// Reserves capacity for blocks without numbers, such as those of future output tokens.
    pub(super) fn reserve(&mut self, count: usize) {
        self.reserved += count;
    }

    /// Releases a reservation.
    pub(super) fn unreserve(&mut self, count: usize) {
        self.reserved -= count;
    }

    /// Evicts blocks until `count` more fit.
    ///
    /// # Panics
    /// If they cannot fit. The caller must have checked [`free_blocks`](Self::free_blocks).
    pub(super) fn evict_for(&mut self, count: usize, now_ns: u64) {
        while self.used_blocks() + count > self.capacity {
            let index = self.next_victim(now_ns);
            assert!(index != NONE, "more blocks were requested than fit");
            self.unlink(index);
            self.evicted.push(self.slots[index as usize].block);
            self.remove_slot(index);
        }
    }

    /// Returns the blocks that were evicted since the last call.
    pub(super) fn take_evicted(&mut self) -> Vec<BlockNumber> {
        std::mem::take(&mut self.evicted)
    }

    /// Returns the slot to evict next, or [`NONE`] if all blocks have users. That is the oldest retained block if its
    /// retention has ended or no other block is left, and otherwise the oldest block without a retention.
    fn next_victim(&self, now_ns: u64) -> u32 {
        let oldest_default = self.default_queue.first;
        let oldest_retained = self.retained_queue.first;
        if oldest_default == NONE {
            return oldest_retained;
        }
        if oldest_retained != NONE
            && let BlockRetention::Until(until_ns) = self.slots[oldest_retained as usize].retention
            && until_ns <= now_ns
        {
            return oldest_retained;
        }
        oldest_default
    }

    fn slot_index(&self, block: BlockNumber) -> Option<u32> {
        self.slot_indexes.get(block as usize).copied().filter(|index| *index != NONE)
    }

    /// Creates a slot for `block`, and returns its index. The slot has no contents and no users, and is in no queue yet.
    fn add_slot(&mut self, block: BlockNumber) -> u32 {
        let slot = CacheSlot {
            block,
            users: 0,
            is_ready: false,
            retention: BlockRetention::Default,
            previous: NONE,
            next: NONE,
        };
        let index = match self.free_slots.pop() {
            Some(index) => {
                self.slots[index as usize] = slot;
                index
            }
            None => {
                self.slots.push(slot);
                self.slots.len() as u32 - 1
            }
        };
        self.slot_indexes[block as usize] = index;
        index
    }

    /// Frees a slot that is in no queue.
    fn remove_slot(&mut self, index: u32) {
        let block = self.slots[index as usize].block;
        self.slot_indexes[block as usize] = NONE;
        self.free_slots.push(index);
    }

    /// Returns the queue for the retention of a slot.
    fn queue_of(&mut self, index: u32) -> &mut SlotQueue {
        match self.slots[index as usize].retention {
            BlockRetention::Default => &mut self.default_queue,
            BlockRetention::Until(_) => &mut self.retained_queue,
        }
    }

    /// Appends the slot `index` to the queue for its retention, as the block of that queue that is evicted last.
    fn link(&mut self, index: u32) {
        let queue = self.queue_of(index);
        let last = std::mem::replace(&mut queue.last, index);
        if last == NONE {
            queue.first = index;
        } else {
            self.slots[last as usize].next = index;
        }
        let slot = &mut self.slots[index as usize];
        slot.previous = last;
        slot.next = NONE;
    }

    /// Removes a slot from its queue, if it is in one.
    fn unlink(&mut self, index: u32) {
        let CacheSlot { previous, next, .. } = self.slots[index as usize];
        let queue = self.queue_of(index);
        // The only slot of a queue has no neighbours either, but it is the queue's first.
        let is_unlinked = previous == NONE && next == NONE && queue.first != index;
        if is_unlinked {
            return;
        }
        if previous == NONE {
            queue.first = next;
        }
        if next == NONE {
            queue.last = previous;
        }
        if previous != NONE {
            self.slots[previous as usize].next = next;
        }
        if next != NONE {
            self.slots[next as usize].previous = previous;
        }
        let slot = &mut self.slots[index as usize];
        slot.previous = NONE;
        slot.next = NONE;
    }
}

/// Returns the longer of two retentions.
fn longer_retention(one: BlockRetention, other: BlockRetention) -> BlockRetention {
    match (one, other) {
        (BlockRetention::Until(one), BlockRetention::Until(other)) => BlockRetention::Until(one.max(other)),
        (BlockRetention::Default, retention) | (retention, BlockRetention::Default) => retention,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cache(blocks: &[BlockNumber]) -> BlockCache {
        let mut cache = BlockCache::new(4, 100);
        for block in blocks {
            assert!(cache.put(*block, BlockRetention::Default, 0));
        }
        cache
    }

    #[test]
    fn unused_blocks_are_evicted_in_order_of_last_use() {
        let mut cache = cache(&[1, 2, 3, 4]);
        cache.touch(1, BlockRetention::Default);
        cache.acquire(2);
        cache.put(5, BlockRetention::Default, 0);
        cache.put(6, BlockRetention::Default, 0);
        assert_eq!((cache.take_evicted(), cache.len()), (vec![3, 4], 4));
        cache.release(2, BlockRetention::Default);
        cache.evict_for(3, 0);
        assert_eq!(cache.take_evicted(), [1, 5, 6]);
        assert_eq!(cache.free_blocks(), 4);
    }

    #[test]
    fn retained_blocks_are_kept_until_their_time_ends() {
        let mut cache = cache(&[1, 2]);
        cache.touch(1, BlockRetention::Until(50));
        cache.put(3, BlockRetention::Default, 10);
        cache.evict_for(3, 10);
        assert_eq!(cache.take_evicted(), [2, 3]);
        cache.put(4, BlockRetention::Default, 60);
        cache.evict_for(3, 60);
        assert_eq!(cache.take_evicted(), [1]);
    }

    #[test]
    fn blocks_that_never_became_ready_are_dropped() {
        let mut cache = cache(&[]);
        cache.acquire(7);
        assert!(!cache.contains(7) && cache.is_used(7));
        cache.release(7, BlockRetention::Default);
        cache.acquire(8);
        assert!(cache.mark_ready(8) && !cache.mark_ready(8));
        cache.release(8, BlockRetention::Default);
        assert_eq!((cache.len(), cache.contains(7), cache.held_prefix(&[8, 7])), (1, false, 1));
    }

    #[test]
    #[should_panic(expected = "more blocks")]
    fn evicting_for_more_blocks_than_fit_panics() {
        let mut cache = cache(&[1]);
        cache.acquire(1);
        cache.evict_for(4, 0);
    }
}
