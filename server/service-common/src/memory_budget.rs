//! Limits for the memory that one kind of request uses at a time (INV-BOUND).

use std::sync::Arc;
use std::time::Instant;

use hearth_proto::limits::BLOCK_BYTES_MAX;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Unit of the budgets. Sizes are rounded up to it.
const PERMIT_BYTES: usize = 1 << 10;

/// Memory for in-flight requests' blocks, shared by all connections. Clones share the budget.
#[derive(Clone)]
pub struct MemoryBudget {
    permits: Arc<Semaphore>,
    permit_count: usize,
}

/// Part of a memory budget. Dropping it returns the memory.
#[derive(Debug)]
pub struct BudgetPermit {
    _permit: OwnedSemaphorePermit,
}

impl MemoryBudget {
    /// Creates a budget of `bytes`, but no smaller than the largest possible block, so that every block can be transferred.
    pub fn new(bytes: usize) -> Self {
        let permit_count = bytes.max(BLOCK_BYTES_MAX).div_ceil(PERMIT_BYTES);
        Self { permits: Arc::new(Semaphore::new(permit_count)), permit_count }
    }

    /// Budget size in bytes.
    pub fn limit_bytes(&self) -> usize {
        self.permit_count * PERMIT_BYTES
    }

    /// Memory that permits hold now.
    pub fn used_bytes(&self) -> usize {
        (self.permit_count - self.permits.available_permits()) * PERMIT_BYTES
    }

    /// Takes memory without waiting. `None` if too little is free.
    pub fn try_acquire(&self, bytes: usize) -> Option<BudgetPermit> {
        let permit = Arc::clone(&self.permits).try_acquire_many_owned(permits_for(bytes)).ok()?;
        Some(BudgetPermit { _permit: permit })
    }

    /// Waits until enough memory is free. `None` if the deadline passes first.
    pub async fn acquire(&self, bytes: usize, deadline: Instant) -> Option<BudgetPermit> {
        let acquiring = Arc::clone(&self.permits).acquire_many_owned(permits_for(bytes));
        let Ok(Ok(permit)) = tokio::time::timeout_at(deadline.into(), acquiring).await else { return None };
        Some(BudgetPermit { _permit: permit })
    }
}

/// Returns how many arena bytes the payloads arriving at one port may occupy together.
///
/// The limit is a quarter of the arena. If that is too little for a peer to send two maximum-size blocks concurrently, the
/// limit grows, up to half the arena.
pub fn receive_bytes_max(arena_bytes: u64) -> usize {
    let arena_bytes = usize::try_from(arena_bytes).unwrap_or(usize::MAX);
    // A single peer may use two thirds of the limit, so a limit of three blocks lets it send two.
    let large_blocks_bytes = 3 * BLOCK_BYTES_MAX;
    let small_blocks_bytes = BLOCK_BYTES_MAX / 4;
    let desired_bytes = large_blocks_bytes + small_blocks_bytes;
    desired_bytes.clamp(arena_bytes / 4, arena_bytes / 2)
}

fn permits_for(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(PERMIT_BYTES)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_budget_is_bounded_and_permits_return() {
        let budget = MemoryBudget::new(0);
        let all = budget.try_acquire(BLOCK_BYTES_MAX).expect("one block fits");
        assert!(budget.try_acquire(1).is_none());
        let soon = Instant::now() + Duration::from_millis(1);
        assert!(budget.acquire(1, soon).await.is_none());
        drop(all);
        let half = budget.try_acquire(BLOCK_BYTES_MAX / 2).expect("the memory was given back");
        assert_eq!((budget.used_bytes(), budget.limit_bytes()), (BLOCK_BYTES_MAX / 2, BLOCK_BYTES_MAX));
        drop(half);
        assert!(budget.acquire(BLOCK_BYTES_MAX, Instant::now() + Duration::from_secs(5)).await.is_some());
    }
}
