//! Planted bugs in the index and the catalog, for `tests/planted_bugs.rs`.

hearth_proto::planted_bugs! {
    /// The table points to the new location of moved blocks before the blocks are there.
    TableUpdatedBeforeMove,
    /// A lookup does not retry if the block moved meanwhile, and misses it.
    LookupNotRetried,
    /// A block is inserted into the table without checking whether another thread inserted it.
    InsertUnchecked,
    /// Intervals that a longer one replaces are removed before the longer one is stored.
    IntervalsRemovedFirst,
    /// Clearing or copying a member omits the blocks that move meanwhile.
    SweepMissesMovedBlocks,
    /// The numbers of a removed worker are reused before the index has removed its blocks.
    MemberReusedEarly,
    /// A query does not check that its worker list is still current when it ends.
    WorkerListNotRechecked,
}
