//! Drive wear for a cluster layout, and the write budget that would limit it.

use hearth_server::findings::DRIVE_WRITES_PER_DAY_MAX;
use hearth_text::size;
use serde::Serialize;

use super::whole_gib;

const SECONDS_PER_DAY: f64 = 86_400.0;
/// The proposed budget, in drive writes per day. A node may exceed its budget by a burst of one eighth its capacity, and both
/// together must stay below [`DRIVE_WRITES_PER_DAY_MAX`].
const BUDGET_DRIVE_WRITES: f64 = 2.8;

/// The wear of one node. One drive write is its `--nvme-capacity`, as in `hearth status`.
#[derive(Debug, Serialize)]
pub(super) struct WearEstimate {
    /// Includes the replicas.
    pub(super) drive_writes_per_day: f64,
    /// `None` if the drives endure the writes.
    pub(super) write_budget: Option<BudgetProposal>,
}

/// A value for `--write-budget`, with its cost and its alternative.
#[derive(Debug, Serialize)]
pub(super) struct BudgetProposal {
    pub(super) bytes_per_day: u64,
    /// The share of the new blocks that the budget keeps from the disk.
    memory_only_share: f64,
    /// The `--nvme-capacity` that needs no budget.
    sufficient_capacity_bytes: u64,
}

impl WearEstimate {
    /// Estimates the wear of a node that writes `write_bytes_per_second` to disks of `capacity_bytes`. Proposes a write
    /// budget if the wear exceeds what drives endure.
    pub(super) fn new(write_bytes_per_second: f64, capacity_bytes: u64) -> Self {
        let daily_bytes = write_bytes_per_second * SECONDS_PER_DAY;
        let drive_writes_per_day = daily_bytes / capacity_bytes as f64;
        let write_budget = if drive_writes_per_day > DRIVE_WRITES_PER_DAY_MAX {
            Some(BudgetProposal::new(daily_bytes, capacity_bytes))
        } else {
            None
        };
        Self { drive_writes_per_day, write_budget }
    }

    /// Describes the wear in drive writes per day, for the table that `hearth size` prints.
    pub(super) fn summary(&self) -> String {
        format!("{:.1} drive writes per day", self.drive_writes_per_day)
    }

    /// Returns the warning with its two fixes, or `None` if the drives endure the writes.
    pub(super) fn warning(&self) -> Option<String> {
        let budget = self.write_budget.as_ref()?;
        let wear = self.drive_writes_per_day;
        let budget_gib = budget.bytes_per_day >> 30;
        let percent = 100.0 * budget.memory_only_share;
        let capacity = size::format(budget.sufficient_capacity_bytes);
        Some(format!(
            "Warning: {wear:.1} drive writes per day wear out drives that endure 1 to {DRIVE_WRITES_PER_DAY_MAX}. Either\n\
             - add --write-budget {budget_gib}GiB: {percent:.0}% of the new blocks then stay in memory only, without replicas, or\n\
             - give each node {capacity} of disk, which needs no budget."
        ))
    }
}

impl BudgetProposal {
    /// Proposes a write budget for a node that would write `daily_bytes` each day to disks of `capacity_bytes`.
    fn new(daily_bytes: f64, capacity_bytes: u64) -> Self {
        // Rounded down, because the flag is printed in whole GiB.
        let budget_gib = (capacity_bytes as f64 * BUDGET_DRIVE_WRITES) as u64 >> 30;
        let bytes_per_day = budget_gib << 30;
        Self {
            bytes_per_day,
            memory_only_share: 1.0 - bytes_per_day as f64 / daily_bytes,
            sufficient_capacity_bytes: whole_gib(daily_bytes / DRIVE_WRITES_PER_DAY_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// Returns the estimate for nodes that write 1 GiB per second, or 86,400 GiB per day.
    fn estimate(capacity_gib: u64) -> WearEstimate {
        WearEstimate::new(GIB as f64, capacity_gib * GIB)
    }

    #[test]
    fn the_warning_states_the_budget_its_cost_and_the_capacity_that_avoids_it() {
        let expected = "Warning: 12.0 drive writes per day wear out drives that endure 1 to 3. Either\n\
                        - add --write-budget 20162GiB: 77% of the new blocks then stay in memory only, without replicas, or\n\
                        - give each node 28.1 TiB of disk, which needs no budget.";
        assert_eq!(estimate(7_201).warning().unwrap(), expected);
    }

    #[test]
    fn the_proposed_capacity_is_the_smallest_without_a_warning() {
        let budget = estimate(7_200).write_budget.unwrap();
        let capacity_gib = budget.sufficient_capacity_bytes / GIB;
        assert_eq!(estimate(capacity_gib).warning(), None);
        assert!(estimate(capacity_gib - 1).warning().is_some());
    }
}
