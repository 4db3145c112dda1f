//! Each tier's blocks as eviction candidates.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use hearth_proto::planted_bug;

use super::{Core, NvmeTier};
use crate::arena::HostBlock;
use crate::eviction::{
    BlockValue, CandidateState, EntryHandle, EvictionCandidates, EvictionGoal, PriorityLevel, QueueKind,
    QueuePosition, QueuedBlock,
};
use crate::index::{EvictionReason, IndexEntry, LocalTier, LockMode, Shard};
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

impl HostCandidates<'_> {
    /// True if a block of the arena is not leased and may leave the arena. The result stays valid while `shard` is
    /// locked.
    fn is_evictable(&self, shard: &Shard, entry: &IndexEntry, host: &HostBlock) -> bool {
        // New leases need the lock of this shard, or another lease, which is already counted.
        !is_leased(host) && self.core.may_leave_arena(shard, entry, self.now_us)
    }
}

impl EvictionCandidates<EntryHandle> for HostCandidates<'_> {
    fn state(&self, block: EntryHandle) -> CandidateState {
        let shard = self.core.index.shard_of(block);
        let entry = shard.entry(block);
        match shard.host(block) {
            Some(host) => CandidateState {
                is_free: self.is_evictable(&shard, entry, host),
                ..candidate_state(entry, host.queue_position())
            },
            None => CandidateState { is_free: false, ..candidate_state(entry, entry.queue_position()) },
        }
    }

    fn set_queue_position(&self, block: EntryHandle, queue_position: QueuePosition) {
        let mut shard = self.core.index.shard_of(block);
        let host = shard.host(block).expect("a candidate of the arena tier is in the arena");
        host.set_queue_position(queue_position);
        if self.core.nvme.is_none() {
            // The block's rank is computed from the position in its entry, which must follow the last tier: here, the
            // arena.
            shard.entry_mut(block).set_queue_position(queue_position);
        }
    }
}

impl EvictableBlocks for HostCandidates<'_> {
    fn capacity_bytes(&self) -> u64 {
        self.core.arena.len_bytes()
    }

    fn refresh_priority(&self, block: EntryHandle) {
        let mut shard = self.core.index.shard_of(block);
        shard.entry_mut(block).refresh_priority(LocalTier::Host, self.core.last_tier(), self.now_us);
    }

    fn end_raised_priority(&self, block: EntryHandle) {
        end_raised_priority(self.core, block);
    }

    fn value(&self, block: EntryHandle, mode: LockMode) -> Option<BlockValue> {
        let shard = self.core.index.lock_shard_of(block, mode)?;
        let entry = shard.try_entry(block)?;
        let host = shard.host(block)?;
        if !host.is_queued() || !self.is_evictable(&shard, entry, host) {
            return None;
        }
        Some(block_value(entry, LocalTier::Host, host.queue_position()))
    }

    fn queued(&self, block: EntryHandle) -> QueuedBlock {
        let shard = self.core.index.shard_of(block);
        let host = shard.host(block).expect("a candidate of the arena tier is in the arena");
        shard.entry(block).queued(LocalTier::Host, host.queue_position())
    }

    fn sector(&self, block: EntryHandle) -> Option<u64> {
        self.core.index.shard_of(block).host(block).map(|host| host.slot().sector())
    }

    fn evict(&self, evictor: &mut Evictor, block: EntryHandle, goal: EvictionGoal) -> bool {
        let core = self.core;
        let shard = core.index.shard_of(block);
        if shard.host(block).is_none_or(|host| is_leased(host)) {
            return false;
        }
        let used_at = shard.entry(block).used_at;
        let level = shard.entry(block).effective_priority(LocalTier::Host).level;
        let Some(host) = core.evict_host(evictor, shard, block, goal, self.now_us) else { return false };
        let is_ordinary = level == PriorityLevel::DEFAULT && host.queue_position().queue == QueueKind::Normal;
        if is_ordinary && goal == EvictionGoal::Space {
            core.arena_victim_used_us.store(used_at.begin_us(), Ordering::Relaxed);
        }
        if core.nvme.is_none() {
            core.record_eviction(goal, used_at, self.now_us);
        }
        planted_bug!(SlotReusedUnderLease => release_despite_lease(core, &host));
        drop(host);
        true
    }
}

