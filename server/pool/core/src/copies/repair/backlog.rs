//! The repair backlog: blocks that need more replicas from this node, most valuable first. This module has no clock: callers
//! pass the time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hearth_proto::BlockId;
use rustc_hash::FxHashSet;
use tokio::time::Instant;

/// Largest number of blocks that wait. A later search finds the others.
pub(super) const BACKLOG_MAX: usize = 65_536;
/// Delay before a new block is copied, so that the directory has time to record the replicas that other nodes already
/// store.
const NEW_BLOCK_DELAY: Duration = Duration::from_millis(200);
/// Pause before the second attempt to copy a block. It doubles with each further one.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
/// Maximum delay between two attempts. It can be long, because a cluster change cancels all delays.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// How a node learned that a block may be under-replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RepairCause {
    /// A client has just stored the block here.
    NewBlock,
    /// An engine has used the block here.
    Use,
    /// A search has found it. The other replica nodes search too, so only the responsible one acts.
    Search,
}

/// The order in which blocks are copied: the greatest value first. Fields are compared in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RepairOrder {
    pub(super) is_pinned: bool,
    pub(super) priority: u32,
    /// Grows with the time of the last use.
    pub(super) last_use: i64,
    /// The start of a chain comes first, because a block is useless without those before it.
    pub(super) depth: Reverse<u32>,
}

/// A block that may be under-replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RepairTask {
    pub(super) id: BlockId,
    pub(super) payload_len: u32,
    pub(super) cause: RepairCause,
    order: RepairOrder,
    failed_attempts: u32,
    ready_at: Instant,
}

/// Number and size of blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct MissingTotals {
    pub(super) blocks: u64,
    pub(super) bytes: u64,
}

/// Each block is in the backlog once, from its insertion until [`RepairBacklog::finish`].
#[derive(Debug, Default)]
pub(super) struct RepairBacklog {
    /// New blocks are younger than all others. They have their own queue, or repairs would wait as long as clients write.
    ready_new: BTreeMap<(RepairOrder, BlockId), RepairTask>,
    ready_repairs: BTreeMap<(RepairOrder, BlockId), RepairTask>,
    /// The delayed tasks, ordered by when their delay expires.
    delayed: BTreeMap<(Instant, BlockId), RepairTask>,
    /// The blocks that wait or are being copied.
    known: FxHashSet<BlockId>,
    /// The new blocks whose first attempt has not finished.
    new_blocks: BTreeSet<(Instant, BlockId)>,
    /// All other known blocks.
    missing: MissingTotals,
    /// The blocks that were dropped since the last search started.
    omitted: MissingTotals,
}

impl RepairTask {
    pub(super) fn new(
        id: BlockId,
        payload_len: u32,
        cause: RepairCause,
        order: RepairOrder,
        now: Instant,
    ) -> Self {
        let ready_at = if cause == RepairCause::NewBlock { now + NEW_BLOCK_DELAY } else { now };
        Self { id, payload_len, cause, order, failed_attempts: 0, ready_at }
    }

    /// Whether the task is the first attempt for a new block, which does not count as missing a replica yet.
    fn is_new(&self) -> bool {
        self.cause == RepairCause::NewBlock && self.failed_attempts == 0
    }
}

impl RepairBacklog {
    /// Adds a task, unless its block already waits or is being copied. If the backlog is then too long, it drops its
    /// least valuable task and counts that block as omitted, so that a later search finds it again.
    pub(super) fn insert(&mut self, task: RepairTask, now: Instant) {
        let was_unknown = self.known.insert(task.id);
        if !was_unknown {
            return;
        }
        if task.is_new() {
            self.new_blocks.insert((task.ready_at, task.id));
        } else {
            self.missing.add(&task);
        }

        if task.ready_at > now {
            self.delayed.insert((task.ready_at, task.id), task);
        } else {
            self.make_ready(task);
        }
        let waiting_count = self.ready_new.len() + self.ready_repairs.len() + self.delayed.len();
        if waiting_count > BACKLOG_MAX {
            let dropped = self.pop_least_valuable().expect("the backlog is not empty");
            self.finish(&dropped);
            self.omitted.add(&dropped);
        }
    }

