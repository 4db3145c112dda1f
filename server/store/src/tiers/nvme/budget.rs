//! The write budget: a token bucket for NVMe write bytes, and the blocks that are waiting for it.
//!
//! Each write adds to its namespace's debt, and the budget repays all debts at an equal rate. Any namespace may write while
//! the total debt is below one burst. Beyond that, only a namespace whose debt is below an equal share of the burst may
//! write. The other namespaces wait until its writes are repaid too (INV-TENANT).
//!
//! Waiting blocks stay in the arena, where they are read and evicted like any other block. Within a namespace, they are
//! written in [`WriteOrder`]. This module has no clock: callers pass the time.

use std::collections::BTreeSet;

use hearth_proto::{BlockId, NamespaceId};
use rustc_hash::FxHashMap;

use super::debts::WriteDebts;
use super::write::WriteOrder;

/// The period of the budget, in microseconds.
const DAY_US: u128 = 86_400_000_000;
/// A burst may use one hour's budget: 1/N of a day, where N is this value.
const BURST_DAY_DIVISOR: u64 = 24;
/// A burst may fill at most 1/N of the tier, where N is this value.
const BURST_CAPACITY_DIVISOR: u64 = 8;

/// A token bucket for written bytes, and the blocks that wait for it.
pub(crate) struct WriteBudget {
    bytes_per_day: u64,
    burst_bytes: u64,
    debts: WriteDebts,
    refilled_at_us: u64,
    /// The namespaces with waiting blocks.
    waiting: FxHashMap<NamespaceId, WaitingBlocks>,
    /// The namespaces with waiting blocks, ordered by `turn`, lowest debt first.
    turns: BTreeSet<(u64, NamespaceId)>,
    /// Each waiting block's sort key within its namespace.
    orders: FxHashMap<BlockId, WriteOrder>,
}

/// The blocks of one namespace that wait for the budget.
struct WaitingBlocks {
    /// The value of [`WriteDebts::end_of`] for the namespace.
    turn: u64,
    /// The blocks, in the order of their writes. Never empty.
    blocks: BTreeSet<(WriteOrder, BlockId)>,
}

impl WriteBudget {
    /// A budget that allows a full burst.
    pub(crate) fn new(bytes_per_day: u64, capacity_bytes: u64, now_us: u64) -> Self {
        Self {
            bytes_per_day,
            burst_bytes: (bytes_per_day / BURST_DAY_DIVISOR).min(capacity_bytes / BURST_CAPACITY_DIVISOR),
            debts: WriteDebts::default(),
            refilled_at_us: now_us,
            waiting: FxHashMap::default(),
            turns: BTreeSet::new(),
            orders: FxHashMap::default(),
        }
    }

    /// Charges a write to its namespace. Writes that cannot wait, such as durable puts, may overdraw the budget by up to one
    /// day's bytes per namespace.
    pub(crate) fn record_write(&mut self, namespace: NamespaceId, bytes: u64, now_us: u64) {
        self.refill(now_us);
        let debt_bytes_max = self.bytes_per_day.saturating_add(self.burst_bytes);
        self.debts.add(namespace, bytes.min(debt_bytes_max - self.debts.bytes_of(namespace)));
        if let Some(waiting) = self.waiting.get_mut(&namespace) {
            self.turns.remove(&(waiting.turn, namespace));
            waiting.turn = self.debts.end_of(namespace);
            self.turns.insert((waiting.turn, namespace));
        }
    }

    /// True if a new block may be written immediately. The block never overtakes a waiting block in its own namespace, and
    /// overtakes other namespaces' blocks only within its namespace's share.
    pub(crate) fn allows_write(&mut self, namespace: NamespaceId, now_us: u64) -> bool {
        self.refill(now_us);
        if self.waiting.contains_key(&namespace) {
            return false;
        }
        self.is_below_share(namespace) || (self.waiting.is_empty() && self.has_budget_left())
    }

    /// True if a snapshot that is due may be written immediately. It may overdraw the budget by one burst, for which the
    /// segments of its namespace then wait.
    pub(crate) fn allows_snapshot(&mut self, namespace: NamespaceId, now_us: u64) -> bool {
        self.refill(now_us);
        self.is_below_share(namespace) || self.debts.total_bytes() < 2 * self.burst_bytes
    }

