//! The context that all node components share: the host, the store, and the node's view of pool space.

mod arrivals;
mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hearth_cluster::assignment::NodeReplica;
use hearth_proto::limits::LIVE_BLOCK_MS;
use hearth_proto::{BlockId, CopyPurpose, NamespaceId, NodeId, Priority, is_only_voter, planted_bug, v1};
use hearth_store::{AgedBlock, EvictionReason, Store};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::arrivals::Arrivals;
pub(crate) use self::arrivals::{ARRIVAL_LIFETIME, STALE_REPORT_TIME};
pub(crate) use self::plan::ReplicationPlan;
use crate::counters::ReplicationCounters;
use crate::host::Host;
use crate::policy::{LocalCopy, OtherCopy, PoolMember, ReleaseReason, TierSpace};

/// Transfers in flight may occupy 1/N of the arena, where N is this value.
const WINDOW_ARENA_DIVISOR: u64 = 8;
/// Maximum bytes in flight. One target may use half, which sustains 10 GB/s if a block takes 50 ms from disk to disk.
const WINDOW_BYTES_MAX: u64 = 1 << 30;
/// Time after an eviction for a full directory for which the store counts as full too. The node learns of a full
/// directory only through such evictions, and not when the directory has space again.
const DIRECTORY_FULL_TIME: Duration = Duration::from_secs(60);
/// Time for which the rank of the next victim is reused for incoming copies, which must not each wait for the store.
const LOWEST_RANK_LIFETIME: Duration = Duration::from_millis(10);

/// The settings for a [`PoolNode`](crate::PoolNode).
#[derive(Clone, Debug)]
pub struct PoolConfig {
    /// The failure domain of the node.
    pub zone: String,
    /// Whether the node moves unused blocks, accepts moved blocks from other nodes, and copies popular blocks. Replicas,
    /// drains and namespace quotas do not depend on this setting.
    pub is_pooled: bool,
    /// Whether the node is the tier of remote storage (docs/internals/pool.md).
    pub is_cold: bool,
    /// Whether the last tier is on drives. Such a node directs puts to other nodes, instead of moving blocks to them.
    pub has_drives: bool,
    /// Time that unreachable nodes have to return before their blocks are copied.
    pub repair_grace: Duration,
    /// Payload bytes that may be in flight to other nodes, usually from [`PoolConfig::window_bytes_for`].
    pub window_bytes: u64,
}

impl PoolConfig {
    /// Returns a suitable in-flight byte limit for this arena size.
    pub fn window_bytes_for(arena_bytes: u64) -> u64 {
        (arena_bytes / WINDOW_ARENA_DIVISOR).min(WINDOW_BYTES_MAX)
    }
}

/// The state that all parts of a [`PoolNode`](crate::PoolNode) share.
pub(crate) struct NodeContext<H> {
    pub(crate) host: H,
    pub(crate) store: Store,
    pub(crate) config: PoolConfig,
    pub(crate) counters: Arc<ReplicationCounters>,
    pub(crate) arrivals: Mutex<Arrivals>,
    /// The quotas that the store has, in bytes.
    pub(crate) quotas: Mutex<BTreeMap<NamespaceId, u64>>,
    /// The namespaces that were below their fair shares in the coordinator's last response. A leaf lock.
    pub(crate) below_share: Mutex<BTreeSet<NamespaceId>>,
    /// The origin of the times that [`crate::policy`] receives, which has no clock.
    pub(crate) started_at: Instant,
    plan: Mutex<Arc<ReplicationPlan>>,
    member: Mutex<MemberState>,
    has_pins: AtomicBool,
    known_lowest: Mutex<Option<KnownLowest>>,
    largest_node: Mutex<LargestNode>,
    /// When the node last evicted blocks because the directory is full.
    directory_full_at: Mutex<Option<Instant>>,
}

/// The [`PoolMember`], which decides about this node's moves and overflows, and how much of the store's puts it has seen.
struct MemberState {
    member: PoolMember,
    /// The store's put bytes that have already been reported to the member.
    known_put_bytes: u64,
}

/// The rank of the next victim when the store was last asked.
#[derive(Clone, Copy)]
struct KnownLowest {
    rank: v1::BlockRank,
    at: Instant,
}

/// The largest live node's capacity at one node list revision.
#[derive(Default)]
struct LargestNode {
    nodes_revision: u64,
    /// Its memory and its disks.
    capacity_bytes: u64,
}

impl<H: Host> NodeContext<H> {
    pub(crate) fn new(host: H, store: Store, config: PoolConfig) -> Self {
        let member = PoolMember::new(config.zone.clone(), config.has_drives);
        let known_put_bytes = store.last_tier().put_bytes;
        Self {
            host,
            store,
            config,
            counters: Arc::default(),
            arrivals: Mutex::default(),
            quotas: Mutex::default(),
            below_share: Mutex::default(),
            started_at: Instant::now(),
            plan: Mutex::default(),
            member: Mutex::new(MemberState { member, known_put_bytes }),
            has_pins: AtomicBool::new(false),
            known_lowest: Mutex::default(),
            largest_node: Mutex::default(),
            directory_full_at: Mutex::default(),
        }
    }