    /// Removes and returns the task to drop from a full backlog. This is the least valuable ready task in the longer queue,
    /// either new blocks or repairs. If no task is ready, it is the one whose delay expires last.
    fn pop_least_valuable(&mut self) -> Option<RepairTask> {
        let is_mostly_new = self.ready_new.len() > self.ready_repairs.len();
        let longer_queue = if is_mostly_new { &mut self.ready_new } else { &mut self.ready_repairs };
        if let Some((_, task)) = longer_queue.pop_first() {
            return Some(task);
        }
        self.delayed.pop_last().map(|(_, task)| task)
    }

    /// Takes up to `count_max` of the most valuable tasks whose delay has passed. New blocks and repairs each get half the
    /// batch. The caller must complete each task with [`RepairBacklog::finish`] or [`RepairBacklog::retry`].
    pub(super) fn take_batch(&mut self, count_max: usize, now: Instant) -> Vec<RepairTask> {
        while let Some(first) = self.delayed.first_entry()
            && first.get().ready_at <= now
        {
            let task = first.remove();
            self.make_ready(task);
        }

        // Either kind may use the part of the batch that the other one leaves.
        let reserved_for_new = self.ready_new.len().min(count_max / 2);
        let mut batch = Vec::new();
        while batch.len() < count_max - reserved_for_new
            && let Some((_, task)) = self.ready_repairs.pop_last()
        {
            batch.push(task);
        }
        while batch.len() < count_max
            && let Some((_, task)) = self.ready_new.pop_last()
        {
            batch.push(task);
        }
        batch
    }

    /// Puts a task whose delay has expired into the new-block queue or the repair queue.
    fn make_ready(&mut self, task: RepairTask) {
        let queue = if task.is_new() { &mut self.ready_new } else { &mut self.ready_repairs };
        queue.insert((task.order, task.id), task);
    }

    /// When the next delay expires.
    pub(super) fn next_ready_at(&self) -> Option<Instant> {
        self.delayed.first_key_value().map(|((at, _), _)| *at)
    }

    /// Finishes a task that is no longer in any queue. Its block no longer counts as missing a replica, and can be inserted
    /// again.
    pub(super) fn finish(&mut self, task: &RepairTask) {
        let was_known = self.known.remove(&task.id);
        debug_assert!(was_known, "a task finishes once, or the totals would be wrong");
        if task.is_new() {
            self.new_blocks.remove(&(task.ready_at, task.id));
        } else {
            self.missing.blocks -= 1;
            self.missing.bytes -= u64::from(task.payload_len);
        }
    }

    /// Schedules another attempt for a task that was taken. Its block counts as missing a replica until it succeeds.
    pub(super) fn retry(&mut self, task: &RepairTask, now: Instant) {
        self.finish(task);
        let delay = RETRY_DELAY_MIN.saturating_mul(2_u32.saturating_pow(task.failed_attempts));
        let ready_at = now + delay.min(RETRY_DELAY_MAX);
        let failed_attempts = task.failed_attempts.saturating_add(1);
        self.insert(RepairTask { failed_attempts, ready_at, ..*task }, now);
    }

    /// Cancels the retry delays after failed attempts, because the cluster has changed.
    pub(super) fn retry_now(&mut self) {
        for task in self.delayed.values().filter(|task| !task.is_new()) {
            self.ready_repairs.insert((task.order, task.id), *task);
        }
        self.delayed.retain(|_, task| task.is_new());
    }

    /// Drops all waiting tasks, and forgets the omitted blocks. Tasks that were taken remain until their callers finish
    /// them.
    pub(super) fn clear(&mut self) {
        let mut ready = std::mem::take(&mut self.ready_new);
        ready.append(&mut self.ready_repairs);
        let delayed = std::mem::take(&mut self.delayed);
        for task in ready.values().chain(delayed.values()) {
            self.finish(task);
        }
        self.omitted = MissingTotals::default();
    }

    /// Records that an unknown number of blocks may be under-replicated without being in the backlog, so that another search
    /// follows. They count as one missing block until then.
    pub(super) fn record_unknown_omission(&mut self) {
        self.omitted.blocks += 1;
    }

    /// Forgets the dropped blocks, because a search finds them again.
    pub(super) fn begin_search(&mut self) {
        self.omitted = MissingTotals::default();
    }

    /// Whether there may be under-replicated blocks that only another search can find.
    pub(super) fn has_omitted(&self) -> bool {
        self.omitted.blocks > 0
    }

