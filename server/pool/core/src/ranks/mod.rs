//! Eviction rank exchange, which gives all replicas of a block the same eviction rank (INV-RANK).
//!
//! An eviction rank changes on the node that serves a read or a lookup, or that receives a retention. That node collects its
//! changes for a small fraction of its eviction age, looks the blocks up, and sends one batch to each node with a replica. A
//! receiver does not forward updates from another replica, so batches never echo. Additional copies receive no updates and
//! age out.

mod awaited;

use std::sync::Arc;
use std::time::Duration;

use hearth_cluster::assignment::NodeReplica;
use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::v1::{BlockRank, EvictionQueue, RankSource};
use hearth_proto::{
    BlockDelta, BlockId, BlockKey, NamespaceId, NodeId, Retention, TraceParent, planted_bug, v1,
};
use hearth_store::Store;
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};
use tokio::time::Instant;

use self::awaited::AwaitedRetentions;
use crate::context::NodeContext;
use crate::copies::popular::PopularCopies;
use crate::copies::repair::Repairs;
use crate::host::Host;
use crate::transfer::{OutgoingEvictionRank, Transfers};

/// Changes are sent after 1/N of the eviction age, where N is this value, within the two limits.
const SHARE_AGE_DIVISOR: u32 = 32;
/// Shortest interval for sending changes. A shorter one would only send the blocks of one request several times.
const SHARE_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// Maximum interval for sending changes. A used block that is under-replicated waits at most this long for its repair.
const SHARE_INTERVAL_MAX: Duration = Duration::from_secs(5);
const _: () =
    assert!(SHARE_INTERVAL_MIN.as_millis() <= SHARE_INTERVAL_MAX.as_millis(), "`clamp` panics otherwise");
/// Changes are saved after 1/N of the eviction age, where N is this value. A crash makes blocks that much older.
const SAVE_AGE_DIVISOR: u32 = 16;
/// Shortest interval for saving changes. Each save costs one synced write, and about 100 bytes for each block that was used
/// since the last one.
const SAVE_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Longest interval for saving changes. It is needed because a cache that is not full yet has very old blocks.
const SAVE_INTERVAL_MAX: Duration = Duration::from_secs(300);
/// Number of remote blocks whose lookups are collected: 200,000 per second. Further ones count when they are read.
const LOOKED_UP_MAX: usize = 1 << 20;
/// Number of blocks whose eviction ranks are sent together, so that each of 1,000 nodes gets dozens in one call. Each round
/// looks up the same number of awaited blocks.
const BATCH_BLOCKS: usize = 65_536;
/// Number of rounds in which a change is sent. A node may have failed, or may just have moved the block.
const ATTEMPTS_MAX: u32 = 3;

/// Exchanges eviction ranks with other nodes. Holds the changes that are waiting for the next round, except those that the
/// store has recorded.
pub struct EvictionRankExchange<H> {
    node: Arc<NodeContext<H>>,
    transfers: Arc<Transfers<H>>,
    repairs: Arc<Repairs<H>>,
    popular: Arc<PopularCopies<H>>,
    /// When an engine has last looked up each block whose replicas are on other nodes.
    looked_up: Mutex<FxHashMap<BlockId, Instant>>,
    awaited: Mutex<AwaitedRetentions>,
}

/// The result of setting a retention on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetainOutcome {
    /// The node has the block, which now has the retention.
    Applied,
    /// The node applies the retention when the block appears on any node.
    Awaited,
    /// The namespace has too many retentions that wait for their blocks.
    Refused,
}

/// A use or a retention that other nodes need to know of.
#[derive(Clone, Copy)]
struct EvictionRankChange {
    id: BlockId,
    /// When a remote block was looked up. `None` if the local store has the eviction rank.
    looked_up_at: Option<Instant>,
    /// Number of rounds in which sending the change has failed.
    failed_attempts: u32,
}

impl<H: Host> EvictionRankExchange<H> {
    pub(crate) fn new(
        node: Arc<NodeContext<H>>,
        transfers: Arc<Transfers<H>>,
        repairs: Arc<Repairs<H>>,
        popular: Arc<PopularCopies<H>>,
    ) -> Self {
        Self { node, transfers, repairs, popular, looked_up: Mutex::default(), awaited: Mutex::default() }
    }

