//! Block index for one hash range in a directory group: a cuckoo hash table whose buckets are cache lines.
//!
//! An entry is a slot and eight bits of the block's hash, the tag. It is in one of two buckets, and the tag leads from
//! either bucket to the other one. The table is between 76% and 95% full while it grows. To grow, it reads the hashes
//! from the blocks.
//!
//! *Source*: partial-key cuckoo hashing (Fan, Andersen, Kaminsky: MemC3, 2013).

use hearth_proto::prefetch;

use super::block_array::BlockArray;

/// Average entry size, including a table's free entries.
pub(super) const ENTRY_TENTHS_OF_BYTES: usize = 54;
/// Percentage of used entries at which the table grows.
const LOAD_MAX_PERCENT: usize = 95;
/// Entries that one insertion moves at most.
const MOVES_MAX: usize = 64;
/// Distance, in entries, at which hashes are prefetched while the table grows.
const PREFETCH_ENTRIES: usize = 32;
/// Offset of the entry count in a bucket. The tags are before it, and the slots after it.
const LEN_OFFSET: usize = 14;
/// Bits per slot while the array is small enough. A bucket then has 14 entries instead of 12.
const NARROW_SLOT_BITS: usize = 28;
/// Bits of a slot in a larger array.
const WIDE_SLOT_BITS: usize = 32;
/// Array size from which growing the table widens the slots: two thirds of what narrow slots can address. Slots are widened
/// before they must be, so that widening happens during regular growth.
const WIDEN_AT_SLOTS: usize = (2 << NARROW_SLOT_BITS) / 3;

/// The hash table.
#[derive(Debug)]
pub(super) struct SlotIndex {
    buckets: Box<[IndexBucket]>,
    /// Entries that found no space in their buckets. It is empty unless hashes were chosen to collide.
    overflow: Vec<IndexEntry>,
    len: usize,
    /// [`NARROW_SLOT_BITS`] or [`WIDE_SLOT_BITS`].
    slot_bits: usize,
    /// The number of buckets after the next growth, times 256. The fraction lets small tables grow by a quarter too.
    next_size: usize,
}

/// One cache line: the tags, the number of entries at [`LEN_OFFSET`], and the slots as packed bits.
#[derive(Clone, Copy, Debug)]
#[repr(align(64))]
struct IndexBucket([u8; 64]);

/// What the index stores for a block.
#[derive(Clone, Copy, Debug)]
struct IndexEntry {
    tag: u8,
    slot: u32,
}

/// Where an entry is in the buckets.
#[derive(Clone, Copy, Debug)]
struct EntryLocation {
    bucket: usize,
    position: usize,
}

impl SlotIndex {
    /// Creates the empty index for a hash range. Each range grows at different sizes, so that the indexes do not all grow at
    /// the same time.
    pub(super) fn new(range: u8) -> Self {
        // The first size is 1 to 1.25 buckets, in 256ths. That spreads the ranges over one growth step, which is a
        // quarter.
        let next_size = 256 + usize::from(range) / 4;
        Self { buckets: Box::default(), overflow: Vec::new(), len: 0, slot_bits: NARROW_SLOT_BITS, next_size }
    }

    /// Prefetches the buckets of a hash.
    #[inline]
    pub(super) fn prefetch(&self, hash: u64) {
        for number in self.buckets_of(hash) {
            // A new index has no buckets.
            if let Some(bucket) = self.buckets.get(number) {
                prefetch(bucket);
            }
        }
    }

    /// Returns the first slot whose entry has this hash's tag, and which `is_wanted` accepts. A tag is only eight bits of the
    /// hash, so `is_wanted` must compare the block in the slot if the caller needs an exact match.
    #[inline]
    pub(super) fn find(&self, hash: u64, is_wanted: impl Fn(u32) -> bool) -> Option<u32> {
        if let Some(location) = self.find_in_buckets(hash, &is_wanted) {
            return Some(self.slot_at(location));
        }
        let entry = self.overflow.iter().find(|entry| entry.tag == tag_of(hash) && is_wanted(entry.slot))?;
        Some(entry.slot)
    }

    /// Appends all slots.
    pub(super) fn append_slots(&self, out: &mut Vec<u32>) {
        out.reserve(self.len);
        for bucket in &self.buckets {
            out.extend((0..bucket.len()).map(|position| bucket.slot(position, self.slot_bits)));
        }
        out.extend(self.overflow.iter().map(|entry| entry.slot));
    }

