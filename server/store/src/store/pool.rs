//! The store's interface to the cluster pool: last-tier space, block eviction ranks, and the write budget.
//!
//! The last tier is NVMe, or the arena if the store has no disks. The caller decides which blocks move where, and forwards
//! eviction rank changes to the copies on other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::{BlockId, BlockKind, Generation, NamespaceId, TraceParent, v1};
use parking_lot::MutexGuard;

use super::Store;
use crate::eviction::{BlockRetention, EntryHandle, EvictionGoal, QueueKind, Tick};
use crate::index::{EvictionReason, IndexEntry, NvmeReplica, SHARDS};
use crate::sync::Clock;
use crate::tiers::Core;
use crate::tiers::evictor::Evictor;
use crate::tiers::nvme::WriteBudget;
use crate::tiers::nvme::write::WriteCause;
use crate::tiers::nvme::write::WriterMessage;
use crate::tiers::victims::{HostCandidates, NvmeCandidates};

/// How long after an eviction the tier counts as full at its size at that moment, in microseconds. The time is limited
/// because the cause, such as a full file system, may be temporary.
const FULL_US: u64 = 60_000_000;
const _: () = assert!(FULL_US <= Clock::OPENED_US, "a tier without evictions does not count as full");
/// Share of the arena that unwritten blocks may take before the disks count as behind.
const PENDING_PERCENT_MAX: u64 = 75;

/// The last tier's space, and its puts and evictions since the store opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LastTier {
    /// The configured size.
    pub capacity_bytes: u64,
    /// The allocated part of it.
    pub used_bytes: u64,
    /// Bytes that can be put without an eviction. Blocks that wait to be written count as stored. A full file system,
    /// failed extents and fragmentation reduce this too, once they have caused an eviction.
    pub free_bytes: u64,
    /// Payload bytes in new blocks, excluding moved blocks and popular-block copies.
    pub put_bytes: u64,
    /// The part of `put_bytes` that clients have put.
    pub client_put_bytes: u64,
    /// Blocks that were evicted for space.
    pub evictions: u64,
    /// Total idle time of the evicted blocks, measured from their last use.
    pub evicted_idle_ms: u64,
    /// Whether the remaining write budget is reserved for puts from this node's clients.
    pub is_over_budget: bool,
    /// Whether the disks hang, or are so far behind that further puts would soon evict unwritten blocks from memory.
    pub is_behind: bool,
    /// Whether blocks wait in memory for the write budget.
    pub has_deferred_writes: bool,
}

/// A point-in-time snapshot of a stored block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AgedBlock {
    /// The block.
    pub id: BlockId,
    /// Length of its payload in bytes.
    pub payload_len: u32,
    /// Position in its chain.
    pub depth: u32,
    /// The kind with which another node is to store a copy.
    pub kind: BlockKind,
    /// Its rank, which decides the order of eviction.
    pub rank: v1::BlockRank,
    /// Whether it is pinned on this node.
    pub is_pinned: bool,
    generation: Generation,
    used_at: Tick,
    is_demoted: bool,
    retention: BlockRetention,
}

impl AgedBlock {
    pub(super) fn of(entry: &IndexEntry, now_us: u64) -> Self {
        let is_transient = entry.is_snapshot() && entry.nvme() == NvmeReplica::Absent;
        Self {
            id: entry.id(),
            kind: if is_transient { BlockKind::TransientSnapshot } else { BlockKind::Segment },
            payload_len: entry.payload_len(),
            depth: entry.depth().into(),
            rank: entry.rank(now_us),
            is_pinned: entry.is_pinned(),
            generation: entry.generation(),
            used_at: entry.used_at,
            is_demoted: entry.last_use().queue == QueueKind::Demoted,
            retention: entry.retention(),
        }
    }

    /// Adds `time` to the age of the block, and to the time for which it has been unused.
    pub(super) fn aged_by(mut self, time: Duration) -> Self {
        self.rank.idle_ms += time.as_millis() as u64;
        self.rank.age_ms += time.as_millis() as u64;
        self
    }

    /// True if `later` is a snapshot of the same block, and the block was not used, demoted, retained, pinned or replaced
    /// between the two snapshots.
    pub fn is_unchanged_in(&self, later: &Self) -> bool {
        // The comparison ignores `rank`, because its idle time grows by itself. The private fields cover the other parts
        // of the rank.
        *later == Self { rank: later.rank, kind: later.kind, ..*self }
    }

