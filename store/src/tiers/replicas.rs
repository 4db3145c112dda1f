//! Adds replicas to a tier and removes them: in the index, the eviction queues and the slots.

use std::collections::BTreeMap;
use std::sync::Arc;

use hearth_proto::v1::BlockRank;
use hearth_proto::{BlockId, NamespaceId, Priority, Retention, Tier};
use parking_lot::MutexGuard;

use super::nvme::write::WriterMessage;
use super::victims::{HostCandidates, NvmeCandidates};
use super::{Core, NvmeTier};
use crate::arena::HostBlock;
use crate::error::PutError;
use crate::eviction::{BlockRetention, EntryHandle, EvictionGoal, QueuePosition, QueuedBlock, Segment, Tick};
use crate::index::{
    BlockVersion, DurabilityResult, EvictionReason, IndexEntry, LocalTier, NvmeReplica, Shard,
};
use crate::tiers::evictor::Evictor;

/// Limit of lost parts that wait for the next put. The other parts of further ones age like any unused block.
const LOST_PARTS_MAX: usize = 4_096;
/// Number of parts after which one put stops demoting, because clients choose the keys and their number of parts.
const DEMOTED_PARTS_MAX: usize = 64;

/// An NVMe replica that was removed from its index entry and is still in its eviction queue.
pub(super) struct DetachedReplica {
    pub(super) sector: u64,
    queued: QueuedBlock,
}

impl Core {
    /// Makes a block of the arena a candidate for eviction, if the index still names it.
    pub(crate) fn enqueue_host(&self, id: &BlockId, block: &Arc<HostBlock>) {
        self.demote_incomplete_segments();
        let mut evictor = self.host_evictor.lock();
        let mut shard = self.index.shard(id);
        let Some(handle) = shard.find(id) else { return };
        let is_named = shard.host(handle).is_some_and(|host| Arc::ptr_eq(host, block));
        if !is_named {
            return;
        }
        if block.set_queued(true) {
            drop(shard);
            drop(evictor);
            // The block may have been written meanwhile, so that it can be evicted now.
            return self.arena.notify_waiters();
        }
        let entry = shard.entry_mut(handle);
        entry.refresh_priority(LocalTier::Host, self.clock.now_us());
        let slot = block.slot();
        evictor.insert(handle, &entry.queued(LocalTier::Host, block.queue_position()));
        self.arena.space().lock().set_owner(slot.sector(), Some(handle.to_bits()));
        drop(shard);
        if self.nvme.is_none() {
            let now_us = self.clock.now_us();
            evictor.enforce_quotas(now_us, &HostCandidates { core: self, now_us });
        }
        drop(evictor);
        self.arena.notify_waiters();
    }

    /// Makes some of the blocks that wait to be written candidates for eviction, if the disk is far behind. Returns false if
    /// there are no others. Until this is called, only blocks are evicted that are on NVMe or need not be written.
    pub(crate) fn enqueue_waiting_writes(&self, now_us: u64) -> bool {
        let Some(nvme) = &self.nvme else { return false };
        let candidates = nvme.write_queue.lock().take_candidates(now_us);
        candidates.iter().for_each(|(id, block)| self.enqueue_host(id, block));
        !candidates.is_empty()
    }

    /// Whether the store can do without a block in the arena: it is on NVMe, or it need not be written.
    pub(crate) fn may_leave_arena(&self, shard: &Shard, entry: &IndexEntry, now_us: u64) -> bool {
        match entry.nvme() {
            NvmeReplica::Stored(_) => true,
            NvmeReplica::Absent => !entry.is_pinned(),
            // A write that has begun needs the memory, and a put may wait for it.
            NvmeReplica::Pending => {
                let is_waiting =
                    |nvme: &NvmeTier| nvme.write_queue.lock().is_evictable(entry.generation(), now_us);
                !entry.is_pinned()
                    && !shard.is_awaited(&entry.id())
                    && self.nvme.as_ref().is_some_and(is_waiting)
            }
        }
    }

