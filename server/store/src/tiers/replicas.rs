//! Adds and removes a tier's replicas, updating the index, the eviction queues and the slots.

use std::collections::BTreeMap;
use std::sync::Arc;

use hearth_proto::v1::BlockRank;
use hearth_proto::{BlockId, NamespaceId, RemoteDurability, Retention, Tier};
use parking_lot::{Mutex, MutexGuard};

use super::nvme::write::WriterMessage;
use super::victims::{HostCandidates, NvmeCandidates};
use super::{Core, NvmeTier};
use crate::arena::HostBlock;
use crate::error::PutError;
use crate::eviction::{
    BlockRetention, EntryHandle, EvictionGoal, QueueKind, QueuePosition, QueuedBlock, Tick,
};
use crate::index::{
    BlockVersion, DurabilityResult, EvictionReason, IndexEntry, LocalTier, NvmeReplica, Shard,
};
use crate::tiers::evictor::{EvictableBlocks, Evictor};

/// Maximum lost parts that can wait for the next put. Beyond this limit, a segment's remaining parts age like any unused
/// block.
const LOST_PARTS_MAX: usize = 4_096;
/// Number of parts after which one put stops demoting. The limit is needed because clients choose the keys and their part
/// counts.
const DEMOTED_PARTS_MAX: usize = 64;

/// A block in the arena that was removed from its index entry, and may still be in its eviction queue.
pub(super) struct DetachedHostReplica {
    block: Arc<HostBlock>,
    queued: QueuedBlock,
}

/// An NVMe replica that was removed from its index entry, and is still in its eviction queue unless it was hidden.
pub(super) struct DetachedNvmeReplica {
    pub(super) sector: u64,
    queued: Option<QueuedBlock>,
}

impl Core {
    /// Adds `block` to the arena eviction queues, and wakes the calls that wait for a slot. Adds nothing if the block is
    /// already queued, or is no longer the replica of `id` in the index.
    ///
    /// The call also demotes the remaining parts of segments that have lost a part, and enforces the quotas if the arena is
    /// the last tier.
    pub(crate) fn enqueue_host(&self, id: &BlockId, block: &Arc<HostBlock>) {
        self.demote_incomplete_segments();

        let mut evictor = self.host_evictor.lock();
        let mut shard = self.index.shard(id);
        let Some(handle) = shard.find(id) else { return };
        let is_named = shard.host(handle).is_some_and(|host| Arc::ptr_eq(host, block));
        if !is_named {
            return;
        }

        let was_queued = block.set_queued(true);
        if was_queued {
            drop(shard);
            drop(evictor);
            // The block may have been written meanwhile, so that it can be evicted now.
            self.arena.notify_waiters();
            return;
        }

        let entry = shard.entry_mut(handle);
        entry.refresh_priority(LocalTier::Host, self.last_tier(), self.clock.now_us());
        evictor.insert(handle, &entry.queued(LocalTier::Host, block.queue_position()));
        self.arena.space().lock().set_owner(block.slot().sector(), Some(handle.to_bits()));
        drop(shard);

        // Quotas are enforced immediately only in the last tier.
        if self.nvme.is_none() {
            let now_us = self.clock.now_us();
            evictor.enforce_quotas(now_us, &HostCandidates { core: self, now_us });
        }
        drop(evictor);
        self.arena.notify_waiters();
    }

    /// Makes some of the blocks that wait to be written candidates for eviction, if the disk is far behind. Returns false if
    /// it added none. Without this call, the arena evicts only blocks that are on NVMe or need not be written.
    pub(crate) fn enqueue_waiting_writes(&self, now_us: u64) -> bool {
        let Some(nvme) = &self.nvme else { return false };
        let candidates = nvme.write_queue.lock().take_candidates(now_us);
        for (id, block) in &candidates {
            self.enqueue_host(id, block);
        }
        !candidates.is_empty()
    }

