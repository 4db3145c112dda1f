//! The queues into which each priority is divided. The index on disk records them.

/// The part of a priority to which a block belongs. The lowest is evicted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Segment {
    /// A caller has reported that it is no longer needed.
    Demoted,
    /// The block is new, and may never be used again.
    Probation,
    /// The block is expected to be used again.
    Protected,
}