    /// Returns the latest snapshot of the replication policy and node states.
    pub(crate) fn plan(&self) -> Arc<ReplicationPlan> {
        Arc::clone(&self.plan.lock())
    }

    pub(crate) fn set_plan(&self, plan: ReplicationPlan) {
        *self.plan.lock() = Arc::new(plan);
    }

    /// The desired replica count for a namespace's blocks.
    pub(crate) fn replicas_of(&self, namespace: NamespaceId) -> usize {
        self.plan.lock().policy.replicas_of(namespace)
    }

    /// Whether the store has received the cluster's pins since it opened. Until then a pinned block looks like any other,
    /// so this crate must not make the store evict blocks.
    pub(crate) fn has_pins(&self) -> bool {
        self.has_pins.load(Ordering::Relaxed)
    }

    pub(crate) fn record_pins_applied(&self) {
        self.has_pins.store(true, Ordering::Relaxed);
    }

    /// Records that the directory is full, so that the store counts as full too for [`DIRECTORY_FULL_TIME`].
    pub(crate) fn record_full_directory(&self) {
        *self.directory_full_at.lock() = Some(Instant::now());
    }

    /// Locks the [`PoolMember`], which decides this node's moves and overflows, and returns the result of `decide`. `decide`
    /// receives the member, the store's current last-tier space, and the time since the node started.
    ///
    /// The member is first updated with the bytes that were put since the previous call.
    pub(crate) fn with_member<T>(&self, decide: impl FnOnce(&mut PoolMember, TierSpace, Duration) -> T) -> T {
        let mut state = self.member.lock();
        let tier = self.store.last_tier();
        let now = self.started_at.elapsed();
        let space = TierSpace { capacity_bytes: tier.capacity_bytes, free_bytes: tier.free_bytes };

        let new_bytes = tier.put_bytes - state.known_put_bytes;
        state.known_put_bytes = tier.put_bytes;
        state.member.record_puts(new_bytes, space, now);

        decide(&mut state.member, space, now)
    }

    /// Returns the ids of the nodes to which this node may send blocks.
    pub(crate) fn target_node_ids(&self) -> Vec<u64> {
        self.member.lock().member.targets().iter().map(|target| target.node_id).collect()
    }

    /// Whether the coordinator has named a node to which this node would move a victim of this rank.
    pub(crate) fn has_target_for(&self, rank: &v1::BlockRank) -> bool {
        self.with_member(|member, _, _| {
            member.target_for(rank, |target| member.moves_victims_to(target)).is_some()
        })
    }

    /// Whether this node has recently evicted blocks because the directory is full. Each further block then evicts another
    /// one, so the store's free space does not count.
    ///
    /// Without this check, the node would accept drain copies and then evict them first, and the drain would never finish.
    pub(crate) fn is_directory_full(&self) -> bool {
        self.directory_full_at.lock().is_some_and(|at| at.elapsed() < DIRECTORY_FULL_TIME)
    }

    /// Returns the eviction rank used to compare a block in `namespace` with nodes' victims. Unlike the block's own `rank`,
    /// the result indicates whether the namespace's fair share protects the block (INV-TENANT).
    pub(crate) fn pool_rank(&self, namespace: NamespaceId, rank: v1::BlockRank) -> v1::BlockRank {
        let is_recent = rank.queue() != v1::EvictionQueue::Demoted && rank.idle_ms < LIVE_BLOCK_MS;
        let is_live = is_recent || rank.retention().priority > Priority::DEFAULT;
        v1::BlockRank { is_protected: is_live && self.below_share.lock().contains(&namespace), ..rank }
    }

    /// Returns the rank of the block that the store would evict next; `None` if it can evict none. This waits for
    /// evictions in progress, so the result is also cached for callers that must not wait.
    pub(crate) fn lowest_rank(&self) -> Option<v1::BlockRank> {
        let lowest = self.store.next_victim().map(|victim| self.pool_rank(victim.id.namespace, victim.rank));
        *self.known_lowest.lock() = lowest.map(|rank| KnownLowest { rank, at: Instant::now() });
        lowest
    }

    /// Returns the eviction rank of the store's next victim. Queries the store only if the cached rank is older than
    /// [`LOWEST_RANK_LIFETIME`], so that a stream of incoming copies rarely waits for the store.
    pub(crate) fn recent_lowest_rank(&self) -> Option<v1::BlockRank> {
        let known = *self.known_lowest.lock();
        match known {
            Some(known) if known.at.elapsed() < LOWEST_RANK_LIFETIME => Some(known.rank),
            _ => self.lowest_rank(),
        }
    }