    /// True if the state of its NVMe replica allows a block to be evicted from the arena. A durable block may always
    /// leave. Any other block must be unpinned, and if its write is pending, that write must be one that can be
    /// cancelled. Leases are not checked here.
    pub(crate) fn may_leave_arena(&self, shard: &Shard, entry: &IndexEntry, now_us: u64) -> bool {
        match entry.nvme() {
            NvmeReplica::Stored(_) => true,
            NvmeReplica::Absent | NvmeReplica::Hidden(_) => !entry.is_pinned(),
            NvmeReplica::Pending => {
                if entry.is_pinned() || shard.is_awaited(&entry.id()) {
                    return false;
                }
                // An in-flight write needs the memory, so only a waiting one can be cancelled.
                let Some(nvme) = &self.nvme else { return false };
                nvme.write_queue.lock().is_evictable(entry.generation(), now_us)
            }
        }
    }

    /// Evicts a block from the arena and returns it. The block's write is cancelled if it has not started. Returns `None` if
    /// the block has to stay, as a held snapshot does until it is written. Leases do not prevent this eviction; the slot is
    /// freed when the last reference to the block is dropped.
    pub(crate) fn evict_host(
        &self,
        evictor: &mut Evictor,
        mut shard: MutexGuard<'_, Shard>,
        handle: EntryHandle,
        goal: EvictionGoal,
        now_us: u64,
    ) -> Option<Arc<HostBlock>> {
        let entry = shard.entry(handle);
        if !self.may_leave_arena(&shard, entry, now_us) {
            return None;
        }
        let version = entry.version();
        let reason = EvictionReason::of_eviction(entry, LocalTier::Host, goal, self.nvme.is_some(), now_us);

        let was_held = entry.is_snapshot() && self.forget_held_snapshot(&version.id);
        if was_held && self.write_evicted_snapshot(&mut shard, handle, now_us) {
            // Like any block that is being written, it returns to the eviction queues at its old position afterwards.
            let block = Arc::clone(shard.host(handle)?);
            let queued = shard.entry(handle).queued(LocalTier::Host, block.queue_position());
            drop(shard);
            self.dequeue_host(evictor, handle, &DetachedHostReplica { block, queued });
            return None;
        }
        let entry = shard.entry(handle);
        let was_deferred = self.cancel_deferred_write(&version.id);
        if was_deferred || was_held {
            self.counters.unwritten_blocks.add(1);
        }

        let mut cancelled_job = None;
        if entry.nvme() == NvmeReplica::Pending {
            let nvme = self.nvme.as_ref()?;
            // The write may have started since the check above. Then the block stays.
            let job = nvme.write_queue.lock().cancel(version.generation)?;
            cancelled_job = Some(job);
            shard.entry_mut(handle).set_nvme(NvmeReplica::Absent);
            // No call waits for the block, but the senders of calls that have given up may be left.
            shard.complete_waiters(&version.id, &Err(PutError::NotDurable));
            self.counters.nvme_dropped_writes.add(1);
        }

        let host = self.unpublish_host(evictor, shard, handle, reason);
        if let Some(job) = cancelled_job
            && let Some(nvme) = &self.nvme
        {
            job.end(nvme);
        }
        self.counters.evicted_host.add(1);
        Some(host)
    }

    /// Removes the arena replica of a block from the index and from the eviction queues, and returns it. If the block has
    /// no other replica, its index entry is removed too, and `reason` enters the eviction history. The slot becomes free
    /// with the last reference to the block.
    pub(crate) fn unpublish_host(
        &self,
        evictor: &mut Evictor,
        mut shard: MutexGuard<'_, Shard>,
        handle: EntryHandle,
        reason: EvictionReason,
    ) -> Arc<HostBlock> {
        let replica = self
            .detach_host_replica(&mut shard, handle)
            .expect("a candidate of the arena tier is in the arena");
        self.remove_if_empty(&mut shard, handle, Tier::Host, reason);
        drop(shard);
        self.dequeue_host(evictor, handle, &replica);
        replica.block
    }

