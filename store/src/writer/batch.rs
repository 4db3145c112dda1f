//! Changes of the index on disk that are committed together.

use std::collections::BTreeMap;

use hearth_proto::BlockId;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use crate::index::{BlockVersion, NvmeReplica};
use crate::nvme::disk_index::DiskIndexChanges;
use crate::nvme::format::{BlockEntry, ExtentEntry, PreallocatedSlot};
use crate::planted_bugs::PlantedBug;
use crate::tiers::Core;
use crate::tiers::nvme::write::{PublishedRecord, RecordWrite, block_entry};

/// Maximum number of deletions that are kept while the index refuses them. A replica whose deletion is
/// dropped may be back after the next start; the footer of its record then shows that it is stale.
const DELETES_KEPT_MAX: usize = 4_096;
/// Number of changes without a waiting call that cause a commit.
const DEFERRED_CHANGES_MAX: usize = 1_024;

#[derive(Default)]
pub(super) struct Batch {
    /// Records whose blocks are published after the commit.
    pub(super) records: Vec<RecordWrite>,
    /// Blocks that are durable and published. The index on disk only lists their slots as preallocated.
    published: Vec<PublishedRecord>,
    deletes: Vec<BlockVersion>,
    /// Calls that wait until deletions are committed.
    waiters: Vec<oneshot::Sender<()>>,
    /// Blocks with a changed retention, each once.
    retention_changes: FxHashMap<BlockId, BlockVersion>,
    /// Changed extents, keyed by extent number, so that the batch has at most one entry for each extent.
    extents: BTreeMap<u32, ExtentEntry>,
    /// True if one of the extents was taken out of service.
    has_failed_extents: bool,
    /// Slots that are no longer preallocated.
    cancelled_preallocations: Vec<u64>,
    /// Slots that become preallocated.
    pub(super) preallocated: Vec<PreallocatedSlot>,
    pub(super) generations: Option<u64>,
}

