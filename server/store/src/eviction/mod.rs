//! Eviction policy: which block is evicted from a full tier, and which blocks are written to NVMe.
//!
//! Blocks with the lowest effective priority are evicted first. Within a priority, demoted blocks go first, then the least
//! recently used ones (LRU). This order is comparable across nodes. A hit changes only the block's index entry; the queues
//! are updated lazily when space is needed.
//!
//! These modules do no I/O. The caller supplies time, random seeds and candidate state.

mod block;
mod candidates;
mod position;
mod priority;
mod queue_kind;
mod queues;
mod recency;
mod requests;
mod retention;
#[cfg(test)]
mod tests;

pub(crate) use block::{EntryHandle, EvictionGoal, QueuedBlock};
pub(crate) use candidates::{BlockValue, CandidateState, EvictionCandidates};
pub(crate) use position::{QueuePosition, Tick};
pub(crate) use priority::{EffectivePriority, PriorityLevel};
pub(crate) use queue_kind::QueueKind;
pub(crate) use queues::EvictionQueues;
pub(crate) use requests::RecentRequests;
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