/// True if a lease keeps the block from being evicted (INV-BYTES).
fn is_leased(host: &HostBlock) -> bool {
    planted_bug!(SlotReusedUnderLease => return false);
    host.is_leased()
}

/// Implements the planted bug `SlotReusedUnderLease`: frees an evicted block's slot while it is still leased.
fn release_despite_lease(core: &Core, host: &Arc<HostBlock>) {
    if host.is_leased() {
        core.arena.space().lock().release(host.slot().sector());
        // Dropping the lease must not release the slot again.
        std::mem::forget(Arc::clone(host));
    }
}

impl EvictionCandidates<EntryHandle> for NvmeCandidates<'_> {
    fn state(&self, block: EntryHandle) -> CandidateState {
        let shard = self.core.index.shard_of(block);
        let entry = shard.entry(block);
        CandidateState { is_free: !entry.is_pinned(), ..candidate_state(entry, entry.queue_position()) }
    }

    fn set_queue_position(&self, block: EntryHandle, queue_position: QueuePosition) {
        self.core.index.shard_of(block).entry_mut(block).set_queue_position(queue_position);
    }
}

impl EvictableBlocks for NvmeCandidates<'_> {
    fn capacity_bytes(&self) -> u64 {
        self.nvme.volume.capacity_bytes()
    }

    fn refresh_priority(&self, block: EntryHandle) {
        let mut shard = self.core.index.shard_of(block);
        shard.entry_mut(block).refresh_priority(LocalTier::Nvme, self.core.last_tier(), self.now_us);
    }

    fn end_raised_priority(&self, block: EntryHandle) {
        end_raised_priority(self.core, block);
    }

    fn value(&self, block: EntryHandle, mode: LockMode) -> Option<BlockValue> {
        let shard = self.core.index.lock_shard_of(block, mode)?;
        let entry = shard.try_entry(block)?;
        if !entry.is_on_nvme() || entry.is_pinned() {
            return None;
        }
        Some(block_value(entry, LocalTier::Nvme, entry.queue_position()))
    }

    fn queued(&self, block: EntryHandle) -> QueuedBlock {
        let shard = self.core.index.shard_of(block);
        let entry = shard.entry(block);
        entry.queued(LocalTier::Nvme, entry.queue_position())
    }

    fn sector(&self, block: EntryHandle) -> Option<u64> {
        self.core.index.shard_of(block).entry(block).record_sector()
    }

    fn evict(&self, evictor: &mut Evictor, block: EntryHandle, goal: EvictionGoal) -> bool {
        let Self { core, nvme, now_us } = *self;
        let shard = core.index.shard_of(block);
        let entry = shard.entry(block);
        if entry.is_pinned() {
            return false;
        }
        let version = entry.version();
        let reason = EvictionReason::of_eviction(entry, LocalTier::Nvme, goal, core.nvme.is_some(), now_us);
        let used_at = entry.used_at;

        let sector = core.unpublish_nvme(nvme, evictor, shard, block, reason);
        core.record_eviction(goal, used_at, now_us);
        core.counters.evicted_nvme.add(1);
        core.release_nvme_slot(nvme, &version, sector);
        true
    }
}

/// Describes a block at `queue_position` to the eviction queues. The result marks the block as evictable; a caller that knows
/// about a lease or a pin overrides `is_free`.
pub(crate) fn candidate_state(entry: &IndexEntry, queue_position: QueuePosition) -> CandidateState {
    CandidateState { used_at: entry.used_at, queue_position, depth: entry.depth(), is_free: true }
}

/// Returns the value by which a block at `queue_position` in `tier` is compared with other victims. It includes a use
/// that the eviction queues have not applied yet.
pub(crate) fn block_value(entry: &IndexEntry, tier: LocalTier, queue_position: QueuePosition) -> BlockValue {
    let level = entry.effective_priority(tier).level;
    BlockValue {
        level,
        queue_position: queue_position.after_use(entry.used_at),
        namespace: entry.id().namespace,
    }
}

/// Drops a block's raised priority to stay within the budget, and counts the event.
fn end_raised_priority(core: &Core, block: EntryHandle) {
    let mut shard = core.index.shard_of(block);
    shard.entry_mut(block).end_raised_priority();
    shard.unsaved_ranks.insert(block);
    core.counters.retentions_over_budget.add(1);
}
