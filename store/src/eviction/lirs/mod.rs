//! Eviction with LIRS, and with LRU as its fallback.
//!
//! LIRS divides the blocks of a priority into a protected set and a small probation set, which is evicted
//! first. A new block is on probation, unless it returns sooner after its last use than the oldest protected
//! block. So neither a scan nor a loop that exceeds the tier evicts the blocks in use. Where blocks usually
//! return before LRU evicts them, LRU finds more. [`LirsPolicy`] simulates both on a sample of the blocks,
//! and protects every new block while LRU leads.
//!
//! A block is useless without those before it in its chain. Therefore all blocks of a request count as used
//! when the request began, and the deepest is evicted first. The policy also decides once for all consecutive
//! new blocks of a request.
//!
//! ```text
//! get, put ──► LirsPolicy ──► time of use, QueuePosition ──► EvictionQueues ──► next victim
//!                  ▲                                               │
//!                  └───────── oldest protected block ──────────────┘
//! ```
//!
//! The caller stores two values for each block: the time of its last use, which is all that a hit changes,
//! and its [`QueuePosition`]. These modules do no I/O, and time is an argument.
//!
//! *Source*: Jiang, Zhang, *LIRS*, SIGMETRICS 2002. Times replace the stack of the paper: a block is in the
//! stack if its last use is more recent than that of the oldest protected block. The choice between two
//! policies is that of Qureshi et al., *Adaptive Insertion Policies for High Performance Caching*, ISCA 2007
//! (DIP). Its simulated caches are scaled down as in Waldspurger et al., *Cache Modeling and Optimization
//! using Miniature Simulations*, USENIX ATC 2017.

mod candidates;
mod miniature;
mod policy;
mod queues;
mod recency;
mod requests;
mod segment;
#[cfg(test)]
mod tests;

pub(crate) use candidates::{BlockValue, CandidateState, EvictionCandidates};
pub use policy::LirsPolicy;
pub(crate) use queues::EvictionQueues;
pub use requests::ChainLink;
pub use segment::Segment;

/// Blocks on probation are evicted first once they exceed 1/N of the protected blocks, where N is this value. The
/// allowance keeps new blocks long enough for another engine to read them.
const PROBATION_DIVISOR: usize = 20;

/// A time in units of 2^16 microseconds, about 66 ms.
///
/// *Units*: the caller chooses the origin, which precedes every use. The time stands still after 2.2 years.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tick(u32);

impl Tick {
    /// A tick has 2^N microseconds, where N is this value.
    const LENGTH_LOG2_US: u32 = 16;
    /// Bits of a tick. The other two bits of a stored [`QueuePosition`] are its segment.
    const BITS: u32 = 30;
    const MAX: u32 = (1 << Self::BITS) - 1;

    /// The tick that contains `us`.
    pub fn from_us(us: u64) -> Self {
        let ticks = us >> Self::LENGTH_LOG2_US;
        Self(ticks.min(u64::from(Self::MAX)) as u32)
    }

    /// Returns the start of the tick in microseconds.
    pub(crate) fn begin_us(self) -> u64 {
        u64::from(self.0) << Self::LENGTH_LOG2_US
    }
}

/// The place of a block in the eviction queues of a tier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueuePosition {
    /// The queue.
    pub segment: Segment,
    /// The time by which the block is ordered in that queue. A block with a later use moves to the protected queue.
    pub queued_at: Tick,
}

impl QueuePosition {
    /// Returns the position that takes the block's last use into account. A block that was used after it was queued
    /// belongs in the protected queue, at the time of that use. Otherwise the position is unchanged.
    pub(crate) fn after_use(self, used_at: Tick) -> Self {
        if used_at > self.queued_at { Self { segment: Segment::Protected, queued_at: used_at } } else { self }
    }

    /// Packs the position into 32 bits: the segment in the upper two bits, and the time in the others.
    pub(crate) fn to_bits(self) -> u32 {
        (self.segment as u32) << Tick::BITS | self.queued_at.0
    }

    pub(crate) fn from_bits(bits: u32) -> Self {
        let segment = match bits >> Tick::BITS {
            0 => Segment::Demoted,
            1 => Segment::Probation,
            _ => Segment::Protected,
        };
        Self { segment, queued_at: Tick(bits & Tick::MAX) }
    }
}