    /// True if the block's retention changed between this snapshot and `later`.
    pub fn is_retained_in(&self, later: &Self) -> bool {
        self.retention != later.retention
    }

    /// True if this block and `other` have the same last-use time, as all blocks in one request do.
    pub fn is_used_with(&self, other: &Self) -> bool {
        self.used_at == other.used_at
    }
}

impl Store {
    /// Number of shards in which a store's blocks are listed.
    pub const SHARDS: usize = SHARDS;

    /// Whether the last tier is NVMe.
    pub fn has_nvme(&self) -> bool {
        self.core().nvme.is_some()
    }

    /// Returns the last tier's capacity, usage and eviction counters. The last tier is NVMe if the store has disks, and the
    /// arena otherwise. The call's cost does not grow with the store size.
    pub fn last_tier(&self) -> LastTier {
        let core = self.core();
        let counters = &core.counters;
        let now_us = core.clock.now_us();

        let mut is_over_budget = false;
        let mut is_behind = false;
        let mut has_deferred_writes = false;
        let mut capacity_bytes = core.arena.len_bytes();
        let mut waiting_bytes = 0;
        if let Some(nvme) = &core.nvme {
            capacity_bytes = nvme.volume.capacity_bytes();
            // In-flight writes already have their slots, which count as used.
            let in_flight_bytes = nvme.write_queue.lock().in_flight_bytes();
            let pending_bytes = nvme.pending_writes.lock().record_bytes();
            waiting_bytes = pending_bytes.saturating_sub(in_flight_bytes);
            is_behind =
                pending_bytes > core.arena.len_bytes() / 100 * PENDING_PERCENT_MAX || self.is_disk_hung();
            if let Some(budget) = &mut *nvme.budget.lock() {
                has_deferred_writes = budget.deferred_count() > 0;
                is_over_budget = has_deferred_writes || budget.is_low(now_us);
            }
        }

        // A tier that had to evict below its capacity cannot use the rest.
        let has_evicted_recently = now_us < counters.full_at_us.value() + FULL_US;
        let usable_bytes = if has_evicted_recently {
            counters.full_bytes.value().min(capacity_bytes)
        } else {
            capacity_bytes
        };
        let used_bytes = core.last_tier_used_bytes();
        LastTier {
            capacity_bytes,
            used_bytes,
            free_bytes: usable_bytes.saturating_sub(used_bytes + waiting_bytes),
            put_bytes: counters.own_put_bytes.value(),
            client_put_bytes: counters.client_put_bytes.value(),
            evictions: counters.evictions_for_space.value(),
            evicted_idle_ms: counters.evicted_idle_ms.value(),
            is_over_budget,
            is_behind,
            has_deferred_writes,
        }
    }

    /// A block with its current eviction rank; `None` if no tier holds it. Does not count as a use.
    pub fn ranked(&self, id: &BlockId) -> Option<AgedBlock> {
        let now_us = self.core().clock.now_us();
        let shard = self.core().index.shard(id);
        shard.get(id).filter(|entry| entry.is_readable()).map(|entry| AgedBlock::of(entry, now_us))
    }

    /// Returns the ids of all blocks in one index shard, so that a caller can scan the store in small steps. `shard` must be
    /// below [`Store::SHARDS`].
    pub fn blocks_in_shard(&self, shard: usize) -> Vec<BlockId> {
        let shard = self.core().index.shard_at(shard);
        shard.entries().filter(|entry| entry.is_readable()).map(IndexEntry::id).collect()
    }

    /// The block that the last tier would evict next; `None` if it can evict none.
    pub fn next_victim(&self) -> Option<AgedBlock> {
        let mut victim = None;
        self.preview(|block| {
            victim = Some(block);
            ControlFlow::Break(())
        });
        victim
    }

    /// Returns the idle time of the last tier's oldest block, or zero if there is none. Only blocks whose priority is not
    /// above the default and whose namespace is not protected by its share are considered. Unlike the next victim's age, this
    /// value changes slowly.
    pub fn eviction_age(&self) -> Duration {
        let core = &**self.core();
        let now_us = core.clock.now_us();
        let oldest_use = match &core.nvme {
            Some(nvme) => nvme.evictor.lock().oldest_use(now_us, &NvmeCandidates { core, nvme, now_us }),
            None => core.host_evictor.lock().oldest_use(now_us, &HostCandidates { core, now_us }),
        };
        Duration::from_micros(oldest_use.map_or(0, |used_at| now_us.saturating_sub(used_at.begin_us())))
    }

