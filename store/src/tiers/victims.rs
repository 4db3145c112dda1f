//! The blocks of each tier as candidates for eviction.

use std::sync::Arc;

use hearth_proto::NamespaceId;

use super::{Core, NvmeTier};
use crate::arena::HostBlock;
use crate::eviction::{
    BlockValue, CandidateState, EntryHandle, EvictionCandidates, EvictionGoal, LirsPolicy, PriorityLevel,
    QueuePosition, QueuedBlock,
};
use crate::index::{BlockVersion, EvictionReason, IndexEntry, LocalTier, NvmeReplica};
use crate::planted_bugs::PlantedBug;
use crate::tiers::evictor::{EvictableBlocks, Evictor};

/// The blocks of the arena. Evicted blocks keep their replicas on NVMe.
pub(crate) struct HostCandidates<'a> {
    pub(crate) core: &'a Core,
    pub(crate) now_us: u64,
}

/// The blocks on NVMe. Evicted blocks keep their replicas in the arena.
pub(crate) struct NvmeCandidates<'a> {
    pub(crate) core: &'a Core,
    pub(crate) nvme: &'a NvmeTier,
    pub(crate) now_us: u64,
}

impl EvictionCandidates<EntryHandle> for HostCandidates<'_> {
    fn state(&self, block: EntryHandle) -> CandidateState {
        let shard = self.core.index.shard_of(block);
        let entry = shard.entry(block);
        // New leases need the lock of this shard, or another lease, which is already counted.
        let is_free = shard
            .host(block)
            .is_some_and(|host| !is_leased(host) && self.core.may_leave_arena(&shard, entry, self.now_us));
        let position = shard.host(block).map_or(entry.queue_position(), |host| host.queue_position());
        candidate_state(entry, position, is_free)
    }

    fn set_queue_position(&self, block: EntryHandle, queue_position: QueuePosition) {
        let mut shard = self.core.index.shard_of(block);
        let host = shard.host(block).expect("a candidate of the arena tier is in the arena");
        host.set_queue_position(queue_position);
        if self.core.nvme.is_none() {
            // The entry has the position in the last tier, from which the rank follows.
            shard.entry_mut(block).set_queue_position(queue_position);
        }
    }

    fn expire(&self, block: EntryHandle) -> PriorityLevel {
        expire(self.core, block, LocalTier::Host)
    }
}

impl EvictableBlocks for HostCandidates<'_> {
    fn policy(&self) -> &LirsPolicy {
        &self.core.policies.host
    }

    fn value(&self, block: EntryHandle, may_wait: bool) -> Option<(NamespaceId, BlockValue)> {
        let shard = self.core.index.lock_shard_of(block, may_wait)?;
        let entry = shard.try_entry(block)?;
        let host = shard.host(block).filter(|host| host.is_queued())?;
        (!is_leased(host) && self.core.may_leave_arena(&shard, entry, self.now_us))
            .then(|| block_value(entry, LocalTier::Host, host.queue_position()))
    }

    fn queued(&self, block: EntryHandle) -> QueuedBlock {
        let shard = self.core.index.shard_of(block);
        let host = shard.host(block).expect("a candidate of the arena tier is in the arena");
        shard.entry(block).queued(LocalTier::Host, host.queue_position())
    }

    fn evict(&self, evictor: &mut Evictor, block: EntryHandle, goal: EvictionGoal) -> bool {
        let core = self.core;
        let shard = core.index.shard_of(block);
        if shard.host(block).is_none_or(|host| is_leased(host)) {
            return false;
        }
        let used_at = shard.entry(block).used_at;
        let Some(host) = core.evict_host(evictor, shard, block, goal, self.now_us) else { return false };
        if core.nvme.is_none() {
            core.record_eviction(goal, used_at, self.now_us);
        }
        if host.is_leased() {
            // Only with a planted bug: the slot is released now, and must not be released again with the
            // lease.
            core.arena.space().lock().release(host.slot().sector());
            std::mem::forget(Arc::clone(&host));
        }
        true
    }
}

fn is_leased(host: &HostBlock) -> bool {
    host.is_leased() && !PlantedBug::SlotReusedUnderLease.is_on()
}

impl EvictionCandidates<EntryHandle> for NvmeCandidates<'_> {
    fn state(&self, block: EntryHandle) -> CandidateState {
        let shard = self.core.index.shard_of(block);
        let entry = shard.entry(block);
        candidate_state(entry, entry.queue_position(), !entry.is_pinned())
    }

    fn set_queue_position(&self, block: EntryHandle, queue_position: QueuePosition) {
        self.core.index.shard_of(block).entry_mut(block).set_queue_position(queue_position);
    }

    fn expire(&self, block: EntryHandle) -> PriorityLevel {
        expire(self.core, block, LocalTier::Nvme)
    }
}

impl EvictableBlocks for NvmeCandidates<'_> {
    fn policy(&self) -> &LirsPolicy {
        &self.core.policies.nvme
    }

    fn value(&self, block: EntryHandle, may_wait: bool) -> Option<(NamespaceId, BlockValue)> {
        let shard = self.core.index.lock_shard_of(block, may_wait)?;
        let entry = shard.try_entry(block)?;
        let is_stored = matches!(entry.nvme(), NvmeReplica::Stored(_));
        (is_stored && !entry.is_pinned()).then(|| block_value(entry, LocalTier::Nvme, entry.queue_position()))
    }

    fn queued(&self, block: EntryHandle) -> QueuedBlock {
        let shard = self.core.index.shard_of(block);
        let entry = shard.entry(block);
        entry.queued(LocalTier::Nvme, entry.queue_position())
    }

    fn evict(&self, evictor: &mut Evictor, block: EntryHandle, goal: EvictionGoal) -> bool {
        let (core, nvme) = (self.core, self.nvme);
        let shard = core.index.shard_of(block);
        let entry = shard.entry(block);
        if entry.is_pinned() {
            return false;
        }
        let version = BlockVersion { id: entry.id(), generation: entry.generation() };
        let reason = EvictionReason::of_eviction(entry, LocalTier::Nvme, goal, true, self.now_us);
        let used_at = entry.used_at;
        let sector = core.unpublish_nvme(nvme, evictor, shard, block, reason);
        core.record_eviction(goal, used_at, self.now_us);
        core.counters.evicted_nvme.add(1);
        core.release_nvme_slot(nvme, &version, sector);
        true
    }
}

pub(crate) fn candidate_state(
    entry: &IndexEntry,
    queue_position: QueuePosition,
    is_free: bool,
) -> CandidateState {
    CandidateState { used_at: entry.used_at, queue_position, depth: entry.depth(), is_free }
}

/// The value of a block that has this position in the queues of a tier.
pub(crate) fn block_value(
    entry: &IndexEntry,
    tier: LocalTier,
    queue_position: QueuePosition,
) -> (NamespaceId, BlockValue) {
    let level = entry.effective_priority(tier).level;
    (entry.id().namespace, BlockValue { level, queue_position: queue_position.after_use(entry.used_at) })
}

/// Gives a block the default priority in a tier, and returns the one before.
fn expire(core: &Core, block: EntryHandle, tier: LocalTier) -> PriorityLevel {
    let mut shard = core.index.shard_of(block);
    let entry = shard.entry_mut(block);
    let before = entry.effective_priority(tier).level;
    entry.expire(tier);
    before
}
