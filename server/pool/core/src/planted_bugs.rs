//! Planted bugs in transfers and eviction ranks, for `chaos/tests/planted_bugs.rs`.

use hearth_store::AgedBlock;

hearth_proto::planted_bugs! {
    /// The source of a move releases a block before the directory lists it on the target.
    ReleasedBeforeListed,
    /// The source of a move releases a block that the target has not acknowledged.
    ReleasedWithoutAck,
    /// The copy of a block that a client removed during the transfer stays on the target.
    RemovedBlockKept,
    /// A copy arrives as if it had just been used.
    RankNotSent,
    /// The uses of a replica do not reach the other replicas.
    UsesNotShared,
}

/// Resets a block's idle time, as if it had just been used. This implements [`PlantedBug::RankNotSent`].
pub(crate) fn as_just_used(mut block: AgedBlock) -> AgedBlock {
    block.rank.idle_ms = 0;
    block
}
