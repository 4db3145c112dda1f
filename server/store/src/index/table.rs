//! A hash table from blocks to entry numbers, with four bytes per bucket.
//!
//! The table uses open addressing with linear probing. A bucket holds an entry number and eight hash bits, so that a lookup
//! rarely reads the wrong entry. The table stores no keys: the caller compares them, and provides an entry's hash when the
//! table has to move the entry.

/// Bucket bits that hold the entry number.
const ENTRY_BITS: u32 = 24;
/// The maximum number of entries in a table.
pub(super) const ENTRIES_MAX: u32 = (1 << ENTRY_BITS) - 1;
/// A bucket without an entry. It differs from all others, because no entry has the number [`ENTRIES_MAX`].
const EMPTY: u32 = u32::MAX;
const BUCKETS_MIN: usize = 16;

#[derive(Default)]
pub(super) struct Table {
    buckets: Box<[u32]>,
    count: usize,
}

/// Returns the eight bits of `hash` that a bucket stores, shifted to their position in the bucket. A lookup compares this
/// tag first, and so skips most other entries without reading them.
fn tag(hash: u64) -> u32 {
    // The lowest bits select the shard and the upper half selects the bucket, so neither would distinguish neighbours.
    let hash_bits = (hash as u32 >> 16) & 0xff;
    hash_bits << ENTRY_BITS
}

fn tag_of(bucket: u32) -> u32 {
    bucket & !ENTRIES_MAX
}

fn entry_of(bucket: u32) -> u32 {
    bucket & ENTRIES_MAX
}

impl Table {
    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.buckets)
    }

    /// Returns the entry number for this `hash`, or `None` if there is none. The table has no keys, so it calls `is_match`
    /// with each candidate's number to compare the key.
    pub(super) fn find(&self, hash: u64, mut is_match: impl FnMut(u32) -> bool) -> Option<u32> {
        if self.buckets.is_empty() {
            return None;
        }
        let tag = tag(hash);
        let mut index = self.home_bucket(hash);
        loop {
            let bucket = self.buckets[index];
            if bucket == EMPTY {
                return None;
            }
            if tag_of(bucket) == tag && is_match(entry_of(bucket)) {
                return Some(entry_of(bucket));
            }
            index = self.next_bucket(index);
        }
    }

    /// Adds an entry number that is not in the table yet. `hash_of` returns any other entry's hash, which the table needs
    /// when it grows.
    pub(super) fn insert(&mut self, hash: u64, entry: u32, hash_of: impl Fn(u32) -> u64) {
        assert!(entry < ENTRIES_MAX, "a bucket has enough bits for every entry");
        // At most four fifths of the buckets are used, so that probe sequences stay short.
        if (self.count + 1) * 5 > self.buckets.len() * 4 {
            self.grow(hash_of);
        }
        self.place(hash, entry);
        self.count += 1;
    }

    /// Removes an entry number that is in the table. `hash_of` returns any other entry's hash, which the table needs to close
    /// the gap.
    pub(super) fn remove(&mut self, hash: u64, entry: u32, hash_of: impl Fn(u32) -> u64) {
        let wanted = tag(hash) | entry;
        let mut hole = self.home_bucket(hash);
        while self.buckets[hole] != wanted {
            assert!(self.buckets[hole] != EMPTY, "a removed entry is in the table");
            hole = self.next_bucket(hole);
        }

        // A lookup ends at an empty bucket. So each following entry whose probe sequence passes the hole moves into it,
        // and leaves a new hole.
        let mut index = self.next_bucket(hole);
        while self.buckets[index] != EMPTY {
            let home_bucket = self.home_bucket(hash_of(entry_of(self.buckets[index])));
            if self.distance(home_bucket, index) >= self.distance(hole, index) {
                self.buckets[hole] = self.buckets[index];
                hole = index;
            }
            index = self.next_bucket(index);
        }
        self.buckets[hole] = EMPTY;
        self.count -= 1;
    }

    /// Enlarges the table by half, and inserts all entries again.
    fn grow(&mut self, hash_of: impl Fn(u32) -> u64) {
        let bucket_count = (self.buckets.len() * 3 / 2).max(BUCKETS_MIN);
        let old_buckets = std::mem::replace(&mut self.buckets, vec![EMPTY; bucket_count].into_boxed_slice());
        for bucket in old_buckets {
            if bucket != EMPTY {
                let entry = entry_of(bucket);
                self.place(hash_of(entry), entry);
            }
        }
    }

    /// Writes an entry to the first empty bucket of its probe sequence.
    fn place(&mut self, hash: u64, entry: u32) {
        let mut index = self.home_bucket(hash);
        while self.buckets[index] != EMPTY {
            index = self.next_bucket(index);
        }
        self.buckets[index] = tag(hash) | entry;
    }

    /// Returns the bucket at which probing for `hash` starts. The hash's upper half is scaled to the bucket count by
    /// multiplication, because the count is not a power of two.
    fn home_bucket(&self, hash: u64) -> usize {
        (((hash >> 32) * self.buckets.len() as u64) >> 32) as usize
    }

    fn next_bucket(&self, index: usize) -> usize {
        if index + 1 == self.buckets.len() { 0 } else { index + 1 }
    }

    /// The number of steps from one bucket to another. After the last bucket follows the first.
    fn distance(&self, from: usize, to: usize) -> usize {
        if to >= from { to - from } else { to + self.buckets.len() - from }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// With few distinct hashes, probe sequences are long, wrap around and share tags.
        #[test]
        fn the_table_finds_exactly_its_entries(
            steps in prop::collection::vec((any::<bool>(), 0..96_u32), 1..600),
            spread in 0..3_u32,
        ) {
            let hash_of = |entry: u32| match spread {
                0 => u64::MAX << 40,
                1 => u64::from(entry % 5) << 61 | u64::from(entry % 3) << 16,
                _ => u64::from(entry).wrapping_mul(0x9e37_79b9_7f4a_7c15),
            };
            let mut table = Table::default();
            let mut expected = BTreeMap::new();
            for (add, entry) in steps {
                if add && expected.insert(entry, ()).is_none() {
                    table.insert(hash_of(entry), entry, hash_of);
                } else if !add && expected.remove(&entry).is_some() {
                    table.remove(hash_of(entry), entry, hash_of);
                }
                prop_assert_eq!(table.count, expected.len());
            }
            for entry in 0..96 {
                let found = table.find(hash_of(entry), |found| found == entry);
                prop_assert_eq!(found.is_some(), expected.contains_key(&entry), "entry {}", entry);
            }
        }
    }

    #[test]
    fn a_bucket_costs_at_most_eight_bytes_per_entry() {
        let hash_of = |entry: u32| u64::from(entry + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut table = Table::default();
        for entry in 0..50_000 {
            table.insert(hash_of(entry), entry, hash_of);
            assert!(entry < 100 || table.memory_bytes() <= 8 * table.count, "{entry}");
        }
    }
}
