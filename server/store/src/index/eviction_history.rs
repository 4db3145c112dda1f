//! The eviction history: which blocks left the store, and why.
//!
//! A block is recorded when its last replica is removed, so a block that left the arena but is still on NVMe has no record.
//! Each index shard has its own fixed-size history, protected by the shard lock. The history works like a set-associative
//! cache: the block hash selects a set, and the oldest record in the set is replaced.

use std::fmt;

use hearth_proto::{AckLevel, Priority, Tier};

use super::{IndexEntry, LocalTier, NvmeReplica, SHARDS};
use crate::eviction::{EvictionGoal, is_worth_writing};

/// Maximum number of records across all shards, 24 bytes each.
const EVICTION_HISTORY_MAX: usize = 262_144;
/// Records per set in the set-associative table.
const WAYS: usize = 8;
/// Records of one shard.
const ENTRIES: usize = EVICTION_HISTORY_MAX / SHARDS;
const SETS: usize = ENTRIES / WAYS;

const _: () = assert!(EVICTION_HISTORY_MAX == SHARDS * SETS * WAYS && SETS.is_power_of_two());
const _: () = assert!(size_of::<Option<HistoryEntry>>() == 24);

/// Why and when a block left the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvictionRecord {
    /// The tier of its last replica.
    pub tier: Tier,
    /// The event or rule that removed the last replica of the block.
    pub reason: EvictionReason,
    /// The time, in milliseconds since 1970.
    pub at_ms: u64,
}

/// Why a block left the store. `Display` describes the reason in a few words.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionReason {
    /// Space was needed, no block of a lower priority could be evicted, and this one had the lowest rank
    /// within its priority.
    LowestRank(Priority),
    /// The block had the lowest rank when space was needed. It was only in memory, because blocks of its priority are
    /// not written to NVMe.
    NotWritten(Priority),
    /// The block had the lowest rank when space was needed. It had not been written to NVMe yet, because the disk is
    /// slower than the puts.
    Unwritten(Priority),
    /// The namespace exceeded its quota, and the block had the lowest rank there.
    QuotaExceeded(Priority),
    /// The configured size of the tier was reduced.
    CapacityReduced(Priority),
    /// A longer block needed the space that this block and its neighbours occupied.
    LongerBlock(Priority),
    /// Space was needed, and the block's retention had expired.
    RetentionExpired,
    /// The block reached the maximum age of its namespace.
    MaximumAge,
    /// The block's record on disk was damaged.
    Corrupt,
    /// The block's slot held the record of another block, which is possible after a crash.
    Overwritten,
    /// The extent that contained the block was taken out of service after an I/O error.
    ExtentFailed,
    /// It was moved to another node.
    Moved,
    /// The block was an extra copy of a popular block and was no longer being read.
    CopyUnused,
    /// A caller removed it.
    Removed,
}

impl EvictionReason {
    /// True if the block left because the store lacked space.
    pub(crate) fn is_for_space(self) -> bool {
        matches!(
            self,
            Self::LowestRank(_)
                | Self::NotWritten(_)
                | Self::Unwritten(_)
                | Self::CapacityReduced(_)
                | Self::LongerBlock(_)
                | Self::RetentionExpired
        )
    }

    /// Returns the reason to record if the block of `entry` is evicted from `tier` for `goal`. An expired retention takes
    /// precedence. For an eviction from the arena, the reason also explains why the block was not on NVMe.
    pub(crate) fn of_eviction(
        entry: &IndexEntry,
        tier: LocalTier,
        goal: EvictionGoal,
        has_nvme: bool,
        now_us: u64,
    ) -> Self {
        let retention = entry.retention();
        let priority = retention.priority;
        if retention.has_expired(now_us) {
            return Self::RetentionExpired;
        }

        match goal {
            EvictionGoal::Window => Self::LongerBlock(priority),
            EvictionGoal::Quota => Self::QuotaExceeded(priority),
            EvictionGoal::Capacity => Self::CapacityReduced(priority),
            EvictionGoal::Space => {
                if tier == LocalTier::Nvme {
                    Self::LowestRank(priority)
                } else if entry.nvme() == NvmeReplica::Pending {
                    Self::Unwritten(priority)
                } else if has_nvme && !is_worth_writing(priority, AckLevel::Host) {
                    Self::NotWritten(priority)
                } else {
                    Self::LowestRank(priority)
                }
            }
        }
    }
}

impl fmt::Display for EvictionReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LowestRank(priority) => {
                write!(f, "lowest rank within priority {}, the lowest priority stored", priority.value())
            }
            Self::NotWritten(priority) => {
                write!(f, "lowest rank in memory, and priority {} is not written to disk", priority.value())
            }
            Self::Unwritten(priority) => write!(
                f,
                "lowest rank in memory within priority {}, and the disk was too slow to store it",
                priority.value()
            ),
            Self::LongerBlock(priority) => {
                write!(f, "priority {}, and a longer block needed adjacent space", priority.value())
            }
            Self::QuotaExceeded(priority) => {
                write!(
                    f,
                    "lowest rank in its namespace, which exceeds its quota; priority {}",
                    priority.value()
                )
            }
            Self::CapacityReduced(priority) => {
                write!(f, "priority {}, and the size of the disk tier was reduced", priority.value())
            }
            Self::RetentionExpired => f.write_str("retention ended, and space was needed"),
            Self::MaximumAge => f.write_str("maximum age of its namespace"),
            Self::Corrupt => f.write_str("record damaged"),
            Self::Overwritten => f.write_str("slot reused by another block before a crash"),
            Self::ExtentFailed => f.write_str("extent out of service after an I/O error"),
            Self::Moved => f.write_str("moved to another node, which no longer has it"),
            Self::CopyUnused => f.write_str("additional copy that was no longer read"),
            Self::Removed => f.write_str("removed by a caller"),
        }
    }
}

