//! Hash table whose memory is always proportional to its entries.
//!
//! It consists of buckets that grow and shrink individually. The number of buckets follows the number of entries, one
//! by one: a new bucket takes over half of the entries of the bucket with the same low bits.
//!
//! *Source*: W. Litwin, "Linear hashing: a new tool for file and table addressing", VLDB 1980.

use crate::keyed_hash::keyed_hash;

/// Average number of entries in a bucket.
const BUCKET_ENTRIES: usize = if cfg!(miri) { 16 } else { 512 };

/// The value of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TableValue {
    pub(super) word: u64,
    /// Never zero.
    pub(super) flags: u8,
}

/// A slot of a bucket. It is empty if `flags` is zero.
#[derive(Clone, Copy, Debug)]
#[repr(C, packed)]
struct TableSlot {
    hash: u64,
    word: u64,
    flags: u8,
}

/// A hash table from hashes to words.
#[derive(Debug)]
pub(super) struct LinearHashTable {
    /// Never empty.
    buckets: Vec<Bucket>,
    len: usize,
    /// Number of slots in all buckets.
    slot_count: usize,
    /// Secret keys of the hash function. Engines choose the hashes, and must not be able to make them collide.
    keys: [u64; 2],
}

/// Open addressing: an entry is in the first free slot from its home slot on. At least one slot is free, unless the
/// bucket has no slots.
#[derive(Debug, Default)]
struct Bucket {
    slots: Box<[TableSlot]>,
    len: usize,
}

impl TableSlot {
    const EMPTY: Self = Self { hash: 0, word: 0, flags: 0 };

    fn value(self) -> Option<TableValue> {
        let Self { word, flags, .. } = self;
        (flags != 0).then_some(TableValue { word, flags })
    }
}

impl LinearHashTable {
    pub(super) fn new(keys: [u64; 2]) -> Self {
        Self { buckets: vec![Bucket::default()], len: 0, slot_count: 0, keys }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.buckets.capacity() * size_of::<Bucket>() + self.slot_count * size_of::<TableSlot>()
    }

    #[inline]
    pub(super) fn get(&self, hash: u64) -> Option<TableValue> {
        let keyed = keyed_hash(hash, self.keys);
        let bucket = &self.buckets[self.bucket_index(keyed)];
        bucket.slots.get(bucket.find(hash, keyed))?.value()
    }

    /// Changes the entry of a hash. `None` means that there is no entry, both in the argument and in the result of
    /// `change`.
    #[inline]
    pub(super) fn update<T>(
        &mut self,
        hash: u64,
        change: impl FnOnce(Option<TableValue>) -> (Option<TableValue>, T),
    ) -> T {
        let keyed = keyed_hash(hash, self.keys);
        let number = self.bucket_index(keyed);
        let bucket = &mut self.buckets[number];
        let at = bucket.find(hash, keyed);
        let before = bucket.slots.get(at).and_then(|slot| slot.value());
        let (after, outcome) = change(before);
        match (before, after) {
            (None, None) => {}
            (Some(_), Some(TableValue { word, flags })) => bucket.slots[at] = TableSlot { hash, word, flags },
            (None, Some(TableValue { word, flags })) => {
                let slot = TableSlot { hash, word, flags };
                if bucket.has_free_slot() {
                    (bucket.slots[at], bucket.len) = (slot, bucket.len + 1);
                } else {
                    self.resize_bucket(number, 1);
                    self.buckets[number].insert(slot, self.keys);
                }
                self.len += 1;
                self.adjust_bucket_count();
            }
            (Some(_), None) => {
                bucket.remove(at, self.keys);
                self.len -= 1;
                if bucket.is_sparse() {
                    self.resize_bucket(number, 0);
                }
                self.adjust_bucket_count();
            }
        }
        outcome
    }

    /// Changes or removes each entry.
    pub(super) fn update_all(&mut self, mut change: impl FnMut(u64, TableValue) -> Option<TableValue>) {
        for number in 0..self.buckets.len() {
            let bucket = std::mem::take(&mut self.buckets[number]);
            let changed = |slot: TableSlot| {
                let TableValue { word, flags } = change(slot.hash, slot.value()?)?;
                Some(TableSlot { hash: slot.hash, word, flags })
            };
            let kept: Vec<TableSlot> = bucket.entries().filter_map(changed).collect();
            self.len = self.len + kept.len() - bucket.len;
            self.slot_count -= bucket.slots.len();
            self.buckets[number] = Bucket::with_entries(kept.iter().copied(), kept.len(), self.keys);
            self.slot_count += self.buckets[number].slots.len();
        }
        self.adjust_bucket_count();
    }

