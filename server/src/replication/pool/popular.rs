//! Additional copies of popular blocks, in the memory of the nodes whose clients read them.
//!
//! A node requests a copy when its clients look up a remote block repeatedly. The node with the block sends it only if the
//! block is in fact read often, so copies cost less traffic than they save. They are not written to
//! disk. A copy is removed when it is no longer looked up, unless it has become the last one.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use hearth_cluster::assignment::NodeReplica;
use hearth_proto::{BlockId, BlockKey, NamespaceId, NodeId, v1};
use hearth_service_common::run_blocking;
use parking_lot::Mutex;
use rustc_hash::{FxBuildHasher, FxHashMap, FxHashSet};
use tokio::sync::{Notify, Semaphore};

use super::{CALL_BLOCKS_MAX, CALL_TIMEOUT, Pool, block_identity};
use crate::replication::copy::send_copy;

/// Recent reads over the network from which a block is popular.
const READS_MIN: u8 = 4;
/// Lookups of a remote block after which a node requests a copy.
const LOOKUPS_MIN: u8 = 2;
/// Counters of reads and of lookups. A large host serves about as many blocks between two halvings.
const COUNTERS: usize = 1 << 18;
/// Time without a lookup after which a copy is removed. The counters are halved at the same interval.
const COOL_DOWN: Duration = Duration::from_secs(30);
/// Interval at which the copies are reviewed, and their uses are passed to the nodes with the original blocks.
const REVIEW_INTERVAL: Duration = Duration::from_secs(5);
/// Copies may displace 1/N of the arena, where N is the first value, or the second one if the arena is the last tier.
/// Beyond that they take only free memory.
const ARENA_DIVISORS: (u64, u64) = (4, 32);
/// Time limit of one request for copies. The next lookups request the rest.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Requests that a node serves at a time. Further ones are refused, and find the new copies later.
const REQUESTS_MAX: usize = 2;
/// Blocks of one request that are in flight at a time.
const IN_FLIGHT_MAX: usize = 4;

/// The copies on this node, and the counters that decide about them.
pub(super) struct PopularCopies {
    reads: PopularityCounters,
    lookups: PopularityCounters,
    /// The time of the last lookup of each copy.
    copies: Mutex<FxHashMap<BlockId, Instant>>,
    /// The next request. A later lookup replaces it.
    wanted: Mutex<Option<(NodeId, Vec<BlockId>)>>,
    has_wanted: Notify,
    /// The blocks of the request in flight.
    requested: Mutex<FxHashSet<BlockId>>,
    requests: Semaphore,
}

/// Approximate counts of blocks. Blocks may share a counter, which costs at most a needless copy.
struct PopularityCounters(Box<[AtomicU8]>);

impl PopularCopies {
    pub(super) fn new() -> Self {
        Self {
            reads: PopularityCounters::new(),
            lookups: PopularityCounters::new(),
            copies: Mutex::default(),
            wanted: Mutex::default(),
            has_wanted: Notify::new(),
            requested: Mutex::default(),
            requests: Semaphore::new(REQUESTS_MAX),
        }
    }

    pub(super) fn record_read(&self, id: &BlockId) {
        self.reads.increment(id);
    }

    pub(super) fn is_requested(&self, id: &BlockId) -> bool {
        self.requested.lock().contains(id)
    }
}

impl Pool {
    /// Records the lookup of a reader, with the replicas of each key. Those of this node are first.
    pub(crate) fn record_lookup(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        blocks: &[v1::BlockReplicas],
    ) {
        let (own, now, popular) = (self.cluster.node_id().0, Instant::now(), &self.popular);
        let mut copies = popular.copies.lock();
        let mut source = None;
        let mut wanted = Vec::new();
        for (&key, v1::BlockReplicas { replicas }) in keys.iter().zip(blocks) {
            let id = BlockId { namespace, key };
            match replicas.first() {
                Some(first) if first.node_id == own => {
                    copies.entry(id).and_modify(|used_at| *used_at = now);
                }
                Some(_) if self.is_enabled && popular.lookups.increment(&id) >= LOOKUPS_MIN => {
                    // Any replica may be asked, so that new copies serve further ones.
                    let choice = self.started_at.elapsed().subsec_micros() as usize;
                    let source = *source.get_or_insert_with(|| replicas[choice % replicas.len()].node_id);
                    if wanted.len() < CALL_BLOCKS_MAX
                        && replicas.iter().any(|replica| replica.node_id == source)
                    {
                        popular.lookups.counter(&id).store(0, Ordering::Relaxed);
                        wanted.push(id);
                    }
                }
                _ => {}
            }
        }
        if let Some(source) = source {
            *popular.wanted.lock() = Some((NodeId(source), wanted));
            popular.has_wanted.notify_one();
        }
    }

