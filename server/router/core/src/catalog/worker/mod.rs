//! Per-worker state within a partition.

mod block_names;
mod hash_table;
mod levels;
mod state_loss;
mod tiers;

pub(in crate::catalog) use self::block_names::{BlockNames, DroppedBlock, NameUpdate};
pub(in crate::catalog) use self::levels::{LevelMembers, ResultSlot};
pub use self::state_loss::StateLoss;
pub(in crate::catalog) use self::tiers::{LEVELS, Tiers, level_of};
use super::WorkerKey;
use super::eviction_history::WorkerNumber;
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::{Mutex, MutexGuard};

/// A worker of a partition, as reported by one publisher.
#[derive(Debug)]
pub(in crate::catalog) struct PartitionWorker {
    key: WorkerKey,
    number: WorkerNumber,
    last_seen_ms: AtomicU64,
    state: Mutex<PartitionWorkerState>,
}

/// The part of a worker's state that reports use. Queries do not need it.
///
/// *Invariants*: each block that the index has for one of the worker's members also has a name, with a tier of the
/// member's level.
#[derive(Debug)]
pub(in crate::catalog) struct PartitionWorkerState {
    pub(in crate::catalog) levels: LevelMembers,
    pub(in crate::catalog) names: BlockNames,
    /// True after the worker was unregistered.
    pub(in crate::catalog) is_removed: bool,
    /// Why and when the worker's state was last lost.
    pub(in crate::catalog) last_loss: Option<(StateLoss, u64)>,
    /// Scratch memory for the blocks of one report.
    pub(in crate::catalog) scratch_blocks: Vec<u64>,
    /// Scratch memory for the tokens of one block.
    pub(in crate::catalog) scratch_bytes: Vec<u8>,
}

impl PartitionWorker {
    pub(in crate::catalog) fn new(
        key: WorkerKey,
        number: WorkerNumber,
        names: BlockNames,
        now_ms: u64,
    ) -> Self {
        let state = PartitionWorkerState {
            levels: LevelMembers::default(),
            names,
            is_removed: false,
            last_loss: None,
            scratch_blocks: Vec::new(),
            scratch_bytes: Vec::new(),
        };
        Self { key, number, last_seen_ms: AtomicU64::new(now_ms), state: Mutex::new(state) }
    }

    pub(in crate::catalog) fn key(&self) -> &WorkerKey {
        &self.key
    }

    pub(in crate::catalog) fn number(&self) -> WorkerNumber {
        self.number
    }

    /// Returns when the worker was last seen.
    pub(in crate::catalog) fn last_seen_ms(&self) -> u64 {
        self.last_seen_ms.load(Ordering::Relaxed)
    }

    /// Records a sign of life.
    pub(in crate::catalog) fn mark_seen(&self, now_ms: u64) {
        self.last_seen_ms.fetch_max(now_ms, Ordering::Relaxed);
    }

    /// Locks the state for a report.
    pub(in crate::catalog) fn lock(&self) -> MutexGuard<'_, PartitionWorkerState> {
        self.state.lock()
    }
}