    /// The bytes written to the drives for one cause since the store opened.
    pub fn written_bytes(&self, cause: WriteCause) -> u64 {
        self.core().counters.written_bytes(cause)
    }

    /// Returns the blocks that the last tier would evict next, in that order, until their payloads add up to `bytes`. Evicts
    /// nothing. The list may exceed `bytes`, because it ends only where another request's blocks start. Pinned and leased
    /// blocks are left out, and so are those for which `is_excluded` is true. At most 4,096 blocks are examined.
    pub fn coldest(&self, bytes: u64, is_excluded: impl Fn(&BlockId) -> bool) -> Vec<AgedBlock> {
        let mut coldest: Vec<AgedBlock> = Vec::new();
        let mut listed_bytes = 0;
        self.preview(|block| {
            let begins_another_request = coldest.last().is_some_and(|last| !last.is_used_with(&block));
            if listed_bytes >= bytes && begins_another_request {
                return ControlFlow::Break(());
            }
            if !is_excluded(&block.id) {
                listed_bytes += u64::from(block.payload_len);
                coldest.push(block);
            }
            ControlFlow::Continue(())
        });
        coldest
    }

    /// Returns the bytes that a namespace uses in the last tier, and the eviction rank of its next victim there.
    /// `incoming_bytes` is zero, because only the caller knows the copies in flight.
    pub fn namespace_space(&self, id: NamespaceId) -> v1::NamespaceSpace {
        let core = &**self.core();
        let now_us = core.clock.now_us();
        let mut evictor = core.lock_last_evictor();
        let victim = match &core.nvme {
            Some(nvme) => evictor.next_in_namespace(id, now_us, &NvmeCandidates { core, nvme, now_us }),
            None => evictor.next_in_namespace(id, now_us, &HostCandidates { core, now_us }),
        };
        v1::NamespaceSpace {
            namespace_id: id.0,
            used_bytes: evictor.charged_bytes(id),
            lowest: victim.map(|victim| core.index.shard_of(victim).entry(victim).rank(now_us)),
            incoming_bytes: 0,
        }
    }

    /// Returns the last-tier bytes for each namespace that has blocks there, as counted for quotas and shares.
    pub fn namespace_bytes(&self) -> BTreeMap<NamespaceId, u64> {
        self.core().lock_last_evictor().used_bytes()
    }

    /// Sets the bytes that each namespace stores on other pool nodes. They count towards the namespace's last-tier share, so
    /// that a namespace that is small in the pool is not evicted for being large on this node.
    pub fn set_remote_bytes(&self, remote_bytes: BTreeMap<NamespaceId, u64>) {
        self.core().lock_last_evictor().set_remote_bytes(remote_bytes);
    }

    /// Returns the namespaces that have blocks in the pool, but less than their fair share. The last tier evicts their
    /// live blocks only if it can evict no others.
    pub fn namespaces_below_share(&self) -> BTreeSet<NamespaceId> {
        let core = &**self.core();
        let now_us = core.clock.now_us();
        let mut evictor = core.lock_last_evictor();
        match &core.nvme {
            Some(nvme) => evictor.namespaces_below_share(now_us, &NvmeCandidates { core, nvme, now_us }),
            None => evictor.namespaces_below_share(now_us, &HostCandidates { core, now_us }),
        }
    }

    /// Removes a block from every tier after it was moved to another node. Returns false and changes nothing if the block
    /// is pinned, or has changed since the snapshot `block` was taken.
    pub fn release_moved(&self, block: &AgedBlock) -> bool {
        self.remove_unchanged(block, EvictionReason::Moved)
    }

    /// Evicts a block from every tier, and records its low eviction rank as the reason. Returns false and changes nothing if
    /// the block is pinned, or has changed since the snapshot `block` was taken.
    pub fn evict(&self, block: &AgedBlock) -> bool {
        self.remove_unchanged(block, EvictionReason::LowestRank(block.rank.retention().priority))
    }

    /// Evicts up to `count` least valuable blocks from every tier, for example to make space in a full block directory. The
    /// candidates are the last tier's next victims (at most 4,096) and the blocks that are only in the arena.
    pub fn evict_lowest(&self, count: usize) {
        let mut lowest = Vec::new();
        self.preview(|block| {
            if lowest.len() >= count {
                return ControlFlow::Break(());
            }
            lowest.push(block);
            ControlFlow::Continue(())
        });
        if self.has_nvme() {
            lowest.extend(self.lowest_only_in_memory(count));
            // Within a priority, demoted blocks are first, and then the oldest.
            lowest.sort_by_key(|block| (block.rank.priority, !block.is_demoted, block.used_at));
            lowest.truncate(count);
        }
        for block in &lowest {
            self.evict(block);
        }
    }

