//! A partition: an index, and the workers that report their blocks to it.

mod apply;
mod memory;
mod orphans;
pub(in crate::catalog) mod removed_workers;
mod worker_registry;

use std::sync::Arc;

use hearth_proto::{Tier, planted_bug};

pub use self::memory::EvictionCounts;
pub(in crate::catalog) use self::memory::MemoryBudget;
use self::memory::PartitionMemory;
use self::removed_workers::RemovedWorkers;
use self::worker_registry::WorkerRegistry;
pub(in crate::catalog) use self::worker_registry::{WorkerEntry, WorkerList, by_worker};
use super::eviction_history::{EvictionHistory, WorkerNumber};
use super::worker::{BlockNames, LevelMembers, PartitionWorker, PartitionWorkerState};
use super::{
    CatalogSettings, ChangeError, PARTITION_WORKERS_MAX, PartitionKey, RegisterError, StateLoss, WorkerKey,
    hashes,
};
use crate::index::{IndexStats, PrefixIndex};
use crate::keyed_hash::keyed_hash;
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::{Mutex, MutexGuard};

/// A worker over its limit forgets at least 1/N of its block names, so that the next report does not reach the limit
/// again, where N is this value.
const TRIM_DIVISOR: usize = 8;

/// Approximate number of runs that can be visited in the time of one lookup by hash.
const RUNS_PER_LOOKUP: usize = 8;

/// Partitions created so far: gives each its own `history_seed`. No other data depends on it, so `Relaxed` is enough.
static PARTITIONS_CREATED: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);

/// A partition's workers and their blocks.
///
/// One worker's reports are applied sequentially. Reports from different workers, and queries, run concurrently.
#[derive(Debug)]
pub struct Partition {
    key: PartitionKey,
    settings: CatalogSettings,
    /// Seed for local hashes of chains without a salt.
    block_seed: u64,
    pub(in crate::catalog) index: PrefixIndex,
    pub(in crate::catalog) registry: WorkerRegistry,
    pub(in crate::catalog) memory: Arc<MemoryBudget>,
    pub(in crate::catalog) usage: PartitionMemory,
    pub(in crate::catalog) eviction_history: Arc<EvictionHistory>,
    /// Separates this partition's eviction records from those of other partitions.
    history_seed: u64,
    removed_workers: Mutex<RemovedWorkers>,
    /// The last time that the partition lost its state of some worker.
    last_state_loss: Mutex<Option<(StateLoss, u64)>>,
    /// Number of registrations so far.
    registered: AtomicU64,
}

/// Partition size statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionStats {
    /// Registered workers.
    pub workers: usize,
    /// Blocks held by workers, counted once for each worker and each of its publishers that reports the block.
    pub copies: usize,
    /// Size of the index, which counts each block once.
    pub index: IndexStats,
    /// Memory used by the index and the workers' block names, in bytes.
    pub bytes: usize,
}

impl Partition {
    pub(in crate::catalog) fn new(
        key: PartitionKey,
        settings: CatalogSettings,
        eviction_history: &Arc<EvictionHistory>,
        memory: &Arc<MemoryBudget>,
    ) -> Self {
        Self {
            memory: Arc::clone(memory),
            usage: PartitionMemory::default(),
            eviction_history: Arc::clone(eviction_history),
            history_seed: keyed_hash(PARTITIONS_CREATED.fetch_add(1, Ordering::Relaxed), settings.seed),
            removed_workers: Mutex::new(RemovedWorkers::default()),
            last_state_loss: Mutex::new(None),
            registered: AtomicU64::new(0),
            block_seed: hashes::block_seed(key.lora(), None),
            index: PrefixIndex::new(settings.seed),
            registry: WorkerRegistry::new(),
            key,
            settings,
        }
    }

    /// Returns the partition key.
    pub fn key(&self) -> &PartitionKey {
        &self.key
    }

    /// Returns the registered workers, ordered by key.
    pub fn workers(&self) -> Vec<WorkerKey> {
        let workers = self.registry.current();
        // A worker has one entry for each publisher that reports its blocks. The key of the first one stands for it.
        by_worker(workers.entries()).map(|entries| entries[0].worker.key().clone()).collect()
    }

