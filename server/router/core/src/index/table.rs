//! Hash table from blocks to their locations in runs, in 256 shards.
//!
//! Readers take no locks. Writers lock one of four shard groups, once for all their changes in that group.

use crossbeam_epoch::Guard;
use hearth_proto::planted_bug;

use super::runs::{OFFSET_BITS, RUN_NUMBER_BITS};
use crate::keyed_hash::keyed_hash;
use crate::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use crate::sync::epoch::{OwnedWords, SharedWords};
use crate::sync::{Mutex, MutexGuard};

const SHARDS: usize = 256;
/// Number of locks for writers. There are only a few, because taking a lock costs as much as inserting two blocks.
const LOCK_GROUPS: usize = 4;
/// Maximum blocks inserted in one batch.
pub(super) const BATCH: usize = 64;
const SLOTS_MIN: usize = 8;
const EMPTY: u64 = 0;
/// A removed entry. Searches continue behind it, because later entries may have been displaced.
const TOMBSTONE: u64 = u64::MAX;
/// An entry consists of the tag, the run number and the offset, from its highest bits to its lowest.
const TAG_SHIFT: u32 = RUN_NUMBER_BITS + OFFSET_BITS;
const TAG_BITS: u32 = u64::BITS - TAG_SHIFT;

/// The location of a block: a run, and the position in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BlockLocation {
    pub(super) run: u32,
    pub(super) offset: u32,
}

/// A concurrent hash table from blocks to their locations.
#[derive(Debug)]
pub(super) struct BlockTable {
    shards: Box<[TableShard; SHARDS]>,
    /// Entry counts of the shards. Shard `n` is in group `n % LOCK_GROUPS`.
    groups: [LockGroup; LOCK_GROUPS],
    bytes: AtomicUsize,
    /// Secret keys for the hash function. Engines choose the block hashes, and must not be able to fill one shard.
    keys: [u64; 2],
}

#[derive(Debug)]
struct TableShard {
    slots: SharedWords,
    /// The number of slots. It may be outdated for a moment.
    len: AtomicUsize,
}

/// The writer lock for a group of shards, and their counts. The alignment keeps groups in separate cache lines.
#[derive(Debug)]
#[repr(align(64))]
struct LockGroup(Mutex<[ShardCounts; SHARDS / LOCK_GROUPS]>);

#[derive(Clone, Copy, Debug, Default)]
struct ShardCounts {
    entries: usize,
    tombstones: usize,
}

/// The hash of a block in the table.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct KeyedHash(u64);

impl KeyedHash {
    /// Returns the number of the shard, which is the highest eight bits.
    #[inline]
    fn shard(self) -> usize {
        (self.0 >> 56) as usize
    }

    #[inline]
    fn lock_group(self) -> usize {
        self.shard() % LOCK_GROUPS
    }

    /// Returns the position of the shard in its lock group.
    #[inline]
    fn shard_in_group(self) -> usize {
        self.shard() / LOCK_GROUPS
    }

    /// Returns two positions in the run filter, from bits that determine neither the shard nor the tag.
    #[inline]
    pub(super) fn filter_positions(self) -> [u16; 2] {
        [(self.0 >> 24) as u16, (self.0 >> 40) as u16]
    }

    /// Returns the part of the hash that an entry stores. It is enough to resize a shard without reading any run.
    #[inline]
    fn tag(self) -> u64 {
        self.0 & ((1 << TAG_BITS) - 1)
    }
}

impl BlockLocation {
    /// Returns the location that is `blocks` blocks later in the same run.
    #[inline]
    pub(super) fn advanced_by(self, blocks: usize) -> Self {
        Self { offset: self.offset + blocks as u32, ..self }
    }

    /// Packs this location and the block's hash tag into a table entry. Run numbers are neither zero nor the maximum, so no
    /// entry equals [`EMPTY`] or [`TOMBSTONE`].
    #[inline]
    fn entry(self, keyed: KeyedHash) -> u64 {
        debug_assert!(self.offset < 1 << OFFSET_BITS, "the offset would overwrite the run number");
        keyed.tag() << TAG_SHIFT | u64::from(self.run) << OFFSET_BITS | u64::from(self.offset)
    }

    #[inline]
    fn from_entry(entry: u64) -> Self {
        Self {
            run: (entry >> OFFSET_BITS) as u32 & ((1 << RUN_NUMBER_BITS) - 1),
            offset: entry as u32 & ((1 << OFFSET_BITS) - 1),
        }
    }
}

