//! Block reports from workers, and the reasons for rejecting them.

use hearth_proto::{Classified, ErrorKind};

use crate::events::EVENT_BLOCKS_MAX;

/// Consecutive blocks of a chain that a worker holds in a tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredBlocks<'a> {
    /// The engine's hash of the block before them; `None` if they start a chain.
    pub parent: Option<u64>,
    /// The engine's hashes of the blocks. Any hash function is possible.
    pub hashes: &'a [u64],
    /// The tokens of all blocks. If they are empty, the hashes mean what the worker reported before; new hashes
    /// identify their blocks themselves.
    pub tokens: &'a [u32],
    /// A salt that separates the chain from chains with equal tokens. Blocks inherit the salt of their parent.
    pub salt: Option<&'a str>,
}

/// The result of a report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppliedBlocks {
    /// Blocks that were added to the tier or removed from it.
    pub changed: usize,
    /// Blocks that were already in the tier, or already removed.
    pub unchanged: usize,
}

/// The reason why a report was refused as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum ChangeError {
    /// The worker is not registered with this partition. The caller registers it.
    #[error("the worker is not registered with this partition: register it")]
    UnknownWorker,
    /// The token count does not match the block count. The caller corrects the report, or selects another partition.
    #[error(
        "the number of tokens does not match the number of hashes: use the partition with this block size"
    )]
    TokensMismatch,
    /// The report has too many blocks. The caller splits it.
    #[error("the report has more than {EVENT_BLOCKS_MAX} blocks: split it")]
    TooManyBlocks,
    /// The index has reached its limit of runs or members. Blocks before the failure are added. The caller reduces
    /// the memory budget.
    #[error("the index of the partition has reached its limit: reduce the memory budget (--router-memory)")]
    Full,
}

impl ChangeError {
    /// Returns the name used in labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::UnknownWorker => "unknown_worker",
            Self::TokensMismatch => "tokens_mismatch",
            Self::TooManyBlocks => "too_many_blocks",
            Self::Full => "full",
        }
    }
}

impl Classified for ChangeError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::UnknownWorker => ErrorKind::Reroute,
            Self::TokensMismatch | Self::TooManyBlocks => ErrorKind::FixRequest,
            Self::Full => ErrorKind::Stop,
        }
    }
}
