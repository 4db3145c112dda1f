//! The information that the eviction queues need about their candidates.

use hearth_proto::v1::{BlockRank, EvictionQueue};

use super::{QueuePosition, Segment, Tick};
use crate::eviction::PriorityLevel;

/// The value of a block for the space that it takes. The lowest value is evicted first.
///
/// The size of the block does not matter: a block of twice the size saves about twice the work with each use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BlockValue {
    pub(crate) level: PriorityLevel,
    pub(crate) queue_position: QueuePosition,
}

impl BlockValue {
    /// The value in the form that other nodes understand.
    pub(crate) fn to_rank(self, now_us: u64) -> BlockRank {
        let QueuePosition { segment, queued_at } = self.queue_position;
        let queue = match segment {
            Segment::Demoted => EvictionQueue::Demoted,
            Segment::Probation => EvictionQueue::Probation,
            Segment::Protected => EvictionQueue::Protected,
        };
        let idle_ms = now_us.saturating_sub(queued_at.begin_us()) / 1_000;
        BlockRank { priority: self.level.value().into(), queue: queue.into(), idle_ms }
    }
}

impl QueuePosition {
    /// The position of a block that had this rank on another node.
    pub(crate) fn from_rank(rank: &BlockRank, now_us: u64) -> Self {
        let segment = match rank.queue() {
            EvictionQueue::Demoted => Segment::Demoted,
            EvictionQueue::Probation => Segment::Probation,
            EvictionQueue::Protected => Segment::Protected,
        };
        Self { segment, queued_at: Tick::from_us(now_us.saturating_sub(rank.idle_ms.saturating_mul(1_000))) }
    }
}

/// The current state of a candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CandidateState {
    /// The last use.
    pub(crate) used_at: Tick,
    /// The position that was stored last.
    pub(crate) queue_position: QueuePosition,
    /// Position in its chain.
    pub(crate) depth: u16,
    /// False if it cannot be evicted now.
    pub(crate) is_free: bool,
}

/// Information about candidates that only the caller has. `H` identifies a candidate.
pub(crate) trait EvictionCandidates<H> {
    /// The state of a candidate in the queues.
    fn state(&self, candidate: H) -> CandidateState;

    /// Stores the position of a candidate.
    fn set_queue_position(&self, candidate: H, queue_position: QueuePosition);

    /// True if another node has a durable replica, so that less is lost with this one.
    fn has_remote_replica(&self, candidate: H) -> bool;

    /// Gives a candidate the default priority, because its retention has expired. Returns the one before.
    fn expire(&self, candidate: H) -> PriorityLevel;
}
