//! Hash table from blocks to their locations in runs, in 256 shards.
//!
//! Readers take no locks. Writers lock one of four groups of shards, once for all of their changes in it.

use crossbeam_epoch::Guard;

use super::runs::{OFFSET_BITS, RUN_NUMBER_BITS};
use crate::keyed_hash::keyed_hash;
use crate::planted_bugs::PlantedBug;
use crate::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use crate::sync::epoch::{OwnedWords, SharedWords};
use crate::sync::{Mutex, MutexGuard};

const SHARDS: usize = 256;
/// Number of locks for writers. There are only a few, because taking a lock costs as much as inserting two blocks.
const LOCK_GROUPS: usize = 4;
/// Maximum number of blocks that are inserted at once.
pub(super) const BATCH: usize = 64;
const SLOTS_MIN: usize = 8;
const EMPTY: u64 = 0;
/// A removed entry. Searches continue behind it, because later entries may have been displaced.
const TOMBSTONE: u64 = u64::MAX;
const TAG_SHIFT: u32 = RUN_NUMBER_BITS + OFFSET_BITS;
const TAG_BITS: u32 = u64::BITS - TAG_SHIFT;

/// The location of a block: a run, and the position in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    /// Secret keys of the hash function. Engines choose the hashes of blocks, and must not be able to fill one shard.
    keys: [u64; 2],
}

#[derive(Debug)]
struct TableShard {
    slots: SharedWords,
    /// The number of slots. It may be outdated for a moment.
    len: AtomicUsize,
}

/// The alignment keeps groups in separate cache lines.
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
    #[inline]
    fn shard(self) -> usize {
        (self.0 >> 56) as usize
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
    /// Packs the location. Run numbers are neither zero nor the maximum, so no entry equals [`EMPTY`] or
    /// [`TOMBSTONE`].
    #[inline]
    fn entry(self, keyed: KeyedHash) -> u64 {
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
        let shard = |_| TableShard { slots: SharedWords::empty(), len: AtomicUsize::new(0) };
        let group = |_| LockGroup(Mutex::new([ShardCounts::default(); SHARDS / LOCK_GROUPS]));
        Self {
            shards: Box::new(std::array::from_fn(shard)),
            groups: std::array::from_fn(group),
            bytes: AtomicUsize::new(0),
            keys,
        }
    }

    /// Returns the hash of a block in the table.
    #[inline]
    pub(super) fn keyed_hash(&self, hash: u64) -> KeyedHash {
        KeyedHash(keyed_hash(hash, self.keys))
    }

    /// Calls `verify` with the location in each entry that has this hash's tag, and returns the first result.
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
                let current = shard.slots.get(guard)?;
                let is_changed =
                    || !std::ptr::eq(current, slots) || slots[at].load(Ordering::Acquire) != entry;
                if !PlantedBug::LookupNotRetried.is_on() && is_changed() {
                    slots = current;
                    continue 'again;
                }
            }
            return None;
        }
    }

    /// Returns the location in the first entry with this hash's tag. It may be the location of another block.
    #[inline]
    pub(super) fn first_match(&self, keyed: KeyedHash, guard: &Guard) -> Option<BlockLocation> {
        let shard = &self.shards[keyed.shard()];
        shard.probe(shard.slots.get(guard)?, keyed).next().map(|(_, entry)| BlockLocation::from_entry(entry))
    }

    /// Prefetches `slots` slots from the one on where the search for a hash starts.
    #[inline]
    pub(super) fn prefetch(&self, keyed: KeyedHash, slots: usize, guard: &Guard) {
        let shard = &self.shards[keyed.shard()];
        let at = home_slot(keyed.tag(), shard.len.load(Ordering::Relaxed));
        shard.slots.prefetch(at..at + slots, guard);
    }

    /// Inserts neighbouring blocks of a run, up to the first that the table already contains. Returns the number of
    /// inserted blocks.
    pub(super) fn insert(
        &self,
        hashes: &[u64],
        first: BlockLocation,
        guard: &Guard,
        is_same_block: impl Fn(BlockLocation, u64) -> bool,
    ) -> usize {
        let hashes = &hashes[..hashes.len().min(BATCH)];
        let location = |at: usize| BlockLocation { offset: first.offset + at as u32, ..first };
        // Sort the blocks by lock group, and keep their order within each group.
        let mut keyed_hashes = [KeyedHash::default(); BATCH];
        let (mut sorted, mut group_sizes) = ([[0_u8; BATCH]; LOCK_GROUPS], [0; LOCK_GROUPS]);
        for (at, (keyed, hash)) in keyed_hashes.iter_mut().zip(hashes).enumerate() {
            *keyed = self.keyed_hash(*hash);
            let group = keyed.shard() % LOCK_GROUPS;
            sorted[group][group_sizes[group]] = at as u8;
            group_sizes[group] += 1;
        }
        let mut end = hashes.len();
        for (group, shard_counts) in
            self.groups.iter().enumerate().filter(|(group, _)| group_sizes[*group] > 0)
        {
            let mut shard_counts = shard_counts.lock();
            for at in sorted[group][..group_sizes[group]].iter().map(|at| usize::from(*at)) {
                let keyed = keyed_hashes[at];
                let count = &mut shard_counts[keyed.shard() / LOCK_GROUPS];
                let is_same_block = |found: BlockLocation| is_same_block(found, hashes[at]);
                if at >= end || !self.insert_one(count, keyed, location(at), guard, is_same_block) {
                    end = end.min(at);
                    break;
                }
            }
        }
        // Remove the blocks behind it that other lock groups had already inserted.
        for (at, keyed) in keyed_hashes.iter().enumerate().take(hashes.len()).skip(end + 1) {
            self.replace(*keyed, location(at), None, guard);
        }
        end
    }

    /// Inserts a block. Returns false if the table already contains it.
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
        // The lock excludes other writers.
        let (tag, mut tombstone) = (keyed.tag(), None);
        let mut at = home_slot(tag, slots.len());
        loop {
            match slots[at].load(Ordering::Relaxed) {
                EMPTY => break,
                TOMBSTONE => tombstone = tombstone.or(Some(at)),
                entry
                    if entry >> TAG_SHIFT == tag
                        && !PlantedBug::InsertUnchecked.is_on()
                        && is_same_block(BlockLocation::from_entry(entry)) =>
                {
                    return false;
                }
                _ => {}
            }
            at = next_slot(at, slots.len());
        }
        count.tombstones -= usize::from(tombstone.is_some());
        count.entries += 1;
        slots[tombstone.unwrap_or(at)].store(location.entry(keyed), Ordering::Release);
        true
    }

    /// Changes or removes the entry of a block at the location `from`. Returns false if there is no such entry.
    pub(super) fn replace(
        &self,
        keyed: KeyedHash,
        from: BlockLocation,
        to: Option<BlockLocation>,
        guard: &Guard,
    ) -> bool {
        let shard = &self.shards[keyed.shard()];
        let mut shard_counts = self.groups[keyed.shard() % LOCK_GROUPS].lock();
        let count = &mut shard_counts[keyed.shard() / LOCK_GROUPS];
        let Some(slots) = shard.slots.get(guard) else { return false };
        let entry = from.entry(keyed);
        let Some((mut at, _)) = shard.probe(slots, keyed).find(|(_, found)| *found == entry) else {
            return false;
        };
        if let Some(to) = to {
            slots[at].store(to.entry(keyed), Ordering::Release);
            return true;
        }
        slots[at].store(TOMBSTONE, Ordering::Release);
        count.entries -= 1;
        count.tombstones += 1;
        // No search continues behind an entry whose next slot is empty. So this tombstone, and those directly before
        // it, can become empty.
        if slots[next_slot(at, slots.len())].load(Ordering::Relaxed) == EMPTY {
            while slots[at].load(Ordering::Relaxed) == TOMBSTONE {
                slots[at].store(EMPTY, Ordering::Release);
                count.tombstones -= 1;
                at = at.checked_sub(1).unwrap_or(slots.len() - 1);
            }
        }
        if slots.len() > SLOTS_MIN && count.entries * 4 < slots.len() {
            shard.resize(count, &self.bytes, guard);
        }
        true
    }

    /// Returns the memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.shards) + size_of_val(&self.groups) + self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of blocks.
    pub(super) fn len(&self) -> usize {
        self.groups
            .iter()
            .map(|shard_counts| shard_counts.lock().iter().map(|count| count.entries).sum::<usize>())
            .sum()
    }
}