    /// True if at most half a burst is left. The node then reports that it is over its budget, which reserves the rest for
    /// its local clients' puts.
    pub(crate) fn is_low(&mut self, now_us: u64) -> bool {
        self.refill(now_us);
        self.debts.total_bytes() >= self.burst_bytes / 2
    }

    /// Adds a block that waits for the budget.
    pub(crate) fn defer(&mut self, id: BlockId, order: WriteOrder) {
        self.cancel(&id);
        self.orders.insert(id, order);
        let turn = self.debts.end_of(id.namespace);
        let waiting =
            self.waiting.entry(id.namespace).or_insert(WaitingBlocks { turn, blocks: BTreeSet::new() });
        waiting.blocks.insert((order, id));
        self.turns.insert((waiting.turn, id.namespace));
    }

    /// Removes a waiting block. Returns false if it did not wait.
    pub(crate) fn cancel(&mut self, id: &BlockId) -> bool {
        let Some(order) = self.orders.remove(id) else { return false };
        let waiting = self.waiting.get_mut(&id.namespace).expect("a block with an order waits");
        waiting.blocks.remove(&(order, *id));
        if waiting.blocks.is_empty() {
            self.turns.remove(&(waiting.turn, id.namespace));
            self.waiting.remove(&id.namespace);
        }
        true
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
        let id = self.deferred().next()?;
        if !self.has_budget_left() && !self.is_below_share(id.namespace) {
            return None;
        }
        self.cancel(&id);
        Some(id)
    }

    /// The waiting blocks in write order, starting with the namespace that has the lowest debt.
    pub(crate) fn deferred(&self) -> impl Iterator<Item = BlockId> {
        self.turns.iter().flat_map(|(_, namespace)| &self.waiting[namespace].blocks).map(|(_, id)| *id)
    }

    pub(crate) fn is_deferred(&self, id: &BlockId) -> bool {
        self.orders.contains_key(id)
    }

    pub(crate) fn deferred_count(&self) -> usize {
        self.orders.len()
    }

    fn has_budget_left(&self) -> bool {
        self.debts.total_bytes() < self.burst_bytes
    }

    /// True if a namespace's debt is below an equal share of the burst. Only namespaces with a debt have a share, and a
    /// namespace that writes less than its budget share soon has no debt.
    fn is_below_share(&self, namespace: NamespaceId) -> bool {
        self.debts.bytes_of(namespace) < self.burst_bytes / self.debts.debtor_count().max(1)
    }

    /// Repays the debts with the budget for the time since the last call.
    fn refill(&mut self, now_us: u64) {
        let now_us = now_us.max(self.refilled_at_us);
        // Each time is rounded instead of their difference, so that many calls add up to no error.
        let earned_bytes = self.earned_bytes_at(now_us) - self.earned_bytes_at(self.refilled_at_us);
        self.refilled_at_us = now_us;
        self.debts.repay(u64::try_from(earned_bytes).unwrap_or(u64::MAX));
    }

