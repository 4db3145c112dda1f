//! A model of one tier without bytes, to measure eviction policies with records of one size.
//!
//! The code of the store decides what is evicted: the evictor with its queues, the policy and the space map. The model
//! omits what does not affect these decisions: bytes, threads, a second tier, leases and other nodes.

use std::cell::{Ref, RefCell};
use std::num::NonZeroU32;

use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::{BlockId, BlockKey, Generation, NamespaceId, Retention};
use parking_lot::Mutex;

use crate::arena::space::SpaceMap;
use crate::eviction::lirs::Segment;
use crate::eviction::{
    BlockRetention, BlockValue, CandidateState, ChainLink, EntryHandle, EvictionCandidates, EvictionGoal,
    LirsPolicy, PriorityLevel, QueuePosition, QueuedBlock, Tick,
};
use crate::index::{IndexEntry, LocalTier, LockMode, NewBlock, NvmeReplica};
use crate::sync::Clock;
use crate::tiers::evictor::{EvictableBlocks, Evictor};
use crate::tiers::victims::{block_value, candidate_state};

/// Number of sectors of each record in the model. One is enough, because the size does not matter if all records are
/// equally long.
const SECTORS: u32 = 1;

/// A tier of equal records, in which blocks are inserted and used as in a store.
///
/// Blocks are identified by small numbers: the model allocates an entry for each number up to the highest
/// one. Equal calls have equal results.
pub struct TierModel {
    evictor: Evictor,
    space: Mutex<SpaceMap>,
    policy: LirsPolicy,
    entries: RefCell<Vec<Option<IndexEntry>>>,
    evictions: u64,
}

/// The blocks of the model, for the evictor.
struct ModelTier<'a> {
    space: &'a Mutex<SpaceMap>,
    policy: &'a LirsPolicy,
    entries: &'a RefCell<Vec<Option<IndexEntry>>>,
}

impl TierModel {
    /// An empty tier for `capacity` blocks.
    pub fn new(capacity: u32) -> Self {
        let mut space = SpaceMap::new(capacity * SECTORS, 1);
        let extent = space.add_extent(0, false);
        space.put_in_service(extent);
        Self {
            evictor: Evictor::default(),
            space: Mutex::new(space),
            policy: LirsPolicy::new(capacity as usize),
            entries: RefCell::default(),
            evictions: 0,
        }
    }

    /// True if the block is in the tier.
    pub fn contains(&self, block: u32) -> bool {
        self.entries.borrow().get(block as usize).is_some_and(Option::is_some)
    }

    /// Number of blocks in the tier.
    pub fn len(&self) -> usize {
        (self.space.lock().used_bytes() / SECTOR_BYTES as u64) as usize
    }

    /// True if the tier has no blocks.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Number of evicted blocks.
    pub fn evictions(&self) -> u64 {
        self.evictions
    }

    /// Inserts a block that is not in the tier, and evicts another one if the tier is full.
    ///
    /// *Units*: `now_us` counts from the creation of the tier and never decreases.
    pub fn insert(&mut self, block: u32, depth: u32, retention: Retention, now_us: u64) {
        assert!(!self.contains(block), "the block is not in the tier");
        let now_us = Clock::OPENED_US + now_us;
        let sector = self.allocate(now_us);

        let retention = BlockRetention::new(retention, depth, now_us);
        let packed_depth = retention.packed_depth();
        let link = ChainLink::by_position(0, packed_depth);
        let queue_position = self.policy.record_put(hash(block), link, packed_depth, Tick::from_us(now_us));
        let mut entry = IndexEntry::new(&NewBlock {
            id: BlockId { namespace: NamespaceId(0), key: BlockKey([0; 32]) },
            generation: Generation(0),
            payload_len: NonZeroU32::MIN,
            crc32: 0,
            nvme: NvmeReplica::Stored(sector),
            retention,
            created_us: 0,
            used_at: queue_position.queued_at,
            queue_position,
            verified: true,
        });

        entry.refresh_priority(LocalTier::Nvme, now_us);
        self.evictor.insert(EntryHandle::from_bits(block), &entry.queued(LocalTier::Nvme, queue_position));
        self.policy.record_insertion(hash(block));
        self.space.lock().set_owner(sector, Some(block));

        let mut entries = self.entries.borrow_mut();
        if entries.len() <= block as usize {
            entries.resize_with(block as usize + 1, || None);
        }
        entries[block as usize] = Some(entry);
    }

