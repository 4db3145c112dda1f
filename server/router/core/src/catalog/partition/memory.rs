//! The memory budget shared by all partitions. When it is exceeded, the partitions evict their least recently used blocks. A
//! namespace that uses less than an equal share loses no blocks (INV-TENANT).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use hearth_proto::NamespaceId;

use super::Partition;
use crate::catalog::worker::{PartitionWorker, PartitionWorkerState};
use crate::index::EvictionCandidate;
use crate::sync::Mutex;
use crate::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Partitions that are compared for each eviction. A large partition is selected more often than a small one.
const PARTITIONS_SAMPLED: usize = 2;
/// One report may evict up to twice the bytes that it allocated, or up to this many bytes if that is more.
const EVICTED_BYTES_MIN: usize = 1 << 18;
/// An eviction counts as at least this many bytes, because finding a small run takes as long as finding a large one.
const EVICTION_COST_BYTES_MIN: usize = EVICTED_BYTES_MIN / 4_096;
/// Consecutive selections without an eviction candidate after which a report gives up.
const EMPTY_SAMPLES_MAX: usize = 64;
/// Names that are checked for each evicted block. With this ratio about an eighth of the names may have no block.
const NAMES_SCANNED_PER_BLOCK: usize = 8;
/// Step between successive partition selections: 2^64 divided by the golden ratio. Any number of its multiples is spread
/// evenly over the range.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

/// The memory of all partitions, and its limit.
#[derive(Debug)]
pub(in crate::catalog) struct MemoryBudget {
    bytes_max: usize,
    bytes: AtomicUsize,
    /// The latest report's timestamp in milliseconds. All partitions use it, in seconds, as the last-used time.
    now_ms: AtomicU64,
    partitions: Mutex<Vec<Weak<Partition>>>,
    sampler: Mutex<PartitionSampler>,
    evicted_runs: AtomicU64,
    evicted_copies: AtomicU64,
}

/// Cumulative counts of evictions caused by the memory budget, including those from deleted partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EvictionCounts {
    /// Evicted runs.
    pub runs: u64,
    /// Held blocks in these runs, counted once for each worker.
    pub copies: u64,
}

/// Selects partitions in a deterministic sequence that visits large partitions more often.
#[derive(Debug, Default)]
struct PartitionSampler {
    /// The latest position in the memory of all partitions, as a fraction of 2^64.
    position: u64,
}

/// The memory of one partition.
#[derive(Debug, Default)]
pub(in crate::catalog) struct PartitionMemory {
    /// The bytes that are included in [`MemoryBudget`].
    bytes: AtomicUsize,
    /// Bytes of the workers' names for blocks.
    name_bytes: AtomicUsize,
    /// Allowance for `Partition::scan_names`: the number of names that it may still check. Each eviction adds to it.
    names_to_scan: AtomicUsize,
    /// The worker whose names are checked next.
    next_worker: AtomicUsize,
}