    /// Adds the block with this hash and slot, which must not be in the index yet. The table first grows if it is full,
    /// or if its entries are too narrow for `slot`. Growing reads the hashes of the indexed blocks from `blocks`.
    pub(super) fn insert(&mut self, hash: u64, slot: u32, blocks: &BlockArray) {
        while self.is_full() || !self.can_store(slot) {
            let array_slots = blocks.slots().max(slot as usize);
            let slot_bits = if array_slots < WIDEN_AT_SLOTS { NARROW_SLOT_BITS } else { WIDE_SLOT_BITS };
            self.grow(slot_bits, blocks);
        }
        self.len += 1;
        self.place(hash, slot);
    }

    /// Removes a block, which must be in the index.
    pub(super) fn remove(&mut self, hash: u64, slot: u32) {
        self.len -= 1;
        match self.find_in_buckets(hash, |candidate| candidate == slot) {
            Some(location) => self.buckets[location.bucket].swap_remove(location.position, self.slot_bits),
            None => {
                debug_assert!(
                    self.overflow.iter().any(|entry| entry.slot == slot),
                    "the block is not indexed"
                );
                self.overflow.retain(|entry| entry.slot != slot);
            }
        }
    }

    /// Searches the two buckets of a hash for an entry with its tag, whose slot `is_wanted` accepts.
    #[inline]
    fn find_in_buckets(&self, hash: u64, is_wanted: impl Fn(u32) -> bool) -> Option<EntryLocation> {
        let [first, second] = self.buckets_of(hash);
        let tag = tag_of(hash);
        // Both buckets are compared before the first branch, because either is equally likely.
        let matches_in_first = self.buckets.get(first)?.matches(tag);
        let matches_in_second = self.buckets[second].matches(tag);
        // The lower 16 bits stand for the positions in the first bucket, and the upper 16 for those in the second one.
        let mut matches = matches_in_first | (matches_in_second << 16);

        while matches != 0 {
            let bit = matches.trailing_zeros() as usize;
            let bucket = if bit < 16 { first } else { second };
            let location = EntryLocation { bucket, position: bit % 16 };
            if is_wanted(self.slot_at(location)) {
                return Some(location);
            }
            // This clears the lowest bit.
            matches &= matches - 1;
        }
        None
    }

    /// Stores a block's entry in the emptier of its two buckets. If both are full, the entry displaces another one, which
    /// moves to its own alternative bucket, and so on. After [`MOVES_MAX`] moves, the last displaced entry goes to the
    /// overflow list.
    #[inline]
    fn place(&mut self, hash: u64, slot: u32) {
        let capacity = self.bucket_capacity();
        let [first, second] = self.buckets_of(hash);
        let mut bucket = if self.buckets[second].len() < self.buckets[first].len() { second } else { first };
        let mut entry = IndexEntry { tag: tag_of(hash), slot };

        for moves in 0..MOVES_MAX {
            if self.buckets[bucket].len() < capacity {
                self.buckets[bucket].push(entry, self.slot_bits);
                return;
            }

            // The entry displaces one whose other bucket has space. Without such an entry the choice varies, so that the
            // moves do not repeat a cycle.
            let tags = self.buckets[bucket].tags();
            let movable =
                tags.iter().position(|tag| self.buckets[self.other_bucket(bucket, *tag)].len() < capacity);
            let position = movable.unwrap_or((entry.slot as usize + moves) % capacity);
            let displaced = self.buckets[bucket].entry(position, self.slot_bits);
            self.buckets[bucket].set(position, entry.tag, entry.slot, self.slot_bits);

            entry = displaced;
            bucket = self.other_bucket(bucket, entry.tag);
        }
        self.overflow.push(entry);
    }

    /// Grows the table by a quarter, and places all entries again with slots of `slot_bits` bits.
    #[cold]
    fn grow(&mut self, slot_bits: usize, blocks: &BlockArray) {
        let mut slots = Vec::new();
        self.append_slots(&mut slots);

        // The old table is freed first, so that the allocator can reuse its memory.
        self.buckets = Box::default();
        self.overflow = Vec::new();
        self.slot_bits = slot_bits;
        self.buckets = vec![IndexBucket([0; 64]); self.next_size / 256].into();
        self.next_size += self.next_size / 4;

        for (index, slot) in slots.iter().enumerate() {
            if let Some(later_slot) = slots.get(index + PREFETCH_ENTRIES) {
                blocks.prefetch_hash(*later_slot);
            }
            self.place(blocks.hash(*slot), *slot);
        }
    }

