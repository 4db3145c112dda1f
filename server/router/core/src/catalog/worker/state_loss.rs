//! Reasons why a partition loses track of a worker's blocks.

/// Why the partition lost a worker's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateLoss {
    /// The worker removed all blocks from one tier or from all.
    Cleared,
    /// The worker restarted.
    Restarted,
    /// Events of the worker were lost in transit.
    EventsLost,
    /// The worker held more than the maximum number of blocks, so the oldest were forgotten.
    TooManyBlocks,
    /// The router evicted the block for all workers, because its memory budget was exceeded.
    MemoryFull,
    /// The worker was unregistered.
    Unregistered,
}

impl StateLoss {
    /// Returns a short human-readable description.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Cleared => "the engine cleared its cache",
            Self::Restarted => "the engine restarted",
            Self::EventsLost => "the engine's events were lost",
            Self::TooManyBlocks => "the worker holds more blocks than the router remembers",
            Self::MemoryFull => "the router's memory budget was exceeded (--router-memory)",
            Self::Unregistered => "the worker was unregistered",
        }
    }
}