    /// Number of blocks that wait or are being copied.
    pub(super) fn len(&self) -> usize {
        self.known.len()
    }

    /// Number of blocks that wait or are being copied, without the new blocks.
    pub(super) fn repair_count(&self) -> usize {
        self.known.len() - self.new_blocks.len()
    }

    /// Returns the count and size of the known under-replicated blocks, including those that the backlog has dropped. New
    /// blocks count only after their first attempt has failed.
    pub(super) fn missing(&self) -> MissingTotals {
        MissingTotals {
            blocks: self.missing.blocks + self.omitted.blocks,
            bytes: self.missing.bytes + self.omitted.bytes,
        }
    }

    /// For how long the oldest new block has been ready for its first attempt.
    pub(super) fn lag(&self, now: Instant) -> Duration {
        let Some((ready_at, _)) = self.new_blocks.first() else { return Duration::ZERO };
        now.saturating_duration_since(*ready_at)
    }
}

impl MissingTotals {
    fn add(&mut self, task: &RepairTask) {
        self.blocks += 1;
        self.bytes += u64::from(task.payload_len);
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::{BlockKey, NamespaceId};

    use super::*;

    fn task(number: u32, cause: RepairCause, priority: u32, now: Instant) -> RepairTask {
        let mut key = [0; 32];
        key[..4].copy_from_slice(&number.to_be_bytes());
        let id = BlockId { namespace: NamespaceId::DEFAULT, key: BlockKey(key) };
        let order = RepairOrder { priority, last_use: number.into(), ..RepairOrder::default() };
        RepairTask::new(id, number, cause, order, now)
    }

    fn numbers(batch: &[RepairTask]) -> Vec<u32> {
        batch.iter().map(|task| task.payload_len).collect()
    }

    #[test]
    fn the_highest_priority_is_copied_first_and_then_the_latest_use() {
        let mut backlog = RepairBacklog::default();
        let now = Instant::now();
        for (number, priority) in [(2, 35), (1, 80), (3, 35), (4, 0), (3, 35)] {
            backlog.insert(task(number, RepairCause::Search, priority, now), now);
        }
        assert_eq!(numbers(&backlog.take_batch(9, now)), [1, 3, 2, 4]);
    }

    #[test]
    fn new_blocks_leave_half_of_a_batch_to_repairs() {
        let mut backlog = RepairBacklog::default();
        let now = Instant::now();
        for number in 1..=4 {
            backlog.insert(task(number, RepairCause::Search, 35, now), now);
            backlog.insert(task(10 + number, RepairCause::NewBlock, 35, now), now);
        }
        assert_eq!(numbers(&backlog.take_batch(4, now + NEW_BLOCK_DELAY)), [4, 3, 14, 13]);
    }

    #[test]
    fn a_block_counts_as_missing_from_its_first_failure_until_it_is_copied() {
        let mut backlog = RepairBacklog::default();
        let mut now = Instant::now();
        backlog.insert(task(7, RepairCause::NewBlock, 35, now), now);
        assert_eq!(backlog.take_batch(9, now), []);
        assert_eq!(backlog.missing().blocks, 0);
        for _ in 0..100 {
            now = backlog.next_ready_at().expect("the block waits");
            let batch = backlog.take_batch(9, now);
            backlog.retry(&batch[0], now);
            assert_eq!(backlog.missing(), MissingTotals { blocks: 1, bytes: 7 });
        }
        backlog.retry_now();
        let batch = backlog.take_batch(9, now);
        backlog.finish(&batch[0]);
        assert_eq!(backlog.missing(), MissingTotals::default());
        assert_eq!(backlog.len(), 0);
    }

    #[test]
    fn a_full_backlog_drops_the_lowest_rank_and_still_counts_it() {
        let mut backlog = RepairBacklog::default();
        let now = Instant::now();
        for number in 0..=BACKLOG_MAX as u32 {
            backlog.insert(task(number, RepairCause::Search, 35, now), now);
        }
        assert!(backlog.has_omitted());
        assert_eq!(backlog.missing().blocks, BACKLOG_MAX as u64 + 1);
        assert_eq!(numbers(&backlog.take_batch(usize::MAX, now)).last(), Some(&1));
    }
}
