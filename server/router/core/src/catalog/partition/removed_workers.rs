//! Workers that have left a partition, kept for miss explanations.

use std::collections::VecDeque;

use crate::catalog::WorkerKey;
use crate::catalog::eviction_history::WorkerNumber;

/// Maximum number of unregistered workers that a partition remembers.
pub(in crate::catalog) const REMOVED_WORKERS_MAX: usize = 64;

/// The workers that were unregistered most recently, latest first.
#[derive(Debug, Default)]
pub(in crate::catalog) struct RemovedWorkers(VecDeque<RemovedWorker>);

#[derive(Debug)]
pub(in crate::catalog) struct RemovedWorker {
    pub(in crate::catalog) key: WorkerKey,
    pub(in crate::catalog) number: WorkerNumber,
    /// When the worker was last seen.
    pub(in crate::catalog) at_ms: u64,
}

impl RemovedWorkers {
    /// Remembers an unregistered worker that was last seen at `at_ms`. A full list drops its oldest entry.
    pub(in crate::catalog) fn add(&mut self, key: WorkerKey, number: WorkerNumber, at_ms: u64) {
        self.0.truncate(REMOVED_WORKERS_MAX - 1);
        self.0.push_front(RemovedWorker { key, number, at_ms });
    }

    pub(in crate::catalog) fn iter(&self) -> impl Iterator<Item = &RemovedWorker> {
        self.0.iter()
    }
}