    /// Whether a block is only an additional copy here. It is not pinned, or a pinned prompt would stay on every host.
    pub(crate) fn is_popular_copy(&self, id: &BlockId) -> bool {
        let is_copy = self.popular.is_requested(id) || self.popular.copies.lock().contains_key(id);
        is_copy && !self.store.contains(id).nvme
    }

    /// The payload bytes of the copies on this node.
    pub(super) fn popular_copy_bytes(&self) -> u64 {
        let ids: Vec<BlockId> = self.popular.copies.lock().keys().copied().collect();
        ids.iter().filter_map(|id| self.store.payload_len(id)).map(u64::from).sum()
    }

    pub(super) async fn request_copies(self: &Arc<Self>) {
        loop {
            self.popular.has_wanted.notified().await;
            let Some((source, mut ids)) = self.popular.wanted.lock().take() else { continue };
            ids.retain(|id| !self.store.contains(id).any());
            let pool = Arc::clone(self);
            let bytes_max = run_blocking(move || pool.copy_budget_bytes()).await;
            if ids.is_empty() || bytes_max == 0 {
                continue;
            }
            *self.popular.requested.lock() = ids.iter().copied().collect();
            self.send_request(source, &ids, bytes_max, REQUEST_TIMEOUT).await;
            let arrived =
                ids.into_iter().filter(|id| self.store.contains(id).any()).map(|id| (id, Instant::now()));
            let arrived: Vec<_> = arrived.collect();
            self.popular.copies.lock().extend(arrived);
            self.popular.requested.lock().clear();
        }
    }

    /// The bytes of further copies that this node may hold.
    fn copy_budget_bytes(&self) -> u64 {
        if self.node_space().capacity_bytes == 0 {
            return 0;
        }
        let stats = self.store.stats();
        let free_bytes = stats.host_capacity_bytes.saturating_sub(stats.host_used_bytes);
        (stats.host_capacity_bytes / if self.store.has_nvme() { ARENA_DIVISORS.0 } else { ARENA_DIVISORS.1 })
            .saturating_sub(self.popular_copy_bytes())
            .max(free_bytes / 2)
    }

    async fn send_request(&self, source: NodeId, ids: &[BlockId], bytes_max: u64, timeout: Duration) {
        let Some(source) = self.cluster.node(source) else {
            return;
        };
        let request = v1::CopyPopularBlocksRequest {
            cluster_id: self.cluster_id(),
            node_id: self.cluster.node_id().0,
            blocks: ids.iter().map(block_identity).collect(),
            bytes_max,
        };
        let address = &source.control_address;
        self.call(address, request, timeout, async |mut client, request| {
            client.copy_popular_blocks(request).await
        })
        .await;
    }

    /// Counts blocks as used, and sends the popular ones among them to `target`, up to `bytes_max`.
    pub(super) async fn send_copies(
        &self,
        target: &v1::Node,
        ids: Vec<BlockId>,
        mut bytes_max: u64,
        deadline: Instant,
    ) {
        ids.iter().for_each(|id| self.store.mark_used(id));
        let Some(_permit) = self.popular.requests.try_acquire().ok().filter(|_| self.is_enabled) else {
            return;
        };
        let is_popular = |id: &BlockId| self.popular.reads.counter(id).load(Ordering::Relaxed) >= READS_MIN;
        let fits = |id: &BlockId| {
            let left = bytes_max.checked_sub(self.store.payload_len(id).unwrap_or(0).into());
            left.map(|left| bytes_max = left).is_some()
        };
        let popular: Vec<BlockId> = ids.into_iter().filter(is_popular).take_while(fits).collect();
        let peer = &self.peers.get(NodeId(target.node_id), &target.data_address);
        let send = |id: BlockId| async move {
            self.pace(self.store.payload_len(&id)?.into()).await;
            let copy = self.store.read_copy(&id, deadline).await.ok()??;
            send_copy(peer, &self.cluster, id, &copy, false, deadline).await.ok()
        };
        let sent = stream::iter(popular)
            .map(send)
            .buffered(IN_FLIGHT_MAX)
            .all(|ack| std::future::ready(ack.is_some()));
        tokio::time::timeout_at(deadline.into(), sent).await.ok();
    }