    /// Whether the table has reached its highest load. A table without buckets is full.
    #[inline]
    fn is_full(&self) -> bool {
        let capacity = self.buckets.len() * self.bucket_capacity();
        self.len * 100 >= capacity * LOAD_MAX_PERCENT
    }

    /// Whether the entries are wide enough for this slot.
    #[inline]
    fn can_store(&self, slot: u32) -> bool {
        u64::from(slot) >> self.slot_bits == 0
    }

    #[inline]
    fn slot_at(&self, location: EntryLocation) -> u32 {
        self.buckets[location.bucket].slot(location.position, self.slot_bits)
    }

    /// Number of entries that fit into a bucket. Its 49 bytes for slots hold 14 narrow or 12 wide ones.
    #[inline]
    fn bucket_capacity(&self) -> usize {
        if self.slot_bits == NARROW_SLOT_BITS { 14 } else { 12 }
    }

    /// The two buckets in which the entry of a block can be.
    #[inline]
    fn buckets_of(&self, hash: u64) -> [usize; 2] {
        let first = self.scale(hash as u32);
        [first, self.other_bucket(first, tag_of(hash))]
    }

    /// Returns the alternative bucket for an entry that is in `bucket`. An entry's two bucket numbers add up to a hash of its
    /// tag, modulo the bucket count. The function therefore leads from either bucket to the other, without reading the block.
    #[inline]
    fn other_bucket(&self, bucket: usize, tag: u8) -> usize {
        let spread_tag = (u32::from(tag) + 1).wrapping_mul(0x9e37_79b9);
        let tag_hash = (spread_tag ^ (spread_tag >> 15)).wrapping_mul(0x85eb_ca6b);
        let sum = self.scale(tag_hash);
        let wrap_around = if sum < bucket { self.buckets.len() } else { 0 };
        sum + wrap_around - bucket
    }

    /// Maps 32 random bits evenly to a bucket number, with a multiplication instead of a slower division.
    #[inline]
    fn scale(&self, bits: u32) -> usize {
        ((u64::from(bits) * self.buckets.len() as u64) >> 32) as usize
    }
}

impl IndexBucket {
    #[inline]
    fn len(&self) -> usize {
        usize::from(self.0[LEN_OFFSET])
    }

    /// The tag of each entry.
    #[inline]
    fn tags(&self) -> &[u8] {
        &self.0[..self.len()]
    }

    /// Returns a mask in which bit `n` is set if the bucket's entry at position `n` has this tag.
    #[inline]
    fn matches(&self, tag: u8) -> u32 {
        let first_eight = equal_bytes(self.word(0), tag);
        let second_eight = equal_bytes(self.word(8), tag);
        let used_entries = (1 << self.len()) - 1;
        (first_eight | (second_eight << 8)) & used_entries
    }

    #[inline]
    fn entry(&self, position: usize, slot_bits: usize) -> IndexEntry {
        IndexEntry { tag: self.0[position], slot: self.slot(position, slot_bits) }
    }

    /// Reads the slot of the entry at `position` from the packed slots, each of which has `slot_bits` bits.
    #[inline]
    fn slot(&self, position: usize, slot_bits: usize) -> u32 {
        let (offset, shift) = Self::slot_field(position, slot_bits);
        let slot_mask = (1 << slot_bits) - 1;
        ((self.word(offset) >> shift) & slot_mask) as u32
    }

    /// Appends an entry. The bucket must not be full.
    #[inline]
    fn push(&mut self, entry: IndexEntry, slot_bits: usize) {
        self.set(self.len(), entry.tag, entry.slot, slot_bits);
        self.0[LEN_OFFSET] += 1;
    }

    /// Removes an entry. The last one takes its position.
    #[inline]
    fn swap_remove(&mut self, position: usize, slot_bits: usize) {
        let last = self.entry(self.len() - 1, slot_bits);
        self.set(position, last.tag, last.slot, slot_bits);
        self.0[LEN_OFFSET] -= 1;
    }

    /// Overwrites the entry at a position.
    #[inline]
    fn set(&mut self, position: usize, tag: u8, slot: u32, slot_bits: usize) {
        let (offset, shift) = Self::slot_field(position, slot_bits);
        let slot_mask = (1 << slot_bits) - 1;
        let other_bits = self.word(offset) & !(slot_mask << shift);
        let word = other_bits | (u64::from(slot) << shift);
        self.0[offset..offset + 8].copy_from_slice(&word.to_le_bytes());
        self.0[position] = tag;
    }