    /// Takes the arena replica out of an index entry and reports its removal. Returns `None` if the block is not in the
    /// arena. The caller passes the result to [`Core::dequeue_host`], which needs no shard lock.
    pub(super) fn detach_host_replica(
        &self,
        shard: &mut Shard,
        handle: EntryHandle,
    ) -> Option<DetachedHostReplica> {
        let block = shard.take_host(handle)?;
        let entry = shard.entry(handle);
        let queued = entry.queued(LocalTier::Host, block.queue_position());
        self.report_removal(&entry.id(), LocalTier::Host, entry.payload_len());
        Some(DetachedHostReplica { block, queued })
    }

    /// Removes a block from the arena eviction queues, if it is queued. The index must no longer reference the block.
    pub(super) fn dequeue_host(
        &self,
        evictor: &mut Evictor,
        handle: EntryHandle,
        replica: &DetachedHostReplica,
    ) {
        let was_queued = replica.block.set_queued(false);
        if was_queued {
            evictor.remove(handle, &replica.queued);
            self.arena.space().lock().set_owner(replica.block.slot().sector(), None);
        }
    }

    /// Makes the durable record at `sector` its block's NVMe replica, and acknowledges the puts that wait for it. Then evicts
    /// blocks from namespaces that exceed their quotas.
    ///
    /// Returns false if the index no longer expects this write, or if the record's extent is out of service. The caller
    /// must then release the record's sectors.
    pub(crate) fn publish_nvme(&self, nvme: &NvmeTier, version: &BlockVersion, sector: u64) -> bool {
        let mut evictor = nvme.evictor.lock();
        let mut shard = self.index.shard(&version.id);
        if nvme.space.lock().is_out_of_service(sector) {
            return false;
        }
        let Some(entry) = shard.pending_entry(version) else { return false };

        entry.set_nvme(NvmeReplica::Stored(sector));
        let payload_len = entry.payload_len();
        if entry.is_pinned() {
            self.pins.lock().leave_arena(&version.id);
        }
        self.report_addition(&version.id, LocalTier::Nvme, payload_len);
        shard.complete_waiters(&version.id, &Ok(()));

        let handle = shard.find(&version.id).expect("the shard is locked since the entry was found");
        self.enqueue_nvme(nvme, &mut evictor, &mut shard, handle);
        drop(shard);

        let now_us = self.clock.now_us();
        evictor.enforce_quotas(now_us, &NvmeCandidates { core: self, nvme, now_us });
        true
    }

    /// Adds a block's durable replica to the NVMe eviction queues, and makes the block its record's owner in the space map.
    /// Does nothing if the block has no durable replica.
    pub(crate) fn enqueue_nvme(
        &self,
        nvme: &NvmeTier,
        evictor: &mut Evictor,
        shard: &mut Shard,
        handle: EntryHandle,
    ) {
        let entry = shard.entry_mut(handle);
        let NvmeReplica::Stored(sector) = entry.nvme() else { return };
        entry.refresh_priority(LocalTier::Nvme, LocalTier::Nvme, self.clock.now_us());
        evictor.insert(handle, &entry.queued(LocalTier::Nvme, entry.queue_position()));
        nvme.space.lock().set_owner(sector, Some(handle.to_bits()));
    }

    /// Changes the retention of a block in every tier, unless the change would only shorten a promised duration. The
    /// index on disk records the change later. Returns false if no tier holds the block.
    pub(crate) fn retain(&self, id: &BlockId, retention: Retention) -> bool {
        let shard = self.index.shard(id);
        let Some(entry) = shard.get(id) else { return false };
        let new_retention = BlockRetention::new(retention, u32::from(entry.depth()), self.clock.now_us());
        if entry.has_retention(&new_retention) || entry.retention().outlasts(&new_retention) {
            return true;
        }
        let version = entry.version();
        // The change locks the eviction queues, which precede the shard in the lock order.
        drop(shard);

        self.change_retention(&version, &new_retention);
        true
    }