    pub(super) async fn review_copies(self: &Arc<Self>) {
        let mut halved_at = Instant::now();
        loop {
            tokio::time::sleep(REVIEW_INTERVAL).await;
            let (pool, should_halve) = (Arc::clone(self), halved_at.elapsed() >= COOL_DOWN);
            halved_at = if should_halve { Instant::now() } else { halved_at };
            let used = run_blocking(move || {
                [&pool.popular.reads, &pool.popular.lookups]
                    .iter()
                    .filter(|_| should_halve)
                    .for_each(|counts| counts.halve());
                pool.remove_cold_copies()
            });
            // The copies receive the reads, so the original blocks would otherwise appear unused and be evicted.
            for (node, ids) in used.await {
                for ids in ids.chunks(CALL_BLOCKS_MAX) {
                    self.send_request(node, ids, 0, CALL_TIMEOUT).await;
                }
            }
        }
    }

    /// Removes the copies that have cooled down. A copy that the cluster needs becomes an ordinary block. Returns the
    /// recently used copies by the node with their original.
    fn remove_cold_copies(&self) -> BTreeMap<NodeId, Vec<BlockId>> {
        let (ids, used_at): (Vec<BlockId>, Vec<Instant>) = self.popular.copies.lock().iter().unzip();
        let (own, policy) = (self.cluster.node_id(), self.cluster.replication_policy());
        let mut used: BTreeMap<NodeId, Vec<BlockId>> = BTreeMap::new();
        let mut ordinary = Vec::new();
        self.block_copies(&ids).iter().enumerate().for_each(|(at, copies)| {
            let (id, here) = (&ids[at], self.store.contains(&ids[at]));
            let others = || copies.iter().filter(|copy| copy.node != own);
            // In a cluster without disks, the copy may count as a replica.
            let needed = if self.store.has_nvme() { 1 } else { policy.replicas_of(id.namespace) };
            // Of several copies in memory without an original on disk, the node with the lowest id writes its own.
            let counts = |copy: &&NodeReplica| copy.nvme || copy.node < own || !self.store.has_nvme();
            if here.nvme || !here.host || others().filter(counts).count() < needed {
                self.store.write_to_nvme(id);
                ordinary.push(*id);
            } else if used_at[at].elapsed() >= COOL_DOWN {
                self.store.release_popular_copy(id);
            } else {
                let is_recent = used_at[at].elapsed() < 2 * REVIEW_INTERVAL;
                let has_durable = others().any(|copy| copy.nvme);
                let originals = others()
                    .filter(|copy| is_recent && copy.nvme == has_durable)
                    .take(policy.replicas_of(id.namespace));
                return originals.for_each(|copy| used.entry(copy.node).or_default().push(*id));
            }
            self.popular.copies.lock().remove(id);
        });
        // They receive their pins now.
        self.cluster.blocks_stored(&ordinary);
        used
    }
}

impl PopularityCounters {
    fn new() -> Self {
        Self((0..COUNTERS).map(|_| AtomicU8::new(0)).collect())
    }

    fn counter(&self, id: &BlockId) -> &AtomicU8 {
        &self.0[FxBuildHasher.hash_one(id) as usize % COUNTERS]
    }

    /// Returns the new count. It stops at a small value, so that two halvings end a block's popularity. Concurrent calls
    /// may count once.
    fn increment(&self, id: &BlockId) -> u8 {
        let counter = self.counter(id);
        let count = (counter.load(Ordering::Relaxed) + 1).min(2 * READS_MIN);
        counter.store(count, Ordering::Relaxed);
        count
    }

    fn halve(&self) {
        self.0
            .iter()
            .for_each(|counter| counter.store(counter.load(Ordering::Relaxed) / 2, Ordering::Relaxed));
    }
}
