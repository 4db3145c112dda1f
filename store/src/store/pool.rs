//! The store as one part of a cluster's pool: the space of its last tier, and the blocks that could leave it.
//!
//! The last tier is NVMe, or the arena of a store without disks. The caller decides what moves where.

use std::ops::ControlFlow;

use hearth_proto::{BlockId, Generation, NamespaceId, v1};

use super::{Store, put};
use crate::eviction::{EntryHandle, EvictionGoal, Tick};
use crate::index::{EvictionReason, IndexEntry, NvmeReplica};
use crate::tiers::Core;
use crate::tiers::victims::{HostCandidates, NvmeCandidates};

/// Time after an eviction for which the tier counts as full at the size that it had then, in microseconds.
const FULL_US: u64 = 60_000_000;

/// The space of the last tier, and its puts and evictions since the store opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LastTier {
    /// The configured size.
    pub capacity_bytes: u64,
    /// The allocated part of it.
    pub used_bytes: u64,
    /// Bytes that can be put without an eviction. Blocks that wait to be written count as stored. A full file system,
    /// failed extents and fragmentation reduce this too, once they have caused an eviction.
    pub free_bytes: u64,
    /// Payload bytes of the new blocks with [`PutOrigin::Client`](crate::PutOrigin::Client).
    pub put_bytes: u64,
    /// Blocks that were evicted for space.
    pub evictions: u64,
    /// Sum of the times since the last use of those blocks.
    pub evicted_idle_ms: u64,
}

/// A block that the last tier would evict soon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ColdBlock {
    /// The block.
    pub id: BlockId,
    /// Length of its payload in bytes.
    pub payload_len: u32,
    /// Its value.
    pub rank: v1::BlockRank,
    generation: Generation,
    used_at: Tick,
    depth: u16,
}

impl Store {
    /// Whether the last tier is NVMe.
    pub fn has_nvme(&self) -> bool {
        self.core().nvme.is_some()
    }

    /// The space of the last tier. Takes a few locks and no time that grows with the store.
    pub fn last_tier(&self) -> LastTier {
        let (core, counters) = (self.core(), &self.core().counters);
        let mut capacity_bytes = core.arena.len_bytes();
        let mut waiting_bytes = 0;
        if let Some(nvme) = &core.nvme {
            capacity_bytes = nvme.volume.capacity_bytes();
            // Writes that have begun have their slots.
            let in_flight_bytes = nvme.write_queue.lock().in_flight_bytes();
            waiting_bytes = nvme.pending_writes.lock().record_bytes().saturating_sub(in_flight_bytes);
        }
        let was_full = core.clock.now_us() < counters.full_at_us.value() + FULL_US;
        let usable_bytes =
            if was_full { counters.full_bytes.value().min(capacity_bytes) } else { capacity_bytes };
        let used_bytes = core.last_tier_used_bytes();
        LastTier {
            capacity_bytes,
            used_bytes,
            free_bytes: usable_bytes.saturating_sub(used_bytes + waiting_bytes),
            put_bytes: counters.client_put_bytes.value(),
            evictions: counters.evictions_for_space.value(),
            evicted_idle_ms: counters.evicted_idle_ms.value(),
        }
    }

    /// The blocks that the last tier would evict next, in that order: at least one, until they have `bytes` of payload,
    /// and at most 1,024. The parts of a segment are not separated. Pinned and leased blocks are left out.
    pub fn coldest(&self, bytes: u64) -> Vec<ColdBlock> {
        let (core, now_us) = (&**self.core(), self.core().clock.now_us());
        let (mut coldest, mut listed_bytes) = (Vec::<ColdBlock>::new(), 0);
        let visit = |block: EntryHandle, rank| {
            let shard = core.index.shard_of(block);
            let entry = shard.entry(block);
            let (id, payload_len, used_at, depth) =
                (entry.id(), entry.payload_len(), entry.used_at, entry.depth());
            let ends_segment = |last: &ColdBlock| {
                (last.used_at, last.depth) != (used_at, depth) || id.key.other_parts().next().is_none()
            };
            if listed_bytes >= bytes && coldest.last().is_some_and(ends_segment) {
                return ControlFlow::Break(());
            }
            listed_bytes += u64::from(payload_len);
            coldest.push(ColdBlock { id, payload_len, rank, generation: entry.generation(), used_at, depth });
            ControlFlow::Continue(())
        };
        match &core.nvme {
            Some(nvme) => nvme.evictor.lock().preview(now_us, &NvmeCandidates { core, nvme, now_us }, visit),
            None => core.host_evictor.lock().preview(now_us, &HostCandidates { core, now_us }, visit),
        }
        coldest
    }

    /// What the last tier holds of a namespace.
    pub fn namespace_space(&self, id: NamespaceId) -> v1::NamespaceSpace {
        let (core, now_us) = (&**self.core(), self.core().clock.now_us());
        match &core.nvme {
            Some(nvme) => {
                nvme.evictor.lock().namespace_space(id, now_us, &NvmeCandidates { core, nvme, now_us })
            }
            None => core.host_evictor.lock().namespace_space(id, now_us, &HostCandidates { core, now_us }),
        }
    }

    /// Removes a block from every tier because another node has it now. Returns false and changes nothing if the block
    /// was used, pinned or removed since [`Store::coldest`] listed it.
    pub fn release_moved(&self, block: &ColdBlock) -> bool {
        let is_unchanged = |entry: &IndexEntry| {
            (entry.generation(), entry.used_at) == (block.generation, block.used_at) && !entry.is_pinned()
        };
        self.core().remove_from_tiers(&block.id, EvictionReason::Moved, is_unchanged).is_some()
    }

    /// Removes an additional copy of a popular block, unless it was pinned or written to NVMe meanwhile.
    pub fn release_popular_copy(&self, id: &BlockId) {
        let is_temporary = |entry: &IndexEntry| entry.nvme() == NvmeReplica::Absent && !entry.is_pinned();
        self.core().remove_from_tiers(id, EvictionReason::CopyUnused, is_temporary);
    }

    /// Counts a use of a block without reading it. Does nothing if no tier holds the block.
    pub fn mark_used(&self, id: &BlockId) {
        let (core, now_us) = (self.core(), self.core().clock.now_us());
        let mut shard = core.index.shard(id);
        if let Some(handle) = shard.find(id) {
            core.record_use(&mut shard, handle, now_us);
        }
    }

    /// Starts to write a block to NVMe that is only in the arena. Does nothing in other cases.
    pub fn write_to_nvme(&self, id: &BlockId) {
        put::write_to_nvme(self.core(), id);
    }
}

impl Core {
    /// Counts an eviction from the last tier, before its slot is free. The caller holds no lock of a shard.
    pub(crate) fn record_eviction(&self, goal: EvictionGoal, used_at: Tick, now_us: u64) {
        if matches!(goal, EvictionGoal::Space | EvictionGoal::Window) {
            self.counters.evictions_for_space.add(1);
            self.counters.evicted_idle_ms.add(now_us.saturating_sub(used_at.begin_us()) / 1_000);
            self.counters.full_bytes.set(self.last_tier_used_bytes());
            self.counters.full_at_us.set(now_us);
        }
    }

    fn last_tier_used_bytes(&self) -> u64 {
        self.nvme.as_ref().map_or(self.arena.space(), |nvme| &nvme.space).lock().used_bytes()
    }
}
