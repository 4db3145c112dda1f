//! A payload-free model of one tier, for measuring eviction policies with fixed-size records.
//!
//! The store's real code decides what is evicted: the evictor with its queues, and the space map. The model omits everything
//! that does not affect these decisions: bytes, threads, a second tier, leases and other nodes.

use std::cell::{Ref, RefCell, RefMut};
use std::num::NonZeroU32;

use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::{BlockId, BlockKey, Generation, NamespaceId, Retention};
use parking_lot::Mutex;

use crate::arena::space::SpaceMap;
use crate::eviction::{
    BlockRetention, BlockValue, CandidateState, EntryHandle, EvictionCandidates, EvictionGoal, QueueKind,
    QueuePosition, QueuedBlock, Tick,
};
use crate::index::{IndexEntry, LocalTier, LockMode, NewBlock, NvmeReplica};
use crate::sync::Clock;
use crate::tiers::evictor::{EvictableBlocks, Evictor};
use crate::tiers::victims::{block_value, candidate_state};

/// Sectors per record in the model. One is enough, because the size does not matter if all records are equally long.
const SECTORS: u32 = 1;

/// A tier with fixed-size records, in which blocks are inserted and used as in a store.
///
/// Blocks are identified by small numbers: the model allocates an entry for each number up to the highest one. The same calls
/// always produce the same results.
pub struct TierModel {
    pub(super) evictor: Evictor,
    space: Mutex<SpaceMap>,
    capacity_bytes: u64,
    entries: RefCell<Vec<Option<IndexEntry>>>,
}

/// The blocks of the model, for the evictor.
struct ModelTier<'a> {
    space: &'a Mutex<SpaceMap>,
    capacity_bytes: u64,
    now_us: u64,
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
            capacity_bytes: u64::from(capacity) * SECTOR_BYTES as u64,
            entries: RefCell::default(),
        }
    }

    /// True if the block is in the tier.
    pub fn contains(&self, block: u32) -> bool {
        self.entries.borrow().get(block as usize).is_some_and(Option::is_some)
    }

    /// Inserts an absent block in the default namespace, and evicts another one if the tier is full. `depth` is the block's
    /// position in its chain.
    ///
    /// *Units*: `now_us` counts from the tier's creation and never decreases.
    pub fn insert(&mut self, block: u32, depth: u32, retention: Retention, now_us: u64) {
        self.insert_in(NamespaceId::DEFAULT, block, depth, retention, now_us);
    }

    /// Like [`Self::insert`], for a block in any namespace. All namespaces share the same block numbers.
    pub fn insert_in(
        &mut self,
        namespace: NamespaceId,
        block: u32,
        depth: u32,
        retention: Retention,
        now_us: u64,
    ) {
        assert!(!self.contains(block), "the block is not in the tier");
        let now_us = Clock::OPENED_US + now_us;
        let sector = self.allocate(now_us);

        let retention = BlockRetention::new(retention, depth, now_us);
        let queue_position = QueuePosition { queue: QueueKind::Normal, queued_at: Tick::from_us(now_us) };
        let mut entry = IndexEntry::new(&NewBlock {
            id: BlockId { namespace, key: BlockKey([0; 32]) },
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

        entry.refresh_priority(LocalTier::Nvme, LocalTier::Nvme, now_us);
        self.evictor.insert(EntryHandle::from_bits(block), &entry.queued(LocalTier::Nvme, queue_position));
        self.space.lock().set_owner(sector, Some(block));

        let mut entries = self.entries.borrow_mut();
        if entries.len() <= block as usize {
            entries.resize_with(block as usize + 1, || None);
        }
        entries[block as usize] = Some(entry);
    }

    /// Allocates the record of a new block, after an eviction if the tier is full. Returns its sector.
    fn allocate(&mut self, now_us: u64) -> u64 {
        let tier = ModelTier {
            space: &self.space,
            capacity_bytes: self.capacity_bytes,
            now_us,
            entries: &self.entries,
        };
        if !self.space.lock().has_space(SECTORS) {
            let is_freed = self.evictor.free_space(&self.space, SECTORS, now_us, &tier);
            assert!(is_freed, "no block here is in use");
        }
        self.space.lock().allocate(SECTORS).expect("a block was evicted")
    }

    /// Marks a block as used, if it is in the tier.
    pub fn used(&mut self, block: u32, now_us: u64) {
        let Some(Some(entry)) = self.entries.get_mut().get_mut(block as usize) else { return };
        let now_us = Clock::OPENED_US + now_us;
        entry.record_use(Tick::from_us(now_us), now_us);
    }

    /// Marks a block as no longer needed, if it is in the tier.
    pub fn demote(&mut self, block: u32) {
        let Some(Some(entry)) = self.entries.get_mut().get_mut(block as usize) else { return };
        let handle = EntryHandle::from_bits(block);
        self.evictor.remove(handle, &entry.queued(LocalTier::Nvme, entry.queue_position()));
        let demoted = QueuePosition { queue: QueueKind::Demoted, queued_at: entry.used_at };
        entry.set_queue_position(demoted);
        entry.end_raised_priority();
        self.evictor.insert(handle, &entry.queued(LocalTier::Nvme, demoted));
    }
}

impl ModelTier<'_> {
    fn entry_mut(&self, block: EntryHandle) -> RefMut<'_, IndexEntry> {
        let index = block.to_bits() as usize;
        RefMut::map(self.entries.borrow_mut(), |entries| {
            entries[index].as_mut().expect("a candidate is in the tier")
        })
    }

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
        self.entry_mut(block).set_queue_position(queue_position);
    }
}

impl EvictableBlocks for ModelTier<'_> {
    fn capacity_bytes(&self) -> u64 {
        self.capacity_bytes
    }

    fn refresh_priority(&self, block: EntryHandle) {
        self.entry_mut(block).refresh_priority(LocalTier::Nvme, LocalTier::Nvme, self.now_us);
    }

    fn end_raised_priority(&self, block: EntryHandle) {
        self.entry_mut(block).end_raised_priority();
    }

    fn value(&self, block: EntryHandle, _mode: LockMode) -> Option<BlockValue> {
        let entry = self.entry(block);
        Some(block_value(&entry, LocalTier::Nvme, entry.queue_position()))
    }

    fn queued(&self, block: EntryHandle) -> QueuedBlock {
        let entry = self.entry(block);
        entry.queued(LocalTier::Nvme, entry.queue_position())
    }

    fn sector(&self, block: EntryHandle) -> Option<u64> {
        self.entry(block).record_sector()
    }

    fn evict(&self, evictor: &mut Evictor, block: EntryHandle, _goal: EvictionGoal) -> bool {
        let taken = self.entries.borrow_mut()[block.to_bits() as usize].take();
        let entry = taken.expect("a candidate is in the tier");
        evictor.remove(block, &entry.queued(LocalTier::Nvme, entry.queue_position()));
        let NvmeReplica::Stored(sector) = entry.nvme() else { unreachable!("every block here has a record") };
        self.space.lock().release(sector);
        true
    }
}