    /// Sets a block's retention if it still has this `version`, and moves the block to the eviction queues for its new
    /// priority. Also queues the change for the on-disk index, and reorders any waiting write.
    pub(crate) fn change_retention(&self, version: &BlockVersion, new_retention: &BlockRetention) {
        let nvme_replica = self.update_and_requeue(&version.id, |entry| {
            if entry.generation() != version.generation {
                return false;
            }
            entry.set_retention(new_retention);
            true
        });
        if let Some(NvmeReplica::Stored(_) | NvmeReplica::Hidden(_)) = nvme_replica
            && let Some(nvme) = &self.nvme
        {
            // The index on disk records the retention for the next start.
            let _ = nvme.mailbox.send(WriterMessage::RetentionChanged(*version));
        }
        self.reorder_write(&version.id);
    }

    /// Replaces the quotas of all namespaces, and evicts the blocks that exceed them in the last tier. An arena above an
    /// NVMe tier gets proportionally smaller quotas, which apply only when it needs space.
    pub(crate) fn set_quotas(&self, quotas: &BTreeMap<NamespaceId, u64>) {
        let now_us = self.clock.now_us();
        match &self.nvme {
            Some(nvme) => {
                let host_quotas = self.scale_quotas_to_arena(nvme, quotas);
                self.host_evictor.lock().set_quotas(&host_quotas);
                nvme.evictor.lock().set_quotas(quotas);
                evict_above_quotas(&nvme.evictor, now_us, &NvmeCandidates { core: self, nvme, now_us });
            }
            None => {
                self.host_evictor.lock().set_quotas(quotas);
                evict_above_quotas(&self.host_evictor, now_us, &HostCandidates { core: self, now_us });
            }
        }
        self.arena.notify_waiters();
    }

    /// Scales the NVMe tier's quotas down to the arena size. Without quotas there, a busy namespace would displace all others
    /// from the arena.
    fn scale_quotas_to_arena(
        &self,
        nvme: &NvmeTier,
        quotas: &BTreeMap<NamespaceId, u64>,
    ) -> BTreeMap<NamespaceId, u64> {
        let host_bytes = u128::from(self.arena.len_bytes());
        let larger_tier_bytes = u128::from(nvme.volume.capacity_bytes()).max(host_bytes);
        let mut host_quotas = BTreeMap::new();
        for (&namespace, &quota_bytes) in quotas {
            let scaled_bytes = u128::from(quota_bytes) * host_bytes / larger_tier_bytes;
            host_quotas.insert(namespace, scaled_bytes as u64);
        }
        host_quotas
    }

    /// Marks a block as no longer needed, so that each tier evicts it before the other blocks with its priority. A raised
    /// priority is dropped. A use later than `at` cancels the demotion, but does not restore the priority. Returns false if
    /// no tier holds the block.
    pub(crate) fn demote(&self, id: &BlockId, at: Tick) -> bool {
        let changed = self.requeue(id, |entry, host| {
            // Uses on other nodes arrive late. Those from before the demotion must not cancel it.
            let demoted = QueuePosition { queue: QueueKind::Demoted, queued_at: entry.used_at.max(at) };
            if let Some(host) = host {
                host.set_queue_position(demoted);
            }
            entry.set_queue_position(demoted);
            entry.end_raised_priority();
            true
        });

        let mut shard = self.index.shard(id);
        if let Some(handle) = shard.find(id) {
            shard.unsaved_ranks.insert(handle);
            if shard.entry(handle).is_snapshot() {
                self.cancel_deferred_write(id);
            }
        }
        drop(shard);
        self.forget_held_snapshot(id);
        self.reorder_write(id);
        changed.is_some()
    }

    /// Adopts the last use or the demotion that `rank` reports for a copy on another node, if that event is later than
    /// the block's last use or demotion here. Returns false if no tier holds the block.
    pub(crate) fn merge_last_use(&self, id: &BlockId, rank: &BlockRank) -> bool {
        let remote = QueuePosition::from_rank(rank, self.clock.now_us());
        let mut shard = self.index.shard(id);
        let Some(handle) = shard.find(id) else { return false };
        if remote.queued_at <= shard.entry(handle).last_use().queued_at {
            return true;
        }
        match remote.queue {
            QueueKind::Normal => {
                shard.entry_mut(handle).advance_use(remote.queued_at, self.clock.now_us());
                shard.unsaved_ranks.insert(handle);
            }
            QueueKind::Demoted => {
                drop(shard);
                self.demote(id, remote.queued_at);
            }
        }
        true
    }

