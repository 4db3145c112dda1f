//! Evicts blocks from a tier until a record fits, and enforces namespace quotas.
//!
//! Each namespace has its own eviction queues, and the evictor picks the least valuable block among the queue heads. If a
//! namespace exceeds its quota, its blocks are evicted first. A namespace below its fair share is skipped while it has no
//! dead block (INV-TENANT). Raised priorities have a budget, so that they cannot take a whole tier.
//!
//! Namespaces are sorted by eviction bound, so an eviction visits only a few namespaces. The shares depend on all namespaces,
//! and are recomputed after as many changes as there are namespaces.

mod namespace;
mod shares;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use hearth_proto::NamespaceId;
use parking_lot::Mutex;

use self::namespace::{EvictableNamespace, EvictionBound};
use self::shares::{Shares, fair_share};
use crate::arena::space::{SpaceMap, record_sectors};
use crate::eviction::{BlockValue, EntryHandle, EvictionCandidates, EvictionGoal, QueuedBlock, Tick};
use crate::index::LockMode;

/// Maximum number of blocks that one call evicts in their order. A long record among short ones may need many. The
/// limit bounds how long other calls wait: evicting a block takes about a microsecond.
const EVICTIONS_MAX: usize = 1_024;
/// Blocks with a raised priority may take 1/N of a tier, and of an exhausted quota, where N is this value.
const RAISED_DIVISOR: u64 = 2;
/// Maximum number of blocks that one preview visits: the longest chain.
const PREVIEWED_MAX: usize = hearth_proto::limits::CHAIN_BLOCKS_MAX;
/// Maximum number of namespaces without an evictable block that one call rechecks. They are rechecked round-robin.
const BUSY_RETRIES_MAX: usize = 8;

/// The blocks of a tier, for the evictor.
pub(crate) trait EvictableBlocks: EvictionCandidates<EntryHandle> {
    /// The size of the tier.
    fn capacity_bytes(&self) -> u64;

    /// Updates a dequeued block's priority after its retention was due to expire.
    fn refresh_priority(&self, block: EntryHandle);

    /// Gives the default priority to a block with a raised one that is in no queue.
    fn end_raised_priority(&self, block: EntryHandle);

    /// The value of a block; `None` if the block cannot be evicted now, or if `mode` forbids waiting for its shard.
    fn value(&self, block: EntryHandle, mode: LockMode) -> Option<BlockValue>;

    /// The block as it is queued.
    fn queued(&self, block: EntryHandle) -> QueuedBlock;

    /// The first sector of the block's record in this tier.
    fn sector(&self, block: EntryHandle) -> Option<u64>;

    /// Evicts a block that is queued in `evictor`. Returns false if the block is in use by now.
    fn evict(&self, evictor: &mut Evictor, block: EntryHandle, goal: EvictionGoal) -> bool;
}

/// A tier's evictable blocks, in eviction order.
#[derive(Default)]
pub(crate) struct Evictor {
    /// All namespaces with blocks or a quota.
    namespaces: BTreeMap<NamespaceId, EvictableNamespace>,
    /// All those namespaces in the order of eviction.
    bounds: BTreeSet<(EvictionBound, NamespaceId)>,
    /// The namespaces whose eviction bounds expire, ordered by expiry time in microseconds.
    bound_expiries: BTreeSet<(u64, NamespaceId)>,
    /// The namespaces that exceed their quotas.
    over_quota: BTreeSet<NamespaceId>,
    shares: Shares,
    /// Number of further insertions and removals after which the shares are computed again.
    changes_until_division: usize,
    /// How often any namespace was visited.
    #[cfg(test)]
    visit_count: u64,
}

/// What it costs to evict a block out of its order, because a longer record needs its place.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WindowCost {
    /// Whether the block is live, and its namespace is below its share.
    is_protected: bool,
    value: BlockValue,
}

impl Evictor {
    /// Adds a block to the eviction queues of its namespace, and charges its bytes to the namespace's quota.
    pub(crate) fn insert(&mut self, block: EntryHandle, queued: &QueuedBlock) {
        self.changes_until_division = self.changes_until_division.saturating_sub(1);
        self.update(queued.namespace, |namespace, _| namespace.insert(block, queued));
    }

    /// Removes a block from the eviction queues and from the quota of its namespace. `queued` must describe the block as
    /// it is queued now.
    pub(crate) fn remove(&mut self, block: EntryHandle, queued: &QueuedBlock) {
        self.changes_until_division = self.changes_until_division.saturating_sub(1);
        self.update(queued.namespace, |namespace, _| namespace.remove(block, queued));
    }