    /// Returns the cached eviction rank of the store's next victim. The call never waits for the store, so the rank comes
    /// from the last [`NodeContext::lowest_rank`] call.
    pub(crate) fn rank_to_evict(&self) -> v1::BlockRank {
        match *self.known_lowest.lock() {
            Some(known) => known.rank,
            // No block is known that could be evicted. A put would then displace another new block, so the rank is that
            // of a new block.
            None => v1::BlockRank { priority: Priority::DEFAULT.value().into(), ..Default::default() },
        }
    }

    /// Returns for how long the block that the store would evict next has been unused, according to its cached rank. This
    /// shows how long an unused block stays in the cache.
    pub(crate) fn eviction_age(&self) -> Duration {
        Duration::from_millis(self.rank_to_evict().idle_ms)
    }

    /// Whether this node may delete its copy of a block for `reason`, without leaving the block with too few copies.
    /// `replicas` are the copies that the directory lists. This collects the facts, and [`crate::policy::may_release`]
    /// decides.
    pub(crate) fn may_release(
        &self,
        block: &AgedBlock,
        replicas: &[NodeReplica],
        reason: ReleaseReason,
    ) -> bool {
        let is_durable = self.store.contains(&block.id).nvme;
        // A restart keeps the blocks on disk, but not the times of their arrivals. Shortly after the start, every block
        // on disk therefore counts as just arrived.
        let may_have_arrived_before_restart = is_durable && self.started_at.elapsed() < ARRIVAL_LIFETIME;
        let own = LocalCopy {
            node: self.host.node_id(),
            is_durable,
            is_pinned: block.is_pinned,
            has_just_arrived: self.was_moved_here(&block.id) || may_have_arrived_before_restart,
        };

        let mut others = Vec::new();
        for replica in replicas.iter().filter(|replica| replica.node != own.node) {
            let Some(node) = self.host.node(replica.node) else { continue };
            let is_staying = node.state() == v1::NodeState::Up;
            others.push(OtherCopy {
                node: replica.node,
                is_durable: replica.nvme,
                is_staying,
                is_cold: node.is_cold,
            });
        }

        let required = self.replicas_of(block.id.namespace);
        crate::policy::may_release(&own, &others, required, reason)
    }

    /// Whether a block has just been moved here. The directory may then still list it on its source.
    pub(crate) fn was_moved_here(&self, id: &BlockId) -> bool {
        self.arrivals.lock().purpose_of(id) == Some(CopyPurpose::Move)
    }

    /// Whether the store's record for a block shows that a client removed it, as opposed to an eviction or a move. Such a
    /// block's copies must be withdrawn from other nodes.
    pub(crate) fn was_removed(&self, id: &BlockId) -> bool {
        let record = self.store.eviction_records(&[*id]).pop().flatten();
        planted_bug!(RemovedBlockKept => return false);
        record.is_some_and(|record| record.reason == EvictionReason::Removed)
    }

    /// Returns how many of the first blocks fit into `space_bytes` together. Blocks that are not stored take no space.
    pub(crate) fn count_fitting(&self, ids: &[BlockId], space_bytes: u64) -> usize {
        let mut total_bytes = 0;
        for (index, id) in ids.iter().enumerate() {
            total_bytes += u64::from(self.store.payload_len(id).unwrap_or(0));
            if total_bytes > space_bytes {
                return index;
            }
        }
        ids.len()
    }

    /// Returns this node's cluster record if the node accepts moves, overflowing puts and popular-block copies. Returns
    /// `None` if pooling is off, the node is not up, or it exists only to vote in Raft.
    pub(crate) fn accepting_node(&self) -> Option<v1::Node> {
        self.accepting_peer(self.host.node_id())
    }

    /// Like [`Self::accepting_node`], for any node.
    pub(crate) fn accepting_peer(&self, id: NodeId) -> Option<v1::Node> {
        let record = self.host.node(id)?;
        let is_accepting = self.config.is_pooled
            && record.state() == v1::NodeState::Up
            && !is_only_voter(&record, self.largest_node_bytes());
        is_accepting.then_some(record)
    }

    /// Returns the capacity, in memory and on disks, of the largest node that is up and not cold. The value is cached until
    /// the node list changes.
    fn largest_node_bytes(&self) -> u64 {
        let nodes_revision = self.host.nodes_revision();
        let mut largest = self.largest_node.lock();
        if largest.nodes_revision != nodes_revision {
            let up = self
                .host
                .nodes()
                .into_iter()
                .filter(|node| node.state() == v1::NodeState::Up && !node.is_cold);
            let capacities = up.map(|node| node.host_capacity_bytes.saturating_add(node.nvme_capacity_bytes));
            *largest = LargestNode { nodes_revision, capacity_bytes: capacities.max().unwrap_or_default() };
        }
        largest.capacity_bytes
    }
}
