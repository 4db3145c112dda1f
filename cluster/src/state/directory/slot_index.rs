//! Index of the blocks in one range of a directory group: a cuckoo hash table whose buckets are cache lines.
//!
//! An entry is a slot and eight bits of the block's hash, the tag. It is in one of two buckets, and the tag leads from
//! either bucket to the other one. The table is between 76% and 95% full while it grows. To grow, it reads the hashes
//! from the blocks.
//!
//! *Source*: partial-key cuckoo hashing (Fan, Andersen, Kaminsky: MemC3, 2013).

use hearth_proto::prefetch;

use super::block_array::BlockArray;

/// Average size of an entry, including the free entries of a table.
pub(super) const ENTRY_TENTHS_OF_BYTES: usize = 54;
const LOAD_MAX_PERCENT: usize = 95;
/// Entries that one insertion moves at most.
const MOVES_MAX: usize = 64;
/// Distance, in entries, at which hashes are prefetched while the table grows.
const PREFETCH_ENTRIES: usize = 32;
/// Offset of the number of entries in a bucket. The tags are before it, and the slots after it.
const LEN_OFFSET: usize = 14;
/// Bits of a slot while the array is small enough. A bucket then has 14 entries instead of 12.
const NARROW_SLOT_BITS: usize = 28;

/// The hash table.
#[derive(Debug)]
pub(super) struct SlotIndex {
    buckets: Box<[IndexBucket]>,
    /// Tags and slots that found no space in their buckets. It is empty unless hashes were chosen to collide.
    overflow: Vec<(u8, u32)>,
    len: usize,
    slot_bits: usize,
    /// The number of buckets after the next growth, in 256ths.
    next_size: usize,
}

#[derive(Clone, Copy, Debug)]
#[repr(align(64))]
struct IndexBucket([u8; 64]);

impl SlotIndex {
    /// Creates the index of a range. Each range grows at other sizes, so that they do not all grow at once.
    pub(super) fn new(range: u8) -> Self {
        let next_size = 256 + usize::from(range) / 4;
        Self { buckets: Box::default(), overflow: Vec::new(), len: 0, slot_bits: NARROW_SLOT_BITS, next_size }
    }

    /// Prefetches the buckets of a hash.
    #[inline]
    pub(super) fn prefetch(&self, hash: u64) {
        self.buckets_of(hash).into_iter().filter_map(|at| self.buckets.get(at)).for_each(prefetch);
    }

    /// Returns the first slot that has the tag of this hash and that `is_wanted` accepts.
    #[inline]
    pub(super) fn find(&self, hash: u64, mut is_wanted: impl FnMut(u32) -> bool) -> Option<u32> {
        if let Some((at, entry)) = self.find_entry(hash, &mut is_wanted) {
            return Some(self.buckets[at].slot(entry, self.slot_bits));
        }
        self.overflow
            .iter()
            .find(|(tag, slot)| *tag == tag_of(hash) && is_wanted(*slot))
            .map(|(_, slot)| *slot)
    }

    /// Appends all slots.
    pub(super) fn append_slots(&self, out: &mut Vec<u32>) {
        out.reserve(self.len);
        for bucket in &self.buckets {
            out.extend((0..bucket.len()).map(|entry| bucket.slot(entry, self.slot_bits)));
        }
        out.extend(self.overflow.iter().map(|(_, slot)| slot));
    }

    /// Adds a block, which must not be in the index.
    pub(super) fn insert(&mut self, hash: u64, slot: u32, blocks: &BlockArray) {
        while self.len * 100 >= self.buckets.len() * self.bucket_entries() * LOAD_MAX_PERCENT
            || u64::from(slot) >> self.slot_bits != 0
        {
            // Slots become wider ahead of need, so that this is part of a regular growth.
            let is_narrow = blocks.slots().max(slot as usize) < (2 << NARROW_SLOT_BITS) / 3;
            self.grow(if is_narrow { NARROW_SLOT_BITS } else { 32 }, blocks);
        }
        self.len += 1;
        self.place(hash, slot);
    }

    /// Removes a block, which must be in the index.
    pub(super) fn remove(&mut self, hash: u64, slot: u32) {
        self.len -= 1;
        let Some((at, entry)) = self.find_entry(hash, |found| found == slot) else {
            return self.overflow.retain(|(_, found)| *found != slot);
        };
        let bucket = &mut self.buckets[at];
        let last = bucket.len() - 1;
        bucket.set(entry, bucket.0[last], bucket.slot(last, self.slot_bits), self.slot_bits);
        bucket.0[LEN_OFFSET] -= 1;
    }

    #[inline]
    fn find_entry(&self, hash: u64, mut is_wanted: impl FnMut(u32) -> bool) -> Option<(usize, usize)> {
        let [first, second] = self.buckets_of(hash);
        // Both buckets are compared before the first branch, because either is equally likely.
        let mut matches =
            self.buckets.get(first)?.matches(tag_of(hash)) | self.buckets[second].matches(tag_of(hash)) << 16;
        while matches != 0 {
            let bit = matches.trailing_zeros() as usize;
            let (at, entry) = ([first, second][bit / 16], bit % 16);
            if is_wanted(self.buckets[at].slot(entry, self.slot_bits)) {
                return Some((at, entry));
            }
            matches &= matches - 1;
        }
        None
    }

