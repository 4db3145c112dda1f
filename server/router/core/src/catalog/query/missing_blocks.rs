//! Cache miss explanations, based on each worker's history.
//!
//! The partition records each block that a worker removes. If a worker loses all its blocks in one event, the partition
//! records only that event, not the individual blocks.

use hearth_proto::Tier;

use super::{QUERY_BLOCKS_MAX, Query, QueryResult};
use crate::catalog::eviction_history::{EvictionRecord, WorkerNumber};
use crate::catalog::partition::{Partition, WorkerEntry, by_worker};
use crate::catalog::worker::{DroppedBlock, PartitionWorker, PartitionWorkerState, StateLoss};
use crate::catalog::{ChangeError, WorkerKey};

/// Maximum number of blocks after gaps that are looked up to explain one chain, for all workers together.
const HOLE_PROBES_MAX: usize = 65_536;

const _: () = assert!(QUERY_BLOCKS_MAX <= HOLE_PROBES_MAX);

/// Eviction records whose memory is prefetched before they are written.
const PREFETCHED_RECORDS: usize = 8;

/// A block's removal from the last tier in which a worker held it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerEviction {
    /// The worker; `None` if it is no longer remembered.
    pub worker: Option<WorkerKey>,
    /// The tier from which the worker removed its last copy of the block.
    pub tier: Tier,
    /// Time in milliseconds, by the clock of the reports.
    pub at_ms: u64,
}

/// Why a worker's prefix match ends at a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrefixEnd {
    /// The worker whose cached prefix ends at this block.
    pub worker: WorkerKey,
    /// The position of the block in the chain, starting with zero.
    pub block: usize,
    /// The reason.
    pub cause: MissCause,
}

/// The reason why a worker does not hold a block, or why the block does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissCause {
    /// The worker removed it.
    Evicted {
        /// The last tier that had the block.
        tier: Tier,
        /// Time in milliseconds, by the clock of the reports.
        at_ms: u64,
    },
    /// The worker may have held it before its state was lost.
    StateLost {
        /// The reason for the loss.
        loss: StateLoss,
        /// Time in milliseconds, by the clock of the reports.
        at_ms: u64,
    },
    /// The worker never reported the block, or its removal is no longer [remembered](Partition::forgotten_until_ms).
    NeverStored,
    /// The worker holds the block, but not all blocks before it.
    ParentMissing,
}

impl Partition {
    /// Records why the partition loses track of a worker's blocks, so that later misses can be explained. The call removes no
    /// blocks: the caller calls [`Self::clear_worker`] afterwards.
    ///
    /// *Units*: milliseconds of a monotonic clock.
    ///
    /// # Errors
    /// [`ChangeError::UnknownWorker`]; there is no state to lose.
    pub fn record_state_loss(
        &self,
        worker: &WorkerKey,
        loss: StateLoss,
        now_ms: u64,
    ) -> Result<(), ChangeError> {
        let worker = self.worker(worker)?;
        self.note_state_loss(&mut worker.lock(), loss, now_ms);
        Ok(())
    }

    /// Returns the time of the latest eviction record that the history has dropped for lack of space, or `None` if it
    /// has dropped none. A block without a record may have been evicted up to that time.
    ///
    /// *Units*: milliseconds on the clock used for reports.
    pub fn forgotten_until_ms(&self) -> Option<u64> {
        self.eviction_history.forgotten_until_ms()
    }

    /// Records why and when the partition lost some or all of a worker's blocks, to explain later misses.
    pub(in crate::catalog) fn note_state_loss(
        &self,
        state: &mut PartitionWorkerState,
        loss: StateLoss,
        now_ms: u64,
    ) {
        // A restart or a clear loses nothing if the worker has no blocks, so it explains no miss.
        if state.names.len() == 0 && matches!(loss, StateLoss::Restarted | StateLoss::Cleared) {
            return;
        }
        state.last_loss = Some((loss, now_ms));
        *self.last_state_loss() = state.last_loss;
    }

    /// Returns why the partition may have lost track of a block that no worker holds, and the time of the loss in
    /// milliseconds. The reason is the block's eviction to free the router's memory, or else the latest loss of any
    /// worker's state.
    ///
    /// `block` is a position in `query`'s chain, and `result` is that query's result.
    pub fn state_loss(
        &self,
        query: Query<'_>,
        result: &QueryResult,
        block: usize,
    ) -> Option<(StateLoss, u64)> {
        let hash = *chain(query, result).get(block)?;
        self.memory_eviction(hash).or(*self.last_state_loss())
    }