    /// Replaces the quotas of all namespaces. The caller then calls [`Evictor::enforce_quotas`].
    pub(crate) fn set_quotas(&mut self, quotas: &BTreeMap<NamespaceId, u64>) {
        let ids: BTreeSet<NamespaceId> = self.namespaces.keys().chain(quotas.keys()).copied().collect();
        for id in ids {
            self.update(id, |namespace, _| {
                namespace.quota_bytes = quotas.get(&id).copied();
                namespace.bound = EvictionBound::Unknown;
            });
        }
    }

    /// Replaces the bytes that each namespace has on the other nodes of the pool, which count for its share.
    pub(crate) fn set_remote_bytes(&mut self, remote_bytes: BTreeMap<NamespaceId, u64>) {
        if remote_bytes != self.shares.remote_bytes {
            self.shares.remote_bytes = remote_bytes;
            self.changes_until_division = 0;
        }
    }

    /// Evicts blocks of the namespaces that exceed their quotas. Returns true if it stopped after [`EVICTIONS_MAX`]
    /// blocks, so that the caller should call it again.
    pub(crate) fn enforce_quotas(&mut self, now_us: u64, blocks: &impl EvictableBlocks) -> bool {
        for id in self.over_quota.clone() {
            self.update(id, |namespace, _| {
                let quota_bytes = namespace.quota_bytes.expect("only a namespace with a quota exceeds it");
                namespace.expire(now_us, blocks);
                namespace.limit_raised(quota_bytes / RAISED_DIVISOR, now_us, blocks);
                // Blocks that were busy may be free by now.
                namespace.bound = EvictionBound::Unknown;
            });
        }

        for _ in 0..EVICTIONS_MAX {
            if self.over_quota.is_empty() {
                return false;
            }
            let Some(victim) = self.next(now_us, blocks) else { return false };
            // The namespaces that exceed their quotas may have only pinned or leased blocks.
            if !matches!(self.bounds.first(), Some((EvictionBound::OverQuota(_), _))) {
                return false;
            }
            let is_evicted = blocks.evict(self, victim, EvictionGoal::Quota);
            if !is_evicted {
                return false;
            }
        }
        true
    }

    /// Returns the block to evict next, which belongs to the first namespace in `bounds`. Returns `None` if no block can be
    /// evicted.
    fn next(&mut self, now_us: u64, blocks: &impl EvictableBlocks) -> Option<EntryHandle> {
        loop {
            let (bound, id) = *self.bounds.first()?;
            if matches!(bound, EvictionBound::Busy { .. } | EvictionBound::Empty) {
                return None;
            }
            let victim = self.update(id, |namespace, shares| namespace.find_victim(shares, now_us, blocks));
            // The namespace's actual position may be later than its lower bound, so another namespace may now be first.
            if victim.is_some() && self.bounds.first().is_some_and(|(_, first)| *first == id) {
                return victim;
            }
        }
    }

    /// Applies `change` to a namespace, and files the namespace under its new state. Every change goes through this
    /// method. A namespace exists only while it has blocks or a quota.
    fn update<T>(
        &mut self,
        id: NamespaceId,
        change: impl FnOnce(&mut EvictableNamespace, &Shares) -> T,
    ) -> T {
        #[cfg(test)]
        {
            self.visit_count += 1;
        }
        let namespace = self.namespaces.entry(id).or_insert_with(|| EvictableNamespace::new(id));
        let old_bound = namespace.is_needed().then_some(namespace.bound);
        let old_expiry_us = namespace.bound_expires_at_us;
        let result = change(namespace, &self.shares);

        let is_needed = namespace.is_needed();
        let new_expiry_us = if is_needed { namespace.bound_expires_at_us } else { None };
        refile(&mut self.bounds, id, old_bound, is_needed.then_some(namespace.bound));
        refile(&mut self.bound_expiries, id, old_expiry_us, new_expiry_us);
        if namespace.exceeds_quota() {
            self.over_quota.insert(id);
        } else {
            self.over_quota.remove(&id);
        }
        if !is_needed {
            self.namespaces.remove(&id);
        }
        result
    }

    /// Calls `visit` with the least valuable blocks, in eviction order, until it breaks or has seen [`PREVIEWED_MAX`] blocks.
    /// Evicts nothing.
    pub(crate) fn preview(
        &mut self,
        now_us: u64,
        blocks: &impl EvictableBlocks,
        mut visit: impl FnMut(EntryHandle) -> ControlFlow<()>,
    ) {
        self.catch_up(now_us, blocks);
        // The order depends on the quotas and the shares, so the blocks leave the queues for a moment.
        let mut taken = Vec::new();
        while taken.len() < PREVIEWED_MAX {
            let Some(next) = self.next(now_us, blocks) else { break };
            if visit(next).is_break() {
                break;
            }
            let queued = blocks.queued(next);
            self.remove(next, &queued);
            taken.push((next, queued));
        }
        for (block, queued) in taken.iter().rev() {
            self.insert(*block, queued);
        }
    }

