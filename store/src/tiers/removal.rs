//! Removes blocks from all tiers: on request, and after an I/O error of their extent.

use hearth_proto::{BlockId, Tier};
use tokio::sync::oneshot;

use super::nvme::write::WriterMessage;
use super::{Core, NvmeTier, REUSE_HINT};
use crate::error::PutError;
use crate::eviction::EntryHandle;
use crate::index::{BlockVersion, EvictionReason, IndexEntry, LocalTier, NvmeReplica};

impl Core {
    /// Removes a block from every tier and waits until the removal is durable, or until the index on disk has
    /// refused it. Returns true if the block was stored.
    pub(crate) async fn remove(&self, id: &BlockId) -> bool {
        let forgotten = self.remove_from_tiers(id, EvictionReason::Removed, |_| true);
        let Some(nvme) = &self.nvme else { return forgotten.is_some() };
        let (done, wait) = oneshot::channel();
        let message = match forgotten {
            Some((version, replica)) if replica != NvmeReplica::Absent => {
                WriterMessage::Delete { version, done: Some(done) }
            }
            // The index on disk may still name a replica that was evicted, or that another call removed.
            _ => WriterMessage::AwaitDeletion { done },
        };
        if nvme.mailbox.send(message).is_ok() {
            // The sender is dropped without an answer only if the index failed, which its thread has logged.
            let _ = wait.await;
        }
        forgotten.is_some()
    }

    /// Removes a block from every tier if it is stored and `may_remove` accepts its entry. Returns its version and the
    /// state of its NVMe replica.
    pub(crate) fn remove_from_tiers(
        &self,
        id: &BlockId,
        reason: EvictionReason,
        may_remove: impl FnOnce(&IndexEntry) -> bool,
    ) -> Option<(BlockVersion, NvmeReplica)> {
        let mut host_evictor = self.host_evictor.lock();
        let mut nvme_evictor = self.nvme.as_ref().map(|nvme| nvme.evictor.lock());
        let mut shard = self.index.shard(id);
        let handle = shard.find(id).filter(|handle| may_remove(shard.entry(*handle)))?;
        let entry = shard.entry_mut(handle);
        let version = BlockVersion { id: *id, generation: entry.generation() };
        let (replica, payload_len) = (entry.nvme(), entry.payload_len());
        let host = shard.host(handle).map(|host| host.queue_position());
        let queued = host.map(|position| shard.entry(handle).queued(LocalTier::Host, position));
        let host = shard.take_host(handle);
        if host.is_some() {
            self.report_delta(id, LocalTier::Host, false, payload_len);
        }
        let detached = match replica {
            NvmeReplica::Stored(_) => Some(self.detach_nvme_replica(&mut shard, handle)),
            _ => None,
        };
        shard.entry_mut(handle).set_nvme(NvmeReplica::Absent);
        shard.complete_waiters(id, &Err(PutError::Removed));
        self.pins.lock().remove(id);
        self.cancel_deferred_write(id);
        let tier = if detached.is_some() { Tier::Nvme } else { Tier::Host };
        shard.remove_and_record(handle, tier, reason, self.clock.unix_ms());
        drop(shard);
        if let (NvmeReplica::Pending, Some(nvme)) = (replica, &self.nvme) {
            // A write that still waits would keep the memory.
            let cancelled = nvme.write_queue.lock().cancel(version.generation);
            cancelled.into_iter().for_each(|job| job.end(nvme));
        }
        // The queues are locked, so no thread has used the handle since its entry was removed.
        if let Some((block, queued)) = host.zip(queued) {
            self.dequeue_host(&mut host_evictor, handle, &queued, &block);
        }
        if let (Some(detached), Some(nvme), Some(evictor)) = (&detached, &self.nvme, &mut nvme_evictor) {
            self.dequeue_nvme(nvme, evictor, handle, detached);
            self.release_nvme_slot(nvme, &version, detached.sector);
        }
        Some((version, replica))
    }

    /// Takes the extents out of service that contain a record. Returns false if [`Core::fail_extent`] does.
    pub(crate) fn fail_extents_of(&self, nvme: &NvmeTier, sector: u64) -> bool {
        let mut extents = nvme.space.lock().extents_of_record(sector);
        extents.all(|extent| self.fail_extent(nvme, extent))
    }

    /// Takes an extent of the slabs out of service: its blocks lose their NVMe replicas (INV-EIO).
    ///
    /// Returns false and changes nothing if the durability thread has ended, because the failure could not be
    /// recorded. A closed store allocates no slots, and the next run verifies every record that it reads.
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
            slab = location.map(|location| location.slab),
            local = location.map(|location| location.local),
            "an extent of a slab is taken out of service after an I/O error: {REUSE_HINT}"
        );
        self.empty_extent(nvme, extent);
        true
    }

    /// Removes the NVMe replicas in an extent that is out of service.
    pub(crate) fn empty_extent(&self, nvme: &NvmeTier, extent: u32) {
        let mut evictor = nvme.evictor.lock();
        let records: Vec<_> = nvme.space.lock().records_in(extent).collect();
        for handle in records.into_iter().filter_map(|record| record.owner).map(EntryHandle::from_bits) {
            let shard = self.index.shard_of(handle);
            let entry = shard.entry(handle);
            let version = BlockVersion { id: entry.id(), generation: entry.generation() };
            let sector = self.unpublish_nvme(nvme, &mut evictor, shard, handle, EvictionReason::ExtentFailed);
            self.release_nvme_slot(nvme, &version, sector);
        }
    }
}
