//! The oracle's knowledge about one name.

use crate::sim::disk::medium::DurableReplica;

/// End time that marks a state as still current.
pub(crate) const NOW: u64 = u64::MAX;

/// The state of one name.
#[derive(Clone, Default)]
pub(crate) struct BlockState {
    pub(crate) host: bool,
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
    /// Removals in flight: each of them may end a pin at any time.
    pub(crate) removes: u32,
}

#[derive(Clone, Copy)]
pub(crate) struct IntactReplica {
    pub(crate) durable: DurableReplica,
    /// The step in which the replica was published.
    pub(crate) since: u64,
}

impl BlockState {
    /// Updates the steps for the current state.
    pub(crate) fn update_steps(&mut self, step: u64) {
        let moment = |is: bool, before: u64| match (is, before) {
            (true, _) => NOW,
            (false, NOW) => step,
            (false, before) => before,
        };
        let held = self.host || self.nvme;
        self.absent_at = moment(!held, self.absent_at);
        self.held_at = moment(held, self.held_at);
        self.nvme_at = moment(self.nvme, self.nvme_at);
    }
}
