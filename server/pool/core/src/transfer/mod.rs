//! Transfers a copy to another node. All copy purposes share this path.
//!
//! A transfer waits in a single queue, reads its block after all client reads, and sends it with its purpose and eviction
//! rank. It does not count as a use on either node (INV-RANK). Changes to the block during the transfer reach the target
//! afterwards.

mod queue;
mod ranks;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hearth_cluster::assignment::NodeReplica;
use hearth_proto::frame::BlockStatus;
use hearth_proto::limits::{RAFT_HEARTBEAT_MS, REPORT_LINGER_MAX};
use hearth_proto::{AckLevel, BlockId, CopyPurpose, NamespaceId, NodeId, Urgency, planted_bug, v1};
use hearth_store::{AgedBlock, BlockCopy, GetError, GetOutcome};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

pub(crate) use self::queue::TARGET_BLOCKS_MAX;
use self::queue::TransferQueue;
pub(crate) use self::ranks::OutgoingEvictionRank;
use crate::CALL_BLOCKS_MAX;
use crate::context::NodeContext;
use crate::host::{CopyAck, Host, OutgoingCopy};
use crate::policy::REPORT_INTERVAL;

/// Longest time for reading a block, and again for sending it. It is long, because the read waits behind those of clients.
const COPY_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for which nothing is sent to a node that has failed, so that the waiting transfers do not each run into a timeout.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);
/// Time for which the reports name a node that has failed, which is then no target of moves and overflowing puts.
const UNREACHABLE_PAUSE: Duration = Duration::from_secs(10);
const _: () = assert!(
    FAILURE_PAUSE.as_millis() <= UNREACHABLE_PAUSE.as_millis(),
    "`unreachable_node_ids` removes the records on which the pause depends"
);
const _: () = assert!(
    REPORT_INTERVAL.as_millis() < UNREACHABLE_PAUSE.as_millis(),
    "the coordinator learns of a failure only from a report"
);
/// Longest wait for the directory to list copies. In a large cluster, a target delays its report of a block by up to
/// [`REPORT_LINGER_MAX`].
pub(crate) const LISTING_TIMEOUT: Duration = Duration::from_secs(3);
const _: () = assert!(
    REPORT_LINGER_MAX.as_millis() < LISTING_TIMEOUT.as_millis(),
    "the directory lists a copy only after the target's report"
);
/// Time for the other nodes to apply the directory changes that this node has seen. A Raft heartbeat delivers them.
pub(crate) const LISTING_GRACE: Duration = Duration::from_millis(RAFT_HEARTBEAT_MS);
/// The initial delay between two directory checks. It doubles, because each check from a storage node is a remote call.
const LISTING_INTERVAL: Duration = Duration::from_millis(10);

/// Bytes in flight to one target for its engines. They fill a link of 400 Gbit/s for 5 ms.
const ENGINE_WINDOW_BYTES: usize = 256 << 20;

/// The sending side of transfers.
pub(crate) struct Transfers<H> {
    node: Arc<NodeContext<H>>,
    queue: TransferQueue,
    /// The nodes that have not responded, with the failure time.
    failed_at: Mutex<BTreeMap<NodeId, Instant>>,
    /// The free bytes in [`ENGINE_WINDOW_BYTES`] for each target that is receiving such copies. A load waits neither behind
    /// other tenants' loads (INV-TENANT), nor behind less urgent ones.
    engine_windows: Mutex<BTreeMap<(NodeId, NamespaceId, Urgency), Arc<Semaphore>>>,
}

/// A block that is to be copied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    pub(crate) block: AgedBlock,
    pub(crate) target: NodeId,
    pub(crate) purpose: CopyPurpose,
    pub(crate) ack: AckLevel,
}

/// The result of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyOutcome {
    /// The target has stored a new copy.
    Stored,
    /// The target had the block before.
    AlreadyThere,
    /// Nothing was sent, because this node no longer has the block, or because the block being moved has changed.
    Unneeded,
    /// The target is full of more valuable blocks.
    Outranked,
    /// The target cannot take such a block now: it is over its write budget or the quota, or is low on memory.
    Full,
    /// The target can never store this block.
    Refused,
    /// A disk or the network has failed. The target may have the copy.
    Unacknowledged,
}

/// A transfer with its result.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EndedTransfer {
    pub(crate) transfer: Transfer,
    pub(crate) outcome: CopyOutcome,
}

impl Transfer {
    /// Whether the replicas of the block in the directory include the copy. A durable copy counts only once it is
    /// listed on disk.
    pub(crate) fn is_listed_in(&self, replicas: &[NodeReplica]) -> bool {
        replicas
            .iter()
            .any(|replica| replica.node == self.target && (replica.nvme || self.ack == AckLevel::Host))
    }
}

