//! Counting Bloom filter over the blocks at which a chain can enter a run.
//!
//! A negative result saves the table lookup. False positives are possible, false negatives are not.

use super::table::KeyedHash;
use crate::sync::Mutex;
use crate::sync::atomic::{AtomicU64, Ordering};

const COUNTERS: usize = 1 << 16;
const WORDS: usize = COUNTERS / u64::BITS as usize;
/// A counter with this value is never changed again, because its true value is unknown.
const SATURATED: u8 = u8::MAX;

/// A filter with two counters for each block.
#[derive(Debug)]
pub(super) struct RunFilter {
    /// One bit for each counter that is not zero. Lookups read only the bits, which occupy less of the cache.
    bits: Box<[AtomicU64]>,
    counters: Mutex<Box<[u8]>>,
}

impl RunFilter {
    pub(super) fn new() -> Self {
        let bits = (0..WORDS).map(|_| AtomicU64::new(0)).collect();
        Self { bits, counters: Mutex::new(vec![0; COUNTERS].into()) }
    }

    /// Returns false only for a block that is not in the filter.
    #[inline]
    pub(super) fn may_contain(&self, keyed: KeyedHash) -> bool {
        keyed.filter_positions().into_iter().all(|at| {
            let (word, mask) = bit_position(at);
            self.bits[word].load(Ordering::Acquire) & mask != 0
        })
    }

    /// Adds a block. Each call must be matched by a call of [`Self::remove`].
    pub(super) fn add(&self, keyed: KeyedHash) {
        self.update(keyed, |count| count + 1);
    }

    pub(super) fn remove(&self, keyed: KeyedHash) {
        self.update(keyed, |count| count.saturating_sub(1));
    }

    /// Changes the counters of a block, unless they are saturated, and updates their bits.
    fn update(&self, keyed: KeyedHash, change: impl Fn(u8) -> u8) {
        let mut counters = self.counters.lock();
        for at in keyed.filter_positions() {
            let count = &mut counters[usize::from(at)];
            if *count != SATURATED {
                *count = change(*count);
            }

            let (word, mask) = bit_position(at);
            if *count == 0 {
                self.bits[word].fetch_and(!mask, Ordering::AcqRel);
            } else {
                self.bits[word].fetch_or(mask, Ordering::AcqRel);
            }
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.bits.iter().all(|word| word.load(Ordering::Relaxed) == 0)
    }

    /// Returns the memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        COUNTERS + size_of_val(&*self.bits)
    }
}

/// Returns the index of the word that contains a bit, and the bit's mask.
#[inline]
fn bit_position(at: u16) -> (usize, u64) {
    (usize::from(at) / u64::BITS as usize, 1 << (u32::from(at) % u64::BITS))
}

#[cfg(test)]
mod tests {
    use super::super::table::BlockTable;
    use super::*;

    #[test]
    fn a_block_stays_until_it_is_removed_as_often_as_added() {
        let (filter, table) = (RunFilter::new(), BlockTable::new([3, 5]));
        let keyed = table.keyed_hash(7);
        assert!(!filter.may_contain(keyed));
        filter.add(keyed);
        filter.add(keyed);
        filter.remove(keyed);
        assert!(filter.may_contain(keyed));
        filter.remove(keyed);
        assert!(!filter.may_contain(keyed) && filter.is_empty());
    }

    #[test]
    fn saturated_counters_are_never_reduced() {
        let (filter, table) = (RunFilter::new(), BlockTable::new([3, 5]));
        let keyed = table.keyed_hash(7);
        for _ in 0..1_000 {
            filter.add(keyed);
        }
        for _ in 0..2_000 {
            filter.remove(keyed);
        }
        assert!(filter.may_contain(keyed));
    }
}
