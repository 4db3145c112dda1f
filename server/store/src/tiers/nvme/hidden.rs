//! Hidden replicas: the replicas on an out-of-service drive.
//!
//! They stay in the index, so that removals, purges and age limits still apply to them, and so that they return with their
//! drive. Meanwhile they are reported as removed. They are not in any eviction queue, because evicting them would free no
//! usable space.

use hearth_proto::{AckLevel, BlockId};

use super::NvmeTier;
use crate::index::{EvictionReason, LocalTier, NvmeReplica};
use crate::tiers::Core;

impl Core {
    /// Hides the replicas in an extent that has left service with its drive.
    pub(crate) fn hide_extent(&self, nvme: &NvmeTier, extent: u32) {
        let mut evictor = nvme.evictor.lock();
        for handle in nvme.blocks_in_extent(extent) {
            let mut shard = self.index.shard_of(handle);
            let entry = shard.entry_mut(handle);
            let NvmeReplica::Stored(sector) = entry.nvme() else { continue };
            evictor.remove(handle, &entry.queued(LocalTier::Nvme, entry.queue_position()));
            entry.set_nvme(NvmeReplica::Hidden(sector));
            self.report_removal(&entry.id(), LocalTier::Nvme, entry.payload_len());
            self.counters.hidden_blocks.add(1);
        }
    }

    /// Makes the hidden replicas in an extent readable again. They keep their eviction ranks (INV-RANK).
    pub(crate) fn reveal_extent(&self, nvme: &NvmeTier, extent: u32) {
        let mut evictor = nvme.evictor.lock();
        for handle in nvme.blocks_in_extent(extent) {
            let mut shard = self.index.shard_of(handle);
            let entry = shard.entry_mut(handle);
            let NvmeReplica::Hidden(sector) = entry.nvme() else { continue };
            entry.set_nvme(NvmeReplica::Stored(sector));
            self.report_addition(&entry.id(), LocalTier::Nvme, entry.payload_len());
            self.counters.hidden_blocks.subtract(1);
            self.enqueue_nvme(nvme, &mut evictor, &mut shard, handle);
        }
    }

    /// Removes the hidden replica of a block, if it prevents the block from being stored with `ack`. A block in the arena
    /// needs no new record unless it must be durable, and without a drive in service it cannot become durable.
    pub(crate) fn drop_hidden_replica(&self, id: &BlockId, ack: AckLevel) {
        let Some(nvme) = &self.nvme else { return };
        if self.counters.hidden_blocks.value() == 0 {
            return;
        }
        let has_drive = (0..nvme.volume.slab_count()).any(|slab| nvme.volume.is_online(slab));
        let mut evictor = nvme.evictor.lock();
        let shard = self.index.shard(id);
        let Some(handle) = shard.find(id) else { return };
        let entry = shard.entry(handle);
        let is_replaced = match ack {
            AckLevel::Host => !entry.is_in_arena(),
            AckLevel::Durable => has_drive,
        };
        if entry.is_hidden() && is_replaced {
            let version = entry.version();
            let sector = self.unpublish_nvme(nvme, &mut evictor, shard, handle, EvictionReason::ExtentFailed);
            self.release_nvme_slot(nvme, &version, sector);
        }
    }
}
