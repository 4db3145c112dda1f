//! Additional copies of popular blocks, kept in memory on the nodes whose clients read them.
//!
//! A node requests a copy when its clients repeatedly look up a remote block. The source node sends the block only if it is
//! actually read often, so copies cost less traffic than they save. Copies are not written to disk. A copy is removed when
//! local clients no longer look it up, unless the cluster needs it by then.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use futures::{StreamExt, stream};
use hearth_cluster::assignment::NodeReplica;
use hearth_proto::{AckLevel, BlockId, BlockKey, CopyPurpose, NamespaceId, NodeId, Urgency, v1};
use parking_lot::Mutex;
use rustc_hash::{FxBuildHasher, FxHashMap};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use crate::CALL_BLOCKS_MAX;
use crate::context::NodeContext;
use crate::host::{CopyRequest, Host};
use crate::policy::ReleaseReason;
use crate::transfer::{CopyOutcome, TARGET_BLOCKS_MAX, Transfer, Transfers};

/// Recent reads over the network from which a block is popular.
const READS_MIN: u8 = 4;
/// Lookups of a remote block after which a node requests a copy.
const LOOKUPS_MIN: u8 = 2;
/// Number of read counters, and of lookup counters. A large host serves about this many blocks between two halvings.
const COUNTERS: usize = 1 << 18;
/// Time without a lookup after which a copy is removed. The counters are halved at the same interval.
const COOL_DOWN: Duration = Duration::from_secs(30);
/// Interval at which the copies are reviewed. Only a review removes copies and halves the counters, so the interval is a
/// small part of the cool-down.
const REVIEW_INTERVAL: Duration = Duration::from_secs(5);
const _: () =
    assert!(REVIEW_INTERVAL.as_millis() < COOL_DOWN.as_millis(), "a cold copy stays until the next review");
/// Copies may displace 1/N of an arena above a disk, where N is this value. Beyond that they take only free memory.
const CACHE_ARENA_DIVISOR: u64 = 4;
/// Copies may displace 1/N of an arena that is the last tier, where N is this value. There they cost capacity.
const LAST_TIER_ARENA_DIVISOR: u64 = 32;
/// Requests that a node serves at a time. Further ones are refused, and find the new copies later.
const REQUESTS_MAX: usize = 2;
/// Blocks of one request that are in flight at a time.
const IN_FLIGHT_MAX: usize = 4;

/// The popular-block copies on this node, and the counters that decide which blocks to copy and keep.
pub struct PopularCopies<H> {
    node: Arc<NodeContext<H>>,
    transfers: Arc<Transfers<H>>,
    reads: PopularityCounters,
    lookups: PopularityCounters,
    /// When each copy becomes cold, unless it is looked up.
    copies: Mutex<FxHashMap<BlockId, Instant>>,
    /// The next request. A later lookup replaces it.
    wanted: Mutex<Option<WantedCopies>>,
    has_wanted: Notify,
    /// Limits the requests of other nodes that this node serves at a time.
    requests: Semaphore,
}

/// The blocks of which this node wants copies, and the node that it asks for them.
struct WantedCopies {
    source: NodeId,
    ids: Vec<BlockId>,
}

/// Approximate counts of blocks. Blocks may share a counter, which costs at most a needless copy.
struct PopularityCounters(Box<[AtomicU8]>);

impl<H: Host> PopularCopies<H> {
    pub(crate) fn new(node: Arc<NodeContext<H>>, transfers: Arc<Transfers<H>>) -> Self {
        Self {
            node,
            transfers,
            reads: PopularityCounters::new(),
            lookups: PopularityCounters::new(),
            copies: Mutex::default(),
            wanted: Mutex::default(),
            has_wanted: Notify::new(),
            requests: Semaphore::new(REQUESTS_MAX),
        }
    }

    /// Records that an additional copy of a popular block is about to be stored here, so that it is removed when it is no
    /// longer used. A copy for one load, which `is_fetched`, is needed only until all ranks have read it.
    pub(crate) fn record_copy(&self, id: BlockId, is_fetched: bool) {
        let lifetime = if is_fetched { REVIEW_INTERVAL } else { COOL_DOWN };
        self.copies.lock().insert(id, Instant::now() + lifetime);
    }

    /// Counts a client's block read over the network. Only blocks with enough such reads are copied to other nodes.
    pub fn record_remote_read(&self, id: &BlockId) {
        self.reads.increment(id);
    }

    /// Whether this node has a block only as a popular-block copy, and not as a replica. Such a copy must not be pinned, or a
    /// pinned prompt would stay on every host.
    pub fn is_copy(&self, id: &BlockId) -> bool {
        let is_listed = self.copies.lock().contains_key(id);
        is_listed && !self.node.store.contains(id).nvme
    }