    /// Allocates the record of a new block, after an eviction if the tier is full. Returns its sector.
    fn allocate(&mut self, now_us: u64) -> u64 {
        let tier = ModelTier { space: &self.space, policy: &self.policy, entries: &self.entries };
        if !self.space.lock().has_space(SECTORS) {
            let is_freed = self.evictor.free_space(&self.space, SECTORS, now_us, &tier);
            assert!(is_freed, "no block here is in use");
            self.evictions += 1;
        }
        self.space.lock().allocate(SECTORS).expect("a block was evicted")
    }

    /// Records a use of a block, if it is in the tier.
    pub fn used(&mut self, block: u32, now_us: u64) {
        let Some(Some(entry)) = self.entries.get_mut().get_mut(block as usize) else { return };
        let now = Tick::from_us(Clock::OPENED_US + now_us);
        let position = entry.queue_position();
        let used_at = self.policy.record_use(hash(block), entry.chain_link(), entry.depth(), position, now);
        entry.used_at = entry.used_at.max(used_at);
    }

    /// Changes the retention of a block and requeues it under its new priority. Does nothing if the block is not in the
    /// tier.
    pub fn retain(&mut self, block: u32, retention: Retention, now_us: u64) {
        let Some(Some(entry)) = self.entries.get_mut().get_mut(block as usize) else { return };
        let handle = EntryHandle::from_bits(block);
        let position = entry.queue_position();
        let now_us = Clock::OPENED_US + now_us;

        self.evictor.remove(handle, &entry.queued(LocalTier::Nvme, position));
        entry.set_retention(&BlockRetention::new(retention, entry.depth().into(), now_us));
        entry.refresh_priority(LocalTier::Nvme, now_us);
        self.evictor.insert(handle, &entry.queued(LocalTier::Nvme, position));
    }

    /// Marks a block as no longer needed, if it is in the tier.
    pub fn demote(&mut self, block: u32) {
        let Some(Some(entry)) = self.entries.get_mut().get_mut(block as usize) else { return };
        let handle = EntryHandle::from_bits(block);
        self.evictor.remove(handle, &entry.queued(LocalTier::Nvme, entry.queue_position()));
        let demoted = QueuePosition { segment: Segment::Demoted, queued_at: entry.used_at };
        entry.set_queue_position(demoted);
        self.evictor.insert(handle, &entry.queued(LocalTier::Nvme, demoted));
        self.policy.record_demotion(hash(block));
    }
}

/// A hash of a block's number (splitmix64), in place of the hash of its key.
fn hash(block: u32) -> u64 {
    let word = (u64::from(block) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let word = (word ^ word >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ word >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ word >> 31
}

impl ModelTier<'_> {
    fn entry(&self, block: EntryHandle) -> Ref<'_, IndexEntry> {
        let index = block.to_bits() as usize;
        Ref::map(self.entries.borrow(), |entries| {
            entries[index].as_ref().expect("a candidate is in the tier")
        })
    }
}

impl EvictionCandidates<EntryHandle> for ModelTier<'_> {
    fn state(&self, block: EntryHandle) -> CandidateState {
        let entry = self.entry(block);
        candidate_state(&entry, entry.queue_position())
    }

    fn set_queue_position(&self, block: EntryHandle, queue_position: QueuePosition) {
        let mut entries = self.entries.borrow_mut();
        let entry = entries[block.to_bits() as usize].as_mut();
        entry.expect("a candidate is in the tier").set_queue_position(queue_position);
    }

    fn expire(&self, block: EntryHandle) -> PriorityLevel {
        let mut entries = self.entries.borrow_mut();
        let entry = entries[block.to_bits() as usize].as_mut().expect("a candidate is in the tier");
        let previous_level = entry.effective_priority(LocalTier::Nvme).level;
        entry.expire(LocalTier::Nvme);
        previous_level
    }
}

impl EvictableBlocks for ModelTier<'_> {
    fn policy(&self) -> &LirsPolicy {
        self.policy
    }

    fn value(&self, block: EntryHandle, _mode: LockMode) -> Option<BlockValue> {
        let entry = self.entry(block);
        Some(block_value(&entry, LocalTier::Nvme, entry.queue_position()))
    }

    fn queued(&self, block: EntryHandle) -> QueuedBlock {
        let entry = self.entry(block);
        entry.queued(LocalTier::Nvme, entry.queue_position())
    }

    fn evict(&self, evictor: &mut Evictor, block: EntryHandle, _goal: EvictionGoal) -> bool {
        let taken = self.entries.borrow_mut()[block.to_bits() as usize].take();
        let entry = taken.expect("a candidate is in the tier");
        evictor.remove(block, &entry.queued(LocalTier::Nvme, entry.queue_position()));
        self.policy.record_removal(hash(block.to_bits()));
        let NvmeReplica::Stored(sector) = entry.nvme() else { unreachable!("every block here has a record") };
        self.space.lock().release(sector);
        true
    }
}
