//! Transfer of one block to the nodes that need a replica of it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_cluster::Cluster;
use hearth_cluster::assignment::NodeReplica;
use hearth_fabric::{BlockStatus, Connection, PutAck, PutItem, Transport};
use hearth_proto::limits::COPY_PAUSE_MS;
use hearth_proto::{AckLevel, BlockId, Fingerprint, NodeId};
use hearth_store::{BlockCopy, Store};
use smallvec::SmallVec;

use super::queue::CopyTask;
use super::search::ReplicationPlan;
use crate::peers::{BlockPeer, BlockPeers};

/// Longest time for the copy of one block.
const COPY_MS_MAX: u64 = 15_000;

const _: () = assert!(COPY_PAUSE_MS < COPY_MS_MAX);

/// Everything that the copy of a block needs.
#[derive(Clone)]
pub(super) struct CopyJob {
    pub(super) cluster: Cluster,
    pub(super) store: Store,
    pub(super) peers: Arc<BlockPeers>,
    pub(super) plan: Arc<ReplicationPlan>,
    /// Address of the block service of each node.
    pub(super) addresses: Arc<Vec<(NodeId, String)>>,
}

/// Result of a copy.
#[derive(Debug)]
pub(super) struct CopyOutcome {
    pub(super) task: CopyTask,
    /// The nodes that received a replica.
    pub(super) copied_to: SmallVec<[NodeId; 2]>,
    /// Number of failed transfers.
    pub(super) failures: u32,
    /// Whether replicas are still missing that another attempt may create.
    pub(super) should_retry: bool,
}

/// Result of a transfer to one node.
enum SendResult {
    Stored,
    /// The node cannot store the replica now.
    Retry,
    /// The node can never store this replica.
    Refused,
}

impl CopyJob {
    /// Copies a block to the nodes that need a replica.
    ///
    /// This checks the directory again, because replicas may have appeared while the task was queued. Two
    /// nodes may act on the same block while their directories differ. That is harmless: the second replica
    /// is refused as present, or becomes surplus, which is evicted before any last replica.
    pub(super) async fn run(self, task: CopyTask, recent_nodes: SmallVec<[NodeId; 2]>) -> CopyOutcome {
        let mut outcome = CopyOutcome { task, copied_to: SmallVec::new(), failures: 0, should_retry: false };
        let own = self.cluster.node_id();
        let Some(copies) = self.known_copies(&task, own, &recent_nodes).await else {
            return CopyOutcome { should_retry: true, ..outcome };
        };
        let (name, replicas) = (Fingerprint::of(&task.id), self.plan.policy.replicas_of(task.id.namespace));
        let Some(shortage) = self.plan.assignment.find_shortage(&name, &copies, replicas) else {
            return outcome;
        };
        if shortage.responsible != own && !task.is_new {
            return outcome;
        }
        let settled = shortage.settled.len();
        let mut excluded = self.peers.paused(Instant::now());
        excluded.push(own);
        let wanted = settled + shortage.missing;
        let chosen = self.plan.assignment.choose(&name, &shortage.settled, wanted, &excluded);
        let targets = chosen.get(settled..).unwrap_or_default();
        outcome.should_retry = targets.len() < shortage.missing;
        if targets.is_empty() {
            return outcome;
        }
        // Each target has its own deadline, because a target with a slow disk may use all of it.
        let deadline = || Instant::now() + Duration::from_millis(COPY_MS_MAX);
        let copy = match self.store.read_copy(&task.id, deadline()).await {
            Ok(Some(copy)) => copy,
            // The block was evicted, or the store is closing.
            Ok(None) | Err(hearth_store::GetError::Closed) => {
                return CopyOutcome { should_retry: false, ..outcome };
            }
            Err(_) => return CopyOutcome { should_retry: true, failures: 1, ..outcome },
        };
        let durable = shortage.durable && self.plan.assignment.has_durable();
        for target in targets {
            match self.send_copy(*target, &task, &copy, durable, deadline()).await {
                SendResult::Stored => outcome.copied_to.push(*target),
                SendResult::Retry => {
                    outcome.failures += 1;
                    outcome.should_retry = true;
                }
                SendResult::Refused => outcome.failures += 1,
            }
        }
        outcome
    }

    /// Returns the replicas of the block: those in the directory, and recent ones that are not in it yet.
    /// `None` if no directory node answers.
    async fn known_copies(
        &self,
        task: &CopyTask,
        own: NodeId,
        recent_nodes: &[NodeId],
    ) -> Option<Vec<NodeReplica>> {
        let mut copies = self
            .cluster
            .block_copies(&[task.id], Instant::now() + super::DIRECTORY_TIMEOUT)
            .await
            .ok()?
            .pop()?;
        copies.retain(|copy| copy.node != own && !recent_nodes.contains(&copy.node));
        let here = self.store.contains(&task.id);
        if here.any() {
            copies.push(NodeReplica { node: own, host: here.host, nvme: here.nvme });
        }
        copies.extend(recent_nodes.iter().map(|node| NodeReplica { node: *node, host: true, nvme: true }));
        Some(copies)
    }

    async fn send_copy(
        &self,
        target: NodeId,
        task: &CopyTask,
        copy: &BlockCopy,
        durable: bool,
        deadline: Instant,
    ) -> SendResult {
        let Some((_, address)) = self.addresses.iter().find(|(node, _)| *node == target) else {
            return SendResult::Retry;
        };
        let peer = self.peers.get(target, address);
        match send_copy(&peer, &self.cluster, task.id, copy, durable, deadline).await {
            Ok(_) => SendResult::Stored,
            Err(status) => {
                tracing::debug!(
                    node = %target, block = %task.id.key, ?status,
                    "cannot copy a block to another node"
                );
                match status {
                    BlockStatus::BadRequest | BlockStatus::TooLarge | BlockStatus::Corrupt => {
                        SendResult::Refused
                    }
                    _ => {
                        peer.pause(Instant::now());
                        SendResult::Retry
                    }
                }
            }
        }
    }
}

/// Stores a copy of a block on another node. If RDMA fails or takes half of the time, the copy is repeated over TCP.
pub(super) async fn send_copy(
    peer: &Arc<BlockPeer>,
    cluster: &Cluster,
    id: BlockId,
    copy: &BlockCopy,
    durable: bool,
    deadline: Instant,
) -> Result<PutAck, BlockStatus> {
    if !cluster.may_copy(&id) {
        return Err(BlockStatus::Disconnected);
    }
    let item = PutItem {
        key: id.key,
        payload: Bytes::from_owner(copy.lease.clone()),
        crc32: Some(copy.meta.crc32),
        ack: if durable { AckLevel::Durable } else { AckLevel::Host },
        retention: copy.meta.retention,
        depth: copy.meta.depth,
        copy_of: Some(id.namespace),
    };
    if let Some(rail) = peer.next_rail(cluster) {
        let started = Instant::now();
        match put(&rail, item.clone(), started + deadline.saturating_duration_since(started) / 2).await {
            // The device itself reports a lost cable, so a late copy is no reason to close the connection.
            Err(BlockStatus::Disconnected | BlockStatus::DeadlineExceeded) => {}
            answered => return answered,
        }
    }
    put(&peer.connect(cluster, deadline).await.ok_or(BlockStatus::Disconnected)?, item, deadline).await
}

async fn put(connection: &Connection, item: PutItem, deadline: Instant) -> Result<PutAck, BlockStatus> {
    let mut completions = connection.put(vec![item], deadline);
    match completions.next().await {
        Some(completion) => completion.result,
        None => Err(BlockStatus::Disconnected),
    }
}