    /// Removes an additional copy of a popular block, unless it was pinned or written to NVMe meanwhile.
    pub fn release_popular_copy(&self, id: &BlockId) {
        self.core().remove_from_tiers(id, EvictionReason::CopyUnused, |entry| {
            entry.nvme() == NvmeReplica::Absent && !entry.is_pinned()
        });
    }

    /// Marks a block as used by `request` without reading it. Returns false if no tier holds the block.
    pub fn mark_used(&self, id: &BlockId, request: Option<TraceParent>) -> bool {
        let now_us = self.core().clock.now_us();
        let mut shard = self.core().index.shard(id);
        let Some(handle) = shard.find(id) else { return false };
        self.core().record_use(&mut shard, handle, request, now_us);
        true
    }

    /// Applies the eviction rank that another node reports for a block. Returns false if no tier holds the block.
    ///
    /// A copy's rank contributes a higher age, a later use and a stronger retention. An engine's lookup contributes only its
    /// use, which this node then forwards to the other copies. A retention that a client has set applies as in
    /// [`Store::retain`], and a client's demotion as in [`Store::demote`].
    pub fn update_rank(&self, id: &BlockId, rank: &v1::BlockRank, source: v1::RankSource) -> bool {
        let core = self.core();
        match source {
            v1::RankSource::Copy => {
                core.merge_age(id, rank);
                let is_stored = core.merge_last_use(id, rank);
                core.merge_retention(id, rank);
                is_stored
            }
            v1::RankSource::Lookup => {
                core.mark_unshared(id);
                core.merge_last_use(id, rank)
            }
            v1::RankSource::Retention => self.retain(id, rank.retention()),
            v1::RankSource::Demotion => self.demote(id),
        }
    }

    /// Marks a block's eviction rank as changed, so that [`Store::take_changed_ranks`] returns the block. The caller uses
    /// this when an earlier change may not have reached all copies.
    pub fn mark_rank_changed(&self, id: &BlockId) {
        self.core().mark_unshared(id);
    }

    /// Returns the blocks in one index shard that were used or retained since the last call for that shard. The caller sends
    /// their eviction ranks to the copies on other nodes. Ranks that came from other copies do not count as changes. `shard`
    /// must be below [`Store::SHARDS`].
    pub fn take_changed_ranks(&self, shard: usize) -> Vec<BlockId> {
        let versions = self.core().index.shard_at(shard).take_unshared_ranks();
        versions.iter().map(|version| version.id).collect()
    }

    /// Starts persisting changed eviction ranks, so that they survive a crash. The store does this automatically when it
    /// closes.
    pub fn save_ranks(&self) {
        if let Some(nvme) = &self.core().nvme {
            // Fails only if the store is closed.
            let _ = nvme.mailbox.send(WriterMessage::SaveRanks);
        }
    }

    /// Starts writing a block to NVMe if it is only in the arena. Otherwise does nothing.
    pub fn write_to_nvme(&self, id: &BlockId) {
        self.core().write_urgently(id);
    }

    /// Limits the writes to NVMe to `bytes_per_day`. Call it once, before the first put. A burst may use one hour's budget,
    /// but at most an eighth of the tier. New blocks beyond the budget wait in memory. Durable puts and pinned blocks are
    /// always written, and are charged to the budget too. A scarce budget is divided equally among namespaces.
    pub fn set_write_budget(&self, bytes_per_day: u64) {
        if let Some(nvme) = &self.core().nvme {
            let now_us = self.core().clock.now_us();
            let budget = WriteBudget::new(bytes_per_day, nvme.volume.capacity_bytes(), now_us);
            *nvme.budget.lock() = Some(budget);
        }
    }

    /// Starts writing held snapshots that are due and blocks that are waiting for the write budget, as far as the budget
    /// currently allows. Call it regularly. A put whose block has to wait also does this.
    pub fn write_deferred(&self) {
        self.core().write_deferred();
    }

