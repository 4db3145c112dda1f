//! Removes blocks from all tiers: on request, and after an I/O error in their extent.

use hearth_proto::{BlockId, Tier};
use tokio::sync::oneshot;

use super::nvme::write::WriterMessage;
use super::{Core, NvmeTier, REUSE_HINT};
use crate::error::PutError;
use crate::index::{BlockVersion, EvictionReason, IndexEntry, NvmeReplica};

/// A block that was removed from the index in memory.
#[derive(Clone, Copy)]
pub(crate) struct RemovedBlock {
    pub(crate) version: BlockVersion,
    /// The state of its NVMe replica before the removal.
    pub(crate) nvme: NvmeReplica,
}

impl Core {
    /// Removes a block from every tier and waits until the removal is durable, or until the index on disk has
    /// refused it. Returns true if the block was stored.
    pub(crate) async fn remove(&self, id: &BlockId) -> bool {
        let removed = self.remove_from_tiers(id, EvictionReason::Removed, |_| true);
        let Some(nvme) = &self.nvme else { return removed.is_some() };

        let (done, committed) = oneshot::channel();
        let message = match removed {
            Some(removed) if removed.nvme != NvmeReplica::Absent => {
                WriterMessage::Delete { version: removed.version, done: Some(done) }
            }
            // The index on disk may still name a replica that was evicted, or that another call removed.
            _ => WriterMessage::AwaitDeletion { done },
        };
        if nvme.mailbox.send(message).is_ok() {
            // The sender is dropped without a response only if the index failed, which its thread has logged.
            let _ = committed.await;
        }
        removed.is_some()
    }

    /// Removes a block from every tier, together with its pin and any write that has not started. Puts that wait for the
    /// block to become durable fail. Returns `None` and changes nothing if the block is not stored or `may_remove` rejects
    /// its entry.
    ///
    /// A durable replica's deletion from the on-disk index is only queued. For a pending replica, the caller has to queue
    /// that deletion if it needs one.
    pub(crate) fn remove_from_tiers(
        &self,
        id: &BlockId,
        reason: EvictionReason,
        may_remove: impl FnOnce(&IndexEntry) -> bool,
    ) -> Option<RemovedBlock> {
        let mut host_evictor = self.host_evictor.lock();
        let mut nvme_evictor = self.nvme.as_ref().map(|nvme| nvme.evictor.lock());
        let mut shard = self.index.shard(id);
        let handle = shard.find(id)?;
        let entry = shard.entry(handle);
        if !may_remove(entry) {
            return None;
        }
        let removed = RemovedBlock { version: entry.version(), nvme: entry.nvme() };

        let host_replica = self.detach_host_replica(&mut shard, handle);
        let nvme_replica = self.detach_nvme_replica(&mut shard, handle);
        // Also cancels a pending write, which has no replica to detach yet.
        shard.entry_mut(handle).set_nvme(NvmeReplica::Absent);
        shard.complete_waiters(id, &Err(PutError::Removed));
        self.pins.lock().remove(id);
        self.cancel_deferred_write(id);
        self.forget_held_snapshot(id);
        let last_tier = if nvme_replica.is_some() { Tier::Nvme } else { Tier::Host };
        shard.remove_and_record(handle, last_tier, reason, self.clock.unix_ms());
        drop(shard);

        if removed.nvme == NvmeReplica::Pending
            && let Some(nvme) = &self.nvme
        {
            // A write that has not started is cancelled, because its job would keep the block's slot allocated.
            let cancelled_job = nvme.write_queue.lock().cancel(removed.version.generation);
            if let Some(job) = cancelled_job {
                job.end(nvme);
            }
        }

        // The handle is free for reuse, but the eviction queues have stayed locked, so no other block is queued under it.
        if let Some(replica) = host_replica {
            self.dequeue_host(&mut host_evictor, handle, &replica);
        }
        if let Some(replica) = nvme_replica
            && let Some(nvme) = &self.nvme
            && let Some(evictor) = &mut nvme_evictor
        {
            self.dequeue_nvme(nvme, evictor, handle, &replica);
            self.release_nvme_slot(nvme, &removed.version, replica.sector);
        }
        Some(removed)
    }

    /// Takes the extents that contain the record at `sector` out of service. Returns false if the durability thread has
    /// exited, as [`Core::fail_extent`] does.
    pub(crate) fn fail_extents_of(&self, nvme: &NvmeTier, sector: u64) -> bool {
        let extents = nvme.space.lock().extents_of_record(sector);
        for extent in extents {
            let is_out_of_service = self.fail_extent(nvme, extent);
            if !is_out_of_service {
                return false;
            }
        }
        true
    }

    /// Takes a slab extent out of service after an I/O error, and removes the NVMe replicas in it (INV-EIO). The durability
    /// thread records the failure in the on-disk index later.
    ///
    /// Returns false and changes nothing if the durability thread has exited, because the failure could not be recorded. A
    /// closed store allocates no slots, and the next run verifies every record that it reads.
    pub(crate) fn fail_extent(&self, nvme: &NvmeTier, extent: u32) -> bool {
        {
            let mut space = nvme.space.lock();
            if space.is_failed(extent) {
                return true;
            }
            if nvme.mailbox.send(WriterMessage::ExtentFailed(extent)).is_err() {
                return false;
            }
            space.mark_failed(extent);
        }

        let location = nvme.volume.location_of(extent);
        tracing::error!(
            extent,
            slab = location.slab,
            local = location.local,
            "an extent of a slab is taken out of service after an I/O error: {REUSE_HINT}"
        );
        self.empty_extent(nvme, extent);
        true
    }

    /// Removes the NVMe replicas in an extent that is out of service.
    pub(crate) fn empty_extent(&self, nvme: &NvmeTier, extent: u32) {
        let mut evictor = nvme.evictor.lock();
        for handle in nvme.blocks_in_extent(extent) {
            let shard = self.index.shard_of(handle);
            let version = shard.entry(handle).version();
            let sector = self.unpublish_nvme(nvme, &mut evictor, shard, handle, EvictionReason::ExtentFailed);
            self.release_nvme_slot(nvme, &version, sector);
            self.counters.lost_blocks.add(1);
        }
    }
}
