//! Limits for the blocks that a server handles for one connection at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hearth_proto::limits::CONNECTION_BLOCKS_IN_FLIGHT_MAX;

/// Maximum number of payload bytes that the server handles at a time for one connection. These bytes occupy memory
/// until they are sent, however slowly the client reads.
const CONNECTION_BYTES_IN_FLIGHT_MAX: usize = 32 << 20;
/// Number of blocks that may together exceed [`CONNECTION_BYTES_IN_FLIGHT_MAX`]. A block lies on one drive, so a
/// connection needs several large blocks in flight to read from several drives: three for each of eight.
const LARGE_BLOCKS_IN_FLIGHT_MAX: usize = 24;
/// Maximum number of payload bytes of these blocks.
const LARGE_BYTES_IN_FLIGHT_MAX: usize = 512 << 20;
/// These blocks may occupy at most 1/N of the arena, where N is this value, so that a few clients that do not read
/// cannot occupy a small arena.
const LARGE_ARENA_DIVISOR: usize = 32;

/// Blocks that are being looked up or sent, and their bytes. Only the writer task changes the numbers; they are atomic
/// because the guards share them.
pub(in crate::connection) struct WorkBudget {
    blocks: AtomicUsize,
    bytes: AtomicUsize,
    large_bytes_max: usize,
}

impl WorkBudget {
    /// Creates the budget for one connection of a node whose arena has `arena_bytes`.
    pub(in crate::connection) fn new(arena_bytes: usize) -> Self {
        let large_bytes_max = (arena_bytes / LARGE_ARENA_DIVISOR).min(LARGE_BYTES_IN_FLIGHT_MAX);
        Self { blocks: AtomicUsize::new(0), bytes: AtomicUsize::new(0), large_bytes_max }
    }

    /// Whether a block of up to `bytes` fits. A single block always does.
    pub(in crate::connection) fn fits(&self, bytes: usize) -> bool {
        let blocks = self.blocks.load(Ordering::Relaxed);
        let in_work = self.bytes.load(Ordering::Relaxed);
        blocks == 0
            || (blocks < CONNECTION_BLOCKS_IN_FLIGHT_MAX && in_work + bytes <= CONNECTION_BYTES_IN_FLIGHT_MAX)
            || (blocks < LARGE_BLOCKS_IN_FLIGHT_MAX && in_work + bytes <= self.large_bytes_max)
    }

    pub(in crate::connection) fn charge(self: &Arc<Self>, bytes: usize) -> BudgetCharge {
        self.blocks.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        BudgetCharge { budget: Arc::clone(self), bytes }
    }
}

/// A block's share of the budget, returned when this is dropped.
pub(in crate::connection) struct BudgetCharge {
    budget: Arc<WorkBudget>,
    bytes: usize,
}

impl BudgetCharge {
    /// Returns the part of the share that a block of `bytes` does not need.
    pub(in crate::connection) fn shrink(&mut self, bytes: usize) {
        let spare = self.bytes.saturating_sub(bytes);
        self.bytes -= spare;
        self.budget.bytes.fetch_sub(spare, Ordering::Relaxed);
    }
}

impl Drop for BudgetCharge {
    fn drop(&mut self) {
        self.budget.blocks.fetch_sub(1, Ordering::Relaxed);
        self.budget.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A lease that is being sent, with its share of the budget.
pub(in crate::connection) struct ChargedLease<L> {
    pub(in crate::connection) lease: L,
    pub(in crate::connection) charge: BudgetCharge,
}

impl<L: AsRef<[u8]>> AsRef<[u8]> for ChargedLease<L> {
    fn as_ref(&self) -> &[u8] {
        self.lease.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocks_in_flight(arena_bytes: usize, block_bytes: usize) -> usize {
        let budget = Arc::new(WorkBudget::new(arena_bytes));
        let mut charges = Vec::new();
        while budget.fits(block_bytes) {
            charges.push(budget.charge(block_bytes));
        }
        charges.len()
    }

    #[test]
    fn only_a_large_arena_allows_more_large_blocks() {
        let block_sizes: [usize; 4] = [1 << 20, 10 << 20, 32 << 20, 64 << 20];
        assert_eq!(block_sizes.map(|bytes| blocks_in_flight(1 << 30, bytes)), [32, 3, 1, 1]);
        assert_eq!(block_sizes.map(|bytes| blocks_in_flight(64 << 30, bytes)), [32, 24, 16, 8]);
    }
}