    /// The budget earned between the clock's origin and `at_us`.
    fn earned_bytes_at(&self, at_us: u64) -> u128 {
        u128::from(self.bytes_per_day) * u128::from(at_us) / DAY_US
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::{BlockKey, Priority};

    use super::*;

    const HOUR_US: u64 = 3_600_000_000;
    const TENANT: NamespaceId = NamespaceId(1);
    const FLOOD: NamespaceId = NamespaceId(2);

    fn id(number: u8) -> BlockId {
        BlockId { namespace: TENANT, key: BlockKey([number; 32]) }
    }

    #[test]
    fn a_day_has_its_budget_and_one_burst() {
        let mut budget = WriteBudget::new(24_000, u64::MAX, 0);
        let mut written_bytes = 0_u64;
        for minute in 0..=24 * 60 {
            let now_us = minute * HOUR_US / 60;
            while budget.allows_write(TENANT, now_us) {
                budget.record_write(TENANT, 10, now_us);
                written_bytes += 10;
            }
        }
        assert!(written_bytes.abs_diff(25_000) <= 10, "{written_bytes}");
    }

    #[test]
    fn priorities_and_then_the_starts_of_chains_are_written_first() {
        let mut budget = WriteBudget::new(24_000, u64::MAX, 0);
        budget.record_write(TENANT, 1_000, 0);
        for (number, depth) in [(1, 2), (2, 0), (3, 9), (4, 1), (5, 1)] {
            budget.defer(id(number), WriteOrder::of_segment(Priority::DEFAULT, depth));
        }
        budget.reorder(&id(3), WriteOrder::of_segment(Priority::MAX, 9));
        assert!(budget.cancel(&id(5)));
        assert_eq!(budget.take_next(0), None);
        assert!(!budget.allows_write(TENANT, HOUR_US), "a new block does not overtake those before it");
        let order: Vec<BlockId> = std::iter::from_fn(|| budget.take_next(HOUR_US)).collect();
        assert_eq!(order, [3, 2, 4, 1].map(id));
    }

    #[test]
    fn a_drain_blocks_other_writes_for_a_day_at_most() {
        let mut budget = WriteBudget::new(24_000, u64::MAX, 0);
        budget.record_write(TENANT, 1_000_000, 0);
        assert!(!budget.allows_write(TENANT, 23 * HOUR_US));
        assert!(budget.allows_write(TENANT, 25 * HOUR_US));
    }

    #[test]
    fn a_budget_of_zero_never_allows_a_write() {
        let mut budget = WriteBudget::new(0, u64::MAX, 0);
        assert!(!budget.allows_write(TENANT, 1_000 * HOUR_US));
        assert!(budget.is_low(1_000 * HOUR_US));
    }

    /// Lets each namespace put its number of blocks of 10 bytes every minute for a day, with a budget of 100 blocks per
    /// minute. Returns the blocks per minute that each one has written.
    fn written_per_minute(puts_per_minute: &[u64]) -> Vec<u64> {
        const MINUTES: u64 = 24 * 60;
        let mut budget = WriteBudget::new(1_000 * 24 * 60, 16_000, 0);
        let mut written = vec![0; puts_per_minute.len()];
        for minute in 0..MINUTES {
            let now_us = minute * HOUR_US / 60;
            for (namespace, count) in (0..).map(NamespaceId).zip(puts_per_minute) {
                for number in 0..*count {
                    // The keys repeat, which stands for the eviction of blocks that have waited for a minute.
                    budget.defer(
                        BlockId { namespace, ..id(number as u8) },
                        WriteOrder::of_segment(Priority::DEFAULT, 0),
                    );
                }
            }
            while let Some(id) = budget.take_next(now_us) {
                budget.record_write(id.namespace, 10, now_us);
                written[id.namespace.0 as usize] += 1;
            }
        }
        written.iter().map(|count| (count + MINUTES / 2) / MINUTES).collect()
    }

    #[test]
    fn a_scarce_budget_is_divided_equally_and_unused_shares_go_to_the_others() {
        assert_eq!(written_per_minute(&[120]), [100]);
        assert_eq!(written_per_minute(&[120, 10]), [90, 10]);
        assert_eq!(written_per_minute(&[120, 50, 10]), [45, 45, 10]);
    }

    #[test]
    fn a_namespace_has_half_of_a_burst_after_another_has_overdrawn_the_budget() {
        let mut budget = WriteBudget::new(24_000, u64::MAX, 0);
        budget.record_write(FLOOD, 1_000_000, 0);
        budget.defer(BlockId { namespace: FLOOD, ..id(1) }, WriteOrder::of_segment(Priority::MAX, 0));
        for _ in 0..50 {
            assert!(budget.allows_write(TENANT, 0) && budget.allows_snapshot(TENANT, 0), "INV-TENANT");
            budget.record_write(TENANT, 10, 0);
        }
        assert!(!budget.allows_write(TENANT, 0));

        budget.defer(id(2), WriteOrder::of_segment(Priority::MIN, 9));
        assert_eq!([budget.take_next(HOUR_US), budget.take_next(HOUR_US)], [Some(id(2)), None]);
    }
}