impl Batch {
    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty() && self.has_no_changes()
    }

    /// True if there is nothing to commit. Calls may still wait for an answer.
    pub(super) fn has_no_changes(&self) -> bool {
        self.deferred_count() == 0
            && self.records.is_empty()
            && self.preallocated.is_empty()
            && self.generations.is_none()
            && self.retention_changes.is_empty()
            && self.extents.is_empty()
    }

    /// True if a call or a block waits for the result of the commit.
    pub(super) fn has_waiters(&self) -> bool {
        !self.records.is_empty()
            || !self.preallocated.is_empty()
            || !self.waiters.is_empty()
            || self.generations.is_some()
    }

    /// True if the commit must start at once.
    pub(super) fn is_urgent(&self) -> bool {
        self.has_waiters() || self.has_failed_extents
    }

    /// True if there are enough changes for a commit. When no block is being written, any change is enough
    /// that recovery could not find in the preallocated slots.
    pub(super) fn is_worth_a_commit(&self, is_quiet: bool) -> bool {
        let has_durable_changes =
            !self.deletes.is_empty() || !self.retention_changes.is_empty() || !self.extents.is_empty();
        is_quiet && has_durable_changes || self.deferred_count() >= DEFERRED_CHANGES_MAX
    }

    fn deferred_count(&self) -> usize {
        self.published.len() + self.deletes.len() + self.cancelled_preallocations.len()
    }

    pub(super) fn add_published(&mut self, published: PublishedRecord) {
        self.published.push(published);
    }

    pub(super) fn delete(&mut self, version: BlockVersion) {
        self.deletes.push(version);
    }

    pub(super) fn add_waiter(&mut self, done: oneshot::Sender<()>) {
        self.waiters.push(done);
    }

    pub(super) fn add_retention_change(&mut self, version: BlockVersion) {
        self.retention_changes.insert(version.id, version);
    }

    pub(super) fn cancel_preallocation(&mut self, sector: u64) {
        self.cancelled_preallocations.push(sector);
    }

    /// Records the state of an extent; `None` is an extent without a place on disk, which needs no entry.
    pub(super) fn set_extent(&mut self, entry: Option<ExtentEntry>) {
        if let Some(entry) = entry {
            self.has_failed_extents |= entry.failed;
            self.extents.insert(entry.extent, entry);
        }
    }

    /// The changes in their order: the old record of a slot is deleted before the slot is preallocated again,
    /// and an extent is listed before its records. `is_unindexed`
    /// is true for slots that the index lists only as preallocated.
    pub(super) fn changes(&self, core: &Core, is_unindexed: impl Fn(u64) -> bool) -> DiskIndexChanges {
        let mut changes = DiskIndexChanges::default();
        for version in &self.deletes {
            if stored_at(core, version).is_none_or(&is_unindexed) {
                changes.delete_block(&version.id);
            }
        }
        self.cancelled_preallocations.iter().for_each(|sector| changes.delete_preallocated(*sector));
        for version in self.retention_changes.values() {
            if let Some(entry) = entry_of(core, version, None) {
                changes.put_block(entry);
            }
        }
        self.extents.values().for_each(|extent| changes.put_extent(*extent));
        for published in &self.published {
            changes.delete_preallocated(published.sector);
            if let Some(entry) = entry_of(core, &published.version, Some(published.sector)) {
                changes.put_block(entry);
            }
        }
        for record in &self.records {
            if let Some(entry) = record.job.disk_index_entry(core, record.sector) {
                changes.put_block(entry);
            }
        }
        self.preallocated.iter().for_each(|slot| changes.put_preallocated(*slot));
        if let Some(reserved_until) = self.generations {
            changes.reserve_generations(reserved_until);
        }
        changes
    }

    /// Answers the calls whose changes are durable now.
    pub(super) fn notify_waiters(&mut self) {
        for done in self.waiters.drain(..) {
            // Fails if the call no longer waits.
            let _ = done.send(());
        }
    }

    /// Adds what is left of an earlier batch that was refused. The entries of extents must not be lost:
    /// otherwise their records would be lost at the next start, and failed extents would be back in
    /// service.
    pub(super) fn merge_refused(&mut self, refused: Self) {
        let Self { mut deletes, published, cancelled_preallocations, extents, has_failed_extents, .. } =
            refused;
        deletes.append(&mut self.deletes);
        deletes.truncate(DELETES_KEPT_MAX);
        self.deletes = deletes;
        self.published.splice(0..0, published);
        self.cancelled_preallocations.splice(0..0, cancelled_preallocations);
        for (extent, entry) in extents {
            self.extents.entry(extent).or_insert(entry);
        }
        self.has_failed_extents |= has_failed_extents;
    }
}

/// The slot in which the index in memory names a durable replica of the block. Deletions come after the
/// removal from memory, so this replica is a later one. If the index on disk names it, the entry there must
/// stay.
fn stored_at(core: &Core, forgotten: &BlockVersion) -> Option<u64> {
    let shard = core.index.shard(&forgotten.id);
    match shard.get(&forgotten.id)?.nvme() {
        NvmeReplica::Stored(sector) => Some(sector),
        _ => None,
    }
}

/// The index entry of a durable block, at `sector` if one is given; `None` if it is not durable there.
fn entry_of(core: &Core, version: &BlockVersion, sector: Option<u64>) -> Option<BlockEntry> {
    let mut shard = core.index.shard(&version.id);
    let entry = shard.entry_of_version(version)?;
    match (entry.nvme(), sector) {
        (NvmeReplica::Pending, Some(sector)) if PlantedBug::CommitBeforeSync.is_on() => {
            Some(block_entry(core, entry, sector))
        }
        (NvmeReplica::Stored(at), sector) if sector.is_none_or(|sector| sector == at) => {
            Some(block_entry(core, entry, at))
        }
        _ => None,
    }
}