    /// Prefetches the home slots of some hashes.
    #[inline]
    pub(super) fn prefetch(&self, hashes: &[u64]) {
        for hash in hashes {
            let keyed = keyed_hash(*hash, self.keys);
            let bucket = &self.buckets[self.bucket_index(keyed)];
            if let Some(slot) = bucket.slots.get(home_slot(keyed, bucket.slots.len())) {
                hearth_proto::prefetch_address(std::ptr::from_ref(slot).addr());
            }
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, TableValue)> {
        let slots = self.buckets.iter().flat_map(|bucket| &bucket.slots);
        slots.filter_map(|slot| Some((slot.hash, slot.value()?)))
    }

    /// Removes all entries.
    pub(super) fn clear(&mut self) {
        *self = Self::new(self.keys);
    }

    #[inline]
    fn bucket_index(&self, keyed: u64) -> usize {
        let mask = self.buckets.len().next_power_of_two() - 1;
        let at = keyed as usize & mask;
        if at < self.buckets.len() { at } else { at & (mask >> 1) }
    }

    /// Adds or removes buckets until their number matches the number of entries.
    #[inline]
    fn adjust_bucket_count(&mut self) {
        while self.len > self.buckets.len() * BUCKET_ENTRIES {
            self.buckets.push(Bucket::default());
            self.split_bucket(split_source(self.buckets.len() - 1));
        }
        while self.buckets.len() > 1 && self.len < (self.buckets.len() - 1) * BUCKET_ENTRIES / 2 {
            self.merge_last_bucket();
        }
    }

    /// Moves the entries that belong to the last bucket there.
    #[cold]
    fn split_bucket(&mut self, number: usize) {
        let last = self.buckets.len() - 1;
        let both = std::mem::take(&mut self.buckets[number]);
        let is_last = |slot: &TableSlot| self.bucket_index(keyed_hash(slot.hash, self.keys)) == last;
        let moved = both.entries().filter(is_last).count();
        let buckets = [
            Bucket::with_entries(both.entries().filter(|slot| !is_last(slot)), both.len - moved, self.keys),
            Bucket::with_entries(both.entries().filter(is_last), moved, self.keys),
        ];
        self.slot_count -= both.slots.len();
        for (at, bucket) in [number, last].into_iter().zip(buckets) {
            self.slot_count += bucket.slots.len();
            self.buckets[at] = bucket;
        }
    }

    /// Removes the last bucket, and moves its entries back to the bucket that they came from.
    #[cold]
    fn merge_last_bucket(&mut self) {
        let Some(last) = self.buckets.pop() else { return };
        let number = split_source(self.buckets.len());
        let bucket = std::mem::take(&mut self.buckets[number]);
        self.slot_count -= last.slots.len() + bucket.slots.len();
        let both =
            Bucket::with_entries(bucket.entries().chain(last.entries()), bucket.len + last.len, self.keys);
        self.slot_count += both.slots.len();
        self.buckets[number] = both;
        if self.buckets.capacity() > self.buckets.len() * 4 {
            self.buckets.shrink_to(self.buckets.len() * 2);
        }
    }

    /// Resizes a bucket for its entries and `more` others.
    #[cold]
    fn resize_bucket(&mut self, number: usize, more: usize) {
        let bucket = std::mem::take(&mut self.buckets[number]);
        let resized = Bucket::with_entries(bucket.entries(), bucket.len + more, self.keys);
        self.slot_count = self.slot_count + resized.slots.len() - bucket.slots.len();
        self.buckets[number] = resized;
    }
}

impl Bucket {
    /// Creates a bucket with these entries. `entry_count` may include space for further ones.
    fn with_entries(entries: impl Iterator<Item = TableSlot>, entry_count: usize, keys: [u64; 2]) -> Self {
        // A lower load factor does not make lookups faster, because most of their time is spent on the first access to
        // a slot.
        let slots = if entry_count == 0 { 0 } else { entry_count * 7 / 4 + 2 };
        let mut bucket = Self { slots: vec![TableSlot::EMPTY; slots].into(), len: 0 };
        entries.for_each(|slot| bucket.insert(slot, keys));
        bucket
    }

    fn entries(&self) -> impl Iterator<Item = TableSlot> {
        self.slots.iter().filter(|slot| slot.flags != 0).copied()
    }

    /// Returns the slot of an entry, or the free slot for it.
    #[inline]
    fn find(&self, hash: u64, keyed: u64) -> usize {
        let mut at = home_slot(keyed, self.slots.len());
        while self.slots.get(at).is_some_and(|slot| slot.flags != 0 && slot.hash != hash) {
            at = self.next(at);
        }
        at
    }