    /// The bytes with which the blocks of a namespace count for its quota.
    pub(crate) fn charged_bytes(&self, id: NamespaceId) -> u64 {
        self.namespaces.get(&id).map_or(0, |namespace| namespace.charged_bytes)
    }

    /// The charged bytes of each namespace that has blocks.
    pub(crate) fn used_bytes(&self) -> BTreeMap<NamespaceId, u64> {
        let used = self.namespaces.iter().map(|(id, namespace)| (*id, namespace.charged_bytes));
        used.filter(|(_, bytes)| *bytes > 0).collect()
    }

    /// The block of a namespace that would be evicted first.
    pub(crate) fn next_in_namespace(
        &mut self,
        id: NamespaceId,
        now_us: u64,
        blocks: &impl EvictableBlocks,
    ) -> Option<EntryHandle> {
        self.update(id, |namespace, _| {
            namespace.expire(now_us, blocks);
            namespace.queues.next(Tick::from_us(now_us), blocks)
        })
    }

    /// Returns the earliest last use of the blocks whose priority is not above the default. Protected namespaces are left
    /// out, because new blocks would not replace theirs. Visits all namespaces.
    pub(crate) fn oldest_use(&mut self, now_us: u64, blocks: &impl EvictableBlocks) -> Option<Tick> {
        self.catch_up(now_us, blocks);
        let mut oldest = Vec::new();
        for namespace in self.namespaces.values_mut() {
            if namespace.protected_until_us(&self.shares, now_us, blocks).is_none() {
                oldest.extend(namespace.queues.oldest_unraised(Tick::from_us(now_us), blocks));
            }
        }
        oldest.iter().map(|state| state.used_at).min()
    }

    /// Returns the namespaces that have blocks in the pool, but less than their share. Visits all namespaces.
    pub(crate) fn namespaces_below_share(
        &mut self,
        now_us: u64,
        blocks: &impl EvictableBlocks,
    ) -> BTreeSet<NamespaceId> {
        self.divide(now_us, blocks);
        let ids = self.pool_namespaces().into_iter();
        ids.filter(|id| self.shares.is_below(*id, self.charged_bytes(*id))).collect()
    }

    /// Returns the cost of evicting a block with this value out of order.
    pub(crate) fn window_cost(&self, value: BlockValue, now_us: u64) -> WindowCost {
        let is_live = value.level.is_raised() || now_us < value.queue_position.live_until_us();
        let is_below_share = self.shares.is_below(value.namespace, self.charged_bytes(value.namespace));
        WindowCost { is_protected: is_live && is_below_share, value }
    }

    /// The namespaces that have blocks in this tier or on other nodes.
    fn pool_namespaces(&self) -> BTreeSet<NamespaceId> {
        let local = self.namespaces.iter().filter(|(_, namespace)| namespace.charged_bytes > 0);
        local.map(|(id, _)| id).chain(self.shares.remote_bytes.keys()).copied().collect()
    }

    /// Resets the eviction bounds that may have become too high since the last call, and recomputes the shares if they are
    /// due.
    fn catch_up(&mut self, now_us: u64, blocks: &impl EvictableBlocks) {
        if self.changes_until_division == 0 {
            self.divide(now_us, blocks);
        }

        let expired = self.bound_expiries.iter().take_while(|(at_us, _)| *at_us <= now_us);
        let mut outdated: Vec<NamespaceId> = expired.map(|(_, id)| *id).collect();
        // Blocks that were busy may be free by now.
        let busy = self.bounds.range(
            (EvictionBound::Busy { at_us: 0 }, NamespaceId(0))..(EvictionBound::Empty, NamespaceId(0)),
        );
        outdated.extend(busy.take(BUSY_RETRIES_MAX).map(|(_, id)| *id));
        for id in outdated {
            self.update(id, |namespace, _| {
                namespace.bound = EvictionBound::Unknown;
                namespace.bound_expires_at_us = None;
            });
        }
    }

    /// Computes each namespace's share of the tier and the raised-priority budget, and drops raised priorities that exceed
    /// that budget. Visits all namespaces.
    fn divide(&mut self, now_us: u64, blocks: &impl EvictableBlocks) {
        let pool_ids = self.pool_namespaces();
        let pool_bytes = pool_ids.iter().map(|id| self.shares.pool_bytes(*id, self.charged_bytes(*id)));
        self.shares.divide(pool_bytes.collect());
        self.changes_until_division = self.namespaces.len().max(pool_ids.len());

        let ids: Vec<NamespaceId> = self.namespaces.keys().copied().collect();
        let mut raised_bytes = Vec::new();
        for id in &ids {
            self.update(*id, |namespace, _| {
                namespace.expire(now_us, blocks);
                // Only these eviction bounds depend on the shares.
                if let EvictionBound::Protected { .. } = namespace.bound {
                    namespace.bound = EvictionBound::Unknown;
                }
                raised_bytes.push(namespace.raised_bytes);
            });
        }

        if let Some(share_bytes) = fair_share(raised_bytes, blocks.capacity_bytes() / RAISED_DIVISOR) {
            for id in ids {
                self.update(id, |namespace, _| namespace.limit_raised(share_bytes, now_us, blocks));
            }
        }
    }