impl BlockTable {
    pub(super) fn new(keys: [u64; 2]) -> Self {
        Self {
            shards: Box::new(std::array::from_fn(|_| TableShard::new())),
            groups: std::array::from_fn(|_| LockGroup::new()),
            bytes: AtomicUsize::new(0),
            keys,
        }
    }

    /// Returns the hash of a block in the table.
    #[inline]
    pub(super) fn keyed_hash(&self, hash: u64) -> KeyedHash {
        KeyedHash(keyed_hash(hash, self.keys))
    }

    /// Looks up a block without taking a lock. An entry stores only a part of the hash, its tag, so several entries may
    /// match. The function calls `verify` with the location in each of them, and returns the first result that is not
    /// `None`.
    #[inline]
    pub(super) fn find<T>(
        &self,
        keyed: KeyedHash,
        guard: &Guard,
        mut verify: impl FnMut(BlockLocation) -> Option<T>,
    ) -> Option<T> {
        let shard = &self.shards[keyed.shard()];
        let mut slots = shard.slots.get(guard)?;
        'again: loop {
            for (at, entry) in shard.probe(slots, keyed) {
                if let Some(found) = verify(BlockLocation::from_entry(entry)) {
                    return Some(found);
                }
                // Either another block has the same tag, or the block was moved after its entry was read. In the
                // second case the search starts again.
                let current_slots = shard.slots.get(guard)?;
                planted_bug!(LookupNotRetried => continue);
                let is_resized = !std::ptr::eq(current_slots, slots);
                if is_resized || slots[at].load(Ordering::Acquire) != entry {
                    slots = current_slots;
                    continue 'again;
                }
            }
            return None;
        }
    }

    /// Returns the location in the first entry whose tag equals `keyed`'s. A tag is only part of the hash, so the location
    /// may belong to another block.
    #[inline]
    pub(super) fn first_match(&self, keyed: KeyedHash, guard: &Guard) -> Option<BlockLocation> {
        let shard = &self.shards[keyed.shard()];
        let slots = shard.slots.get(guard)?;
        let (_, entry) = shard.probe(slots, keyed).next()?;
        Some(BlockLocation::from_entry(entry))
    }

    /// Prefetches the first `slot_count` slots that the search for a hash visits.
    #[inline]
    pub(super) fn prefetch(&self, keyed: KeyedHash, slot_count: usize, guard: &Guard) {
        let shard = &self.shards[keyed.shard()];
        let at = home_slot(keyed.tag(), shard.len.load(Ordering::Relaxed));
        shard.slots.prefetch(at..at + slot_count, guard);
    }

    /// Inserts blocks that are at consecutive locations of a run, from `first` on. Stops after [`BATCH`] blocks, or
    /// before the first block that the table already contains. Returns the number of inserted blocks.
    ///
    /// `is_same_block(location, hash)` returns whether the block at `location` has this hash. The table cannot decide
    /// that itself, because an entry stores only a part of the hash.
    pub(super) fn insert(
        &self,
        hashes: &[u64],
        first: BlockLocation,
        guard: &Guard,
        is_same_block: impl Fn(BlockLocation, u64) -> bool,
    ) -> usize {
        let hashes = &hashes[..hashes.len().min(BATCH)];

        // Sort the blocks by lock group, so that each lock is taken only once. Within a group, the blocks keep their
        // order.
        let mut keyed_hashes = [KeyedHash::default(); BATCH];
        let mut positions_by_group = [[0_u8; BATCH]; LOCK_GROUPS];
        let mut group_sizes = [0; LOCK_GROUPS];
        for (at, hash) in hashes.iter().enumerate() {
            keyed_hashes[at] = self.keyed_hash(*hash);
            let group = keyed_hashes[at].lock_group();
            positions_by_group[group][group_sizes[group]] = at as u8;
            group_sizes[group] += 1;
        }

        // The position of the first block that is known to be in the table already.
        let mut end = hashes.len();
        for (group, positions) in positions_by_group.iter().enumerate() {
            if group_sizes[group] == 0 {
                continue;
            }
            let mut shard_counts = self.groups[group].lock();
            for at in positions[..group_sizes[group]].iter().copied().map(usize::from) {
                if at >= end {
                    break;
                }
                let keyed = keyed_hashes[at];
                let count = &mut shard_counts[keyed.shard_in_group()];
                let location = first.advanced_by(at);
                let is_inserted =
                    self.insert_one(count, keyed, location, guard, |other| is_same_block(other, hashes[at]));
                if !is_inserted {
                    end = at;
                    break;
                }
            }
        }

        // The lock groups that were processed before the duplicate was found may have inserted blocks behind `end`.
        // Those are removed again, because the caller keeps only the blocks before `end`.
        for (at, keyed) in keyed_hashes[..hashes.len()].iter().enumerate().skip(end + 1) {
            self.remove(*keyed, first.advanced_by(at), guard);
        }
        end
    }

    /// Inserts a block. Returns false if the table already contains it. The caller holds the lock of the shard.
    fn insert_one(
        &self,
        count: &mut ShardCounts,
        keyed: KeyedHash,
        location: BlockLocation,
        guard: &Guard,
        is_same_block: impl Fn(BlockLocation) -> bool,
    ) -> bool {
        let shard = &self.shards[keyed.shard()];
        let slots = shard.reserve_slot(count, &self.bytes, guard);

        // The search continues to an empty slot, because the block may be behind a tombstone.
        let mut first_tombstone = None;
        let mut at = home_slot(keyed.tag(), slots.len());
        loop {
            // The lock excludes other writers.
            match slots[at].load(Ordering::Relaxed) {
                EMPTY => break,
                TOMBSTONE if first_tombstone.is_none() => first_tombstone = Some(at),
                TOMBSTONE => {}
                entry if is_entry_of_block(entry, keyed, &is_same_block) => return false,
                _ => {}
            }
            at = next_slot(at, slots.len());
        }

        if let Some(tombstone) = first_tombstone {
            at = tombstone;
            count.tombstones -= 1;
        }
        count.entries += 1;
        slots[at].store(location.entry(keyed), Ordering::Release);
        true
    }

    /// Changes the location of a block, if the table has it at the location `from`.
    pub(super) fn relocate(&self, keyed: KeyedHash, from: BlockLocation, to: BlockLocation, guard: &Guard) {
        let shard = &self.shards[keyed.shard()];
        let _lock = self.groups[keyed.lock_group()].lock();
        let Some(slots) = shard.slots.get(guard) else { return };
        let Some(at) = shard.find_slot(slots, keyed, from) else { return };
        slots[at].store(to.entry(keyed), Ordering::Release);
    }

    /// Removes a block, if the table has it at this location.
    pub(super) fn remove(&self, keyed: KeyedHash, location: BlockLocation, guard: &Guard) {
        let shard = &self.shards[keyed.shard()];
        let mut shard_counts = self.groups[keyed.lock_group()].lock();
        let count = &mut shard_counts[keyed.shard_in_group()];
        let Some(slots) = shard.slots.get(guard) else { return };
        let Some(mut at) = shard.find_slot(slots, keyed, location) else { return };

        slots[at].store(TOMBSTONE, Ordering::Release);
        count.entries -= 1;
        count.tombstones += 1;

        // No search continues behind an entry whose next slot is empty. So this tombstone, and those directly before
        // it, can become empty.
        if slots[next_slot(at, slots.len())].load(Ordering::Relaxed) == EMPTY {
            while slots[at].load(Ordering::Relaxed) == TOMBSTONE {
                slots[at].store(EMPTY, Ordering::Release);
                count.tombstones -= 1;
                at = previous_slot(at, slots.len());
            }
        }

        let is_sparse = count.entries * 4 < slots.len();
        if is_sparse && slots.len() > SLOTS_MIN {
            shard.resize(count, &self.bytes, guard);
        }
    }

    /// Returns the memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.shards) + size_of_val(&self.groups) + self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of blocks.
    pub(super) fn len(&self) -> usize {
        self.groups.iter().map(LockGroup::entry_count).sum()
    }
}