    /// Sets a block's retention for a client. If this node does not store the block, it keeps the retention until the block
    /// appears on any node, or refuses it if too many retentions are waiting.
    pub fn retain(&self, id: BlockId, retention: Retention) -> RetainOutcome {
        // The lock is held across both steps, so that a block that arrives in between finds the retention.
        let mut awaited = self.awaited.lock();
        let is_stored = self.node.store.retain(&id, retention);
        if is_stored {
            awaited.remove(&id);
            return RetainOutcome::Applied;
        }
        let is_accepted = awaited.insert(id, retention, Instant::now());
        if is_accepted { RetainOutcome::Awaited } else { RetainOutcome::Refused }
    }

    /// Sets the blocks' retention on all nodes that have a replica. A retention that a node does not confirm is sent again in
    /// later rounds, because the block may just have moved.
    pub async fn retain_everywhere(&self, ids: &[BlockId], retention: Retention) {
        let rank = BlockRank::new(retention, EvictionQueue::Normal, 0);
        for id in self.apply_everywhere(ids, RankSource::Retention, rank).await {
            self.retain(id, retention);
        }
    }

    /// Demotes blocks on all responsive nodes that have a copy. Also cancels any retention that is waiting for them on this
    /// node.
    pub async fn demote_everywhere(&self, ids: &[BlockId]) {
        for id in ids {
            self.awaited.lock().remove(id);
        }
        self.apply_everywhere(ids, RankSource::Demotion, BlockRank::default()).await;
    }

    /// Applies one rank to the replicas of blocks. Returns the blocks for which a node has not confirmed it.
    async fn apply_everywhere(
        &self,
        ids: &[BlockId],
        source: RankSource,
        rank: BlockRank,
    ) -> FxHashSet<BlockId> {
        let Some(replicas) = self.find_replicas(ids).await else { return ids.iter().copied().collect() };
        let mut outgoing = Vec::new();
        for (&id, replicas) in ids.iter().zip(&replicas) {
            self.node.store.update_rank(&id, &rank, source);
            // Any copy may have a retention that a demotion must cancel. A retention itself is needed only on the replicas.
            let count =
                if source == RankSource::Demotion { usize::MAX } else { self.node.replicas_of(id.namespace) };
            for target in self.replica_nodes(replicas, count) {
                outgoing.push(OutgoingEvictionRank { target, id, rank });
            }
        }
        self.transfers.send_ranks(source, outgoing).await
    }

    /// Applies eviction ranks from another node to local blocks. `source` determines which rank fields apply. Returns the
    /// positions in `updates` of the blocks that this node does not store.
    pub fn update_ranks(&self, source: RankSource, updates: &[(BlockId, BlockRank)]) -> Vec<u32> {
        let mut absent = Vec::new();
        for (position, (id, rank)) in updates.iter().enumerate() {
            let is_stored = self.node.store.update_rank(id, rank, source);
            if !is_stored {
                absent.push(position as u32);
            }
        }
        absent
    }

    /// Counts the blocks that a lookup has found as used. Local copies are marked immediately, and replicas on other nodes
    /// receive the use in the next round. `blocks` holds the directory's result for each key in `keys`.
    pub(crate) fn record_uses(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        blocks: &[v1::BlockReplicas],
        request: Option<TraceParent>,
    ) {
        let own_id = self.node.host.node_id().0;
        let mut remote = Vec::new();
        for (&key, block) in keys.iter().zip(blocks) {
            let id = BlockId { namespace, key };
            let is_listed_here = block.replicas.iter().any(|replica| replica.node_id == own_id);
            if is_listed_here {
                self.node.store.mark_used(&id, request);
            }

            // The store records a replica's use as an eviction rank change, which the next round sends anyway. An additional
            // copy, such as a popular-block copy, is not a replica.
            let is_listed_elsewhere = block.replicas.iter().any(|replica| replica.node_id != own_id);
            if is_listed_elsewhere && !self.has_replica(&id) {
                remote.push(id);
            }
        }

        self.record_remote_uses(remote);
    }

    /// Counts blocks as used, wherever they are. Replicas on other nodes receive the use in the next round.
    pub fn mark_used_everywhere(&self, mut ids: Vec<BlockId>, request: TraceParent) {
        for id in &ids {
            self.node.store.mark_used(id, Some(request));
        }
        ids.retain(|id| !self.has_replica(id));
        self.record_remote_uses(ids);
    }

    fn record_remote_uses(&self, mut remote: Vec<BlockId>) {
        let now = Instant::now();
        let mut looked_up = self.looked_up.lock();
        // A use that exceeds the limit is dropped. The block still counts as used when it is read.
        remote.truncate(LOOKED_UP_MAX - looked_up.len());
        looked_up.extend(remote.into_iter().map(|id| (id, now)));
    }