impl LockGroup {
    fn lock(&self) -> MutexGuard<'_, [ShardCounts; SHARDS / LOCK_GROUPS]> {
        self.0.lock()
    }
}

impl TableShard {
    /// Returns slots with space for another entry. A quarter of them stays empty: with an eighth, an insertion passes
    /// a dozen entries.
    #[inline]
    fn reserve_slot<'g>(
        &'g self,
        count: &mut ShardCounts,
        bytes: &AtomicUsize,
        guard: &'g Guard,
    ) -> &'g [AtomicU64] {
        let len = self.len.load(Ordering::Relaxed);
        match self.slots.get(guard) {
            Some(slots) if (count.entries + count.tombstones + 1) * 4 <= len * 3 => slots,
            _ => self.resize(count, bytes, guard),
        }
    }

    /// Replaces the slots by two and a half for each entry. With fewer slots, half of the insertion time goes into
    /// resizing.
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
        // The number of slots is stored in front of them, in a separate cache line. The copy in the shard saves the
        // wait for that line.
        let len = self.len.load(Ordering::Relaxed);
        let at = home_slot(tag, len);
        if slots.len() == len { at } else { home_slot_after_resize(tag, slots) }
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

/// Returns the slot at which the search for a tag starts. Higher tags have higher slots, whatever the number of
/// slots.
#[inline]
fn home_slot(tag: u64, slots: usize) -> usize {
    ((tag * slots as u64) >> TAG_BITS) as usize
}

#[inline]
fn next_slot(at: usize, slots: usize) -> usize {
    if at + 1 == slots { 0 } else { at + 1 }
}

/// Handles an array that has just replaced another one.
#[cold]
#[inline(never)]
fn home_slot_after_resize(tag: u64, slots: &[AtomicU64]) -> usize {
    home_slot(tag, slots.len())
}