    /// Returns the number of workers, counting each once for every publisher that reports it.
    pub fn worker_count(&self) -> usize {
        self.registry.current().entries().len()
    }

    /// Records that a worker is alive at `now_ms`. Block reports also record this. After the worker is unregistered, miss
    /// explanations use its last-seen time as the time its blocks were lost.
    ///
    /// *Units*: milliseconds of a monotonic clock.
    ///
    /// # Errors
    /// [`ChangeError::UnknownWorker`]; the caller registers the worker.
    pub fn mark_seen(&self, worker: &WorkerKey, now_ms: u64) -> Result<(), ChangeError> {
        let workers = self.registry.current();
        let entries = workers.entries_of(worker);
        if entries.is_empty() {
            return Err(ChangeError::UnknownWorker);
        }
        for entry in entries {
            entry.worker.mark_seen(now_ms);
        }
        Ok(())
    }

    /// Returns the number of publishers that report blocks for a worker.
    pub fn publisher_count(&self, worker: &WorkerKey) -> usize {
        self.registry.current().entries_of(worker).len()
    }

    /// Returns the blocks that a worker holds in a tier, sorted and without duplicates. The result is empty if the
    /// worker is not registered.
    ///
    /// The call visits all blocks of the worker and delays its reports.
    pub fn held_blocks(&self, worker: &WorkerKey, tier: Tier) -> Vec<u64> {
        let workers = Arc::clone(&self.registry.current());
        let mut held = Vec::new();
        for entry in workers.entries_of(worker) {
            let state = entry.worker.lock();
            let in_tier = state.names.iter().filter(|name| name.tiers.has(tier));
            held.extend(in_tier.map(|name| name.block));
        }
        held.sort_unstable();
        held.dedup();
        held
    }

    /// Returns the partition's worker count, block count and memory usage. Locks one worker at a time.
    pub fn stats(&self) -> PartitionStats {
        let worker_list = Arc::clone(&self.registry.current());
        // A worker has one entry for each publisher that reports its blocks, and an entry has one name for each block.
        PartitionStats {
            workers: by_worker(worker_list.entries()).count(),
            copies: worker_list.entries().iter().map(|entry| entry.worker.lock().names.len()).sum(),
            index: self.index.stats(),
            bytes: self.bytes(),
        }
    }

    /// Adds a worker, or records a sign of life if it is registered.
    pub(in crate::catalog) fn register(&self, key: &WorkerKey, now_ms: u64) -> Result<(), RegisterError> {
        let names = BlockNames::new(self.settings.seed);
        let number = WorkerNumber::new(self.registered.fetch_add(1, Ordering::Relaxed));
        let new_worker = PartitionWorker::new(key.clone(), number, names, now_ms);
        let worker =
            self.registry.add(new_worker, PARTITION_WORKERS_MAX).ok_or(RegisterError::TooManyWorkers)?;
        worker.mark_seen(now_ms);
        Ok(())
    }

    /// Finishes removing a worker that the caller has taken off the worker list. Removes the worker's blocks from the index,
    /// remembers the worker for miss explanations, and frees its member numbers. Returns the number of blocks that the worker
    /// held.
    pub(in crate::catalog) fn retire_worker(&self, worker: &PartitionWorker) -> usize {
        let mut state = worker.lock();
        state.is_removed = true;
        let last_seen_ms = worker.last_seen_ms();
        self.removed_workers().add(worker.key().clone(), worker.number(), last_seen_ms);
        *self.last_state_loss() = Some((StateLoss::Unregistered, last_seen_ms));

        // The member numbers are freed last, because the next worker to get one would inherit the blocks that are left.
        planted_bug!(MemberReusedEarly => { self.free_members(&state); return self.clear_all_runs(&mut state) });
        let held = self.update_state(&mut state, |state| self.clear_all_runs(state));
        self.update_usage();
        self.free_members(&state);
        state.levels = LevelMembers::default();
        held
    }

    /// Makes the worker's member numbers available to other workers. The index must have no blocks of these members.
    fn free_members(&self, state: &PartitionWorkerState) {
        for (_, member) in state.levels.members() {
            self.registry.free_member(member);
        }
    }

