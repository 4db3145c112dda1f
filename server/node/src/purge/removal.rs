//! Erases all blocks after an operator removes this node, and reports the state of its drives to the cluster.
//!
//! This module only removes the blocks. The tasks that erase free space after a purge then overwrite them.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use hearth_cluster::ProposeError;
use hearth_proto::Tier;
use hearth_service_common::ProgressRate;
use parking_lot::Mutex;

use super::files::ErasedFile;
use super::{POLL_INTERVAL, PurgeTask, Purger, REPORT_TIMEOUT, RETRY_DELAY};

/// Erasure progress after this node's removal.
pub(super) struct NodeRemoval {
    file: ErasedFile,
    /// Whether an earlier process has finished the erasure.
    was_erased: bool,
    has_started: AtomicBool,
    /// How often all blocks were removed from the store.
    clear_count: AtomicU64,
    /// The `clear_count` covered by the last completed memory erasure and drive erasure.
    memory_clear_count: AtomicU64,
    drives_clear_count: AtomicU64,
    rate: Mutex<ProgressRate>,
}

impl NodeRemoval {
    pub(super) fn new(file: ErasedFile) -> Self {
        let was_erased = file.check();
        Self {
            file,
            was_erased,
            // The drives stay erased only if the node refuses puts before it learns of its removal again.
            has_started: AtomicBool::new(was_erased),
            clear_count: AtomicU64::new(0),
            memory_clear_count: AtomicU64::new(0),
            drives_clear_count: AtomicU64::new(0),
            rate: Mutex::default(),
        }
    }

    pub(super) fn has_started(&self) -> bool {
        self.has_started.load(Ordering::Acquire)
    }

    pub(super) fn clear_count(&self) -> u64 {
        self.clear_count.load(Ordering::Acquire)
    }

    /// Records that the free space of a tier was erased after the store was cleared `clear_count` times.
    pub(super) fn record_erased(&self, tier: Tier, clear_count: u64) {
        let erased = if tier == Tier::Host { &self.memory_clear_count } else { &self.drives_clear_count };
        erased.store(clear_count, Ordering::Release);
    }

    /// The time until the drives are erased; zero if it is unknown.
    pub(super) fn eta_seconds(&self) -> u64 {
        self.rate.lock().eta_seconds()
    }

    fn is_erased(&self) -> bool {
        let erased_counts = [&self.memory_clear_count, &self.drives_clear_count];
        erased_counts.iter().all(|count| count.load(Ordering::Acquire) == self.clear_count())
    }
}

impl Purger {
    /// Refuses all further puts, erases all blocks in memory and on the drives, and reports that to the cluster.
    /// [`Self::run`] must keep running meanwhile. The call waits for a failed drive without a time limit.
    ///
    /// # Cancel safety
    /// After the future was dropped, the cluster keeps listing the node as unerased. The next start repeats the erasure
    /// if it was unfinished, and otherwise only the report.
    pub(crate) async fn erase_store(self: &Arc<Self>) {
        if !self.removal.was_erased {
            self.erase_all_blocks().await;
            self.blocking(|this| this.removal.file.write()).await;
        }
        if let Err(error) = self.report_drives(true).await {
            tracing::warn!(%error, "the cluster has not recorded the erasure");
        }
    }

    async fn erase_all_blocks(self: &Arc<Self>) {
        tracing::warn!("this node was removed from the cluster, and erases all blocks before it stops");
        self.removal.has_started.store(true, Ordering::Release);
        loop {
            self.repeat(PurgeTask::Remove, (), |this, ()| this.store.remove_all(|_| true)).await;
            self.removal.clear_count.fetch_add(1, Ordering::Release);
            self.await_erasure().await;

            // A put that was in flight at the start may have stored its block since.
            let is_empty = self.store.for_each_replica(|_| ControlFlow::Break(())).is_continue();
            if is_empty {
                break;
            }
        }

        tracing::info!(zeroed_bytes = self.store.zeroed_bytes(), "all blocks are erased");
    }

    /// Reports which nodes have used this node's drives before, so that purges wait for this node instead of them.
    /// Also reports a disk tier that is switched off, which the registration does not show.
    pub(super) async fn report_own_drives(&self) {
        if self.former_uuids.is_empty() && self.unopened_tier().is_none() {
            return;
        }
        while !self.cluster.accepts_drive_reports() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if let Err(error) = self.report_drives(false).await {
            tracing::warn!(%error, "the cluster has not recorded the drives of this node");
        }
    }

    /// Waits until both tiers are erased, and measures the rate of the drives meanwhile.
    async fn await_erasure(&self) {
        let mut previous_bytes = 0;
        while !self.removal.is_erased() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let left_bytes = self.left_bytes.load(Ordering::Relaxed);
            if left_bytes > previous_bytes {
                // A new pass has started, and its first value may be the capacity of the drives.
                *self.removal.rate.lock() = ProgressRate::default();
            } else {
                self.removal.rate.lock().record(left_bytes, Instant::now());
            }
            previous_bytes = left_bytes;
        }
    }

    /// Repeats a report until the cluster has committed or refused it.
    async fn report_drives(&self, are_erased: bool) -> Result<(), ProposeError> {
        loop {
            let deadline = Instant::now() + REPORT_TIMEOUT;
            match self.cluster.report_drives(&self.former_uuids, are_erased, deadline).await {
                result @ (Ok(()) | Err(ProposeError::Refused { .. })) => return result,
                Err(error) => tracing::debug!(%error, "cannot report the state of the drives"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
