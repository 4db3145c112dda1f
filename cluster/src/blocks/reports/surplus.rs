//! A node's surplus in a full directory group: how many blocks the node evicts to make space for new ones, and when.

use std::time::{Duration, Instant};

use hearth_proto::v1;

/// Evictions that one new block may cause. One is not always enough, because the evicted block may be unlisted or belong
/// to another group.
const EVICTIONS_PER_BLOCK_MAX: u64 = 4;
/// Maximum number of blocks evicted between two reports, so that a faulty response cannot empty the store.
const EVICTIONS_MAX: u64 = 32_768;
/// Pause after an eviction, in which the group receives the removals and counts the surplus again.
const EVICTION_PAUSE: Duration = Duration::from_millis(100);

/// The blocks that one group lists for this node beyond the node's share.
#[derive(Debug, Default)]
pub(super) struct Surplus {
    /// The surplus in the last response, or zero if blocks were evicted since.
    blocks: u64,
    /// Evictions that the new blocks may still cause.
    allowed_evictions: u64,
    /// When the pause after the last eviction ends.
    paused_until: Option<Instant>,
}

impl Surplus {
    /// Updates the surplus from the group's response to a report. Each new block in the report allows a few evictions, so a
    /// node evicts only to make space for new blocks, and not merely because it exceeds its share.
    pub(super) fn record_answer(&mut self, answer: &v1::ReportApplied) {
        self.blocks = answer.surplus_blocks.min(EVICTIONS_MAX);
        let new_blocks = answer.new_blocks.min(EVICTIONS_MAX);
        self.allowed_evictions += new_blocks * EVICTIONS_PER_BLOCK_MAX;
        // New blocks that are no longer part of the surplus cause no further evictions.
        self.allowed_evictions = self.allowed_evictions.min(self.blocks * EVICTIONS_PER_BLOCK_MAX);
    }

    /// Returns whether [`Self::take_evictions`] has blocks to evict.
    pub(super) fn is_eviction_due(&self, now: Instant) -> bool {
        let is_paused = self.paused_until.is_some_and(|until| now < until);
        self.blocks > 0 && self.allowed_evictions > 0 && !is_paused
    }

    /// Returns the number of blocks that the caller must evict now, and counts them as evicted. Further evictions are due
    /// only after a pause and another response from the group, which has the new surplus.
    pub(super) fn take_evictions(&mut self, now: Instant) -> usize {
        if !self.is_eviction_due(now) {
            return 0;
        }
        let count = self.blocks.min(self.allowed_evictions);
        self.blocks = 0;
        self.allowed_evictions -= count;
        self.paused_until = Some(now + EVICTION_PAUSE);
        count as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(surplus_blocks: u64, new_blocks: u64) -> v1::ReportApplied {
        v1::ReportApplied { surplus_blocks, new_blocks, ..Default::default() }
    }

    #[test]
    fn a_surplus_is_evicted_once() {
        let start = Instant::now();
        let mut surplus = Surplus::default();
        surplus.record_answer(&answer(10, 50));
        assert_eq!(surplus.take_evictions(start), 10);
        assert_eq!(surplus.take_evictions(start + EVICTION_PAUSE), 0);
        // This report was sent before the removals.
        surplus.record_answer(&answer(10, 0));
        assert_eq!(surplus.take_evictions(start), 0);
        surplus.record_answer(&answer(0, 0));
        assert_eq!(surplus.take_evictions(start + EVICTION_PAUSE), 0);
    }

    #[test]
    fn evictions_that_free_no_entries_end() {
        let start = Instant::now();
        let mut surplus = Surplus::default();
        surplus.record_answer(&answer(100, 3));
        let mut evicted = 0;
        for round in 0..20 {
            evicted += surplus.take_evictions(start + EVICTION_PAUSE * round);
            surplus.record_answer(&answer(100, 0));
        }
        assert_eq!(evicted as u64, 3 * EVICTIONS_PER_BLOCK_MAX);
    }
}