impl<H: Host> Transfers<H> {
    pub(crate) fn new(node: Arc<NodeContext<H>>) -> Self {
        Self {
            queue: TransferQueue::new(node.config.window_bytes),
            failed_at: Mutex::default(),
            engine_windows: Mutex::default(),
            node,
        }
    }

    /// Changes the limit on the rate of all transfers together. Zero selects the default rate.
    pub(crate) fn set_rate(&self, bytes_per_second: u64) {
        self.queue.set_rate(bytes_per_second);
    }

    /// Returns the number of waiting prefetches, popular copies and moves. Replicas and drains are left out, because the
    /// repair backlog counts them.
    pub(crate) fn count_other_than_repairs(&self) -> usize {
        self.queue.count_waiting(&[CopyPurpose::Prefetch, CopyPurpose::Popular, CopyPurpose::Move])
    }

    /// Records that a transfer to a node has failed, which pauses the transfers to it and names it in the next reports.
    fn record_failure(&self, node: NodeId) {
        self.failed_at.lock().insert(node, Instant::now());
    }

    /// Whether a node has failed so recently that nothing is sent to it.
    fn is_paused(&self, node: NodeId) -> bool {
        self.failed_at.lock().get(&node).is_some_and(|at| at.elapsed() < FAILURE_PAUSE)
    }

    /// The nodes that have failed so recently that nothing is sent to them.
    pub(crate) fn paused_nodes(&self) -> Vec<NodeId> {
        let failed_at = self.failed_at.lock();
        failed_at.iter().filter(|(_, at)| at.elapsed() < FAILURE_PAUSE).map(|(node, _)| *node).collect()
    }

    /// Returns the nodes to which a transfer has failed within [`UNREACHABLE_PAUSE`], and forgets older failures. The
    /// reports name these nodes, so that the coordinator does not choose them as targets.
    pub(crate) fn unreachable_node_ids(&self) -> Vec<u64> {
        let mut failed_at = self.failed_at.lock();
        failed_at.retain(|_, at| at.elapsed() < UNREACHABLE_PAUSE);
        failed_at.keys().map(|node| node.0).collect()
    }

