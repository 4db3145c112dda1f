//! One node of the pool: the state that its tasks share, and its answers about space.

mod reports;
mod usage;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hearth_cluster::assignment::NodeReplica;
use hearth_pool::{OtherCopy, OwnCopy, PoolCoordinator, PoolMember, Successor, TierSpace};
use hearth_proto::limits::{BLOCK_BYTES_MAX, RECORD_FOOTER_BYTES, SECTOR_BYTES};
use hearth_proto::{BlockDelta, BlockKey, NamespaceId, Priority, v1};
use hearth_store::{RankedBlock, Store};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::usage::PoolUsage;
use crate::counters::ReplicationCounters;
use crate::host::Host;
use crate::incoming::Arrivals;
use crate::moves::Moves;
use crate::popular::PopularCopies;
use crate::ranks::RankExchange;
use crate::repair::Repairs;
use crate::transfer::Transfers;

/// Transfers in flight may occupy 1/N of the arena, where N is this value.
const WINDOW_ARENA_DIVISOR: u64 = 8;
/// Limit of that memory. One target may use half of it, which sustains 10 GB/s if a block takes 50 ms from disk to disk.
const WINDOW_BYTES_MAX: u64 = 1 << 30;
/// Time after an eviction for a full directory for which the store counts as full too.
const DIRECTORY_FULL_TIME: Duration = Duration::from_secs(60);

/// The settings of a [`PoolNode`].
#[derive(Clone, Debug)]
pub struct PoolConfig {
    /// The failure domain of the node.
    pub zone: String,
    /// Whether the node moves cold blocks, accepts those of others, and copies popular ones. Replicas, drains and the
    /// quotas of namespaces do not depend on it.
    pub is_pooled: bool,
    /// Time that unreachable nodes have to return before their blocks are copied.
    pub repair_grace: Duration,
    /// Payload bytes that may be in flight to other nodes, usually from [`PoolConfig::window_bytes_for`].
    pub window_bytes: u64,
}

impl PoolConfig {
    /// The bytes in flight that suit an arena of this size.
    pub fn window_bytes_for(arena_bytes: u64) -> u64 {
        (arena_bytes / WINDOW_ARENA_DIVISOR).min(WINDOW_BYTES_MAX)
    }
}

/// The part of one node in the pool of all stores.
pub struct PoolNode<H> {
    pub(crate) host: H,
    pub(crate) store: Store,
    pub(crate) config: PoolConfig,
    pub(crate) counters: Arc<ReplicationCounters>,
    pub(crate) transfers: Transfers,
    pub(crate) arrivals: Mutex<Arrivals>,
    pub(crate) repairs: Repairs,
    pub(crate) moves: Moves,
    pub(crate) popular: PopularCopies,
    pub(crate) ranks: RankExchange,
    /// The quotas that the store has, in bytes.
    pub(crate) quotas: Mutex<BTreeMap<NamespaceId, u64>>,
    /// The origin of the times of the pure code.
    pub(crate) started_at: Instant,
    member: Mutex<MemberState>,
    /// Used while this node is the coordinator.
    coordinator: Mutex<PoolCoordinator>,
    /// Set once the store has its pins. Before, a quota could evict pinned blocks.
    has_pins: AtomicBool,
    /// The rank of the next victim when the store was last asked. Lookups use it, so that they never wait for an eviction.
    known_lowest: Mutex<Option<v1::BlockRank>>,
    /// A revision of the list of nodes, and the capacity in bytes of its largest node.
    largest_node: Mutex<(u64, u64)>,
    /// When the node last evicted blocks because the directory is full.
    directory_full_at: Mutex<Option<Instant>>,
    usage: PoolUsage,
}

struct MemberState {
    member: PoolMember,
    /// The bytes of the store's puts that the member knows of.
    known_put_bytes: u64,
}

impl<H: Host> PoolNode<H> {
    /// Creates the node. It starts its work with [`PoolNode::run`].
    pub fn new(host: H, store: Store, config: PoolConfig) -> Arc<Self> {
        let member = PoolMember::new(config.zone.clone());
        let known_put_bytes = store.last_tier().put_bytes;
        Arc::new(Self {
            host,
            store,
            counters: Arc::default(),
            transfers: Transfers::new(config.window_bytes),
            arrivals: Mutex::default(),
            repairs: Repairs::new(config.repair_grace),
            moves: Moves::default(),
            popular: PopularCopies::new(),
            ranks: RankExchange::default(),
            quotas: Mutex::default(),
            started_at: Instant::now(),
            member: Mutex::new(MemberState { member, known_put_bytes }),
            coordinator: Mutex::default(),
            has_pins: AtomicBool::new(false),
            known_lowest: Mutex::default(),
            largest_node: Mutex::default(),
            directory_full_at: Mutex::default(),
            usage: PoolUsage::default(),
            config,
        })
    }

    /// Runs all tasks until the future is dropped, which aborts the transfers in flight and loses no block.
    pub async fn run(self: Arc<Self>) {
        // Separate tasks, so that a long step of one does not delay the others. The set aborts them when it is dropped.
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(Arc::clone(&self).run_transfer_queue());
        tasks.spawn(Arc::clone(&self).run_reports());
        tasks.spawn(Arc::clone(&self).run_repairs());
        tasks.spawn(Arc::clone(&self).run_moves());
        tasks.spawn(Arc::clone(&self).run_popular_copies());
        tasks.spawn(Arc::clone(&self).run_rank_exchange());
        if let Some(Err(error)) = tasks.join_next().await
            && error.is_panic()
        {
            std::panic::resume_unwind(error.into_panic());
        }
    }