    /// Whether a block waits in memory for the write budget.
    pub fn is_deferred(&self, id: &BlockId) -> bool {
        let Some(nvme) = &self.core().nvme else { return false };
        nvme.budget.lock().as_ref().is_some_and(|budget| budget.is_deferred(id))
    }

    /// Returns the blocks that wait for the write budget, in write order, until their payloads add up to `bytes`. Blocks for
    /// which `is_excluded` is true are left out, and at most 4,096 blocks are examined.
    pub fn deferred(&self, bytes: u64, is_excluded: impl Fn(&BlockId) -> bool) -> Vec<AgedBlock> {
        let Some(nvme) = &self.core().nvme else { return Vec::new() };
        let ids: Vec<BlockId> = match &*nvme.budget.lock() {
            Some(budget) => budget.deferred().take(CHAIN_BLOCKS_MAX).collect(),
            None => Vec::new(),
        };

        let mut deferred = Vec::new();
        let mut listed_bytes = 0;
        for id in &ids {
            if is_excluded(id) {
                continue;
            }
            let Some(block) = self.ranked(id) else { continue };
            if listed_bytes >= bytes {
                break;
            }
            listed_bytes += u64::from(block.payload_len);
            deferred.push(block);
        }
        deferred
    }

    /// Calls `visit` with the last tier's blocks in eviction order, until `visit` breaks.
    fn preview(&self, mut visit: impl FnMut(AgedBlock) -> ControlFlow<()>) {
        let core = &**self.core();
        let now_us = core.clock.now_us();
        let visit_handle = |handle: EntryHandle| {
            let block = AgedBlock::of(core.index.shard_of(handle).entry(handle), now_us);
            visit(block)
        };
        match &core.nvme {
            Some(nvme) => {
                nvme.evictor.lock().preview(now_us, &NvmeCandidates { core, nvme, now_us }, visit_handle);
            }
            None => core.host_evictor.lock().preview(now_us, &HostCandidates { core, now_us }, visit_handle),
        }
    }

    /// Returns up to `count` of the arena's next victims that have no replica on NVMe. The NVMe eviction queues do not
    /// contain these blocks.
    fn lowest_only_in_memory(&self, count: usize) -> Vec<AgedBlock> {
        let core = &**self.core();
        let now_us = core.clock.now_us();
        let mut lowest = Vec::new();
        let candidates = HostCandidates { core, now_us };
        core.host_evictor.lock().preview(now_us, &candidates, |handle| {
            if lowest.len() >= count {
                return ControlFlow::Break(());
            }
            let shard = core.index.shard_of(handle);
            let entry = shard.entry(handle);
            if entry.nvme() == NvmeReplica::Absent {
                lowest.push(AgedBlock::of(entry, now_us));
            }
            ControlFlow::Continue(())
        });
        lowest
    }

    /// Removes a block from every tier, unless it is pinned or has changed since it was ranked. Returns true if it did.
    fn remove_unchanged(&self, block: &AgedBlock, reason: EvictionReason) -> bool {
        let now_us = self.core().clock.now_us();
        let removed = self.core().remove_from_tiers(&block.id, reason, |entry| {
            !entry.is_pinned() && block.is_unchanged_in(&AgedBlock::of(entry, now_us))
        });
        removed.is_some()
    }
}

impl Core {
    /// Updates the [`LastTier`] counters for a block that the last tier evicts, and remembers at which size the tier was
    /// full. Call it before the block's slot is freed, so that this size includes the block. The caller holds no shard lock.
    pub(crate) fn record_eviction(&self, goal: EvictionGoal, used_at: Tick, now_us: u64) {
        // Evictions for a quota or a smaller size do not show that the tier is full.
        if !matches!(goal, EvictionGoal::Space | EvictionGoal::Window) {
            return;
        }
        let idle_ms = now_us.saturating_sub(used_at.begin_us()) / 1_000;
        self.counters.evictions_for_space.add(1);
        self.counters.evicted_idle_ms.add(idle_ms);
        self.counters.full_bytes.set(self.last_tier_used_bytes());
        self.counters.full_at_us.set(now_us);
    }

    fn lock_last_evictor(&self) -> MutexGuard<'_, Evictor> {
        match &self.nvme {
            Some(nvme) => nvme.evictor.lock(),
            None => self.host_evictor.lock(),
        }
    }

    fn last_tier_used_bytes(&self) -> u64 {
        match &self.nvme {
            Some(nvme) => nvme.space.lock().used_bytes(),
            None => self.arena.space().lock().used_bytes(),
        }
    }
}