    /// Serves a copy request from `target` in order, and stops at the first failure. Unless engines are waiting for the
    /// blocks, sends only those that clients have often read from this node, and sends none while the node is serving too
    /// many requests.
    ///
    /// *Cancel safety*: the target may have stored some copies.
    pub async fn send_copies(&self, target: NodeId, request: CopyRequest) {
        let CopyRequest { mut ids, bytes_max, is_awaited, urgency } = request;
        if !self.node.config.is_pooled {
            return;
        }
        let mut _permit = None;
        if !is_awaited {
            let Ok(permit) = self.requests.try_acquire() else { return };
            _permit = Some(permit);
            ids.retain(|id| self.reads.count(id) >= READS_MIN);
        }
        ids.truncate(self.node.count_fitting(&ids, bytes_max));

        let in_flight_max = if is_awaited { TARGET_BLOCKS_MAX } else { IN_FLIGHT_MAX };
        let copies = stream::iter(ids).map(|id| self.send_copy(target, id, is_awaited, urgency));
        let mut copies = copies.buffered(in_flight_max);
        while let Some(outcome) = copies.next().await {
            // A block is useless without those before it.
            if !matches!(outcome, CopyOutcome::Stored | CopyOutcome::AlreadyThere) {
                return;
            }
        }
    }

    /// Records a client's lookup of `keys`, for which `blocks` has the replicas. Copies on this node count as used, so
    /// that they stay. Blocks that were repeatedly found only on other nodes are handed to the background task that
    /// requests copies.
    pub(crate) fn record_demand(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        blocks: &[v1::BlockReplicas],
    ) {
        if !self.node.config.is_pooled {
            return;
        }
        let own_id = self.node.host.node_id().0;
        let now = Instant::now();
        let mut copies = self.copies.lock();
        let mut wanted: Option<WantedCopies> = None;
        for (&key, v1::BlockReplicas { replicas }) in keys.iter().zip(blocks) {
            let id = BlockId { namespace, key };
            if replicas.iter().any(|replica| replica.node_id == own_id) {
                copies.entry(id).and_modify(|cold_at| *cold_at = now + COOL_DOWN);
                continue;
            }
            if replicas.is_empty() {
                continue;
            }
            let lookup_count = self.lookups.increment(&id);
            if lookup_count < LOOKUPS_MIN {
                continue;
            }

            // A request goes to one node, which the first wanted block determines.
            let WantedCopies { source, ids } = wanted.get_or_insert_with(|| WantedCopies {
                source: self.choose_source(replicas, now),
                ids: Vec::new(),
            });
            if ids.len() < CALL_BLOCKS_MAX && replicas.iter().any(|replica| replica.node_id == source.0) {
                self.lookups.reset(&id);
                ids.push(id);
            }
        }

        if wanted.is_some() {
            *self.wanted.lock() = wanted;
            self.has_wanted.notify_one();
        }
    }

    /// Chooses the node to request a copy from, at random among `replicas`, so that nodes with new copies share the load.
    /// The clock stands in for a random number. `replicas` must not be empty.
    fn choose_source(&self, replicas: &[v1::Replica], now: Instant) -> NodeId {
        let choice = (now - self.node.started_at).subsec_micros() as usize;
        NodeId(replicas[choice % replicas.len()].node_id)
    }

    /// The payload bytes of the copies on this node.
    pub(crate) fn copy_bytes(&self) -> u64 {
        let ids: Vec<BlockId> = self.copies.lock().keys().copied().collect();
        ids.iter().filter_map(|id| self.node.store.payload_len(id)).map(u64::from).sum()
    }

