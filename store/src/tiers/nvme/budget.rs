//! The write budget: a token bucket for the bytes that are written to NVMe, and the blocks that wait for it.
//!
//! Waiting blocks stay in the arena, where they are read and evicted like any other. They are written in their
//! [`WriteOrder`]. This module has no clock: callers pass the time.

use std::collections::BTreeSet;

use hearth_proto::BlockId;
use rustc_hash::FxHashMap;

use super::write::WriteOrder;

/// The period of the budget, in microseconds.
const DAY_US: f64 = 86_400e6;
/// A burst may have the budget of an hour: 1/N of a day, where N is this value.
const BURST_DAY_DIVISOR: u64 = 24;
/// A burst may fill at most 1/N of the tier, where N is this value.
const BURST_CAPACITY_DIVISOR: u64 = 8;

/// A token bucket for written bytes, and the blocks that wait for it.
pub(crate) struct WriteBudget {
    bytes_per_day: f64,
    burst_bytes: f64,
    /// Negative after writes that could not wait, by at most the budget of a day.
    available_bytes: f64,
    refilled_at_us: u64,
    /// The waiting blocks, in the order of their writes.
    deferred: BTreeSet<(WriteOrder, BlockId)>,
    /// The key of each waiting block in `deferred`.
    orders: FxHashMap<BlockId, WriteOrder>,
}

impl WriteBudget {
    /// A budget that allows a full burst.
    pub(crate) fn new(bytes_per_day: u64, capacity_bytes: u64, now_us: u64) -> Self {
        let burst_bytes = (bytes_per_day / BURST_DAY_DIVISOR).min(capacity_bytes / BURST_CAPACITY_DIVISOR);
        Self {
            bytes_per_day: bytes_per_day as f64,
            burst_bytes: burst_bytes as f64,
            available_bytes: burst_bytes as f64,
            refilled_at_us: now_us,
            deferred: BTreeSet::new(),
            orders: FxHashMap::default(),
        }
    }

    /// Subtracts a write from the budget. Writes that cannot wait, such as those of durable puts, may overdraw the budget
    /// by up to the bytes of one day.
    pub(crate) fn record_write(&mut self, bytes: u64, now_us: u64) {
        self.refill(now_us);
        self.available_bytes = (self.available_bytes - bytes as f64).max(-self.bytes_per_day);
    }

    /// True if a new block may be written at once: some budget is left, and no other block waits for it.
    pub(crate) fn allows_write(&mut self, now_us: u64) -> bool {
        self.refill(now_us);
        self.deferred.is_empty() && self.available_bytes > 0.0
    }

    /// True if a snapshot that is due may be written immediately. It may overdraw the budget by one burst, for which the
    /// segments then wait.
    pub(crate) fn allows_snapshot(&mut self, now_us: u64) -> bool {
        self.refill(now_us);
        self.available_bytes > -self.burst_bytes
    }

    /// True if at most half of a full burst is left. The node then reports that it is over its budget, which keeps the
    /// rest for the puts of its own clients.
    pub(crate) fn is_low(&mut self, now_us: u64) -> bool {
        self.refill(now_us);
        self.available_bytes <= self.burst_bytes / 2.0
    }

    /// Adds a block that waits for the budget.
    pub(crate) fn defer(&mut self, id: BlockId, order: WriteOrder) {
        self.cancel(&id);
        self.orders.insert(id, order);
        self.deferred.insert((order, id));
    }

    /// Removes a waiting block. Returns false if it did not wait.
    pub(crate) fn cancel(&mut self, id: &BlockId) -> bool {
        let Some(order) = self.orders.remove(id) else { return false };
        self.deferred.remove(&(order, *id))
    }

    /// Changes the order of a block, if it waits.
    pub(crate) fn reorder(&mut self, id: &BlockId, order: WriteOrder) {
        if self.is_deferred(id) {
            self.defer(*id, order);
        }
    }

    /// Takes the next waiting block, if the budget allows its write.
    pub(crate) fn take_next(&mut self, now_us: u64) -> Option<BlockId> {
        self.refill(now_us);
        if self.available_bytes <= 0.0 {
            return None;
        }
        let (_, id) = self.deferred.pop_first()?;
        self.orders.remove(&id);
        Some(id)
    }

    /// The waiting blocks, in the order of their writes.
    pub(crate) fn deferred(&self) -> impl Iterator<Item = BlockId> {
        self.deferred.iter().map(|(_, id)| *id)
    }

    pub(crate) fn is_deferred(&self, id: &BlockId) -> bool {
        self.orders.contains_key(id)
    }

    pub(crate) fn deferred_count(&self) -> usize {
        self.deferred.len()
    }

    /// Adds the budget for the time since the last call, up to a full burst.
    fn refill(&mut self, now_us: u64) {
        let elapsed_us = now_us.saturating_sub(self.refilled_at_us);
        self.refilled_at_us += elapsed_us;
        let earned_bytes = self.bytes_per_day * elapsed_us as f64 / DAY_US;
        self.available_bytes = (self.available_bytes + earned_bytes).min(self.burst_bytes);
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::{BlockKey, NamespaceId, Priority};

    use super::*;

    const HOUR_US: u64 = 3_600_000_000;

    fn id(number: u8) -> BlockId {
        BlockId { namespace: NamespaceId::DEFAULT, key: BlockKey([number; 32]) }
    }

    #[test]
    fn a_day_has_its_budget_and_one_burst() {
        let mut budget = WriteBudget::new(24_000, u64::MAX, 0);
        let mut written_bytes = 0_u64;
        for minute in 0..=24 * 60 {
            let now_us = minute * HOUR_US / 60;
            while budget.allows_write(now_us) {
                budget.record_write(10, now_us);
                written_bytes += 10;
            }
        }
        assert!(written_bytes.abs_diff(25_000) <= 10, "{written_bytes}");
    }

    #[test]
    fn priorities_and_then_the_starts_of_chains_are_written_first() {
        let mut budget = WriteBudget::new(24_000, u64::MAX, 0);
        budget.record_write(1_000, 0);
        for (number, depth) in [(1, 2), (2, 0), (3, 9), (4, 1), (5, 1)] {
            budget.defer(id(number), WriteOrder::of_segment(Priority::DEFAULT, depth));
        }
        budget.reorder(&id(3), WriteOrder::of_segment(Priority::MAX, 9));
        assert!(budget.cancel(&id(5)));
        assert_eq!(budget.take_next(0), None);
        assert!(!budget.allows_write(HOUR_US), "a new block does not overtake those before it");
        let order: Vec<BlockId> = std::iter::from_fn(|| budget.take_next(HOUR_US)).collect();
        assert_eq!(order, [3, 2, 4, 1].map(id));
    }

    #[test]
    fn a_drain_blocks_other_writes_for_a_day_at_most() {
        let mut budget = WriteBudget::new(24_000, u64::MAX, 0);
        budget.record_write(1_000_000, 0);
        assert!(!budget.allows_write(23 * HOUR_US));
        assert!(budget.allows_write(25 * HOUR_US));
    }

    #[test]
    fn a_budget_of_zero_never_allows_a_write() {
        let mut budget = WriteBudget::new(0, u64::MAX, 0);
        assert!(!budget.allows_write(1_000 * HOUR_US));
        assert!(budget.is_low(1_000 * HOUR_US));
    }
}