    /// Adopts the age that `rank` reports for a copy on another node, if that copy is older.
    pub(crate) fn merge_age(&self, id: &BlockId, rank: &BlockRank) {
        let mut shard = self.index.shard(id);
        let Some(handle) = shard.find(id) else { return };
        let has_changed = shard.entry_mut(handle).merge_creation(rank.created_us(self.clock.now_us()));
        if has_changed {
            shard.unsaved_ranks.insert(handle);
        }
    }

    /// Adopts the retention that `rank` reports for a copy on another node, if it has a higher priority than the block
    /// has here, or an equal priority for a longer time. Call [`Core::merge_last_use`] first.
    pub(crate) fn merge_retention(&self, id: &BlockId, rank: &BlockRank) {
        let shard = self.index.shard(id);
        let Some(entry) = shard.get(id) else { return };
        // A rank that was sent before a demotion must not restore the priority.
        let is_demoted = entry.last_use().queue == QueueKind::Demoted;
        let is_weaker = entry.retention().is_weaker_than(rank.retention(), self.clock.now_us());
        drop(shard);
        if is_weaker && !is_demoted {
            self.retain(id, rank.retention());
        }
    }

    /// Marks the rank of a block as changed, so that it is sent to the copies on other nodes later.
    pub(crate) fn mark_unshared(&self, id: &BlockId) {
        let mut shard = self.index.shard(id);
        if let Some(handle) = shard.find(id) {
            shard.unshared_ranks.insert(handle);
        }
    }

    /// Demotes the remaining parts of segments that have lost a part, because an engine can use a segment only with all its
    /// parts. An eviction only lists the lost part in `lost_parts`, because it holds the eviction queue lock that a demotion
    /// needs. One call examines about [`DEMOTED_PARTS_MAX`] parts.
    fn demote_incomplete_segments(&self) {
        let mut examined_count = 0;
        let mut undecided = Vec::new();
        while examined_count < DEMOTED_PARTS_MAX {
            let Some(lost) = self.lost_parts.lock().pop() else { break };
            examined_count += 1;

            // The segment is still complete if another node has the part, or if the part was put here again.
            if let Some(remote_replicas) = self.remote_replicas.get() {
                match remote_replicas.remote_durability(&lost) {
                    RemoteDurability::Durable => continue,
                    RemoteDurability::NotDurable => {}
                    RemoteDurability::Pending => {
                        // A later put asks again.
                        undecided.push(lost);
                        continue;
                    }
                }
            }
            if self.index.contains(&lost) {
                continue;
            }

            for key in lost.key.other_parts() {
                let part = BlockId { key, ..lost };
                examined_count += 1;
                // Unlike the demotion, this check does not lock the eviction queues.
                if self.index.contains(&part) {
                    // The earliest time leaves the part at its own last use, so any later use on another node restores it.
                    self.demote(&part, Tick::default());
                }
            }
        }
        if !undecided.is_empty() {
            self.lost_parts.lock().extend(undecided);
        }
    }

    /// Changes an index entry and moves the block to the eviction queues that match it. `change` returns whether it has
    /// changed the entry. Returns the state of the NVMe replica; `None` if the block is not stored or was not changed.
    pub(crate) fn update_and_requeue(
        &self,
        id: &BlockId,
        change: impl FnOnce(&mut IndexEntry) -> bool,
    ) -> Option<NvmeReplica> {
        self.requeue(id, |entry, _| change(entry))
    }

