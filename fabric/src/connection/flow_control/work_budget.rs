//! Limits for the blocks that a server handles for one connection at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hearth_proto::limits::CONNECTION_BLOCKS_IN_FLIGHT_MAX;

/// Maximum number of payload bytes that the server handles at a time for one connection. These bytes occupy memory
/// until they are sent, however slowly the client reads.
const CONNECTION_BYTES_IN_FLIGHT_MAX: usize = 32 << 20;
/// Number of blocks that may together exceed [`CONNECTION_BYTES_IN_FLIGHT_MAX`]. A block lies on one drive, so a connection
/// needs several large blocks in flight to read from several drives: three each for eight drives.
const LARGE_BLOCKS_IN_FLIGHT_MAX: usize = 24;
/// Maximum total payload bytes for the large blocks in flight.
const LARGE_BYTES_IN_FLIGHT_MAX: usize = 512 << 20;
/// The large blocks in flight may occupy at most 1/N of the arena, where N is this value, so that a few clients that do
/// not read cannot occupy a small arena.
const LARGE_ARENA_DIVISOR: usize = 32;

/// Blocks that are being looked up or sent, and their bytes. Only the writer task adds to the numbers; they are atomic
/// because each [`BudgetCharge`] shares them.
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

    /// Whether the server may start another block of up to `bytes` for this connection. There are limits for many small
    /// blocks and for a few large ones, and the block must meet one of the two. The first block always fits.
    pub(in crate::connection) fn fits(&self, bytes: usize) -> bool {
        let blocks = self.blocks.load(Ordering::Relaxed);
        if blocks == 0 {
            return true;
        }

        let total_bytes = self.bytes.load(Ordering::Relaxed) + bytes;
        let fits_usual_limits =
            blocks < CONNECTION_BLOCKS_IN_FLIGHT_MAX && total_bytes <= CONNECTION_BYTES_IN_FLIGHT_MAX;
        let fits_large_limits = blocks < LARGE_BLOCKS_IN_FLIGHT_MAX && total_bytes <= self.large_bytes_max;
        fits_usual_limits || fits_large_limits
    }

    /// Counts a block of up to `bytes` against the budget until the returned charge is dropped. The caller checks
    /// [`Self::fits`] first.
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
    /// Reduces the share to `bytes`, once the length of the block is known.
    pub(in crate::connection) fn shrink(&mut self, bytes: usize) {
        let spare_bytes = self.bytes.saturating_sub(bytes);
        self.bytes -= spare_bytes;
        self.budget.bytes.fetch_sub(spare_bytes, Ordering::Relaxed);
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
    /// Returned to the budget when the lease is dropped.
    pub(in crate::connection) _charge: BudgetCharge,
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