    /// Returns a block's most recent removal by any worker, or `None` if the history has none. `block` is a position in
    /// `query`'s chain, and `result` is that query's result.
    pub fn last_eviction(
        &self,
        query: Query<'_>,
        result: &QueryResult,
        block: usize,
    ) -> Option<WorkerEviction> {
        let hash = *chain(query, result).get(block)?;
        let records = self.eviction_history.find(self.history_key(hash));
        let by_workers = records.filter(|record| record.worker != WorkerNumber::ALL_WORKERS);
        let EvictionRecord { worker, tier, at_ms } = by_workers.max_by_key(|record| record.at_ms)?;
        Some(WorkerEviction { worker: self.worker_key(worker), tier, at_ms })
    }

    /// Returns when a worker last evicted a block or cleared its cache, or `None` if the partition has no record of either.
    /// `block` is a position in `query`'s chain, and `result` is that query's result.
    ///
    /// *Units*: milliseconds on the clock used for reports.
    pub fn evicted_at_ms(
        &self,
        query: Query<'_>,
        result: &QueryResult,
        worker: &WorkerKey,
        block: usize,
    ) -> Option<u64> {
        let hash = *chain(query, result).get(block)?;
        let entries = result.worker_list.as_ref()?.entries_of(worker);
        let times_ms = entries.iter().filter_map(|entry| match self.miss_cause(&entry.worker, hash) {
            MissCause::Evicted { at_ms, .. } | MissCause::StateLost { loss: StateLoss::Cleared, at_ms } => {
                Some(at_ms)
            }
            // The router only presumes a restart, which may also be a closed port.
            MissCause::StateLost { .. } | MissCause::NeverStored | MissCause::ParentMissing => None,
        });
        times_ms.max()
    }

    /// Explains why each worker's match stops short of the full chain. `result` must come from the same query.
    ///
    /// A worker has one entry for its first missing block. If it holds blocks after that gap, it has a second entry for
    /// the first of them. A recently unregistered worker has an entry for block 0.
    ///
    /// The call is slow, because it looks up blocks after a gap one by one, up to `HOLE_PROBES_MAX` of them.
    pub fn prefix_ends(&self, query: Query<'_>, result: &QueryResult) -> Vec<PrefixEnd> {
        let chain = chain(query, result);
        if chain.is_empty() {
            return Vec::new();
        }

        let mut ends = Vec::new();
        let mut probes_left = HOLE_PROBES_MAX;
        for publishers in by_worker(result.entries()) {
            // The publisher with the longest match stands for the worker. `disk_blocks` counts blocks in any tier.
            let Some(entry) = publishers.iter().max_by_key(|entry| result.prefix(entry).disk_blocks) else {
                continue;
            };
            let first_missing = result.prefix(entry).disk_blocks as usize;
            if first_missing >= chain.len() {
                continue;
            }

            let worker = entry.worker.key();
            let cause = self.miss_cause(&entry.worker, chain[first_missing]);
            ends.push(PrefixEnd { worker: worker.clone(), block: first_missing, cause });
            if let Some(block) = self.next_held_block(entry, chain, first_missing, &mut probes_left) {
                ends.push(PrefixEnd { worker: worker.clone(), block, cause: MissCause::ParentMissing });
            }
        }
        ends.extend(self.ends_of_unregistered_workers(result));
        ends
    }

    /// Returns the position in `chain` of the first block after `first_missing` that the worker of `entry` holds. Each
    /// lookup decrements `probes_left`, and the search gives up at zero, which limits the cost of one explanation.
    fn next_held_block(
        &self,
        entry: &WorkerEntry,
        chain: &[u64],
        first_missing: usize,
        probes_left: &mut usize,
    ) -> Option<usize> {
        for (block, hash) in chain.iter().enumerate().skip(first_missing + 1) {
            if *probes_left == 0 {
                return None;
            }
            *probes_left -= 1;
            if self.holds(entry, *hash) {
                return Some(block);
            }
        }
        None
    }

    /// Returns an explanation at block 0 for each worker that was unregistered recently and has not registered again.
    /// Such a worker may have held the chain.
    fn ends_of_unregistered_workers(&self, result: &QueryResult) -> Vec<PrefixEnd> {
        let mut ends = Vec::new();
        let removed_workers = self.removed_workers();
        for (position, removed) in removed_workers.iter().enumerate() {
            let name = removed.key.name();
            // Only the latest removal of a worker counts. The list starts with the latest removal.
            let was_removed_again =
                removed_workers.iter().take(position).any(|later| later.key.name() == name);
            if was_removed_again {
                continue;
            }
            let is_registered = result.entries().iter().any(|entry| entry.worker.key().name() == name);
            if !is_registered {
                let cause = MissCause::StateLost { loss: StateLoss::Unregistered, at_ms: removed.at_ms };
                ends.push(PrefixEnd { worker: removed.key.clone(), block: 0, cause });
            }
        }
        ends
    }

