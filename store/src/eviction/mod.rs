//! Eviction: which block leaves a full tier, and which blocks are written to NVMe.
//!
//! Blocks of the lowest effective priority are evicted first, without exception, because retention is a
//! contract. The module `lirs` orders the blocks within a priority. A hit changes only the index entry of its
//! block; the queues follow when space is needed.
//!
//! These modules do no I/O. Time and random seeds come from the caller, and so does the state of the
//! candidates.

mod block;
pub mod lirs;
mod priority;
mod retention;

pub(crate) use block::{EntryHandle, EvictionGoal, QueuedBlock};
pub(crate) use lirs::{
    BlockValue, CandidateState, ChainLink, EvictionCandidates, EvictionQueues, LirsPolicy, QueuePosition,
    Segment, Tick,
};
pub(crate) use priority::{EffectivePriority, PriorityLevel};
pub(crate) use retention::{BlockRetention, is_worth_writing};

/// A pseudorandom number generator (splitmix64): equal seeds give equal numbers.
#[derive(Clone, Debug)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut word = self.0;
        word = (word ^ word >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ word >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        word ^ word >> 31
    }
}