    /// Evicts a block from the arena, and cancels its write if that has not begun. Returns `None` if the block has to
    /// stay. The slot becomes free with the last reference to the block.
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
        let reason = EvictionReason::of_eviction(entry, LocalTier::Host, goal, self.nvme.is_some(), now_us);
        if self.cancel_deferred_write(&entry.id()) {
            self.counters.unwritten_blocks.add(1);
        }
        let mut cancelled = None;
        if entry.nvme() == NvmeReplica::Pending {
            let nvme = self.nvme.as_ref()?;
            // `None` if the write has begun meanwhile.
            cancelled = Some((nvme, nvme.write_queue.lock().cancel(entry.generation())?));
            let entry = shard.entry_mut(handle);
            entry.set_nvme(NvmeReplica::Absent);
            let id = entry.id();
            // No call waits any more, but some may have.
            shard.complete_waiters(&id, &Err(PutError::NotDurable));
            self.counters.nvme_dropped_writes.add(1);
        }
        let host = self.unpublish_host(evictor, shard, handle, reason);
        if let Some((nvme, job)) = cancelled {
            job.end(nvme);
        }
        self.counters.evicted_host.add(1);
        Some(host)
    }

    /// Removes a block from the arena, the index and its eviction queue. Removes the index entry too if no
    /// replica is left, and records the reason. The slot becomes free with the last reference to the block.
    pub(crate) fn unpublish_host(
        &self,
        evictor: &mut Evictor,
        mut shard: MutexGuard<'_, Shard>,
        handle: EntryHandle,
        reason: EvictionReason,
    ) -> Arc<HostBlock> {
        let entry = shard.entry(handle);
        let (id, payload_len) = (entry.id(), entry.payload_len());
        let position =
            shard.host(handle).expect("a candidate of the arena tier is in the arena").queue_position();
        let queued = shard.entry(handle).queued(LocalTier::Host, position);
        let host = shard.take_host(handle).expect("it was there a moment ago");
        self.report_delta(&id, LocalTier::Host, false, payload_len);
        self.remove_if_empty(&mut shard, handle, Tier::Host, reason);
        drop(shard);
        self.dequeue_host(evictor, handle, &queued, &host);
        host
    }

    /// Removes a block that the index no longer names from its eviction queue.
    pub(crate) fn dequeue_host(
        &self,
        evictor: &mut Evictor,
        handle: EntryHandle,
        queued: &QueuedBlock,
        block: &HostBlock,
    ) {
        if block.set_queued(false) {
            evictor.remove(handle, queued);
            self.arena.space().lock().set_owner(block.slot().sector(), None);
        }
    }

    /// Makes a durable record the NVMe replica of its block. Returns false if the index no longer expects it
    /// or its extent has failed; the caller then still owns the slot.
    pub(crate) fn publish_nvme(&self, nvme: &NvmeTier, version: &BlockVersion, sector: u64) -> bool {
        let mut evictor = nvme.evictor.lock();
        let mut shard = self.index.shard(&version.id);
        if nvme.space.lock().is_out_of_service(sector) {
            return false;
        }
        let Some(entry) =
            shard.entry_of_version(version).filter(|entry| entry.nvme() == NvmeReplica::Pending)
        else {
            return false;
        };
        entry.set_nvme(NvmeReplica::Stored(sector));
        let payload_len = entry.payload_len();
        if entry.is_pinned() {
            self.pins.lock().leave_arena(&version.id);
        }
        self.report_delta(&version.id, LocalTier::Nvme, true, payload_len);
        shard.complete_waiters(&version.id, &Ok(()));
        let handle = shard.find(&version.id).expect("the shard is locked since the entry was found");
        self.enqueue_nvme(nvme, &mut evictor, &mut shard, handle);
        drop(shard);
        let now_us = self.clock.now_us();
        evictor.enforce_quotas(now_us, &NvmeCandidates { core: self, nvme, now_us });
        true
    }

    /// Makes a replica on NVMe a candidate for eviction.
    pub(crate) fn enqueue_nvme(
        &self,
        nvme: &NvmeTier,
        evictor: &mut Evictor,
        shard: &mut Shard,
        handle: EntryHandle,
    ) {
        let entry = shard.entry_mut(handle);
        let NvmeReplica::Stored(sector) = entry.nvme() else { return };
        entry.refresh_priority(LocalTier::Nvme, self.clock.now_us());
        evictor.insert(handle, &entry.queued(LocalTier::Nvme, entry.queue_position()));
        nvme.space.lock().set_owner(sector, Some(handle.to_bits()));
    }

    /// Changes the retention of a block in every tier and across restarts. Returns false if no tier holds the
    /// block.
    pub(crate) fn retain(&self, id: &BlockId, retention: Retention) -> bool {
        let (version, new_retention) = {
            let shard = self.index.shard(id);
            let Some(entry) = shard.get(id) else { return false };
            let new_retention = BlockRetention::new(retention, u32::from(entry.depth()), self.clock.now_us());
            if entry.has_retention(&new_retention) || entry.retention().outlasts(&new_retention) {
                return true;
            }
            (BlockVersion { id: *id, generation: entry.generation() }, new_retention)
        };
        self.change_retention(&version, &new_retention);
        true
    }

    /// Changes the retention of one version of a block, in every tier.
    pub(crate) fn change_retention(&self, version: &BlockVersion, new_retention: &BlockRetention) {
        let changed = self.update_and_requeue(&version.id, |entry| {
            let same = entry.generation() == version.generation;
            if same {
                entry.set_retention(new_retention);
            }
            same
        });
        if let (Some(NvmeReplica::Stored(_)), Some(nvme)) = (changed, &self.nvme) {
            // The index on disk records the retention for the next start.
            let _ = nvme.mailbox.send(WriterMessage::RetentionChanged(*version));
        }
        self.reorder_deferred_write(&version.id, new_retention.priority);
    }

    /// Replaces the quotas of all namespaces, and evicts what exceeds them in the last tier.
    pub(crate) fn set_quotas(&self, quotas: &BTreeMap<NamespaceId, u64>) {
        let now_us = self.clock.now_us();
        match &self.nvme {
            Some(nvme) => {
                let blocks = NvmeCandidates { core: self, nvme, now_us };
                // The quota of each namespace is scaled down to the size of the arena. Otherwise a namespace with a
                // high priority would displace all others from the arena.
                let (host_bytes, nvme_bytes) = (self.arena.len_bytes(), nvme.volume.capacity_bytes());
                let scale = |bytes: u64| {
                    (u128::from(bytes) * u128::from(host_bytes) / u128::from(nvme_bytes.max(host_bytes)))
                        as u64
                };
                let host_quotas = quotas.iter().map(|(namespace, bytes)| (*namespace, scale(*bytes)));
                self.host_evictor.lock().set_quotas(&host_quotas.collect());
                nvme.evictor.lock().set_quotas(quotas);
                // Other calls can evict blocks in between.
                while nvme.evictor.lock().enforce_quotas(now_us, &blocks) {}
            }
            None => {
                let blocks = HostCandidates { core: self, now_us };
                self.host_evictor.lock().set_quotas(quotas);
                while self.host_evictor.lock().enforce_quotas(now_us, &blocks) {}
            }
        }
        self.arena.notify_waiters();
    }

    /// Marks a block as no longer needed until its first use after `at`. Returns false if no tier holds it.
    pub(crate) fn demote(&self, id: &BlockId, at: Tick) -> bool {
        let hash = self.index.hash(id);
        self.policies.host.record_demotion(hash);
        self.policies.nvme.record_demotion(hash);
        let changed = self.requeue(id, |entry, host| {
            // Uses on other nodes arrive late. Those from before the demotion must not cancel it.
            let demoted = QueuePosition { segment: Segment::Demoted, queued_at: entry.used_at.max(at) };
            if let Some(host) = host {
                host.set_queue_position(demoted);
            }
            entry.set_queue_position(demoted);
            true
        });
        let mut shard = self.index.shard(id);
        if let Some(handle) = shard.find(id) {
            shard.unsaved_ranks.insert(handle);
        }
        drop(shard);
        self.reorder_deferred_write(id, Priority::MIN);
        changed.is_some()
    }

    /// Changes the turn of a block, if it waits for the write budget.
    fn reorder_deferred_write(&self, id: &BlockId, priority: Priority) {
        if let Some(nvme) = &self.nvme
            && let Some(budget) = &mut *nvme.budget.lock()
        {
            budget.change_priority(id, priority);
        }
    }

    /// Applies the last use of a rank from another node, if it is later than that of the block here. Returns false if no
    /// tier holds the block.
    pub(crate) fn merge_last_use(&self, id: &BlockId, rank: &BlockRank) -> bool {
        let other = QueuePosition::from_rank(rank, self.clock.now_us());
        let mut shard = self.index.shard(id);
        let Some(handle) = shard.find(id) else { return false };
        if other.queued_at <= shard.entry(handle).last_use().queued_at {
            return true;
        }
        match other.segment {
            Segment::Protected => {
                shard.entry_mut(handle).used_at = other.queued_at;
                shard.unsaved_ranks.insert(handle);
            }
            Segment::Demoted => {
                drop(shard);
                self.demote(id, other.queued_at);
            }
            // The other copy has not been used since its put.
            Segment::Probation => {}
        }
        true
    }

    /// Applies the retention of a rank from another node, if it is stronger than that of the block here.
    pub(crate) fn merge_retention(&self, id: &BlockId, rank: &BlockRank) {
        let stored = self.index.shard(id).get(id).map(IndexEntry::retention);
        if stored.is_some_and(|stored| stored.is_weaker_than(rank.retention(), self.clock.now_us())) {
            self.retain(id, rank.retention());
        }
    }

    /// Records that the copies of a block on other nodes need its rank.
    pub(crate) fn mark_unshared(&self, id: &BlockId) {
        let mut shard = self.index.shard(id);
        if let Some(handle) = shard.find(id) {
            shard.unshared_ranks.insert(handle);
        }
    }

    /// Ends the wait of a block for the write budget. Returns false if it did not wait.
    pub(crate) fn cancel_deferred_write(&self, id: &BlockId) -> bool {
        let Some(nvme) = &self.nvme else { return false };
        nvme.budget.lock().as_mut().is_some_and(|budget| budget.cancel(id))
    }

    /// Demotes the remaining parts of segments that have lost one, because an engine needs all parts. The eviction
    /// itself cannot do this, because it holds the lock of the queues.
    fn demote_incomplete_segments(&self) {
        let is_stored = |id: &BlockId| self.index.shard(id).find(id).is_some();
        let mut examined = 0;
        let mut undecided = Vec::new();
        while examined < DEMOTED_PARTS_MAX {
            let Some(lost) = self.lost_parts.lock().pop() else { break };
            examined += 1;
            let is_elsewhere = match self.remote_replicas.get() {
                Some(replicas) => replicas.is_durable_elsewhere(&lost),
                None => Some(false),
            };
            let Some(is_elsewhere) = is_elsewhere else {
                undecided.push(lost);
                continue;
            };
            if is_elsewhere || is_stored(&lost) {
                continue;
            }
            for id in lost.key.other_parts().map(|key| BlockId { key, ..lost }) {
                examined += 1;
                // Unlike the demotion, this check does not lock the eviction queues.
                if is_stored(&id) {
                    // The earliest time leaves the part at its own last use, so any later use on another node restores it.
                    self.demote(&id, Tick::default());
                }
            }
        }
        if !undecided.is_empty() {
            self.lost_parts.lock().extend(undecided);
        }
    }

    /// Changes an index entry and moves the block to the eviction queue that matches it. Returns the state of
    /// the NVMe replica if `change` returned true.
    pub(crate) fn update_and_requeue(
        &self,
        id: &BlockId,
        change: impl FnOnce(&mut IndexEntry) -> bool,
    ) -> Option<NvmeReplica> {
        self.requeue(id, |entry, _| change(entry))
    }

    /// Like [`Core::update_and_requeue`], for changes that also concern the block in the arena.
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
        let queued = |entry: &IndexEntry, tier| match (tier, &host) {
            (LocalTier::Host, Some(host)) => entry.queued(tier, host.queue_position()),
            (LocalTier::Host, None) | (LocalTier::Nvme, _) => entry.queued(tier, entry.queue_position()),
        };
        let before = [LocalTier::Host, LocalTier::Nvme].map(|tier| queued(entry, tier));
        if !change(entry, host.as_deref()) {
            return None;
        }
        let after = [LocalTier::Host, LocalTier::Nvme].map(|tier| {
            entry.refresh_priority(tier, now_us);
            queued(entry, tier)
        });
        let replica = entry.nvme();
        drop(shard);
        if host.is_some_and(|host| host.is_queued()) {
            host_evictor.remove(handle, &before[0]);
            host_evictor.insert(handle, &after[0]);
        }
        if let (NvmeReplica::Stored(_), Some(evictor)) = (replica, &mut nvme_evictor) {
            evictor.remove(handle, &before[1]);
            evictor.insert(handle, &after[1]);
        }
        drop(host_evictor);
        // A block with a lower rank than before may free a slot now.
        self.arena.notify_waiters();
        Some(replica)
    }

    /// Gives up the write of a block. The block stays in the arena and can be evicted now.
    pub(crate) fn give_up_writing(
        &self,
        version: &BlockVersion,
        block: &Arc<HostBlock>,
        result: DurabilityResult,
    ) {
        let mut shard = self.index.shard(&version.id);
        let Some(entry) =
            shard.entry_of_version(version).filter(|entry| entry.nvme() == NvmeReplica::Pending)
        else {
            return;
        };
        entry.set_nvme(NvmeReplica::Absent);
        self.counters.nvme_dropped_writes.add(1);
        shard.complete_waiters(&version.id, &result);
        drop(shard);
        self.enqueue_host(&version.id, block);
    }

    /// Removes the NVMe replica at `sector` and frees its slot, if the index still names it there. Returns
    /// true if it did.
    pub(crate) fn remove_nvme_replica(
        &self,
        nvme: &NvmeTier,
        version: &BlockVersion,
        sector: u64,
        reason: EvictionReason,
    ) -> bool {
        let mut evictor = nvme.evictor.lock();
        let mut shard = self.index.shard(&version.id);
        let stored =
            shard.entry_of_version(version).is_some_and(|entry| entry.nvme() == NvmeReplica::Stored(sector));
        if !stored {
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
        let detached = self.detach_nvme_replica(&mut shard, handle);
        self.remove_if_empty(&mut shard, handle, Tier::Nvme, reason);
        drop(shard);
        self.dequeue_nvme(nvme, evictor, handle, &detached);
        detached.sector
    }

    /// Removes the NVMe replica from its index entry.
    pub(super) fn detach_nvme_replica(&self, shard: &mut Shard, handle: EntryHandle) -> DetachedReplica {
        let entry = shard.entry_mut(handle);
        let NvmeReplica::Stored(sector) = entry.nvme() else {
            unreachable!("a candidate of the NVMe tier has a stored replica");
        };
        let detached =
            DetachedReplica { sector, queued: entry.queued(LocalTier::Nvme, entry.queue_position()) };
        entry.set_nvme(NvmeReplica::Absent);
        self.report_delta(&entry.id(), LocalTier::Nvme, false, entry.payload_len());
        detached
    }

    pub(super) fn dequeue_nvme(
        &self,
        nvme: &NvmeTier,
        evictor: &mut Evictor,
        handle: EntryHandle,
        detached: &DetachedReplica,
    ) {
        evictor.remove(handle, &detached.queued);
        nvme.space.lock().set_owner(detached.sector, None);
    }

    /// Removes an index entry without replicas. Its last replica was in `tier`.
    fn remove_if_empty(&self, shard: &mut Shard, handle: EntryHandle, tier: Tier, reason: EvictionReason) {
        let entry = shard.entry(handle);
        if entry.is_empty() {
            if entry.is_pinned() {
                self.pins.lock().remove(&entry.id());
            }
            // The other parts of a demoted part are demoted already, or have been stored again since.
            let is_demoted = entry.queue_position().after_use(entry.used_at).segment == Segment::Demoted;
            if !is_demoted && entry.id().key.other_parts().next().is_some() {
                let mut lost_parts = self.lost_parts.lock();
                if lost_parts.len() < LOST_PARTS_MAX {
                    lost_parts.push(entry.id());
                }
            }
            shard.remove_and_record(handle, tier, reason, self.clock.unix_ms());
        }
    }

    /// Frees the slot of a replica that the index no longer names. The slot may be reused before the index on
    /// disk drops the replica. A reader then finds the footer of another record (INV-FENCE).
    pub(crate) fn release_nvme_slot(&self, nvme: &NvmeTier, version: &BlockVersion, sector: u64) {
        // Queued before the slot is free, so the deletion is committed no later than the next record of the
        // slot.
        let _ = nvme.mailbox.send(WriterMessage::Delete { version: *version, done: None });
        nvme.space.lock().release(sector);
    }
}