    /// Applies `change` to a block's index entry and arena replica, and moves the block to the matching eviction queues in
    /// both tiers. `change` returns whether it has changed anything. Returns the NVMe replica state, or `None` if the block
    /// is not stored or was not changed.
    fn requeue(
        &self,
        id: &BlockId,
        change: impl FnOnce(&mut IndexEntry, Option<&HostBlock>) -> bool,
    ) -> Option<NvmeReplica> {
        let mut host_evictor = self.host_evictor.lock();
        let mut nvme_evictor = self.nvme.as_ref().map(|nvme| nvme.evictor.lock());
        let mut shard = self.index.shard(id);
        let handle = shard.find(id)?;
        let now_us = self.clock.now_us();
        let host = shard.host(handle).map(Arc::clone);
        let entry = shard.entry_mut(handle);

        let host_before = queued_in_arena(entry, host.as_deref());
        let nvme_before = entry.queued(LocalTier::Nvme, entry.queue_position());
        let has_changed = change(entry, host.as_deref());
        if !has_changed {
            return None;
        }
        entry.refresh_priority(LocalTier::Host, self.last_tier(), now_us);
        entry.refresh_priority(LocalTier::Nvme, LocalTier::Nvme, now_us);
        let host_after = queued_in_arena(entry, host.as_deref());
        let nvme_after = entry.queued(LocalTier::Nvme, entry.queue_position());
        let replica = entry.nvme();
        drop(shard);
        drop(host);

        if let Some(before) = host_before
            && let Some(after) = host_after
        {
            host_evictor.remove(handle, &before);
            host_evictor.insert(handle, &after);
        }
        if let NvmeReplica::Stored(_) = replica
            && let Some(evictor) = &mut nvme_evictor
        {
            evictor.remove(handle, &nvme_before);
            evictor.insert(handle, &nvme_after);
        }
        drop(host_evictor);

        // A block with a lower rank than before may free a slot now.
        self.arena.notify_waiters();
        Some(replica)
    }

    /// Records that a block will not be written to NVMe, and sends `result` to the puts that wait for its durability. The
    /// block stays in the arena and becomes an eviction candidate. Does nothing if the index no longer expects the write.
    pub(crate) fn give_up_writing(
        &self,
        version: &BlockVersion,
        block: &Arc<HostBlock>,
        result: DurabilityResult,
    ) {
        let mut shard = self.index.shard(&version.id);
        let Some(entry) = shard.pending_entry(version) else { return };
        entry.set_nvme(NvmeReplica::Absent);
        self.counters.nvme_dropped_writes.add(1);
        shard.complete_waiters(&version.id, &result);
        drop(shard);
        self.enqueue_host(&version.id, block);
    }

    /// Removes a block's NVMe replica and frees its sectors. Returns false and changes nothing unless the block still has
    /// this `version` and its record still starts at `sector`.
    pub(crate) fn remove_nvme_replica(
        &self,
        nvme: &NvmeTier,
        version: &BlockVersion,
        sector: u64,
        reason: EvictionReason,
    ) -> bool {
        let mut evictor = nvme.evictor.lock();
        let shard = self.index.shard(&version.id);
        if !shard.names_record(version, sector) {
            return false;
        }
        let handle = shard.find(&version.id).expect("the shard is locked since the entry was found");
        self.unpublish_nvme(nvme, &mut evictor, shard, handle, reason);
        drop(evictor);
        self.release_nvme_slot(nvme, version, sector);
        true
    }

    /// Removes an NVMe replica from the index and its eviction queue. Removes the index entry too if no
    /// replica is left, and records the reason. Returns the sector of the replica, whose slot stays
    /// allocated.
    pub(crate) fn unpublish_nvme(
        &self,
        nvme: &NvmeTier,
        evictor: &mut Evictor,
        mut shard: MutexGuard<'_, Shard>,
        handle: EntryHandle,
        reason: EvictionReason,
    ) -> u64 {
        let replica = self
            .detach_nvme_replica(&mut shard, handle)
            .expect("a candidate of the NVMe tier has a stored replica");
        self.remove_if_empty(&mut shard, handle, Tier::Nvme, reason);
        drop(shard);
        self.dequeue_nvme(nvme, evictor, handle, &replica);
        replica.sector
    }