/// A record in the history.
#[derive(Clone, Copy, Debug)]
struct HistoryEntry {
    /// Identifies the block: its hash in the index, whose seed is random.
    hash: u64,
    /// Milliseconds since 1970.
    at_ms: u64,
    tier: Tier,
    reason: EvictionReason,
}

/// The history of one shard.
#[derive(Default)]
pub(crate) struct EvictionHistory {
    /// Allocated with the first record.
    entries: Box<[Option<HistoryEntry>]>,
}

impl EvictionHistory {
    /// Records the eviction of the block with this `hash`. The record replaces that block's earlier record, or the oldest
    /// record in its set if the set is full.
    pub(crate) fn record(&mut self, hash: u64, tier: Tier, reason: EvictionReason, at_ms: u64) {
        if self.entries.is_empty() {
            self.entries = vec![None; ENTRIES].into();
        }
        let set = &mut self.entries[set_of(hash)];
        let way = way_to_replace(set, hash);
        set[way] = Some(HistoryEntry { hash, at_ms, tier, reason });
    }

    /// The record of a block.
    pub(crate) fn find(&self, hash: u64) -> Option<EvictionRecord> {
        let set = self.entries.get(set_of(hash))?;
        let entry = set.iter().flatten().find(|entry| entry.hash == hash)?;
        Some(EvictionRecord { tier: entry.tier, reason: entry.reason, at_ms: entry.at_ms })
    }
}

/// Chooses the position in `set` for a new record of the block with this `hash`. It prefers to replace that block's earlier
/// record, then an empty position, then the oldest record.
fn way_to_replace(set: &[Option<HistoryEntry>], hash: u64) -> usize {
    if let Some(way) = set.iter().position(|entry| entry.is_some_and(|entry| entry.hash == hash)) {
        return way;
    }
    // `None` is less than any time, so an empty position is chosen first.
    (0..WAYS).min_by_key(|way| set[*way].map(|entry| entry.at_ms)).expect("a set has ways")
}

/// Returns the history positions that can hold the record for `hash`. The high hash bits select them, because all blocks in a
/// shard have the same low bits.
fn set_of(hash: u64) -> std::ops::Range<usize> {
    let set = (hash >> 40) as usize % SETS;
    set * WAYS..(set + 1) * WAYS
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(history: &EvictionHistory, hash: u64) -> Option<u64> {
        history.find(hash).map(|record| record.at_ms)
    }

    #[test]
    fn a_full_set_replaces_its_oldest_entry() {
        let mut history = EvictionHistory::default();
        // All small hashes are in the same set.
        assert_eq!(at(&history, 1), None);
        for n in 0..WAYS as u64 {
            history.record(n, Tier::Host, EvictionReason::Removed, 100 + n);
        }
        // The block was stored and evicted again: its record has the last time.
        history.record(0, Tier::Nvme, EvictionReason::Corrupt, 200);
        let last = EvictionRecord { tier: Tier::Nvme, reason: EvictionReason::Corrupt, at_ms: 200 };
        assert_eq!(history.find(0), Some(last));
        history.record(1_000, Tier::Host, EvictionReason::Removed, 201);
        assert_eq!(at(&history, 1), None, "the oldest");
        let left: Vec<u64> = (2..WAYS as u64).chain([0, 1_000]).collect();
        assert!(left.iter().all(|n| at(&history, *n).is_some()));
        // Records in other sets do not replace these.
        history.record(1 << 40, Tier::Host, EvictionReason::Removed, 1);
        assert!(left.iter().all(|n| at(&history, *n).is_some()));
        assert_eq!(at(&history, 1 << 40), Some(1));
    }

    #[test]
    fn the_history_uses_most_of_its_capacity() {
        let mut history = EvictionHistory::default();
        let mixed = |n: u64| {
            n.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31).wrapping_mul(0xbf58_476d_1ce4_e5b9)
        };
        let count = 10 * ENTRIES as u64;
        for n in 0..count {
            history.record(mixed(n), Tier::Host, EvictionReason::Removed, n + 1);
        }
        let found = |from: u64| (from..count).filter(|n| at(&history, mixed(*n)) == Some(n + 1)).count();
        let half = ENTRIES / 2;
        assert!(
            found(count - half as u64) >= half * 9 / 10,
            "{} of the last {half}",
            found(count - half as u64)
        );
        assert!(found(0) > ENTRIES * 9 / 10, "most of the capacity is used: {}", found(0));
    }
}