    pub(in crate::catalog) fn worker(&self, key: &WorkerKey) -> Result<Arc<PartitionWorker>, ChangeError> {
        self.registry.current().worker(key).cloned().ok_or(ChangeError::UnknownWorker)
    }

    /// Returns the key of a block in the eviction history. All partitions share the history, so the key also depends on
    /// the partition.
    pub(in crate::catalog) fn history_key(&self, block: u64) -> u64 {
        keyed_hash(block, [self.history_seed, self.settings.seed[1]])
    }

    /// Returns the workers that were unregistered most recently.
    pub(in crate::catalog) fn removed_workers(&self) -> MutexGuard<'_, RemovedWorkers> {
        self.removed_workers.lock()
    }

    /// Locks the partition's most recent worker state loss: its reason and its time in milliseconds.
    pub(in crate::catalog) fn last_state_loss(&self) -> MutexGuard<'_, Option<(StateLoss, u64)>> {
        self.last_state_loss.lock()
    }

    /// Returns the seed with which the tokens of a block are hashed, for the partition's adapter and this salt.
    pub(in crate::catalog) fn block_seed(&self, salt: Option<&str>) -> u64 {
        match salt {
            None => self.block_seed,
            salt => hashes::block_seed(self.key.lora(), salt),
        }
    }

    /// Removes all blocks of a worker, and returns their number. The index stores blocks in runs. If the worker has few
    /// blocks compared with the number of runs, the function looks up each block, which is faster than visiting all
    /// runs.
    pub(in crate::catalog) fn clear_blocks(&self, state: &mut PartitionWorkerState) -> usize {
        let held = state.names.len();
        if held * RUNS_PER_LOOKUP >= self.index.run_count() {
            return self.clear_all_runs(state);
        }
        let mut blocks: Vec<u64> = state.names.iter().map(|name| name.block).collect();
        self.index.sort_by_location(&mut blocks, |block| *block);
        self.remove_from_index(state, &blocks);
        state.names.clear();
        held
    }

    /// Removes all blocks of a worker by visiting all runs. Returns the number of blocks.
    pub(in crate::catalog) fn clear_all_runs(&self, state: &mut PartitionWorkerState) -> usize {
        for (_, member) in state.levels.members() {
            self.index.clear(member);
        }
        let held = state.names.len();
        state.names.clear();
        held
    }

    /// Removes blocks from all levels of a worker in the index. The caller removes the worker's names for these blocks.
    pub(in crate::catalog) fn remove_from_index(&self, state: &PartitionWorkerState, blocks: &[u64]) {
        if blocks.is_empty() {
            return;
        }
        for (_, member) in state.levels.members() {
            self.index.remove(member, blocks);
        }
    }

    /// Makes space for `new_count` blocks within the limit of blocks per worker. If the worker would exceed the limit,
    /// the partition forgets the worker's least recently used blocks.
    pub(in crate::catalog) fn trim_blocks(
        &self,
        state: &mut PartitionWorkerState,
        new_count: usize,
        now_ms: u64,
    ) {
        let held_count = state.names.len();
        let excess_count = (held_count + new_count).saturating_sub(self.settings.worker_blocks_max);
        if excess_count == 0 || held_count == 0 {
            return;
        }
        // Trimming visits all blocks of the worker, so it also makes space for the next reports.
        let forget_count = excess_count.max(held_count / TRIM_DIVISOR).min(held_count);

        let mut last_uses_s: Vec<u32> = state.names.iter().map(|name| self.last_used_s(name.block)).collect();
        let (_, &mut cutoff_s, _) = last_uses_s.select_nth_unstable(forget_count - 1);
        // Many blocks have the same time of last use, so the cutoff alone may select too many.
        let forgotten = state.names.forget_at_most(forget_count, |block| self.last_used_s(block) <= cutoff_s);

        self.note_state_loss(state, StateLoss::TooManyBlocks, now_ms);
        self.remove_from_index(state, &forgotten);
    }

    /// Returns when a block was last used. A block that the index has evicted counts as the oldest.
    fn last_used_s(&self, block: u64) -> u32 {
        self.index.last_used(block).unwrap_or(0)
    }
}