impl MemoryBudget {
    pub(in crate::catalog) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            bytes: AtomicUsize::new(0),
            now_ms: AtomicU64::new(0),
            partitions: Mutex::default(),
            sampler: Mutex::default(),
            evicted_runs: AtomicU64::new(0),
            evicted_copies: AtomicU64::new(0),
        }
    }

    pub(in crate::catalog) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(in crate::catalog) fn evicted(&self) -> EvictionCounts {
        EvictionCounts {
            runs: self.evicted_runs.load(Ordering::Relaxed),
            copies: self.evicted_copies.load(Ordering::Relaxed),
        }
    }

    /// Returns the time of the latest report, in seconds.
    #[inline]
    pub(in crate::catalog) fn now_s(&self) -> u32 {
        (self.now_ms() / 1_000) as u32
    }

    fn now_ms(&self) -> u64 {
        self.now_ms.load(Ordering::Relaxed)
    }

    /// Advances the time of the latest report. It never goes back.
    pub(in crate::catalog) fn set_now_ms(&self, now_ms: u64) {
        // `fetch_max` takes the cache line from all other threads even if the value stays the same.
        if self.now_ms() < now_ms {
            self.now_ms.fetch_max(now_ms, Ordering::Relaxed);
        }
    }

    /// Adds a partition to the budget.
    pub(in crate::catalog) fn add(&self, partition: &Arc<Partition>) {
        let mut partitions = self.partitions.lock();
        partitions.retain(|partition| partition.strong_count() > 0);
        partitions.push(Arc::downgrade(partition));
        drop(partitions);
        partition.update_usage();
    }

    /// Returns the partitions of the namespaces that use at least an equal share of the budget. While the budget is
    /// exceeded, there is such a namespace.
    fn evictable_partitions(&self) -> Vec<Arc<Partition>> {
        let mut partitions: Vec<_> = self.partitions.lock().iter().filter_map(Weak::upgrade).collect();
        let mut bytes_by_namespace = BTreeMap::<NamespaceId, usize>::new();
        for partition in &partitions {
            *bytes_by_namespace.entry(partition.key().namespace()).or_default() += partition.usage.bytes();
        }
        if bytes_by_namespace.len() > 1 {
            let share_bytes = self.bytes_max / bytes_by_namespace.len();
            partitions.retain(|partition| bytes_by_namespace[&partition.key().namespace()] >= share_bytes);
        }
        partitions
    }

    /// Evicts blocks until the budget is met, on behalf of a report that allocated `allocated_bytes`. A report evicts
    /// only a limited amount, so that none is delayed for long.
    pub(in crate::catalog) fn evict_to_budget(&self, allocated_bytes: usize) {
        if self.bytes() <= self.bytes_max {
            return;
        }
        let Some(mut sampler) = self.sampler.try_lock() else {
            // Another report is evicting already.
            return;
        };

        let partitions = self.evictable_partitions();
        let mut allowance_bytes = (allocated_bytes * 2).max(EVICTED_BYTES_MIN);
        let mut empty_samples = 0;
        while self.bytes() > self.bytes_max && allowance_bytes > 0 && empty_samples < EMPTY_SAMPLES_MAX {
            let Some((partition, candidate)) = sampler.choose_run(&partitions) else {
                empty_samples += 1;
                continue;
            };
            empty_samples = 0;
            let freed_bytes = partition.evict_run(candidate);
            allowance_bytes = allowance_bytes.saturating_sub(freed_bytes.max(EVICTION_COST_BYTES_MIN));
        }
    }
}

impl PartitionSampler {
    /// Chooses a run of blocks to evict, and returns it with its partition. The function samples a few partitions, and
    /// takes the least recently used of their candidates. Returns `None` if no sampled partition offers a candidate.
    fn choose_run<'a>(
        &mut self,
        partitions: &'a [Arc<Partition>],
    ) -> Option<(&'a Partition, EvictionCandidate)> {
        let mut chosen = None;
        for _ in 0..PARTITIONS_SAMPLED {
            let Some(partition) = self.next(partitions) else { continue };
            let Some(candidate) = partition.index.eviction_candidate() else { continue };
            if chosen.is_none_or(|(_, best)| candidate < best) {
                chosen = Some((partition, candidate));
            }
        }
        chosen
    }

    /// Selects the next partition to sample. Each partition is selected in proportion to its memory. Returns `None` if
    /// the selection hits no partition, for example because another thread has just shrunk one.
    fn next<'a>(&mut self, partitions: &'a [Arc<Partition>]) -> Option<&'a Partition> {
        self.position = self.position.wrapping_add(GOLDEN_RATIO);
        // Imagine the memory of all partitions laid end to end. `position` is a fraction of 2^64, and selects one byte
        // of that memory.
        let total_bytes: usize = partitions.iter().map(|partition| partition.usage.bytes()).sum();
        let mut offset_bytes = ((u128::from(self.position) * total_bytes as u128) >> u64::BITS) as usize;
        for partition in partitions {
            let contains_position = offset_bytes < partition.usage.bytes();
            offset_bytes = offset_bytes.wrapping_sub(partition.usage.bytes());
            if contains_position {
                return Some(partition);
            }
        }
        None
    }
}

