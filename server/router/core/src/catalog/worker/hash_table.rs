//! Hash table whose memory usage is always proportional to its entry count.
//!
//! Buckets grow and shrink individually. The bucket count follows the entry count, one bucket at a time: a new bucket takes
//! half the entries from the bucket with the same low bits.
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

    #[inline]
    fn new(hash: u64, value: TableValue) -> Self {
        debug_assert_ne!(value.flags, 0, "the entry would look like an empty slot");
        Self { hash, word: value.word, flags: value.flags }
    }

    fn value(self) -> Option<TableValue> {
        let Self { word, flags, .. } = self;
        if flags == 0 { None } else { Some(TableValue { word, flags }) }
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
        let at = bucket.find(hash, keyed);
        bucket.slots.get(at)?.value()
    }

    /// Sets the entry of a hash, or removes it if `value` is `None`.
    pub(super) fn set(&mut self, hash: u64, value: Option<TableValue>) {
        self.update(hash, |_| (value, ()));
    }

    /// Changes the entry of a hash with one lookup. `change` receives the old value, and returns a pair: the new value,
    /// and a result that this function returns. A value of `None` stands for no entry, so `change` can also insert and
    /// remove.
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
            (Some(_), Some(value)) => bucket.slots[at] = TableSlot::new(hash, value),
            (None, Some(value)) => {
                let slot = TableSlot::new(hash, value);
                if bucket.has_free_slot() {
                    bucket.slots[at] = slot;
                    bucket.len += 1;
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

    /// Replaces each value by the result of `change`, or removes the entry if the result is `None`.
    pub(super) fn update_all(&mut self, mut change: impl FnMut(u64, TableValue) -> Option<TableValue>) {
        for number in 0..self.buckets.len() {
            let mut kept = Vec::new();
            for slot in &self.buckets[number].slots {
                let Some(old_value) = slot.value() else { continue };
                if let Some(new_value) = change(slot.hash, old_value) {
                    kept.push(TableSlot::new(slot.hash, new_value));
                }
            }

            self.len -= self.buckets[number].len - kept.len();
            self.replace_bucket(number, Bucket::with_entries(kept.iter().copied(), kept.len(), self.keys));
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

    /// Returns the number of the bucket for a keyed hash.
    #[inline]
    fn bucket_index(&self, keyed: u64) -> usize {
        let mask = self.buckets.len().next_power_of_two() - 1;
        let number = keyed as usize & mask;
        // If that bucket does not exist yet, its entries are still in the bucket that will be split for it.
        if number < self.buckets.len() { number } else { number & (mask >> 1) }
    }

    /// Splits or merges buckets until the average bucket has between about half of `BUCKET_ENTRIES` and all of them. The gap
    /// between the limits keeps the table from alternating between splits and merges.
    #[inline]
    fn adjust_bucket_count(&mut self) {
        while self.len > self.buckets.len() * BUCKET_ENTRIES {
            self.add_bucket();
        }
        while self.buckets.len() > 1 && self.len < (self.buckets.len() - 1) * BUCKET_ENTRIES / 2 {
            self.merge_last_bucket();
        }
    }

    /// Appends a bucket by splitting an existing one. The entries whose hashes now select the new bucket move there.
    #[cold]
    fn add_bucket(&mut self) {
        let last = self.buckets.len();
        self.buckets.push(Bucket::default());

        let source = &self.buckets[split_source(last)];
        let moving = source.entries().filter(|slot| self.bucket_of(slot) == last);
        let staying = source.entries().filter(|slot| self.bucket_of(slot) != last);
        let moving_count = moving.clone().count();
        let new_source = Bucket::with_entries(staying, source.len - moving_count, self.keys);
        let new_last = Bucket::with_entries(moving, moving_count, self.keys);

        self.replace_bucket(split_source(last), new_source);
        self.replace_bucket(last, new_last);
    }

    fn bucket_of(&self, slot: &TableSlot) -> usize {
        self.bucket_index(keyed_hash(slot.hash, self.keys))
    }

    /// Removes the last bucket, and moves its entries back to the bucket from which it was split.
    #[cold]
    fn merge_last_bucket(&mut self) {
        let Some(last) = self.buckets.pop() else { return };
        self.slot_count -= last.slots.len();

        let number = split_source(self.buckets.len());
        let source = &self.buckets[number];
        let merged =
            Bucket::with_entries(source.entries().chain(last.entries()), source.len + last.len, self.keys);
        self.replace_bucket(number, merged);

        if self.buckets.capacity() > self.buckets.len() * 4 {
            self.buckets.shrink_to(self.buckets.len() * 2);
        }
    }

    /// Rebuilds bucket `number` with a size that suits its current entries and `more` additional entries.
    #[cold]
    fn resize_bucket(&mut self, number: usize, more: usize) {
        let bucket = &self.buckets[number];
        let resized = Bucket::with_entries(bucket.entries(), bucket.len + more, self.keys);
        self.replace_bucket(number, resized);
    }

    /// Replaces a bucket, and updates the number of slots.
    fn replace_bucket(&mut self, number: usize, bucket: Bucket) {
        self.slot_count -= self.buckets[number].slots.len();
        self.slot_count += bucket.slots.len();
        self.buckets[number] = bucket;
    }
}

impl Bucket {
    /// Creates a bucket that contains `entries` and is sized for `entry_count` entries. `entry_count` must be at least
    /// the number of `entries`.
    fn with_entries(entries: impl Iterator<Item = TableSlot>, entry_count: usize, keys: [u64; 2]) -> Self {
        // The entries fill about 4/7 of the slots. A lower load factor does not make lookups faster, because most of
        // their time is spent on the first access to a slot.
        let slots = if entry_count == 0 { 0 } else { entry_count * 7 / 4 + 2 };
        let mut bucket = Self { slots: vec![TableSlot::EMPTY; slots].into(), len: 0 };
        for slot in entries {
            bucket.insert(slot, keys);
        }
        bucket
    }

    fn entries(&self) -> impl Iterator<Item = TableSlot> + Clone {
        self.slots.iter().filter(|slot| slot.flags != 0).copied()
    }

    /// Returns the position of the slot that has `hash`, or else of the free slot where the search ends. `keyed` is the
    /// keyed hash of `hash`. In a bucket without slots, the position is out of bounds.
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

    /// Returns whether the bucket should shrink: it is empty, or uses less than about a quarter of its slots.
    fn is_sparse(&self) -> bool {
        self.len == 0 || self.len * 4 + 8 < self.slots.len()
    }

    /// Inserts an entry that is not in the bucket yet. There must be a free slot.
    fn insert(&mut self, slot: TableSlot, keys: [u64; 2]) {
        debug_assert!(self.len + 1 < self.slots.len(), "a search ends only at a free slot");
        let at = self.find(slot.hash, keyed_hash(slot.hash, keys));
        self.slots[at] = slot;
        self.len += 1;
    }

    /// Removes the entry in slot `at`. Later entries are shifted back into the gap where necessary, because a search
    /// ends at the first empty slot.
    fn remove(&mut self, at: usize, keys: [u64; 2]) {
        let mut gap = at;
        let mut next = self.next(at);
        while self.slots[next].flags != 0 {
            let home = home_slot(keyed_hash(self.slots[next].hash, keys), self.slots.len());
            // A search would stop at the gap, if that is between the entry's home slot and the entry.
            if self.distance(home, next) >= self.distance(gap, next) {
                self.slots[gap] = self.slots[next];
                gap = next;
            }
            next = self.next(next);
        }
        self.slots[gap] = TableSlot::EMPTY;
        self.len -= 1;
    }

    /// Returns the number of steps from one slot to another. The first slot follows the last.
    #[inline]
    fn distance(&self, from: usize, to: usize) -> usize {
        if to >= from { to - from } else { to + self.slots.len() - from }
    }
}

/// Returns the bucket that is split when bucket `number` is added: its number without the highest bit.
fn split_source(number: usize) -> usize {
    debug_assert!(number > 0, "the first bucket always exists");
    number - (1 << number.ilog2())
}

/// Returns the slot at which the search for an entry starts, by scaling the high 32 bits of its keyed hash to the
/// number of slots. The low bits have already selected the bucket.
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
