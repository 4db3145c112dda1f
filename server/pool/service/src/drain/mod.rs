//! Drain of a node before its removal: refusal of new blocks, check for unreported blocks, and progress.
//!
//! [`hearth_pool`] copies the blocks like any missing replicas, in `copies/repair/`.

mod admission;
mod progress;
mod unreported;

pub use self::admission::{AdmittedPut, PutAdmission};
pub use self::progress::{ProgressError, ProgressTracker};
pub use self::unreported::{HandoffCheck, HandoffError};

/// Number and size of blocks.
#[derive(Clone, Copy, Debug, Default)]
pub struct BlockTotals {
    /// The number of blocks.
    pub blocks: u64,
    /// The sum of their payload lengths.
    pub bytes: u64,
}

impl BlockTotals {
    fn add(&mut self, payload_len: u32) {
        self.blocks += 1;
        self.bytes += u64::from(payload_len);
    }

    fn merge(&mut self, other: Self) {
        self.blocks += other.blocks;
        self.bytes += other.bytes;
    }
}