    /// Requests wanted copies from other nodes, and removes copies that are no longer used. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.request_copies(), self.review_copies());
    }

    /// Copies a block to the memory of `target`. Withdraws the copy if a client has removed the block meanwhile.
    async fn send_copy(
        &self,
        target: NodeId,
        id: BlockId,
        is_awaited: bool,
        urgency: Urgency,
    ) -> CopyOutcome {
        let Some(block) = self.node.store.ranked(&id) else { return CopyOutcome::Unneeded };
        let transfer = Transfer { block, target, purpose: CopyPurpose::Popular, ack: AckLevel::Host };
        let outcome = if is_awaited {
            self.transfers.copy_for_engine(&transfer, urgency).await
        } else {
            self.transfers.copy_block(&transfer).await
        };
        if self.node.was_removed(&id) {
            self.transfers.withdraw(&[transfer]).await;
        }
        outcome
    }

    /// Waits until lookups have identified blocks that are worth copying, and requests those that this node does not have,
    /// within its memory budget for copies. Never returns.
    async fn request_copies(self: &Arc<Self>) {
        loop {
            self.has_wanted.notified().await;
            let Some(WantedCopies { source, mut ids }) = self.wanted.lock().take() else { continue };
            ids.retain(|id| !self.node.store.contains(id).any());
            if ids.is_empty() {
                continue;
            }

            let bytes_max = self.copy_budget_bytes().await;
            if bytes_max > 0 {
                self.node
                    .host
                    .request_popular_copies(
                        source,
                        &CopyRequest { ids, bytes_max, is_awaited: false, urgency: Urgency::Background },
                    )
                    .await;
            }
        }
    }

    /// Returns how many more copy bytes this node may request: the unused part of the arena's share for copies, or half the
    /// free memory if that is more. Returns zero if the node accepts no blocks from other nodes.
    pub(crate) async fn copy_budget_bytes(self: &Arc<Self>) -> u64 {
        if self.node.config.is_cold || self.node.accepting_node().is_none() {
            return 0;
        }
        let this = Arc::clone(self);
        let copy_bytes = self.node.host.run_blocking(move || this.copy_bytes()).await;
        let stats = self.node.store.stats();
        let divisor = if self.node.store.has_nvme() { CACHE_ARENA_DIVISOR } else { LAST_TIER_ARENA_DIVISOR };
        let unused_share_bytes = (stats.host_capacity_bytes / divisor).saturating_sub(copy_bytes);
        let free_bytes = stats.host_capacity_bytes.saturating_sub(stats.host_used_bytes);
        unused_share_bytes.max(free_bytes / 2)
    }

    /// Periodically halves the counters of reads and lookups, and decides for each copy on this node whether it stays.
    /// Never returns.
    async fn review_copies(&self) {
        let mut halved_at = Instant::now();
        loop {
            tokio::time::sleep(REVIEW_INTERVAL).await;
            // Old reads count less with time, so that a block does not stay popular for ever.
            if halved_at.elapsed() >= COOL_DOWN {
                self.reads.halve();
                self.lookups.halve();
                halved_at = Instant::now();
            }

            let ids: Vec<BlockId> = self.copies.lock().keys().copied().collect();
            for ids in ids.chunks(CALL_BLOCKS_MAX) {
                let replicas = self.node.host.find_replicas(ids).await.unwrap_or_default();
                for (id, replicas) in ids.iter().zip(&replicas) {
                    self.review_copy(id, replicas);
                }
            }
        }
    }

    /// Decides what happens to one additional copy, given the `replicas` that the directory lists for its block.
    ///
    /// While other nodes have enough replicas, the copy stays until it has not been looked up for [`COOL_DOWN`], and is
    /// then removed. Otherwise the copy becomes an ordinary block, which is written to disk and can be pinned.
    fn review_copy(&self, id: &BlockId, replicas: &[NodeReplica]) {
        let Some(cold_at) = self.copies.lock().get(id).copied() else { return };
        let is_cold = cold_at <= Instant::now();
        let Some(block) = self.node.store.ranked(id) else {
            // The copy was evicted, or has not arrived yet.
            if is_cold {
                self.copies.lock().remove(id);
            }
            return;
        };

        // With a disk, the copy stays unless another node has the block durably.
        let reason =
            if self.node.store.has_nvme() { ReleaseReason::Surplus } else { ReleaseReason::Additional };
        let is_surplus =
            !self.node.store.contains(id).nvme && self.node.may_release(&block, replicas, reason);
        if is_surplus && !is_cold {
            return;
        }

        self.copies.lock().remove(id);
        if is_surplus {
            self.node.store.release_popular_copy(id);
        } else {
            self.node.store.write_to_nvme(id);
            self.node.host.apply_pins(&[*id]);
        }
    }
}

impl PopularityCounters {
    fn new() -> Self {
        Self((0..COUNTERS).map(|_| AtomicU8::new(0)).collect())
    }

    fn counter(&self, id: &BlockId) -> &AtomicU8 {
        &self.0[FxBuildHasher.hash_one(id) as usize % COUNTERS]
    }

    fn count(&self, id: &BlockId) -> u8 {
        self.counter(id).load(Ordering::Relaxed)
    }

    /// Increments a block's counter and returns the new count. The count saturates at a small value, so that two halvings
    /// clear a block's popularity. Concurrent calls may count as one.
    fn increment(&self, id: &BlockId) -> u8 {
        let count = (self.count(id) + 1).min(2 * READS_MIN);
        self.counter(id).store(count, Ordering::Relaxed);
        count
    }

    fn reset(&self, id: &BlockId) {
        self.counter(id).store(0, Ordering::Relaxed);
    }

    fn halve(&self) {
        for counter in &self.0 {
            counter.store(counter.load(Ordering::Relaxed) / 2, Ordering::Relaxed);
        }
    }
}
