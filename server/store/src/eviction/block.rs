//! The block descriptions that the eviction queues and the evictor use.

use hearth_proto::NamespaceId;

use super::{EffectivePriority, QueuePosition};

/// Refers to an entry of the index, and is valid as long as the entry exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EntryHandle(u32);

impl EntryHandle {
    pub(crate) fn to_bits(self) -> u32 {
        self.0
    }

    pub(crate) fn from_bits(bits: u32) -> Self {
        Self(bits)
    }
}

/// Why a block is evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EvictionGoal {
    /// The tier needs space, and this block has the lowest value.
    Space,
    /// The block and its neighbours take the space that a longer record needs.
    Window,
    /// The block was evicted because its namespace exceeds its quota.
    Quota,
    /// The tier becomes smaller.
    Capacity,
}

/// A block as it is queued for eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct QueuedBlock {
    pub(crate) namespace: NamespaceId,
    pub(crate) charged_bytes: u32,
    pub(crate) priority: EffectivePriority,
    pub(crate) queue_position: QueuePosition,
    pub(crate) depth: u16,
}