impl LockGroup {
    fn new() -> Self {
        Self(Mutex::new([ShardCounts::default(); SHARDS / LOCK_GROUPS]))
    }

    fn entry_count(&self) -> usize {
        self.lock().iter().map(|count| count.entries).sum()
    }

    fn lock(&self) -> MutexGuard<'_, [ShardCounts; SHARDS / LOCK_GROUPS]> {
        self.0.lock()
    }
}

impl TableShard {
    fn new() -> Self {
        Self { slots: SharedWords::empty(), len: AtomicUsize::new(0) }
    }

    /// Returns the shard's slots, with space for one more entry. Resizes the shard first if entries and tombstones would fill
    /// more than three quarters of the slots, and updates the memory count `bytes`. With a limit of seven eighths, an
    /// insertion would probe a dozen entries.
    #[inline]
    fn reserve_slot<'g>(
        &'g self,
        count: &mut ShardCounts,
        bytes: &AtomicUsize,
        guard: &'g Guard,
    ) -> &'g [AtomicU64] {
        let len = self.len.load(Ordering::Relaxed);
        let has_space = (count.entries + count.tombstones + 1) * 4 <= len * 3;
        match self.slots.get(guard) {
            Some(slots) if has_space => slots,
            _ => self.resize(count, bytes, guard),
        }
    }

    /// Replaces the shard's slots by a new array without tombstones, updates the memory count `bytes`, and returns the
    /// new array. The array has two and a half slots for each entry, because with fewer slots half of the insertion
    /// time goes into resizing.
    #[cold]
    fn resize<'g>(
        &'g self,
        count: &mut ShardCounts,
        bytes: &AtomicUsize,
        guard: &'g Guard,
    ) -> &'g [AtomicU64] {
        let len = ((count.entries + 1) * 5 / 2).max(SLOTS_MIN);
        let resized = OwnedWords::zeroed(len);
        let old_slots = self.slots.get(guard).unwrap_or_default();
        for entry in old_slots.iter().map(|slot| slot.load(Ordering::Relaxed)) {
            if entry != EMPTY && entry != TOMBSTONE {
                let mut at = home_slot(entry >> TAG_SHIFT, len);
                while resized[at].load(Ordering::Relaxed) != EMPTY {
                    at = next_slot(at, len);
                }
                resized[at].store(entry, Ordering::Relaxed);
            }
        }
        count.tombstones = 0;

        bytes.fetch_add(size_of_val(&*resized), Ordering::Relaxed);
        bytes.fetch_sub(size_of_val(old_slots), Ordering::Relaxed);
        self.slots.replace(Some(resized), guard);
        self.len.store(len, Ordering::Relaxed);
        self.slots.get(guard).unwrap_or_default()
    }

    /// Returns the slot at which the search for a tag starts.
    #[inline]
    fn home_slot(&self, tag: u64, slots: &[AtomicU64]) -> usize {
        // `slots.len()` is stored in front of the slots, in a separate cache line. Computing the position from the
        // shard's copy of the length lets the processor continue while it loads that line. The copy differs only during
        // a resize.
        let len = self.len.load(Ordering::Relaxed);
        let at = home_slot(tag, len);
        if slots.len() == len { at } else { home_slot_after_resize(tag, slots) }
    }

    /// Returns the position of the entry for a block at this location.
    fn find_slot(&self, slots: &[AtomicU64], keyed: KeyedHash, location: BlockLocation) -> Option<usize> {
        let wanted = location.entry(keyed);
        let (at, _) = self.probe(slots, keyed).find(|(_, entry)| *entry == wanted)?;
        Some(at)
    }

    /// Returns the entries with the tag of this hash, and their positions, in search order.
    #[inline]
    fn probe<'g>(
        &self,
        slots: &'g [AtomicU64],
        keyed: KeyedHash,
    ) -> impl Iterator<Item = (usize, u64)> + use<'g> {
        let tag = keyed.tag();
        let mut next_at = self.home_slot(tag, slots);
        std::iter::from_fn(move || {
            loop {
                let entry = slots[next_at].load(Ordering::Acquire);
                if entry == EMPTY {
                    return None;
                }
                let at = next_at;
                next_at = next_slot(at, slots.len());
                if entry >> TAG_SHIFT == tag && entry != TOMBSTONE {
                    return Some((at, entry));
                }
            }
        })
    }
}

/// Returns whether an entry belongs to a block. Blocks can share a tag, so `is_same_block` has to check the location.
#[inline]
fn is_entry_of_block(entry: u64, keyed: KeyedHash, is_same_block: impl Fn(BlockLocation) -> bool) -> bool {
    planted_bug!(InsertUnchecked => return false);
    entry >> TAG_SHIFT == keyed.tag() && is_same_block(BlockLocation::from_entry(entry))
}

/// Returns the slot at which the search for a tag starts. Higher tags have higher slots, whatever the number of
/// slots.
#[inline]
fn home_slot(tag: u64, slot_count: usize) -> usize {
    ((tag * slot_count as u64) >> TAG_BITS) as usize
}

#[inline]
fn next_slot(at: usize, slot_count: usize) -> usize {
    if at + 1 == slot_count { 0 } else { at + 1 }
}

#[inline]
fn previous_slot(at: usize, slot_count: usize) -> usize {
    if at == 0 { slot_count - 1 } else { at - 1 }
}

/// Returns a tag's home slot when the shard's cached slot count belongs to a different array.
#[cold]
#[inline(never)]
fn home_slot_after_resize(tag: u64, slots: &[AtomicU64]) -> usize {
    home_slot(tag, slots.len())
}
