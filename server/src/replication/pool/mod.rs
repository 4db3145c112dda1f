//! This node's part in the pool of all stores. [`hearth_pool`] has the decisions; this module connects them to the store
//! and the network.
//!
//! `reports` informs the coordinator and applies the quotas of namespaces. `outgoing` moves cold blocks away, and `incoming`
//! reserves space for those of other nodes. `popular` keeps copies of blocks that are read often. `service` answers the
//! calls of other nodes, and `usage` has the figures for operators.

mod incoming;
mod outgoing;
mod popular;
mod reports;
mod service;
mod usage;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hearth_cluster::{Cluster, RateLimiter};
use hearth_pool::{PoolCoordinator, PoolMember, TierSpace, is_only_voter};
use hearth_proto::v1::pool_client::PoolClient;
use hearth_proto::{BlockId, NamespaceId, Priority, v1};
use hearth_service_common::peers::open_channel;
use hearth_store::{PutOrigin, Store};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tonic::transport::Channel;

use self::incoming::IncomingMoves;
use self::popular::PopularCopies;
pub(crate) use self::service::PoolService;
use self::usage::PoolUsage;
pub(crate) use self::usage::describe_metrics;
use super::RATE_BURST;
use crate::peers::{BlockPeers, OwnRails};

/// Time limit of a call that transfers no blocks.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of gRPC channels above which all are closed. A node calls few others at a time, but they change.
const CHANNELS_MAX: usize = 32;
/// Largest number of blocks in one call.
const CALL_BLOCKS_MAX: usize = 1_024;

/// The state of the pool on this node.
pub(crate) struct Pool {
    cluster: Cluster,
    store: Store,
    /// Whether this node moves, accepts and copies blocks. The quotas of namespaces apply in any case.
    is_enabled: bool,
    /// The origin of the times of the pure code.
    started_at: Instant,
    /// The member, and the bytes of the store's puts that it knows of.
    member: Mutex<(PoolMember, u64)>,
    /// Used while this node leads the control group.
    coordinator: Mutex<PoolCoordinator>,
    /// The quotas that the store has, in bytes.
    quotas: Mutex<BTreeMap<NamespaceId, u64>>,
    /// Set once the store has its pins. Before, a quota could evict pinned blocks.
    has_pins: AtomicBool,
    /// The rank of the next victim when the store was last asked. Lookups use it, so that they never wait for an eviction.
    known_lowest: Mutex<Option<v1::BlockRank>>,
    /// A revision of the list of nodes, and the capacity in bytes of its largest node.
    largest_node: Mutex<(u64, u64)>,
    /// Targets that did not answer, with the time of the failure.
    unreachable: Mutex<BTreeMap<u64, Instant>>,
    incoming: Mutex<IncomingMoves>,
    popular: PopularCopies,
    usage: PoolUsage,
    /// Limits moves and the copies of popular blocks together.
    rate_limiter: Mutex<RateLimiter>,
    /// Number of blocks that clients have read over the network.
    remote_reads: AtomicU64,
    /// Wakes the task that moves blocks.
    changed: Notify,
    channels: Mutex<BTreeMap<String, Channel>>,
    peers: BlockPeers,
    /// The threads that transfer blocks.
    data_threads: Handle,
}

impl Pool {
    /// With `move_bytes_per_second` of zero, the store of this node stays a separate cache.
    pub(crate) fn new(
        cluster: Cluster,
        store: Store,
        zone: String,
        move_bytes_per_second: u64,
        data_threads: Handle,
        own_rails: Option<OwnRails>,
    ) -> Arc<Self> {
        let started_at = Instant::now();
        Arc::new(Self {
            cluster,
            store,
            is_enabled: move_bytes_per_second > 0,
            started_at,
            member: Mutex::new((PoolMember::new(zone), 0)),
            coordinator: Mutex::default(),
            quotas: Mutex::default(),
            has_pins: AtomicBool::new(false),
            known_lowest: Mutex::default(),
            largest_node: Mutex::default(),
            unreachable: Mutex::default(),
            incoming: Mutex::default(),
            popular: PopularCopies::new(),
            usage: PoolUsage::default(),
            rate_limiter: Mutex::new(RateLimiter::new(move_bytes_per_second, RATE_BURST, started_at)),
            remote_reads: AtomicU64::new(0),
            changed: Notify::new(),
            channels: Mutex::default(),
            peers: BlockPeers::new(own_rails),
            data_threads,
        })
    }

