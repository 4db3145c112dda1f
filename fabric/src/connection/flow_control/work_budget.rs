//! Limits for the blocks that a server handles for one connection at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hearth_proto::limits::CONNECTION_BLOCKS_IN_FLIGHT_MAX;

/// Maximum number of payload bytes that the server handles at a time for one connection. These bytes occupy memory
/// until they are sent, however slowly the client reads.
const CONNECTION_BYTES_IN_FLIGHT_MAX: usize = 32 << 20;

/// Blocks that are being looked up or sent, and their bytes. Only the writer task changes the numbers; they are atomic
/// because the guards share them.
#[derive(Default)]
pub(in crate::connection) struct WorkBudget {
    blocks: AtomicUsize,
    bytes: AtomicUsize,
}

impl WorkBudget {
    /// Whether a block of up to `bytes` fits. A single block always does.
    pub(in crate::connection) fn fits(&self, bytes: usize) -> bool {
        let blocks = self.blocks.load(Ordering::Relaxed);
        let in_work = self.bytes.load(Ordering::Relaxed);
        blocks == 0
            || (blocks < CONNECTION_BLOCKS_IN_FLIGHT_MAX && in_work + bytes <= CONNECTION_BYTES_IN_FLIGHT_MAX)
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
