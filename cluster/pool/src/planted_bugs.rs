//! Planted bugs of moves, for `chaos/tests/planted_bugs.rs`.

hearth_planted_bugs::planted_bugs! {
    /// The source releases a block that the directory lists on the target, although the target has not acknowledged it.
    ReleasedWithoutAck,
    /// The source releases a block before the directory lists it on the target.
    ReleasedBeforeListed,
    /// The source releases blocks that the target had before the move, so that two replicas become one.
    ReplicasMerged,
    /// The copy of a block that a client removed during the move stays on the target.
    RemovedBlockKept,
    /// The source withdraws the copy of a block that it has evicted during the move.
    LastCopyWithdrawn,
    /// A node accepts blocks that are no more valuable than those that it evicts for them.
    EqualRanksMove,
}
