//! Evicts blocks of a tier until a record fits, and enforces the quotas of namespaces.
//!
//! Each namespace has eviction queues of its own, and the least valuable of their first blocks is evicted. If a namespace
//! exceeds its quota, its blocks are evicted first. Raised priorities have a budget, so that they cannot take a whole tier.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use hearth_proto::NamespaceId;
use parking_lot::Mutex;

use crate::arena::space::{SpaceMap, record_sectors};
use crate::eviction::{
    BlockValue, EntryHandle, EvictionCandidates, EvictionGoal, EvictionQueues, PriorityLevel, QueueKind,
    QueuePosition, QueuedBlock, Tick,
};
use crate::index::LockMode;

/// Maximum number of blocks that one call evicts in their order. A long record among short ones may need many. The
/// limit bounds how long other calls wait: evicting a block takes about a microsecond.
const EVICTIONS_MAX: usize = 1_024;
/// Blocks with a raised priority may take 1/N of a tier, and of a quota that is used up, where N is this value.
const RAISED_DIVISOR: u64 = 2;
/// Maximum number of blocks that one preview visits: the longest chain.
const PREVIEWED_MAX: usize = hearth_proto::limits::CHAIN_BLOCKS_MAX;

/// The blocks of a tier, for the evictor.
pub(crate) trait EvictableBlocks: EvictionCandidates<EntryHandle> {
    /// The size of the tier.
    fn capacity_bytes(&self) -> u64;

    /// Updates the priority of a block that is in no queue, after the time at which its retention was to end.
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

/// The blocks of a tier that can be evicted, in order.
#[derive(Default)]
pub(crate) struct Evictor {
    /// All namespaces with blocks or a quota.
    namespaces: BTreeMap<NamespaceId, EvictableNamespace>,
}

/// The blocks of one namespace in a tier.
#[derive(Default)]
struct EvictableNamespace {
    queues: EvictionQueues<EntryHandle>,
    charged_bytes: u64,
    /// The part of `charged_bytes` with a priority above the default.
    raised_bytes: u64,
    /// `None` is unlimited.
    quota_bytes: Option<u64>,
    front: Front,
}

/// The known value of the block that a namespace would evict next. The namespace with the lowest value evicts first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Front {
    /// The namespace's queues have changed, so the value must be read again.
    #[default]
    Unknown,
    /// A lower bound of the value. The block may have been used since the value was read.
    Value(BlockValue),
    /// No block could be evicted a moment ago.
    Busy,
}

impl EvictableNamespace {
    fn exceeds_quota(&self) -> bool {
        self.quota_bytes.is_some_and(|quota_bytes| self.charged_bytes > quota_bytes)
    }

    fn insert(&mut self, block: EntryHandle, queued: &QueuedBlock) {
        self.front = Front::Unknown;
        self.charged_bytes += u64::from(queued.charged_bytes);
        if queued.priority.level.is_raised() {
            self.raised_bytes += u64::from(queued.charged_bytes);
        }
        self.queues.insert(block, queued.priority, queued.queue_position, queued.depth);
    }

    fn remove(&mut self, block: EntryHandle, queued: &QueuedBlock) {
        self.front = Front::Unknown;
        self.charged_bytes -= u64::from(queued.charged_bytes);
        if queued.priority.level.is_raised() {
            self.raised_bytes -= u64::from(queued.charged_bytes);
        }
        self.queues.remove(block, queued.priority, queued.queue_position);
    }

    /// Ends the retentions of this namespace that have expired. Their blocks get the default priority. A block that
    /// already had the default priority is demoted, because it is no longer needed.
    fn expire(&mut self, now_us: u64, blocks: &impl EvictableBlocks) {
        while let Some(block) = self.queues.next_expired(now_us) {
            let before = blocks.queued(block);
            self.remove(block, &before);
            // If a use has renewed the retention, the block returns with its later end.
            blocks.refresh_priority(block);
            if before.priority.level == PriorityLevel::DEFAULT {
                let queued_at = blocks.state(block).used_at;
                blocks.set_queue_position(block, QueuePosition { queue: QueueKind::Demoted, queued_at });
            }
            self.insert(block, &blocks.queued(block));
        }
        // Blocks that were busy may be free by now.
        if self.front == Front::Busy {
            self.front = Front::Unknown;
        }
    }

    /// Ends the raised priorities of the least valuable blocks until the others fit into `budget_bytes`, but at most
    /// [`EVICTIONS_MAX`] of them.
    fn limit_raised(&mut self, budget_bytes: u64, now_us: u64, blocks: &impl EvictableBlocks) {
        let lowest_raised = PriorityLevel::DEFAULT.next();
        for _ in 0..EVICTIONS_MAX {
            if self.raised_bytes <= budget_bytes {
                return;
            }
            let Some(block) = self.queues.next_from(lowest_raised, Tick::from_us(now_us), blocks) else {
                return;
            };
            self.remove(block, &blocks.queued(block));
            blocks.end_raised_priority(block);
            self.insert(block, &blocks.queued(block));
        }
    }
}