    #[inline]
    fn next(&self, at: usize) -> usize {
        if at + 1 == self.slots.len() { 0 } else { at + 1 }
    }

    /// Returns whether there is space for another entry. A fifth of the slots stays free.
    #[inline]
    fn has_free_slot(&self) -> bool {
        (self.len + 1) * 5 <= self.slots.len() * 4
    }

    fn is_sparse(&self) -> bool {
        self.len == 0 || self.len * 4 + 8 < self.slots.len()
    }

    /// Inserts an entry that is not in the bucket yet. There must be a free slot.
    fn insert(&mut self, slot: TableSlot, keys: [u64; 2]) {
        let at = self.find(slot.hash, keyed_hash(slot.hash, keys));
        self.slots[at] = slot;
        self.len += 1;
    }

    /// Removes an entry, and moves later entries that it had displaced closer to their home slots.
    fn remove(&mut self, at: usize, keys: [u64; 2]) {
        let slots = self.slots.len();
        let (mut free, mut next) = (at, self.next(at));
        while self.slots[next].flags != 0 {
            let own = home_slot(keyed_hash(self.slots[next].hash, keys), slots);
            let behind = |from: usize| if next >= from { next - from } else { next + slots - from };
            if behind(own) >= behind(free) {
                self.slots[free] = self.slots[next];
                free = next;
            }
            next = self.next(next);
        }
        self.slots[free] = TableSlot::EMPTY;
        self.len -= 1;
    }
}

/// Returns the bucket that is split when bucket `number` is added.
fn split_source(number: usize) -> usize {
    number ^ number.checked_ilog2().map_or(0, |bit| 1 << bit)
}

/// Returns the slot at which the search for an entry starts. The order of entries does not depend on the number of
/// slots.
#[inline]
fn home_slot(keyed: u64, slots: usize) -> usize {
    (((keyed >> 32) * slots as u64) >> 32) as usize
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    const KEYS: [u64; 2] = [0x1234_5678_9abc_def1, 0xfedc_ba98_7654_3217];

    fn set(slots: &mut LinearHashTable, hash: u64, value: Option<TableValue>) -> Option<TableValue> {
        slots.update(hash, |before| (value, before))
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: if cfg!(miri) { 4 } else { 64 }, ..ProptestConfig::default() })]

        #[test]
        fn the_table_behaves_like_a_map(
            steps in prop::collection::vec((0..3_000_u64, any::<u64>(), 0..4_u8), 0..6_000),
        ) {
            let (mut slots, mut oracle) = (LinearHashTable::new(KEYS), BTreeMap::new());
            for (hash, word, flags) in steps {
                let value = (flags > 0).then_some(TableValue { word, flags });
                let before = match value {
                    Some(value) => oracle.insert(hash, value),
                    None => oracle.remove(&hash),
                };
                prop_assert_eq!(set(&mut slots, hash, value), before);
                prop_assert_eq!((slots.get(hash), slots.len()), (value, oracle.len()));
            }
            prop_assert!((0..3_000).all(|hash| slots.get(hash) == oracle.get(&hash).copied()));
            let is_kept = |hash: u64| !hash.is_multiple_of(3);
            oracle.retain(|hash, _| is_kept(*hash));
            slots.update_all(|hash, value| is_kept(hash).then_some(value));
            prop_assert_eq!(slots.iter().collect::<BTreeMap<_, _>>(), oracle);
        }
    }

    #[test]
    fn memory_is_proportional_to_the_entries() {
        let mut slots = LinearHashTable::new(KEYS);
        let entries = if cfg!(miri) { 500 } else { 200_000 };
        let is_fitting = |slots: &LinearHashTable| {
            let needed = slots.len() * size_of::<TableSlot>();
            assert!(slots.bytes() <= needed * 5 + 4_096, "{} of {needed}", slots.bytes());
            needed
        };
        for hash in 0..entries {
            set(&mut slots, hash, Some(TableValue { word: !hash, flags: 1 }));
            let needed = is_fitting(&slots);
            assert!(slots.bytes() < needed * 5 / 2 + 4_096, "{} of {needed}", slots.bytes());
        }
        assert_eq!(slots.slot_count, slots.buckets.iter().map(|bucket| bucket.slots.len()).sum::<usize>());
        for hash in 0..entries {
            assert_eq!(set(&mut slots, hash, None), Some(TableValue { word: !hash, flags: 1 }));
            is_fitting(&slots);
        }
        assert_eq!((slots.len(), slots.buckets.len(), slots.slot_count), (0, 1, 0));
    }
}