    /// Evicts blocks until `space` has a free run of `sectors`. Returns false if that is not possible now. The space is
    /// not allocated, so another thread may take it before the caller does.
    ///
    /// The blocks with the lowest values go first, whatever their size. When much of the tier is free and the record still
    /// does not fit, even in the next victim's place, adjacent blocks are evicted instead ([`SpaceMap::cheapest_window`]).
    pub(crate) fn free_space(
        &mut self,
        space: &Mutex<SpaceMap>,
        sectors: u32,
        now_us: u64,
        blocks: &impl EvictableBlocks,
    ) -> bool {
        self.catch_up(now_us, blocks);
        let mut has_tried_window = false;
        for _ in 0..EVICTIONS_MAX {
            let space_map = space.lock();
            if space_map.has_space(sectors) {
                return true;
            }
            let is_scattered = space_map.is_scattered(sectors);
            drop(space_map);

            let Some(victim) = self.next(now_us, blocks) else { break };
            let victim_bytes = blocks.queued(victim).charged_bytes as usize;
            let is_victim_short = record_sectors(victim_bytes) < sectors;
            if is_scattered && is_victim_short && !has_tried_window {
                has_tried_window = true;
                let cleared = self.clear_window(space, sectors, blocks.sector(victim), now_us, blocks);
                if let Some(longest_bytes) = cleared {
                    // A victim between longer records is in no cheap window. It would stay first for ever, and protect all other
                    // old blocks.
                    if longest_bytes > victim_bytes && self.next(now_us, blocks) == Some(victim) {
                        blocks.evict(self, victim, EvictionGoal::Space);
                    }
                    return true;
                }
                // The attempt may have evicted the victim.
                continue;
            }
            // The block may be in use by now. Then the next one is tried.
            blocks.evict(self, victim, EvictionGoal::Space);
        }

        if space.lock().has_space(sectors) {
            return true;
        }
        if has_tried_window {
            return false;
        }
        self.clear_window(space, sectors, None, now_us, blocks).is_some()
    }

    /// Evicts up to [`EVICTIONS_MAX`] blocks in their order while `is_needed` returns true.
    pub(crate) fn evict_while(
        &mut self,
        now_us: u64,
        blocks: &impl EvictableBlocks,
        is_needed: impl Fn() -> bool,
    ) {
        self.catch_up(now_us, blocks);
        for _ in 0..EVICTIONS_MAX {
            if !is_needed() {
                return;
            }
            let Some(victim) = self.next(now_us, blocks) else { return };
            blocks.evict(self, victim, EvictionGoal::Space);
        }
    }

    /// Evicts the cheapest group of adjacent blocks whose space fits a record of `sectors`, and returns the longest block's
    /// size in bytes. Returns `None` if there is no such group, or if one of its blocks has come into use. The blocks that
    /// were evicted before that one stay evicted.
    fn clear_window(
        &mut self,
        space: &Mutex<SpaceMap>,
        sectors: u32,
        victim_sector: Option<u64>,
        now_us: u64,
        blocks: &impl EvictableBlocks,
    ) -> Option<usize> {
        let window = space.lock().cheapest_window(sectors, victim_sector, |owner| {
            // A record without an owner is being written or read, and has to stay.
            let block = EntryHandle::from_bits(owner?);
            blocks.value(block, LockMode::Try).map(|value| self.window_cost(value, now_us))
        })?;

        let mut longest_bytes = 0;
        for block in window.owners.into_iter().map(EntryHandle::from_bits) {
            longest_bytes = longest_bytes.max(blocks.queued(block).charged_bytes as usize);
            let is_evicted = blocks.evict(self, block, EvictionGoal::Window);
            if !is_evicted {
                return None;
            }
        }
        Some(longest_bytes)
    }
}

/// Moves a namespace within an ordered set from the key `old` to the key `new`. `None` means that it is not in the set.
fn refile<K: Ord>(set: &mut BTreeSet<(K, NamespaceId)>, id: NamespaceId, old: Option<K>, new: Option<K>) {
    if old == new {
        return;
    }
    if let Some(old) = old {
        let was_filed = set.remove(&(old, id));
        assert!(was_filed, "a namespace is filed under its state");
    }
    if let Some(new) = new {
        set.insert((new, id));
    }
}