impl Evictor {
    /// Adds a block to the eviction queues of its namespace, and charges its bytes to the namespace's quota.
    pub(crate) fn insert(&mut self, block: EntryHandle, queued: &QueuedBlock) {
        self.namespaces.entry(queued.namespace).or_default().insert(block, queued);
    }

    /// Removes a block from the eviction queues and from the quota of its namespace. `queued` must describe the block as
    /// it is queued now.
    pub(crate) fn remove(&mut self, block: EntryHandle, queued: &QueuedBlock) {
        let namespace = self.namespaces.get_mut(&queued.namespace).expect("a queued block has a namespace");
        namespace.remove(block, queued);
        if namespace.charged_bytes == 0 && namespace.quota_bytes.is_none() {
            self.namespaces.remove(&queued.namespace);
        }
    }

    /// Replaces the quotas of all namespaces. The caller then calls [`Evictor::enforce_quotas`].
    pub(crate) fn set_quotas(&mut self, quotas: &BTreeMap<NamespaceId, u64>) {
        for namespace in self.namespaces.values_mut() {
            namespace.quota_bytes = None;
        }
        for (id, quota_bytes) in quotas {
            self.namespaces.entry(*id).or_default().quota_bytes = Some(*quota_bytes);
        }
        self.namespaces.retain(|id, namespace| namespace.charged_bytes > 0 || quotas.contains_key(id));
    }

    /// Evicts blocks of the namespaces that exceed their quotas. Returns true if it stopped after [`EVICTIONS_MAX`]
    /// blocks, so that the caller should call it again.
    pub(crate) fn enforce_quotas(&mut self, now_us: u64, blocks: &impl EvictableBlocks) -> bool {
        for namespace in self.namespaces.values_mut() {
            if let Some(quota_bytes) = namespace.quota_bytes
                && namespace.exceeds_quota()
            {
                namespace.expire(now_us, blocks);
                namespace.limit_raised(quota_bytes / RAISED_DIVISOR, now_us, blocks);
            }
        }

        for _ in 0..EVICTIONS_MAX {
            let Some(victim) = self.next_of(EvictableNamespace::exceeds_quota, now_us, blocks) else {
                return false;
            };
            let is_evicted = blocks.evict(self, victim, EvictionGoal::Quota);
            if !is_evicted {
                return false;
            }
        }
        true
    }

    /// Returns the block to evict next, or `None` if no block can be evicted. The blocks of namespaces that exceed their
    /// quotas go first.
    fn next(&mut self, now_us: u64, blocks: &impl EvictableBlocks) -> Option<EntryHandle> {
        if let Some(victim) = self.next_of(EvictableNamespace::exceeds_quota, now_us, blocks) {
            return Some(victim);
        }
        self.next_of(|_| true, now_us, blocks)
    }

    /// Compares the next victims of the namespaces for which `is_included` is true, and returns the least valuable one.
    ///
    /// Each namespace remembers the value of its next victim, so only the queues of the namespace with the lowest
    /// remembered value are read. A remembered value is a lower bound, because a use only makes a block more valuable,
    /// and any other change of the queues resets the value.
    fn next_of(
        &mut self,
        is_included: fn(&EvictableNamespace) -> bool,
        now_us: u64,
        blocks: &impl EvictableBlocks,
    ) -> Option<EntryHandle> {
        loop {
            let included = self.namespaces.iter_mut().filter(|(_, namespace)| is_included(namespace));
            let (_, namespace) = included.min_by_key(|(_, namespace)| namespace.front)?;
            if namespace.front == Front::Busy {
                return None;
            }

            let victim = namespace.queues.next(Tick::from_us(now_us), blocks);
            let Some(value) = victim.and_then(|victim| blocks.value(victim, LockMode::Wait)) else {
                namespace.front = Front::Busy;
                continue;
            };
            let front = Front::Value(value);
            namespace.front = front;

            // The real value may exceed its lower bound, so that another namespace is the lowest now.
            let mut included = self.namespaces.values().filter(|namespace| is_included(namespace));
            if included.all(|other| front <= other.front) {
                return victim;
            }
        }
    }

