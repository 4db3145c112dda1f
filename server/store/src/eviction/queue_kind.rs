//! The queues into which each priority is divided. The on-disk index records their numbers.

/// The part of a priority to which a block belongs. The lowest is evicted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QueueKind {
    /// A caller has reported that the block is no longer needed.
    Demoted = 0,
    /// The block may be used again.
    Normal = 2,
}
