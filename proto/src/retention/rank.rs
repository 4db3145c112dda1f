//! A block's eviction rank, and the purposes for which nodes send each other copies.

use super::{Priority, Retention};
use crate::v1::{BlockRank, EvictionQueue};

/// Why a node sends a block copy to another node. Transfers for an earlier purpose in this list go first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum CopyPurpose {
    /// A client expects that an engine will read the block on the receiver.
    Prefetch = 1,
    /// The engines of the receiver read the block often. The copy is kept only in memory, and only while these reads
    /// continue.
    Popular = 2,
    /// The sender is about to leave the cluster.
    Drain = 3,
    /// The block has fewer replicas than the policy requires.
    Replica = 4,
    /// The sender needs the space, and releases its own copy afterwards.
    Move = 5,
}

impl CopyPurpose {
    /// Reads the wire number; `None` if a newer version added the number.
    pub const fn from_wire(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::Prefetch),
            2 => Some(Self::Popular),
            3 => Some(Self::Drain),
            4 => Some(Self::Replica),
            5 => Some(Self::Move),
            _ => None,
        }
    }
}

impl BlockRank {
    /// Creates a block's eviction rank, which is its position in the eviction order. The block is in the eviction queue
    /// `queue`, and was last used `idle_ms` ago. `retention` has the duration that remains from now on.
    pub fn new(retention: Retention, queue: EvictionQueue, idle_ms: u64) -> Self {
        Self {
            priority: retention.priority.value().into(),
            queue: queue.into(),
            idle_ms,
            retention_ms: retention.duration_ms,
            age_ms: 0,
            is_protected: false,
        }
    }

    /// Returns the block's first put time, on a clock that shows `now_us`.
    pub fn created_us(&self, now_us: u64) -> u64 {
        now_us.saturating_sub(self.age_ms.saturating_mul(1_000))
    }

    /// Returns the remaining retention. A priority above the highest one counts as the highest.
    pub fn retention(&self) -> Retention {
        let value = u8::try_from(self.priority).unwrap_or(u8::MAX);
        let priority = Priority::new(value).unwrap_or(Priority::MAX);
        Retention { priority, duration_ms: self.retention_ms }
    }
}
