//! Why the store writes to its drives.

/// Why bytes are written to a drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteCause {
    /// Blocks of clients, and blocks that have waited in memory.
    Puts,
    /// Further copies that the policy requires.
    Replicas,
    /// Blocks that another node would have evicted.
    Moves,
    /// Blocks of a node that leaves the cluster.
    Drains,
    /// Copies for an engine on this host.
    Prefetches,
    /// Zeros over removed blocks.
    Erasures,
    /// Footers, and the unused part of each record's last sector.
    Padding,
}

impl WriteCause {
    /// All causes, in discriminant order.
    pub const ALL: [Self; 7] = [
        Self::Puts,
        Self::Replicas,
        Self::Moves,
        Self::Drains,
        Self::Prefetches,
        Self::Erasures,
        Self::Padding,
    ];

    /// The name used in status output and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Puts => "puts",
            Self::Replicas => "replicas",
            Self::Moves => "moves",
            Self::Drains => "drains",
            Self::Prefetches => "prefetches",
            Self::Erasures => "erasures",
            Self::Padding => "padding",
        }
    }
}