    /// The process in which this node runs.
    pub fn host(&self) -> &H {
        &self.host
    }

    /// The counters of replicas and repairs.
    pub fn counters(&self) -> &Arc<ReplicationCounters> {
        &self.counters
    }

    /// Takes the changes of the store.
    pub fn observe_deltas(&self, deltas: &[BlockDelta]) {
        let added: Vec<&BlockDelta> = deltas.iter().filter(|delta| delta.added).collect();
        if added.is_empty() {
            return;
        }
        self.apply_awaited_retentions(&added);
        self.replicate_new_blocks(&added);
        self.moves.wake();
    }

    /// Records that the store has received the pins of the cluster.
    pub fn notify_pins_applied(&self) {
        self.has_pins.store(true, Ordering::Relaxed);
    }

    /// Evicts the `count` least valuable blocks, to make space for new ones in a full directory.
    pub fn evict_for_directory(&self, count: usize) {
        *self.directory_full_at.lock() = Some(Instant::now());
        self.store.evict_lowest(count);
    }

    /// Records the lookup of an engine, which counts as a use of the stored blocks. `blocks` has the replicas of each key.
    pub fn record_lookup(&self, namespace: NamespaceId, keys: &[BlockKey], blocks: &[v1::BlockReplicas]) {
        self.record_uses(namespace, keys, blocks);
        self.record_demand(namespace, keys, blocks);
    }

    /// The payload bytes of new blocks that this node takes without an overflow.
    pub fn put_space_bytes(&self) -> u64 {
        if self.store.last_tier().has_deferred_writes {
            return u64::MAX;
        }
        let lowest = self.rank_to_evict();
        self.with_member(|member, space, now| member.put_space_bytes(space, &lowest, now))
    }

    /// Returns the nodes for the part of a put that would evict blocks here, with payload bytes. Empty if the put fits, or
    /// if no other node has less valuable blocks.
    pub fn overflow(
        &self,
        namespace: NamespaceId,
        new_blocks: u64,
        block_bytes: u64,
    ) -> Vec<v1::PutOverflow> {
        // The end of a chain must not reach a disk while its start waits for the write budget. Such blocks move instead.
        if self.store.last_tier().has_deferred_writes {
            return Vec::new();
        }
        let block_bytes = block_bytes.min(BLOCK_BYTES_MAX as u64);
        // The store counts records, which are rounded up to sectors and have a footer.
        let record_bytes = (block_bytes + RECORD_FOOTER_BYTES as u64).next_multiple_of(SECTOR_BYTES as u64);
        let lowest = self.rank_to_evict();
        let mut parts = self.with_member(|member, space, now| {
            member.overflow(namespace, record_bytes * new_blocks, space, &lowest, now)
        });
        for part in &mut parts {
            part.bytes = part.bytes.div_ceil(record_bytes) * block_bytes;
            self.usage.overflow_bytes.add(part.bytes);
        }
        parts
    }

    /// Calls `decide` with the member, the current space of the store, and the time.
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

    /// Whether each further block evicts another one, whatever space the store has. A drain would never end if its copies
    /// were accepted and then evicted first.
    pub(crate) fn is_directory_full(&self) -> bool {
        self.directory_full_at.lock().is_some_and(|at| at.elapsed() < DIRECTORY_FULL_TIME)
    }

    /// Asks the store for the rank of its next victim. This waits for evictions in progress.
    pub(crate) fn lowest_rank(&self) -> Option<v1::BlockRank> {
        let lowest = self.store.next_victim().map(|victim| victim.rank);
        *self.known_lowest.lock() = lowest;
        lowest
    }

    /// For how long the next victim had been unused a moment ago.
    pub(crate) fn eviction_age(&self) -> Duration {
        Duration::from_millis(self.rank_to_evict().idle_ms)
    }

    /// Whether this node may give up its copy of a block, which has `replicas` in the directory.
    pub(crate) fn may_release(
        &self,
        block: &RankedBlock,
        replicas: &[NodeReplica],
        successor: Option<Successor>,
    ) -> bool {
        let own = OwnCopy {
            node: self.host.node_id(),
            is_durable: self.store.contains(&block.id).nvme,
            is_pinned: block.is_pinned,
            has_just_arrived: self.was_moved_here(&block.id),
        };
        let mut others = Vec::new();
        for replica in replicas.iter().filter(|replica| replica.node != own.node) {
            let is_staying =
                self.host.node(replica.node).is_some_and(|node| node.state() == v1::NodeState::Up);
            others.push(OtherCopy { node: replica.node, is_durable: replica.nvme, is_staying });
        }
        let required = self.repairs.replicas_of(block.id.namespace);
        hearth_pool::may_release(&own, &others, required, successor)
    }

    /// The rank of the next victim a moment ago. Without one, a put would cost another new block.
    fn rank_to_evict(&self) -> v1::BlockRank {
        let new_block = v1::BlockRank { priority: Priority::DEFAULT.value().into(), ..Default::default() };
        self.known_lowest.lock().unwrap_or(new_block)
    }
}