    /// Applies the retentions that clients have set for blocks before these were stored. `added` are the additions that
    /// the store has just reported.
    pub(crate) fn apply_awaited_retentions(&self, added: &[&BlockDelta]) {
        let now = Instant::now();
        let mut awaited = self.awaited.lock();
        for delta in added {
            let Some(retention) = awaited.find(&delta.id, now) else { continue };
            let is_stored = self.node.store.retain(&delta.id, retention);
            // If the block here is only an additional copy of a popular block, the retention keeps waiting, so that it is
            // also sent to the replicas on other nodes.
            if is_stored && !self.popular.is_copy(&delta.id) {
                awaited.remove(&delta.id);
            }
        }
    }

    /// Sends changed ranks to other nodes, and saves them to disk. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.share_changes(), self.save_changes());
    }

    /// Whether this node has a block on its last tier, and not only as an additional copy.
    fn has_replica(&self, id: &BlockId) -> bool {
        let here = self.node.store.contains(id);
        if self.node.store.has_nvme() {
            return here.nvme;
        }
        here.host && !self.popular.is_copy(id)
    }

    /// Has the store save the changed ranks periodically, so that they survive a crash. Never returns.
    async fn save_changes(&self) {
        let mut saved_at = Instant::now();
        loop {
            // The interval depends on the eviction age, which falls when the cache becomes full. It is therefore
            // recomputed often, instead of sleeping for the whole interval.
            tokio::time::sleep(SAVE_INTERVAL_MIN).await;
            let interval = (self.node.eviction_age() / SAVE_AGE_DIVISOR).min(SAVE_INTERVAL_MAX);
            if saved_at.elapsed() >= interval {
                self.node.store.save_ranks();
                saved_at = Instant::now();
            }
        }
    }

    /// Periodically sends changed ranks and awaited retentions to the nodes with replicas. A change that fails is sent
    /// again in the next round, in at most [`ATTEMPTS_MAX`] rounds. Never returns.
    async fn share_changes(self: &Arc<Self>) {
        let mut unsent = Vec::new();
        loop {
            // The sooner unused blocks are evicted, the sooner the other replicas must learn of a use.
            let interval = self.node.eviction_age() / SHARE_AGE_DIVISOR;
            tokio::time::sleep(interval.clamp(SHARE_INTERVAL_MIN, SHARE_INTERVAL_MAX)).await;

            let this = Arc::clone(self);
            let mut changes = self.node.host.run_blocking(move || this.take_changes()).await;
            changes.append(&mut unsent);
            for batch in changes.chunks(BATCH_BLOCKS) {
                let failed = self.share_batch(batch).await;
                for change in batch.iter().filter(|change| failed.contains(&change.id)) {
                    let failed_attempts = change.failed_attempts + 1;
                    if failed_attempts < ATTEMPTS_MAX {
                        unsent.push(EvictionRankChange { failed_attempts, ..*change });
                    }
                }
            }
            self.forward_awaited_retentions().await;
        }
    }

    /// Removes and returns the changes to send to other nodes. These are lookups for blocks that have only remote replicas,
    /// and eviction rank changes for local blocks that should have replicas elsewhere.
    fn take_changes(&self) -> Vec<EvictionRankChange> {
        let looked_up = std::mem::take(&mut *self.looked_up.lock());
        let mut changes = Vec::new();
        for (id, at) in looked_up {
            changes.push(EvictionRankChange { id, looked_up_at: Some(at), failed_attempts: 0 });
        }

        if !self.node.plan().is_active {
            return changes;
        }
        planted_bug!(UsesNotShared => return changes);
        for shard in 0..Store::SHARDS {
            for id in self.node.store.take_changed_ranks(shard) {
                if self.node.plan().needs_other_replicas(id.namespace) {
                    changes.push(EvictionRankChange { id, looked_up_at: None, failed_attempts: 0 });
                }
            }
        }
        changes
    }

    /// Looks up the changed blocks' replicas, and sends them the changes. Also queues a repair for each changed local block
    /// that is under-replicated. Returns the blocks whose change must be sent again.
    async fn share_batch(&self, changes: &[EvictionRankChange]) -> FxHashSet<BlockId> {
        let ids: Vec<BlockId> = changes.iter().map(|change| change.id).collect();
        let Some(replicas) = self.find_replicas(&ids).await else { return ids.into_iter().collect() };

        let mut of_lookups = Vec::new();
        let mut of_copies = Vec::new();
        for (change, replicas) in changes.iter().zip(&replicas) {
            let required_count = self.node.replicas_of(change.id.namespace);
            if let Some(looked_up_at) = change.looked_up_at {
                // This node has no eviction rank for the block, and knows only the lookup time. The receiver applies only
                // that use.
                let idle_ms = looked_up_at.elapsed().as_millis() as u64;
                let rank = BlockRank::new(Retention::default(), EvictionQueue::Normal, idle_ms);
                for target in self.replica_nodes(replicas, required_count) {
                    of_lookups.push(OutgoingEvictionRank { target, id: change.id, rank });
                }
            } else if let Some(block) = self.node.store.ranked(&change.id) {
                // If the copy here is one of the required replicas, one other node less needs the rank.
                let is_one_of_required = self.has_replica(&block.id) && !self.node.plan().is_draining;
                let other_count = if is_one_of_required { required_count - 1 } else { required_count };
                for target in self.replica_nodes(replicas, other_count) {
                    of_copies.push(OutgoingEvictionRank { target, id: block.id, rank: block.rank });
                }
                self.repairs.replicate_used_block(&block, replicas);
            }
        }

        let (mut failed, failed_copies) = tokio::join!(
            self.transfers.send_ranks(RankSource::Lookup, of_lookups),
            self.transfers.send_ranks(RankSource::Copy, of_copies)
        );
        failed.extend(failed_copies);
        failed
    }

    /// Looks any number of blocks up in the directory; `None` if a lookup fails.
    async fn find_replicas(&self, ids: &[BlockId]) -> Option<Vec<Vec<NodeReplica>>> {
        let mut replicas = Vec::with_capacity(ids.len());
        for ids in ids.chunks(CHAIN_BLOCKS_MAX) {
            replicas.extend(self.node.host.find_replicas(ids).await?);
            // On a directory node, the lookup above never waits. Without this yield, a long list would hold the thread until
            // the whole list is processed.
            tokio::task::yield_now().await;
        }
        Some(replicas)
    }

    /// Chooses the other nodes that receive a block's eviction rank: all draining nodes with a copy, and `count` further
    /// ones. Nodes with a copy on NVMe come first, and then those with low ids. Cold nodes come last.
    ///
    /// The number is limited because a popular block has additional copies on hundreds of nodes, which need no ranks.
    fn replica_nodes(&self, replicas: &[NodeReplica], count: usize) -> Vec<NodeId> {
        let mut others: Vec<&NodeReplica> =
            replicas.iter().filter(|replica| replica.node != self.node.host.node_id()).collect();
        let plan = self.node.plan();
        others.sort_by_key(|replica| (plan.cold_nodes.contains(&replica.node), !replica.nvme, replica.node));

        let mut nodes = Vec::new();
        let mut staying_count = 0;
        for replica in others {
            if plan.draining_nodes.contains(&replica.node) {
                nodes.push(replica.node);
            } else if staying_count < count {
                nodes.push(replica.node);
                staying_count += 1;
            }
        }
        nodes
    }

    /// Looks up one batch of the blocks for which retentions wait, and sends each retention to the other nodes on which
    /// its block has appeared. A retention stops waiting once all these nodes have applied it.
    async fn forward_awaited_retentions(&self) {
        let ids = self.awaited.lock().next_batch(BATCH_BLOCKS, Instant::now());
        let replicas = self.find_replicas(&ids).await.unwrap_or_default();
        let read_at = Instant::now();
        let mut ranks = Vec::new();
        for (id, replicas) in ids.iter().zip(&replicas) {
            let Some(retention) = self.awaited.lock().find(id, read_at) else { continue };
            let rank = BlockRank::new(retention, EvictionQueue::Normal, 0);
            for target in self.replica_nodes(replicas, usize::MAX) {
                ranks.push(OutgoingEvictionRank { target, id: *id, rank });
            }
        }

        let sent: Vec<BlockId> = ranks.iter().map(|rank| rank.id).collect();
        let failed = self.transfers.send_ranks(RankSource::Retention, ranks).await;
        let mut awaited = self.awaited.lock();
        for id in sent.iter().filter(|id| !failed.contains(id)) {
            // A client may have replaced the retention during the calls. A later round then sends the new one.
            awaited.remove_if_set_before(id, read_at);
        }
    }
}
