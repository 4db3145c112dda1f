//! Bounded history of the blocks that workers have evicted.
//!
//! All partitions share one fixed-size table. A block's hash selects a small set of slots, in which a new record replaces the
//! oldest. Each worker that removed the block has its own slot.
//!
//! The table is read and written without locks. A slot's first word is the hash combined with the second word. If two writers
//! mix their words in a slot, the words do not match, and readers ignore them. A lost or outdated record affects miss
//! explanations, and can keep a session on a worker that has evicted its prompt.
//!
//! *Source*: R. Hyatt and T. Mann, "A lockless transposition table implementation for parallel search", ICGA 2002.

use std::sync::OnceLock;
// The order of threads does not matter here, so shuttle need not control it.
use std::sync::atomic::{AtomicU64, Ordering};

use hearth_proto::Tier;

use crate::events::EVENT_BLOCKS_MAX;

/// Maximum number of eviction records that a router keeps, at 16 bytes each. When the history is full, new records
/// replace the oldest.
const EVICTION_RECORDS_MAX: usize = 262_144;

// The records of one event fit into the history.
const _: () = assert!(EVENT_BLOCKS_MAX <= EVICTION_RECORDS_MAX);

/// Number of slots in each set of the set-associative table. A record can be in any slot of its set.
const WAYS: usize = 8;
/// Number of slots in the history. It is small under shuttle and miri, which would run thousands of times longer with
/// the full size.
const SLOTS: usize = if cfg!(any(feature = "shuttle", miri)) { 64 } else { EVICTION_RECORDS_MAX };
const SETS: usize = SLOTS / WAYS;
/// Size of a time in bits: 34 years in milliseconds since the router started.
const TIME_BITS: u32 = 40;
/// Size of a worker's number in bits.
const WORKER_BITS: u32 = 20;
/// Size of a tier in bits.
const TIER_BITS: u32 = 2;
/// A packed record has the time in its lowest bits, then the worker, then the tier.
const TIER_SHIFT: u32 = TIME_BITS + WORKER_BITS;
/// Set in every used word, which distinguishes it from an empty slot.
const OCCUPIED: u64 = 1 << 63;

const _: () = assert!(SETS * WAYS == SLOTS && SETS.is_power_of_two());
const _: () = assert!(TIER_SHIFT + TIER_BITS < u64::BITS, "the highest bit is `OCCUPIED`");
const _: () = assert!(Tier::ALL.len() <= 1 << TIER_BITS);

/// The eviction records of all partitions.
#[derive(Debug, Default)]
pub(super) struct EvictionHistory {
    /// Allocated for the first record.
    slots: OnceLock<Box<[HistorySlot]>>,
    /// Time of the latest record that was replaced by another block's.
    forgotten_until_ms: AtomicU64,
}

#[derive(Debug, Default)]
struct HistorySlot {
    /// The hash of the block, combined with `word` by exclusive or.
    key: AtomicU64,
    /// The packed record, or zero if the slot is empty.
    word: AtomicU64,
}

/// The content of a slot, in the order in which a new record replaces it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ReplacementOrder {
    SameBlockAndWorker,
    Empty,
    OtherRecord { at_ms: u64 },
}

/// The removal of a block from a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EvictionRecord {
    pub(super) worker: WorkerNumber,
    /// The last tier of the worker that had the block.
    pub(super) tier: Tier,
    pub(super) at_ms: u64,
}

/// Identifies a worker of a partition. Numbers repeat after a million registrations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WorkerNumber(u32);

impl WorkerNumber {
    /// Stands for all workers that held a block when the router evicted it to free memory.
    pub(super) const ALL_WORKERS: Self = Self((1 << WORKER_BITS) - 1);

    /// Returns the number of the worker that is registered after `registrations` others.
    pub(super) fn new(registrations: u64) -> Self {
        Self((registrations % u64::from(Self::ALL_WORKERS.0)) as u32)
    }
}

impl EvictionRecord {
    /// Packs the record into one word, so that a slot can store it atomically. The result is never zero.
    fn to_word(self) -> u64 {
        let at_ms = self.at_ms.min((1 << TIME_BITS) - 1);
        // The numbers of tiers start at one.
        let tier_index = self.tier as u64 - 1;
        OCCUPIED | tier_index << TIER_SHIFT | u64::from(self.worker.0) << TIME_BITS | at_ms
    }

    fn from_word(word: u64) -> Self {
        let worker = (word >> TIME_BITS) & ((1 << WORKER_BITS) - 1);
        let tier_index = (word >> TIER_SHIFT) & ((1 << TIER_BITS) - 1);
        Self {
            worker: WorkerNumber(worker as u32),
            tier: Tier::ALL[tier_index as usize],
            at_ms: time_ms(word),
        }
    }
}

/// Returns the time of a packed record.
fn time_ms(word: u64) -> u64 {
    word & ((1 << TIME_BITS) - 1)
}

impl EvictionHistory {
    /// Prefetches the slots of a block.
    #[inline]
    pub(super) fn prefetch(&self, hash: u64) {
        // Half of a set fills a cache line.
        for slot in self.set(hash).iter().step_by(WAYS / 2) {
            hearth_proto::prefetch_address(std::ptr::from_ref(slot).addr());
        }
    }

