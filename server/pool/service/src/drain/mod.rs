//! Drain of a node before its removal: refusal of new blocks, check for unreported blocks, and progress.
//!
//! The blocks themselves are copied by [`crate::pool`], like all others.

mod admission;
mod handoff;
mod progress;

pub(crate) use self::admission::PutAdmission;
pub(crate) use self::handoff::HandoffCheck;
pub(crate) use self::progress::ProgressTracker;

/// Number and size of blocks.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BlockTotals {
    pub(crate) blocks: u64,
    pub(crate) bytes: u64,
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
