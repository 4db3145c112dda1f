//! On-disk index changes that are committed together.

use std::collections::BTreeMap;

use hearth_proto::BlockId;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use super::notify_waiter;
use crate::index::BlockVersion;
use crate::nvme::disk_index::DiskIndexChanges;
use crate::nvme::format::{BlockEntry, ExtentEntry};
use crate::tiers::Core;
use crate::tiers::nvme::write::{RecordWrite, block_entry};

/// Maximum number of deletions that are kept while the index refuses them. A replica whose deletion is dropped may reappear
/// after a restart; its record footer then shows that it is stale.
const DELETES_KEPT_MAX: usize = 4_096;
/// Number of deletions without a waiting call that cause a commit.
const DEFERRED_DELETES_MAX: usize = 1_024;

/// The changes of one commit, and the calls that wait for it.
#[derive(Default)]
pub(super) struct Batch {
    /// Records whose blocks are published after the commit.
    pub(super) records: Vec<RecordWrite>,
    deletes: Vec<BlockVersion>,
    /// Calls that wait until deletions are committed.
    waiters: Vec<oneshot::Sender<()>>,
    /// Blocks with a changed rank, each once.
    rank_changes: FxHashMap<BlockId, BlockVersion>,
    /// Changed extents, keyed by extent number, so that the batch has at most one entry for each extent.
    extents: BTreeMap<u32, ExtentEntry>,
    /// True if any extent was taken out of service.
    has_failed_extents: bool,
    /// The upper bound of a new generation reservation.
    pub(super) generations_until: Option<u64>,
    /// True if the batch is committed even without other changes, because each commit records its time.
    pub(super) saves_clock: bool,
}

impl Batch {
    /// True if there is nothing to commit and no call to notify.
    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty() && self.has_no_changes()
    }

    /// True if there is nothing to commit. Calls may still be waiting for a response.
    pub(super) fn has_no_changes(&self) -> bool {
        self.deletes.is_empty()
            && self.records.is_empty()
            && self.generations_until.is_none()
            && self.rank_changes.is_empty()
            && self.extents.is_empty()
            && !self.saves_clock
    }

    /// True if something waits for this commit: a written block for its publication, a call for its deletions, or future
    /// puts for new generations.
    pub(super) fn has_waiters(&self) -> bool {
        !self.records.is_empty() || !self.waiters.is_empty() || self.generations_until.is_some()
    }

    /// True if the commit must start immediately, because something waits for it or because it records a failed extent.
    pub(super) fn is_urgent(&self) -> bool {
        self.has_waiters() || self.has_failed_extents
    }

    /// True if the batch has changes that can wait for a later commit: deletions, ranks, extents or the time.
    pub(super) fn has_deferred_changes(&self) -> bool {
        !self.deletes.is_empty()
            || !self.rank_changes.is_empty()
            || !self.extents.is_empty()
            || self.saves_clock
    }

    /// True if [`DEFERRED_DELETES_MAX`] deletions have accumulated. They then no longer wait for other changes.
    pub(super) fn has_many_deletes(&self) -> bool {
        self.deletes.len() >= DEFERRED_DELETES_MAX
    }

    pub(super) fn delete(&mut self, version: BlockVersion) {
        self.deletes.push(version);
    }

    pub(super) fn add_waiter(&mut self, done: oneshot::Sender<()>) {
        self.waiters.push(done);
    }

    pub(super) fn add_rank_change(&mut self, version: BlockVersion) {
        self.rank_changes.insert(version.id, version);
    }

    pub(super) fn rank_change_count(&self) -> usize {
        self.rank_changes.len()
    }

    /// Records an extent's state, replacing any earlier state.
    pub(super) fn set_extent(&mut self, entry: ExtentEntry) {
        if entry.failed {
            self.has_failed_extents = true;
        }
        self.extents.insert(entry.extent, entry);
    }

    /// Converts the batch to one on-disk index commit. Block entries are taken from the in-memory index, so that they reflect
    /// the current state.
    pub(super) fn changes(&self, core: &Core) -> DiskIndexChanges {
        // The commit records its time, from which the ages of blocks continue after a restart (INV-RANK).
        let commit_time = core.nvme.as_ref().map(|nvme| nvme.saved_time.now(&core.clock));
        let mut changes = DiskIndexChanges { clock: commit_time, ..DiskIndexChanges::default() };

        // Deletions come first, so that they do not remove the entry of a block that this batch writes again.
        for version in &self.deletes {
            // The deleted replica has already left the index in memory. If that index has a durable replica now, the
            // block was written again since, and its entry on disk must stay.
            if !has_durable_replica(core, &version.id) {
                changes.delete_block(&version.id);
            }
        }
        for version in self.rank_changes.values() {
            if let Some(entry) = durable_entry(core, version) {
                changes.put_block(entry);
            }
        }
        // An extent is listed before the records that lie in it.
        for extent in self.extents.values() {
            changes.put_extent(*extent);
        }
        for record in &self.records {
            if let Some(entry) = record.job.disk_index_entry(core, record.sector) {
                changes.put_block(entry);
            }
        }
        if let Some(reserved_until) = self.generations_until {
            changes.reserve_generations(reserved_until);
        }
        changes
    }

    /// Notifies the calls that wait for the deletions of this batch. The caller has made those deletions durable.
    pub(super) fn notify_waiters(&mut self) {
        for done in self.waiters.drain(..) {
            notify_waiter(done);
        }
    }

    /// Takes over the deletions and extents from an earlier batch that the index rejected, so that the next commit retries
    /// them.
    ///
    /// The number of kept deletions is limited, but all extents are kept. Without its entry, an extent would lose its
    /// records at the next start, and a failed extent would be back in service.
    pub(super) fn merge_refused(&mut self, refused: Self) {
        let Self { mut deletes, extents, has_failed_extents, .. } = refused;

        deletes.append(&mut self.deletes);
        deletes.truncate(DELETES_KEPT_MAX);
        self.deletes = deletes;

        for (extent, entry) in extents {
            // An entry in this batch is newer than the refused one.
            self.extents.entry(extent).or_insert(entry);
        }
        self.has_failed_extents |= has_failed_extents;
    }
}

/// True if the index in memory names a durable replica of the block.
fn has_durable_replica(core: &Core, id: &BlockId) -> bool {
    let shard = core.index.shard(id);
    shard.get(id).is_some_and(|entry| entry.record_sector().is_some())
}

/// Builds a block's current on-disk index entry. Returns `None` if the block no longer has this `version` or is not durable.
fn durable_entry(core: &Core, version: &BlockVersion) -> Option<BlockEntry> {
    let mut shard = core.index.shard(&version.id);
    let entry = shard.entry_of_version(version)?;
    Some(block_entry(core, entry, entry.record_sector()?))
}