    /// Reports, moves blocks and maintains the copies of popular blocks, until the future is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(
            self.send_reports(),
            self.move_cold_blocks(),
            self.request_copies(),
            self.review_copies()
        );
    }

    /// Records that the store has new blocks.
    pub(crate) fn notify_stored(&self) {
        self.changed.notify_one();
    }

    /// Records that the store has received the pins of the cluster.
    pub(crate) fn notify_pins_applied(&self) {
        self.has_pins.store(true, Ordering::Relaxed);
    }

    /// Records that a client has read a block over the network.
    pub(crate) fn record_remote_read(&self, id: &BlockId) {
        self.remote_reads.fetch_add(1, Ordering::Relaxed);
        self.popular.record_read(id);
    }

    /// Returns why another node sends a copy of a block.
    pub(crate) fn origin_of_copy(&self, id: &BlockId) -> PutOrigin {
        match self.incoming.lock().record_arrival(id, Instant::now()) {
            Some(rank) => PutOrigin::Move(rank),
            None if self.popular.is_requested(id) => PutOrigin::PopularCopy,
            None => PutOrigin::Client,
        }
    }

    /// Returns the nodes for the part of a put that would evict blocks here. Empty if the put fits, or if no other node
    /// has less valuable blocks.
    pub(crate) fn overflow(&self, namespace: NamespaceId, put_bytes: u64) -> Vec<v1::PutOverflow> {
        let new_block = v1::BlockRank { priority: Priority::DEFAULT.value().into(), ..Default::default() };
        let lowest = self.known_lowest.lock().unwrap_or(new_block);
        let parts = self
            .with_member(|member, space, now| member.overflow((namespace, put_bytes), space, &lowest, now));
        self.usage.overflow_bytes.add(parts.iter().map(|part| part.bytes).sum());
        parts
    }

    /// Calls `decide` with the member, the current space of the store, and the time.
    fn with_member<T>(&self, decide: impl FnOnce(&mut PoolMember, TierSpace, Duration) -> T) -> T {
        let (member, known_bytes) = &mut *self.member.lock();
        let (tier, now) = (self.store.last_tier(), self.started_at.elapsed());
        let space = TierSpace { capacity_bytes: tier.capacity_bytes, free_bytes: tier.free_bytes };
        member.record_puts(tier.put_bytes - std::mem::replace(known_bytes, tier.put_bytes), space, now);
        decide(member, space, now)
    }

    /// The replicas of each block, for callers on a thread that may block. Empty if no directory node answers.
    fn block_copies(&self, ids: &[BlockId]) -> Vec<Vec<hearth_cluster::assignment::NodeReplica>> {
        let copies = self.cluster.block_copies(ids, Instant::now() + super::DIRECTORY_TIMEOUT);
        Handle::current().block_on(copies).unwrap_or_default()
    }

    fn lowest_rank(&self) -> Option<v1::BlockRank> {
        let lowest = self.store.coldest(0).first().map(|block| block.rank);
        *self.known_lowest.lock() = lowest;
        lowest
    }

    /// Describes this node to others.
    fn node_space(&self) -> v1::NodeSpace {
        let node_id = self.cluster.node_id().0;
        let accepts_blocks = |own: &v1::Node| {
            own.state() == v1::NodeState::Up
                && self.is_enabled
                && !is_only_voter(own, self.largest_node_bytes())
        };
        let Some(own) = self.cluster.node(self.cluster.node_id()).filter(accepts_blocks) else {
            return v1::NodeSpace { node_id, ..Default::default() };
        };
        let (capacity_bytes, free_bytes, turnover) = self.with_member(|member, space, now| {
            (space.capacity_bytes, member.offered_bytes(space, now), member.turnover())
        });
        let reserved_bytes = self.incoming.lock().reserved_bytes(Instant::now());
        v1::NodeSpace {
            node_id,
            zone: own.zone.clone(),
            control_address: own.control_address.clone(),
            data_address: own.data_address.clone(),
            is_durable: self.store.has_nvme(),
            capacity_bytes,
            free_bytes: free_bytes.saturating_sub(reserved_bytes),
            lowest: self.lowest_rank(),
            turnover,
        }
    }

    /// Memory and disks of the largest node that is up.
    fn largest_node_bytes(&self) -> u64 {
        let revision = self.cluster.nodes_revision();
        let mut known = self.largest_node.lock();
        if known.0 != revision {
            let up = self.cluster.nodes().into_iter().filter(|node| node.state() == v1::NodeState::Up);
            let largest =
                up.map(|node| node.host_capacity_bytes.saturating_add(node.nvme_capacity_bytes)).max();
            *known = (revision, largest.unwrap_or_default());
        }
        known.1
    }

    /// Waits until the rate limit allows a transfer, and counts its bytes.
    async fn pace(&self, bytes: u64) {
        let wait = {
            let mut limiter = self.rate_limiter.lock();
            let now = Instant::now();
            let wait = limiter.wait(now);
            limiter.consume(bytes, now);
            wait
        };
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }

    /// Calls the pool service of another node. Returns `None` if that fails or takes longer than `timeout`.
    async fn call<Q, A, F>(
        &self,
        address: &str,
        message: Q,
        timeout: Duration,
        method: impl FnOnce(PoolClient<Channel>, tonic::Request<Q>) -> F,
    ) -> Option<A>
    where
        F: Future<Output = Result<tonic::Response<A>, tonic::Status>>,
    {
        let mut request = tonic::Request::new(message);
        request.set_timeout(timeout);
        let answer =
            tokio::time::timeout(timeout, method(PoolClient::new(self.channel(address)?), request)).await;
        let answer = answer.unwrap_or_else(|_| Err(tonic::Status::deadline_exceeded("no answer in time")));
        answer
            .inspect_err(|status| tracing::debug!(address, %status, "a call of the pool failed"))
            .ok()
            .map(tonic::Response::into_inner)
    }

    fn channel(&self, address: &str) -> Option<Channel> {
        let mut channels = self.channels.lock();
        if !channels.contains_key(address) {
            if channels.len() >= CHANNELS_MAX {
                channels.clear();
                self.peers.retain(&[]);
            }
            channels.insert(address.to_owned(), open_channel(&self.cluster, address, CALL_TIMEOUT)?);
        }
        channels.get(address).cloned()
    }

    fn cluster_id(&self) -> bytes::Bytes {
        self.cluster.cluster_id().0.to_vec().into()
    }
}

fn block_identity(id: &BlockId) -> v1::BlockIdentity {
    v1::BlockIdentity { namespace_id: id.namespace.0, key: id.key.0.to_vec().into() }
}
