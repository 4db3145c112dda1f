//! The information that the eviction queues need about their candidates.

use hearth_proto::NamespaceId;
use hearth_proto::v1::{BlockRank, EvictionQueue};

use super::{QueueKind, QueuePosition, Tick};
use crate::eviction::PriorityLevel;

/// A block's value relative to the space that it occupies. The lowest value is evicted first.
///
/// Block size does not matter: a block twice as large saves about twice the work on each use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BlockValue {
    pub(crate) level: PriorityLevel,
    pub(crate) queue_position: QueuePosition,
    /// The owner of the block, whose share may protect it.
    pub(crate) namespace: NamespaceId,
}

impl From<QueueKind> for EvictionQueue {
    fn from(queue: QueueKind) -> Self {
        match queue {
            QueueKind::Demoted => Self::Demoted,
            QueueKind::Normal => Self::Normal,
        }
    }
}

impl QueuePosition {
    /// Converts the rank that a block has on another node to a position in the queues of this node. A rank states an
    /// idle time rather than a moment, so the position never lies in the future.
    pub(crate) fn from_rank(rank: &BlockRank, now_us: u64) -> Self {
        let queue = match rank.queue() {
            EvictionQueue::Demoted => QueueKind::Demoted,
            EvictionQueue::Normal => QueueKind::Normal,
        };
        let idle_us = rank.idle_ms.saturating_mul(1_000);
        Self { queue, queued_at: Tick::from_us(now_us.saturating_sub(idle_us)) }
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
    /// False if the candidate cannot be evicted now.
    pub(crate) is_free: bool,
}

/// Information about candidates that only the caller has. `H` identifies a candidate.
pub(crate) trait EvictionCandidates<H> {
    /// The state of a candidate in the queues.
    fn state(&self, candidate: H) -> CandidateState;

    /// Stores the position of a candidate.
    fn set_queue_position(&self, candidate: H, queue_position: QueuePosition);
}