    /// Takes the durable NVMe replica out of an index entry and reports its removal. Returns `None` if there is no such
    /// replica. The caller passes the result to [`Core::dequeue_nvme`], and releases the record's sectors.
    pub(super) fn detach_nvme_replica(
        &self,
        shard: &mut Shard,
        handle: EntryHandle,
    ) -> Option<DetachedNvmeReplica> {
        let entry = shard.entry_mut(handle);
        let sector = entry.record_sector()?;
        let mut queued = None;
        if entry.is_hidden() {
            self.counters.hidden_blocks.subtract(1);
        } else {
            queued = Some(entry.queued(LocalTier::Nvme, entry.queue_position()));
            self.report_removal(&entry.id(), LocalTier::Nvme, entry.payload_len());
        }
        entry.set_nvme(NvmeReplica::Absent);
        Some(DetachedNvmeReplica { sector, queued })
    }

    /// Removes a replica that the index no longer references from the NVMe eviction queues. Its slot stays allocated.
    pub(super) fn dequeue_nvme(
        &self,
        nvme: &NvmeTier,
        evictor: &mut Evictor,
        handle: EntryHandle,
        replica: &DetachedNvmeReplica,
    ) {
        if let Some(queued) = &replica.queued {
            evictor.remove(handle, queued);
        }
        nvme.space.lock().set_owner(replica.sector, None);
    }

    /// Removes an index entry and its pin if the block has no replica left, and records `tier` and `reason` in the
    /// eviction history. If the block is one part of a segment, it is listed as lost, so that the other parts are demoted
    /// later.
    fn remove_if_empty(&self, shard: &mut Shard, handle: EntryHandle, tier: Tier, reason: EvictionReason) {
        let entry = shard.entry(handle);
        if !entry.is_empty() {
            return;
        }
        let id = entry.id();
        if entry.is_pinned() {
            self.pins.lock().remove(&id);
        }

        let has_other_parts = id.key.other_parts().next().is_some();
        // The other parts of a demoted part are demoted already, or have been stored again since.
        let is_demoted = entry.last_use().queue == QueueKind::Demoted;
        if has_other_parts && !is_demoted {
            let mut lost_parts = self.lost_parts.lock();
            if lost_parts.len() < LOST_PARTS_MAX {
                lost_parts.push(id);
            }
        }
        if reason.is_for_space() {
            self.count_displacement(shard, handle);
        }
        shard.remove_and_record(handle, tier, reason, self.clock.unix_ms());
    }

    /// Frees the sectors of a replica that has left the in-memory index, and queues its deletion from the on-disk index. The
    /// sectors may be reused before that deletion is durable. After a crash, a reader then finds another record's footer and
    /// reports a miss (INV-FENCE).
    pub(crate) fn release_nvme_slot(&self, nvme: &NvmeTier, version: &BlockVersion, sector: u64) {
        // Queued before the slot is free, so the deletion is committed no later than the next record of the
        // slot.
        let _ = nvme.mailbox.send(WriterMessage::Delete { version: *version, done: None });
        nvme.space.lock().release(sector);
    }
}

/// Returns the values under which a block is filed in the eviction queues of the arena, or `None` if it is not queued
/// there. The caller has locked those queues.
fn queued_in_arena(entry: &IndexEntry, host: Option<&HostBlock>) -> Option<QueuedBlock> {
    let host = host.filter(|host| host.is_queued())?;
    Some(entry.queued(LocalTier::Host, host.queue_position()))
}

/// Evicts a tier's blocks that exceed their namespace quotas.
fn evict_above_quotas(evictor: &Mutex<Evictor>, now_us: u64, blocks: &impl EvictableBlocks) {
    loop {
        // The lock is released after each batch, so that other calls can evict blocks in between.
        let has_more = evictor.lock().enforce_quotas(now_us, blocks);
        if !has_more {
            return;
        }
    }
}