impl PartitionMemory {
    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }
}

impl Partition {
    /// Returns the memory of the partition in bytes: its index, and the workers' names for blocks.
    pub(in crate::catalog) fn bytes(&self) -> usize {
        self.index.bytes() + self.usage.name_bytes.load(Ordering::Relaxed)
    }

    /// Updates the budget with the current size of the partition. Returns the number of bytes by which the partition
    /// has grown.
    pub(in crate::catalog) fn update_usage(&self) -> usize {
        let bytes = self.bytes();
        // Concurrent updates each add the difference to the previous value, so the sum is correct after the last one.
        let before = self.usage.bytes.swap(bytes, Ordering::Relaxed);
        self.memory.bytes.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
        bytes.saturating_sub(before)
    }

    /// Calls `change` with the state of a worker, and adds the growth of the worker's block names to the partition's
    /// memory count. Every change that adds or removes names has to go through this function.
    pub(in crate::catalog) fn update_state<T>(
        &self,
        state: &mut PartitionWorkerState,
        change: impl FnOnce(&mut PartitionWorkerState) -> T,
    ) -> T {
        let old_bytes = state.names.bytes();
        let outcome = change(state);
        // The addition wraps too, so it subtracts if the names have shrunk.
        let growth_bytes = state.names.bytes().wrapping_sub(old_bytes);
        self.usage.name_bytes.fetch_add(growth_bytes, Ordering::Relaxed);
        outcome
    }

    /// Evicts a run of consecutive blocks for all workers, and records the evictions for miss explanations. Returns the bytes
    /// freed.
    fn evict_run(&self, candidate: EvictionCandidate) -> usize {
        let old_bytes = self.bytes();
        let now_ms = self.memory.now_ms();
        let copies = self.index.evict(candidate, |block| self.note_memory_eviction(block, now_ms));

        // Another thread may have deleted the run since it was chosen.
        let runs = if copies > 0 { 1 } else { 0 };
        self.memory.evicted_runs.fetch_add(runs, Ordering::Relaxed);
        self.memory.evicted_copies.fetch_add(copies as u64, Ordering::Relaxed);

        // The workers still have names for the evicted blocks, and only a scan of all their names finds those. Each
        // eviction pays for a part of that scan.
        self.usage.names_to_scan.fetch_add(copies * NAMES_SCANNED_PER_BLOCK, Ordering::Relaxed);
        self.scan_names();
        self.update_usage();
        old_bytes.saturating_sub(self.bytes())
    }

    /// Frees the names that workers still have for evicted blocks. A name maps an engine's hash to a block of the
    /// index.
    ///
    /// The workers are scanned in turn. Each eviction adds to the allowance `names_to_scan`, and a worker is scanned
    /// only when the allowance covers all of its names. The work therefore stays proportional to the evictions.
    fn scan_names(&self) {
        let workers = Arc::clone(&self.registry.current());
        let entries = workers.entries();
        for _ in 0..entries.len() {
            let at = self.usage.next_worker.load(Ordering::Relaxed) % entries.len();
            let worker = &entries[at].worker;
            let name_count = worker.lock().names.len();
            if self.usage.names_to_scan.load(Ordering::Relaxed) < name_count {
                break;
            }
            self.usage.names_to_scan.fetch_sub(name_count, Ordering::Relaxed);
            self.usage.next_worker.store(at + 1, Ordering::Relaxed);
            self.forget_names(worker);
        }
    }

    /// Removes a worker's names for blocks that are no longer in the index. If another worker has added an evicted
    /// block again, this worker's name for the block stays until this worker reports the block's removal.
    fn forget_names(&self, worker: &PartitionWorker) {
        self.update_state(&mut worker.lock(), |state| {
            state.names.forget(|block| !self.index.may_contain(block));
        });
    }
}

impl Drop for Partition {
    fn drop(&mut self) {
        self.memory.bytes.fetch_sub(self.usage.bytes(), Ordering::Relaxed);
    }
}