    /// Runs the queue. No transfer starts unless this is running. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        self.queue.run().await;
    }

    /// Waits for a transfer slot in the queue, reads the block, and sends it to the target. Returns when the target has
    /// responded or the transfer has failed. A target that does not respond is paused, and transfers to it fail without being
    /// sent.
    ///
    /// *Cancel safety*: the target may have stored the copy.
    pub(crate) async fn copy_block(&self, transfer: &Transfer) -> CopyOutcome {
        let Transfer { block: chosen, target, purpose, .. } = *transfer;
        let _permit = self.queue.acquire(purpose, target, chosen.payload_len.into()).await;
        if self.is_paused(target) {
            return CopyOutcome::Unacknowledged;
        }

        let read_deadline = Instant::now() + COPY_TIMEOUT;
        let read = self.node.store.read_copy(&chosen.id, read_deadline.into_std()).await;
        let copy = match read {
            Ok(Some(copy)) => copy,
            Ok(None) | Err(GetError::Closed) => return CopyOutcome::Unneeded,
            Err(_) => return CopyOutcome::Unacknowledged,
        };
        // This node releases a moved block only if it is unchanged. The copy of a changed block would be withdrawn, so
        // it is not sent.
        if purpose == CopyPurpose::Move && !chosen.is_unchanged_in(&copy.block) {
            return CopyOutcome::Unneeded;
        }
        self.send(transfer, copy).await
    }

    /// As [`Self::copy_block`], for a copy that replaces the gets of engines. Like a get, it does not wait in the queue, and
    /// counts as a use.
    pub(crate) async fn copy_for_engine(&self, transfer: &Transfer, urgency: Urgency) -> CopyOutcome {
        // A short block counts for more, which limits the number of blocks too.
        let bytes = transfer.block.payload_len.max((ENGINE_WINDOW_BYTES / TARGET_BLOCKS_MAX) as u32);
        let _permit = self
            .engine_window(transfer.target, transfer.block.id.namespace, urgency)
            .acquire_many_owned(bytes)
            .await;
        if self.is_paused(transfer.target) {
            return CopyOutcome::Unacknowledged;
        }
        let id = transfer.block.id;
        let read =
            self.node.store.get_with(&id, urgency, None, (Instant::now() + COPY_TIMEOUT).into_std()).await;
        let (Ok(GetOutcome::Hit(lease)), Some(block)) = (read, self.node.store.ranked(&id)) else {
            return CopyOutcome::Unneeded;
        };
        self.send(transfer, BlockCopy { lease, block }).await
    }

    fn engine_window(&self, target: NodeId, namespace: NamespaceId, urgency: Urgency) -> Arc<Semaphore> {
        let mut windows = self.engine_windows.lock();
        windows.retain(|_, window| Arc::strong_count(window) > 1);
        Arc::clone(
            windows
                .entry((target, namespace, urgency))
                .or_insert_with(|| Arc::new(Semaphore::new(ENGINE_WINDOW_BYTES))),
        )
    }

    /// Sends a block that was read, and pauses a target that does not respond.
    async fn send(&self, transfer: &Transfer, copy: BlockCopy) -> CopyOutcome {
        let Transfer { block: chosen, target, purpose, ack } = *transfer;
        let BlockCopy { lease, block } = copy;
        planted_bug!(RankNotSent => let block = crate::planted_bugs::as_just_used(block));
        let copy = OutgoingCopy { target, purpose, ack, block, lease };
        let status = match self.node.host.send_copy(copy, Instant::now() + COPY_TIMEOUT).await {
            Ok(CopyAck { existed: false }) => return CopyOutcome::Stored,
            Ok(CopyAck { existed: true }) => return CopyOutcome::AlreadyThere,
            Err(status) => status,
        };

        tracing::debug!(node = %target, block = %chosen.id.key, ?purpose, ?status, "cannot copy a block");
        match status {
            BlockStatus::Outranked => CopyOutcome::Outranked,
            BlockStatus::Full | BlockStatus::Overloaded => CopyOutcome::Full,
            BlockStatus::BadRequest | BlockStatus::TooLarge | BlockStatus::Corrupt => CopyOutcome::Refused,
            _ => {
                self.record_failure(target);
                CopyOutcome::Unacknowledged
            }
        }
    }

    /// Polls the directory until it lists each copy in `copies` on its target, for at most [`LISTING_TIMEOUT`]. Returns the
    /// replicas that were last seen for each block. The caller must check them, because the copy may still be missing.
    pub(crate) async fn await_listing(&self, copies: &[Transfer]) -> Vec<Vec<NodeReplica>> {
        let deadline = Instant::now() + LISTING_TIMEOUT;
        let mut pause = LISTING_INTERVAL;
        let mut replicas = vec![Vec::new(); copies.len()];
        let mut unlisted_indexes: Vec<usize> = (0..copies.len()).collect();
        while !unlisted_indexes.is_empty() && Instant::now() < deadline {
            tokio::time::sleep_until(deadline.min(Instant::now() + pause)).await;
            pause *= 2;

            let ids: Vec<BlockId> = unlisted_indexes.iter().map(|&index| copies[index].block.id).collect();
            let listings = self.node.host.find_replicas(&ids).await.unwrap_or_default();
            for (&index, listed) in unlisted_indexes.iter().zip(listings) {
                replicas[index] = listed;
            }

            // A block that this node no longer has need not wait.
            unlisted_indexes.retain(|&index| {
                let copy = &copies[index];
                !copy.is_listed_in(&replicas[index]) && self.node.store.contains(&copy.block.id).any()
            });
        }
        replicas
    }

    /// Updates the copies of blocks that clients have removed, used or given another retention on this node since their
    /// transfers were planned.
    ///
    /// Clients could not know about the copies yet, so their changes have reached only this node. A removed block's copy is
    /// withdrawn, and any other changed block's copy receives the current eviction rank.
    pub(crate) async fn correct_copies(&self, copies: &[Transfer]) {
        let mut removed = Vec::new();
        let mut changed = Vec::new();
        let mut with_new_retention = Vec::new();
        for copy in copies {
            let Some(current) = self.node.store.ranked(&copy.block.id) else {
                // A block that this node has only evicted keeps its copy.
                if self.node.was_removed(&copy.block.id) {
                    removed.push(*copy);
                }
                continue;
            };
            if copy.block.is_unchanged_in(&current) {
                continue;
            }
            let rank = OutgoingEvictionRank { target: copy.target, id: current.id, rank: current.rank };
            changed.push(rank);
            // With `RankSource::Copy`, the target keeps the stronger of two retentions. If a client has changed the
            // retention, the rank is also sent with `RankSource::Retention`, which applies a weaker one too.
            if copy.block.is_retained_in(&current) {
                with_new_retention.push(rank);
            }
        }

        tokio::join!(
            self.withdraw(&removed),
            self.send_ranks(v1::RankSource::Retention, with_new_retention),
            self.send_ranks(v1::RankSource::Copy, changed)
        );
    }

    /// Asks the targets of `copies` to remove those copies. The calls are not retried, so a target that does not respond may
    /// keep its copies.
    pub(crate) async fn withdraw(&self, copies: &[Transfer]) {
        let mut by_target: BTreeMap<NodeId, Vec<BlockId>> = BTreeMap::new();
        for copy in copies {
            by_target.entry(copy.target).or_default().push(copy.block.id);
        }
        for (target, ids) in by_target {
            for ids in ids.chunks(CALL_BLOCKS_MAX) {
                self.node.host.withdraw_copies(target, ids).await;
            }
        }
    }
}