    /// Adds a record to the eviction history for each `dropped` block that the worker no longer holds in any tier.
    /// `tier` is the tier from which the blocks were just removed.
    pub(in crate::catalog) fn note_evictions(
        &self,
        worker: WorkerNumber,
        tier: Tier,
        dropped: &[DroppedBlock],
        at_ms: u64,
    ) {
        for (at, DroppedBlock { block, remaining_tiers }) in dropped.iter().enumerate() {
            if !remaining_tiers.is_empty() {
                continue;
            }
            if let Some(later) = dropped.get(at + PREFETCHED_RECORDS) {
                self.eviction_history.prefetch(self.history_key(later.block));
            }
            self.eviction_history.record(self.history_key(*block), EvictionRecord { worker, tier, at_ms });
        }
    }

    /// Records in the eviction history that the router has evicted a block for all workers, to stay within its memory
    /// budget.
    pub(in crate::catalog) fn note_memory_eviction(&self, block: u64, at_ms: u64) {
        // The tier is a placeholder, because no reader uses the tier of such a record.
        let record = EvictionRecord { worker: WorkerNumber::ALL_WORKERS, tier: Tier::Gpu, at_ms };
        self.eviction_history.record(self.history_key(block), record);
    }

    /// Returns [`StateLoss::MemoryFull`] and the time of the eviction, if the router has evicted this block to stay
    /// within its memory budget.
    fn memory_eviction(&self, block: u64) -> Option<(StateLoss, u64)> {
        let mut records = self.eviction_history.find(self.history_key(block));
        let evicted = records.find(|record| record.worker == WorkerNumber::ALL_WORKERS)?;
        Some((StateLoss::MemoryFull, evicted.at_ms))
    }

    /// Returns why a worker does not hold the block with this hash. If the worker has evicted the block and the
    /// partition has also lost state that may have included the block, the later event is the cause.
    fn miss_cause(&self, worker: &PartitionWorker, hash: u64) -> MissCause {
        let mut records = self.eviction_history.find(self.history_key(hash));
        let eviction = records.find(|record| record.worker == worker.number());
        let state_loss = self.latest_loss(worker, hash);

        match (eviction, state_loss) {
            (Some(record), Some((loss, at_ms))) if at_ms > record.at_ms => {
                MissCause::StateLost { loss, at_ms }
            }
            (Some(record), _) => MissCause::Evicted { tier: record.tier, at_ms: record.at_ms },
            (None, Some((loss, at_ms))) => MissCause::StateLost { loss, at_ms },
            (None, None) => MissCause::NeverStored,
        }
    }

    /// Returns the latest loss of state that may have included a worker's block, and its time.
    fn latest_loss(&self, worker: &PartitionWorker, hash: u64) -> Option<(StateLoss, u64)> {
        let worker_loss = worker.lock().last_loss;
        let losses = [worker_loss, self.memory_eviction(hash)];
        if let Some(latest) = losses.into_iter().flatten().max_by_key(|(_, at_ms)| *at_ms) {
            return Some(latest);
        }

        // The worker may have held the block under an earlier registration.
        let removed_workers = self.removed_workers();
        let earlier = removed_workers.iter().find(|removed| removed.key.name() == worker.key().name())?;
        Some((StateLoss::Unregistered, earlier.at_ms))
    }

    /// Returns whether a worker holds a block in any tier.
    fn holds(&self, entry: &WorkerEntry, hash: u64) -> bool {
        entry.levels.widest_member().is_some_and(|member| self.index.holds(member, hash))
    }

    /// Returns the key of a registered or recently unregistered worker.
    fn worker_key(&self, number: WorkerNumber) -> Option<WorkerKey> {
        let workers = self.registry.current();
        if let Some(entry) = workers.entries().iter().find(|entry| entry.worker.number() == number) {
            return Some(entry.worker.key().clone());
        }
        let removed_workers = self.removed_workers();
        let removed = removed_workers.iter().find(|removed| removed.number == number)?;
        Some(removed.key.clone())
    }
}

/// Returns the sequence hashes of a query's chain: those that the query states, or else those that were computed for
/// `result`.
fn chain<'a>(query: Query<'a>, result: &'a QueryResult) -> &'a [u64] {
    let hashes = match query {
        Query::SequenceHashes(hashes) => hashes,
        Query::Tokens { .. } | Query::LocalHashes(_) => &result.chain,
    };
    &hashes[..hashes.len().min(result.blocks)]
}