    /// Calls `visit` with the least valuable blocks, in the order of eviction, until it breaks or has seen
    /// [`PREVIEWED_MAX`] of them. Evicts nothing.
    pub(crate) fn preview(
        &mut self,
        now_us: u64,
        blocks: &impl EvictableBlocks,
        mut visit: impl FnMut(EntryHandle) -> ControlFlow<()>,
    ) {
        self.expire(now_us, blocks);
        // The order depends on the quotas, so the blocks leave the queues for a moment.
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
        let namespace = self.namespaces.get_mut(&id)?;
        namespace.expire(now_us, blocks);
        namespace.queues.next(Tick::from_us(now_us), blocks)
    }

    /// Returns the earliest last use of the blocks whose priority is not above the default.
    pub(crate) fn oldest_use(&mut self, now_us: u64, blocks: &impl EvictableBlocks) -> Option<Tick> {
        let now = Tick::from_us(now_us);
        self.namespaces.values_mut().filter_map(|namespace| namespace.queues.oldest_use(now, blocks)).min()
    }

    /// Ends the retentions whose time is over, and those beyond the budget for raised priorities.
    fn expire(&mut self, now_us: u64, blocks: &impl EvictableBlocks) {
        let mut raised_bytes = Vec::new();
        for namespace in self.namespaces.values_mut() {
            namespace.expire(now_us, blocks);
            if namespace.raised_bytes > 0 {
                raised_bytes.push(namespace.raised_bytes);
            }
        }

        if let Some(share_bytes) = fair_share(raised_bytes, blocks.capacity_bytes() / RAISED_DIVISOR) {
            for namespace in self.namespaces.values_mut() {
                namespace.limit_raised(share_bytes, now_us, blocks);
            }
        }
    }

    /// Evicts blocks until `space` has a free run of `sectors`. Returns false if that is not possible now. The space is
    /// not allocated, so another thread may take it before the caller does.
    ///
    /// The blocks with the lowest values go first, whatever their size. When much of the tier is free and the record still
    /// does not fit, not even in the place of the next victim, adjacent blocks are evicted instead ([`SpaceMap::cheapest_window`]).
    pub(crate) fn free_space(
        &mut self,
        space: &Mutex<SpaceMap>,
        sectors: u32,
        now_us: u64,
        blocks: &impl EvictableBlocks,
    ) -> bool {
        self.expire(now_us, blocks);
        let mut has_tried_window = false;
        for _ in 0..EVICTIONS_MAX {
            let space_map = space.lock();
            if space_map.has_space(sectors) {
                return true;
            }
            let is_scattered = space_map.is_scattered(sectors);
            drop(space_map);

            let Some(victim) = self.next(now_us, blocks) else { break };
            let is_victim_short = record_sectors(blocks.queued(victim).charged_bytes as usize) < sectors;
            if is_scattered && is_victim_short && !has_tried_window {
                has_tried_window = true;
                let is_cleared = self.clear_window(space, sectors, blocks.sector(victim), blocks);
                if is_cleared {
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
        self.clear_window(space, sectors, None, blocks)
    }

    /// Evicts up to [`EVICTIONS_MAX`] blocks in their order while `is_needed` returns true.
    pub(crate) fn evict_while(
        &mut self,
        now_us: u64,
        blocks: &impl EvictableBlocks,
        is_needed: impl Fn() -> bool,
    ) {
        self.expire(now_us, blocks);
        for _ in 0..EVICTIONS_MAX {
            if !is_needed() {
                return;
            }
            let Some(victim) = self.next(now_us, blocks) else { return };
            blocks.evict(self, victim, EvictionGoal::Space);
        }
    }

    /// Evicts the cheapest group of adjacent blocks whose space fits a record of `sectors`. Returns false if there is no
    /// such group, or if one of its blocks has come into use. The blocks that were evicted before that one stay evicted.
    fn clear_window(
        &mut self,
        space: &Mutex<SpaceMap>,
        sectors: u32,
        victim_sector: Option<u64>,
        blocks: &impl EvictableBlocks,
    ) -> bool {
        let window = space.lock().cheapest_window(sectors, victim_sector, |owner| {
            // A record without an owner is being written or read, and has to stay.
            let block = EntryHandle::from_bits(owner?);
            blocks.value(block, LockMode::Try)
        });
        let Some(window) = window else { return false };

        for owner in window.owners {
            let is_evicted = blocks.evict(self, EntryHandle::from_bits(owner), EvictionGoal::Window);
            if !is_evicted {
                return false;
            }
        }
        true
    }
}

/// Returns the highest limit for each of the `demands` with which all fit into `budget`; `None` if they fit without one.
/// A namespace below an equal share thus loses nothing to the others (max-min fairness, INV-TENANT).
fn fair_share(mut demands: Vec<u64>, mut budget: u64) -> Option<u64> {
    demands.sort_unstable();
    for (index, &demand) in demands.iter().enumerate() {
        let share = budget / (demands.len() - index) as u64;
        if demand > share {
            return Some(share);
        }
        budget -= demand;
    }
    None
}