    /// Puts an entry into the emptier of its buckets. If both are full, other entries move to their second bucket.
    #[inline]
    fn place(&mut self, hash: u64, mut slot: u32) {
        let ([first, second], mut tag, entries) =
            (self.buckets_of(hash), tag_of(hash), self.bucket_entries());
        let mut at = [first, second][usize::from(self.buckets[second].len() < self.buckets[first].len())];
        for moves in 0..MOVES_MAX {
            let bucket = &mut self.buckets[at];
            if bucket.len() < entries {
                bucket.set(bucket.len(), tag, slot, self.slot_bits);
                bucket.0[LEN_OFFSET] += 1;
                return;
            }
            let tags = &self.buckets[at].0[..entries];
            let has_space = |tag: &u8| self.buckets[self.other_bucket(at, *tag)].len() < entries;
            let entry = tags.iter().position(has_space).unwrap_or((slot as usize + moves) % entries);
            let moved = (tags[entry], self.buckets[at].slot(entry, self.slot_bits));
            self.buckets[at].set(entry, tag, slot, self.slot_bits);
            (tag, slot) = moved;
            at = self.other_bucket(at, tag);
        }
        self.overflow.push((tag, slot));
    }

    /// Grows the table by a quarter.
    #[cold]
    fn grow(&mut self, slot_bits: usize, blocks: &BlockArray) {
        let mut slots = Vec::new();
        self.append_slots(&mut slots);
        // The old table is freed first, so that the allocator can reuse its memory.
        (self.buckets, self.overflow, self.slot_bits) = (Box::default(), Vec::new(), slot_bits);
        self.buckets = vec![IndexBucket([0; 64]); self.next_size / 256].into();
        self.next_size += self.next_size / 4;
        for (position, slot) in slots.iter().enumerate() {
            slots
                .get(position + PREFETCH_ENTRIES)
                .and_then(|slot| blocks.get(*slot))
                .into_iter()
                .for_each(prefetch);
            self.place(blocks.hash(*slot), *slot);
        }
    }

    #[inline]
    fn bucket_entries(&self) -> usize {
        if self.slot_bits == NARROW_SLOT_BITS { 14 } else { 12 }
    }

    #[inline]
    fn buckets_of(&self, hash: u64) -> [usize; 2] {
        let first = self.scale(hash as u32);
        [first, self.other_bucket(first, tag_of(hash))]
    }

    /// The two buckets of an entry add up to a number that depends only on the tag, modulo the number of buckets.
    #[inline]
    fn other_bucket(&self, at: usize, tag: u8) -> usize {
        let mixed = (u32::from(tag) + 1).wrapping_mul(0x9e37_79b9);
        let sum = self.scale((mixed ^ mixed >> 15).wrapping_mul(0x85eb_ca6b));
        sum + usize::from(sum < at) * self.buckets.len() - at
    }

    /// Maps 32 random bits to a bucket.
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

    /// A bit for each entry with this tag.
    #[inline]
    fn matches(&self, tag: u8) -> u32 {
        const LOW: u64 = 0x7f7f_7f7f_7f7f_7f7f;
        let of_word = |offset: usize| {
            let differences = self.word(offset) ^ u64::from_le_bytes([tag; 8]);
            let zero_bytes = !(((differences & LOW) + LOW) | differences | LOW);
            // The product collects the highest bit of each byte in its highest byte.
            (zero_bytes.wrapping_mul(0x0002_0408_1020_4081) >> 56) as u32
        };
        (of_word(0) | of_word(8) << 8) & ((1 << self.len()) - 1)
    }

    #[inline]
    fn slot(&self, entry: usize, slot_bits: usize) -> u32 {
        let (offset, shift) = Self::slot_position(entry, slot_bits);
        (self.word(offset) >> shift & ((1 << slot_bits) - 1)) as u32
    }

    #[inline]
    fn set(&mut self, entry: usize, tag: u8, slot: u32, slot_bits: usize) {
        let (offset, shift) = Self::slot_position(entry, slot_bits);
        let word = self.word(offset) & !(((1 << slot_bits) - 1) << shift) | u64::from(slot) << shift;
        self.0[offset..offset + 8].copy_from_slice(&word.to_le_bytes());
        self.0[entry] = tag;
    }

    /// The offset of a word that contains the slot of an entry, and the position of the slot in it.
    #[inline]
    fn slot_position(entry: usize, slot_bits: usize) -> (usize, usize) {
        let bit = (LEN_OFFSET + 1) * 8 + entry * slot_bits;
        let offset = (bit / 8).min(56);
        (offset, bit - offset * 8)
    }

    #[inline]
    fn word(&self, offset: usize) -> u64 {
        self.0[offset..].first_chunk().map_or(0, |word| u64::from_le_bytes(*word))
    }
}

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
                (0..count).rev().for_each(|at| bucket.set(at, entries[at].0, entries[at].1 >> shift, slot_bits));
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