    /// Locates the packed slot of the entry at `position`. Returns the byte offset of an 8-byte word in the bucket that
    /// contains the whole slot, and the bit of that word at which the slot starts.
    #[inline]
    fn slot_field(position: usize, slot_bits: usize) -> (usize, usize) {
        // The word must end within the bucket.
        const LAST_WORD_OFFSET: usize = size_of::<IndexBucket>() - 8;
        let first_bit = (LEN_OFFSET + 1) * 8 + position * slot_bits;
        let offset = (first_bit / 8).min(LAST_WORD_OFFSET);
        (offset, first_bit - offset * 8)
    }

    /// The eight bytes from an offset on, little-endian.
    #[inline]
    fn word(&self, offset: usize) -> u64 {
        self.0[offset..].first_chunk().map_or(0, |word| u64::from_le_bytes(*word))
    }
}

/// Compares all eight bytes of a word with `byte` in parallel. Bit `n` of the result is set if byte `n` is equal.
#[inline]
fn equal_bytes(word: u64, byte: u8) -> u32 {
    const LOW_BITS: u64 = 0x7f7f_7f7f_7f7f_7f7f;
    let differences = word ^ u64::from_le_bytes([byte; 8]);
    // The addition carries into the highest bit of a byte if any of its lower bits differs.
    let unequal_in_high_bits = ((differences & LOW_BITS) + LOW_BITS) | differences;
    let equal_in_high_bits = !(unequal_in_high_bits | LOW_BITS);
    // The product collects the highest bit of each byte in its highest byte.
    (equal_in_high_bits.wrapping_mul(0x0002_0408_1020_4081) >> 56) as u32
}

/// The tag of a block. Its bits are neither those that choose the first bucket nor those that choose the range.
#[inline]
fn tag_of(hash: u64) -> u8 {
    (hash >> 32) as u8
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::super::block_run::BlockRun;
    use super::*;

    proptest! {
        #[test]
        fn the_index_equals_a_model(changes in prop::collection::vec((0..4, 0_u64..900), 0..2_000)) {
            let (mut index, mut blocks, mut model) = (SlotIndex::new(7), BlockArray::default(), BTreeMap::new());
            for (action, number) in changes {
                // More hashes with the same buckets and tag than two buckets can hold.
                let hash = if number % 9 == 0 { number << 40 } else { number.wrapping_mul(0xd6e8_feb8_6659_fd93) };
                if action > 0 && !model.contains_key(&hash) {
                    let slot = blocks.insert(hash, &BlockRun::FREE.with_tiers(0, 1));
                    index.insert(hash, slot, &blocks);
                    model.insert(hash, slot);
                } else if action == 0 && let Some(slot) = model.remove(&hash) {
                    index.remove(hash, slot);
                }
            }
            for (hash, slot) in &model {
                prop_assert_eq!(index.find(*hash, |found| blocks.hash(found) == *hash), Some(*slot));
            }
            let (mut slots, mut expected) = (Vec::new(), Vec::from_iter(model.into_values()));
            index.append_slots(&mut slots);
            slots.sort_unstable();
            expected.sort_unstable();
            prop_assert_eq!((index.len, slots), (expected.len(), expected));
        }

        #[test]
        fn entries_of_a_bucket_do_not_overlap(entries in any::<[(u8, u32); 14]>()) {
            for (slot_bits, count) in [(NARROW_SLOT_BITS, 14), (32, 12)] {
                let (mut bucket, shift) = (IndexBucket([0xff; 64]), 32 - slot_bits);
                bucket.0[LEN_OFFSET] = count as u8;
                for (at, (tag, slot)) in entries[..count].iter().enumerate().rev() {
                    bucket.set(at, *tag, slot >> shift, slot_bits);
                }
                for (at, (tag, slot)) in entries[..count].iter().enumerate() {
                    let same = (0..count).filter(|at| entries[*at].0 == *tag).map(|at| 1 << at).sum::<u32>();
                    prop_assert_eq!((bucket.slot(at, slot_bits), bucket.matches(*tag)), (slot >> shift, same));
                }
            }
        }
    }

    #[test]
    fn a_slot_beyond_28_bits_widens_the_entries() {
        let (mut index, mut blocks) = (SlotIndex::new(0), BlockArray::default());
        let slot = blocks.insert(1, &BlockRun::FREE.with_tiers(0, 1));
        index.insert(1, slot, &blocks);
        index.insert(u64::MAX, u32::MAX - 1, &blocks);
        assert_eq!([1, u64::MAX].map(|hash| index.find(hash, |_| true)), [Some(slot), Some(u32::MAX - 1)]);
    }
}