    /// Records that a worker has removed the block with this hash. The record replaces the worker's earlier record of
    /// the block if there is one. Otherwise it takes an empty slot of the block's set, or replaces the oldest record
    /// there.
    pub(super) fn record(&self, hash: u64, record: EvictionRecord) {
        let slots = self.slots.get_or_init(|| (0..SLOTS).map(|_| HistorySlot::default()).collect());
        let set = &slots[set_range(hash)];
        let Some(slot) = set.iter().min_by_key(|slot| slot.replacement_order(hash, record.worker)) else {
            return;
        };

        let word = record.to_word();
        let old_word = slot.word.swap(word, Ordering::Relaxed);
        // A slot's key is the block's hash XOR its word, so XOR with the old word gives the hash of the old block.
        let replaces_other_block = old_word != 0 && slot.key.load(Ordering::Relaxed) ^ old_word != hash;
        if replaces_other_block {
            self.forgotten_until_ms.fetch_max(time_ms(old_word), Ordering::Relaxed);
        }
        slot.key.store(hash ^ word, Ordering::Relaxed);
    }

    /// Returns the time up to which records may be missing, or `None` if the history is complete.
    pub(super) fn forgotten_until_ms(&self) -> Option<u64> {
        match self.forgotten_until_ms.load(Ordering::Relaxed) {
            0 => None,
            at_ms => Some(at_ms),
        }
    }

    /// Returns the latest removal of a block from each worker.
    pub(super) fn find(&self, hash: u64) -> impl Iterator<Item = EvictionRecord> {
        self.set(hash).iter().filter_map(move |slot| slot.read(hash))
    }

    /// Returns the slots that may have records of a block. There are none before the first record.
    #[inline]
    fn set(&self, hash: u64) -> &[HistorySlot] {
        match self.slots.get() {
            Some(slots) => &slots[set_range(hash)],
            None => &[],
        }
    }
}

impl HistorySlot {
    /// Returns the record in the slot, if it belongs to the block with this hash.
    fn read(&self, hash: u64) -> Option<EvictionRecord> {
        let word = self.word.load(Ordering::Relaxed);
        if word == 0 || self.key.load(Ordering::Relaxed) ^ word != hash {
            return None;
        }
        Some(EvictionRecord::from_word(word))
    }

    /// Returns how suitable this slot is for a new record of this block and worker. The caller overwrites the slot with
    /// the lowest result.
    fn replacement_order(&self, hash: u64, worker: WorkerNumber) -> ReplacementOrder {
        let word = self.word.load(Ordering::Relaxed);
        if self.read(hash).is_some_and(|record| record.worker == worker) {
            ReplacementOrder::SameBlockAndWorker
        } else if word == 0 {
            ReplacementOrder::Empty
        } else {
            ReplacementOrder::OtherRecord { at_ms: time_ms(word) }
        }
    }
}

/// Returns the positions of the slots that may have records of a block.
fn set_range(hash: u64) -> std::ops::Range<usize> {
    let set = hash as usize % SETS;
    set * WAYS..(set + 1) * WAYS
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(worker: u64, tier: Tier, at_ms: u64) -> EvictionRecord {
        EvictionRecord { worker: WorkerNumber::new(worker), tier, at_ms }
    }

    #[test]
    fn a_record_is_restored_from_its_word() {
        for tier in Tier::ALL {
            for (worker, at_ms) in [(0, 0), (1, 1), ((1 << WORKER_BITS) - 2, (1 << TIME_BITS) - 1)] {
                let record = record(worker, tier, at_ms);
                assert_eq!(EvictionRecord::from_word(record.to_word()), record);
                assert_ne!(record.to_word(), 0);
            }
        }
        assert_eq!(
            EvictionRecord::from_word(record(5, Tier::Gpu, u64::MAX).to_word()).worker,
            WorkerNumber::new(5)
        );
        let all_workers = EvictionRecord { worker: WorkerNumber::ALL_WORKERS, ..record(0, Tier::Gpu, 7) };
        assert_eq!(EvictionRecord::from_word(all_workers.to_word()), all_workers);
    }

    #[test]
    fn each_worker_has_its_own_slot_and_the_oldest_is_replaced() {
        let history = EvictionHistory::default();
        assert_eq!(history.find(7).count(), 0);
        for worker in 0..WAYS as u64 {
            history.record(7, record(worker, Tier::Gpu, 100 + worker));
        }
        history.record(7, record(0, Tier::Host, 200));
        assert_eq!(
            history.forgotten_until_ms(),
            None,
            "a new record of the same worker replaces its old one"
        );
        let found: Vec<EvictionRecord> = history.find(7).collect();
        assert_eq!(found.len(), WAYS);
        assert!(found.contains(&record(0, Tier::Host, 200)) && found.contains(&record(1, Tier::Gpu, 101)));
        // Another block in the same set.
        let other = 7 + SETS as u64;
        history.record(other, record(0, Tier::Gpu, 300));
        assert_eq!(history.forgotten_until_ms(), Some(101));
        assert_eq!(history.find(other).collect::<Vec<_>>(), [record(0, Tier::Gpu, 300)]);
        let left: Vec<EvictionRecord> = history.find(7).collect();
        assert!(
            left.len() == WAYS - 1 && !left.contains(&record(1, Tier::Gpu, 101)),
            "the oldest is replaced: {left:?}"
        );
        assert_eq!(history.find(8).count(), 0);
    }

    #[test]
    fn a_slot_with_words_of_two_writers_is_ignored() {
        let history = EvictionHistory::default();
        history.record(7, record(1, Tier::Gpu, 5));
        let slot = &history.slots.get().unwrap()[set_range(7)][0];
        slot.word.store(record(2, Tier::Gpu, 6).to_word(), Ordering::Relaxed);
        assert_eq!(history.find(7).count(), 0);
    }
}
