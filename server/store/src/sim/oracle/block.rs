//! The oracle's state for one block name.

use crate::sim::disk::medium::DurableReplica;

/// The last step of a condition that still holds. It is later than every real step.
pub(crate) const NOW: u64 = u64::MAX;

/// The state of one name.
#[derive(Clone, Default)]
pub(crate) struct BlockState {
    /// True if the host tier holds the block.
    pub(crate) host: bool,
    /// True if NVMe holds the block.
    pub(crate) nvme: bool,
    /// The last step in which no tier held the block.
    pub(crate) absent_at: u64,
    /// The last step in which a tier held it.
    pub(crate) held_at: u64,
    /// The last step in which NVMe held it.
    pub(crate) nvme_at: u64,
    /// The replica on NVMe that is known to be intact.
    pub(crate) intact: Option<IntactReplica>,
    /// Time until which the block must stay on the node.
    pub(crate) pinned_until_us: u64,
    /// In-flight removals, each of which may release a pin at any time.
    pub(crate) removes: u32,
}

/// A replica that was durable when the store published it, and that no fault had touched.
#[derive(Clone, Copy)]
pub(crate) struct IntactReplica {
    pub(crate) durable: DurableReplica,
    /// The step in which the replica was published.
    pub(crate) since: u64,
}

impl BlockState {
    /// Updates `absent_at`, `held_at` and `nvme_at` after `host` or `nvme` has changed in `step`.
    pub(crate) fn update_steps(&mut self, step: u64) {
        let is_held = self.host || self.nvme;
        self.absent_at = last_step(!is_held, self.absent_at, step);
        self.held_at = last_step(is_held, self.held_at, step);
        self.nvme_at = last_step(self.nvme, self.nvme_at, step);
    }
}

/// Returns the new value of a field that tracks the last step in which a condition held: [`NOW`] while the condition holds,
/// `step` if it has just ended, and otherwise the previous value `last_step_before`.
fn last_step(holds_now: bool, last_step_before: u64, step: u64) -> u64 {
    if holds_now {
        return NOW;
    }
    let has_just_ended = last_step_before == NOW;
    if has_just_ended { step } else { last_step_before }
}
