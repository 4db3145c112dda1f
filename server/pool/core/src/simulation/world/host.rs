//! The cluster as one simulated node sees it. Calls take time and can be lost, and so can their responses.

use std::sync::Arc;
use std::time::Duration;

use hearth_cluster::ReplicationPolicy;
use hearth_cluster::assignment::{CandidateNode, NodeReplica, ReplicaAssignment};
use hearth_proto::frame::BlockStatus;
use hearth_proto::limits::PEER_CALL_TIMEOUT;
use hearth_proto::v1::NodeState;
use hearth_proto::{BlockId, CopyPurpose, NodeId, v1};
use hearth_store::{PutMeta, PutOrigin};
use rand::Rng;
use tokio::time::Instant;

use super::{LATENCY, SimulatedPoolNode, World};
use crate::copies::incoming::IncomingCopy;
use crate::host::{CopyAck, Host, OutgoingCopy};

/// Time for reading a block from a busy disk. The stores have no disks, so each transfer waits instead.
const DISK_READ_TIME: Duration = Duration::from_millis(10);
/// Time for writing a block durably, by which the acknowledgement of a copy follows its arrival.
const DISK_WRITE_TIME: Duration = Duration::from_millis(25);

/// The [`Host`] of one simulated node.
pub(in crate::simulation) struct SimulatedHost {
    pub(super) world: Arc<World>,
    pub(in crate::simulation) id: NodeId,
}

impl SimulatedHost {
    /// Simulates the delay of one message to `target`, and returns that node so that the caller can call it. Returns `None`
    /// if the node is not running, or after the call timeout if the message is lost.
    async fn deliver(&self, target: NodeId) -> Option<SimulatedPoolNode> {
        tokio::time::sleep(LATENCY).await;
        let is_lost = self.world.state().rng.random_bool(self.world.disturbances.loss);
        if is_lost {
            tokio::time::sleep(PEER_CALL_TIMEOUT).await;
            return None;
        }
        self.world.running(target)
    }

    /// Stores a copy on its target, as the block service of `hearthd` does.
    async fn receive_copy(
        target: &SimulatedPoolNode,
        copy: &OutgoingCopy,
        deadline: Instant,
    ) -> Result<CopyAck, BlockStatus> {
        let OutgoingCopy { block, lease, purpose, ack, .. } = copy;
        let incoming = IncomingCopy {
            id: block.id,
            payload_len: block.payload_len,
            purpose: *purpose,
            rank: block.rank,
            is_pinned: block.is_pinned,
            ack: *ack,
        };
        target.incoming.admit(&incoming)?;

        let mut slot =
            target.store().reserve(lease.len(), deadline.into_std()).await.map_err(|_| BlockStatus::Full)?;
        slot.copy_from_slice(lease);
        let meta = PutMeta {
            crc32: lease.crc32(),
            retention: block.rank.retention(),
            depth: block.depth,
            kind: block.kind,
        };
        let origin = PutOrigin::Copy(*purpose, block.rank);
        let put = target.store().put_with(block.id, slot, meta, *ack, origin, deadline.into_std());
        let outcome = target.incoming.store(&incoming, put).await.map_err(|_| BlockStatus::BadRequest)?;
        Ok(CopyAck { existed: outcome.existed })
    }
}

impl Host for SimulatedHost {
    fn node_id(&self) -> NodeId {
        self.id
    }

    fn is_registered(&self) -> bool {
        true
    }

    fn node(&self, id: NodeId) -> Option<v1::Node> {
        Some(self.world.state().node(id).record.clone())
    }

    fn nodes(&self) -> Vec<v1::Node> {
        self.world.state().nodes.iter().map(|node| node.record.clone()).collect()
    }

    fn nodes_revision(&self) -> u64 {
        self.world.state().nodes_revision
    }

    fn coordinator(&self) -> Option<NodeId> {
        let state = self.world.state();
        state.nodes.iter().find(|node| node.process.is_some()).map(|node| NodeId(node.record.node_id))
    }

    fn policy(&self) -> ReplicationPolicy {
        let mut policy = ReplicationPolicy::default();
        policy.cluster.replicas = self.world.scenario.replicas;
        policy.cluster.transfer_bytes_per_second =
            self.world.scale(self.world.scenario.transfer_bytes_per_second);
        policy
    }

    fn assignment(&self) -> ReplicaAssignment {
        let state = self.world.state();
        let mut candidates = Vec::new();
        for node in &state.nodes {
            if node.serves_blocks() {
                let tier = node.store.last_tier();
                candidates.push(CandidateNode {
                    node: NodeId(node.record.node_id),
                    zone: String::new(),
                    accepts_blocks: node.record.state() == NodeState::Up,
                    durable: false,
                    capacity_bytes: tier.capacity_bytes,
                    used_bytes: tier.used_bytes,
                    up_ms: node.up_since.elapsed().as_millis() as u64,
                });
            }
        }
        ReplicaAssignment::new(&candidates, 0)
    }

    fn quotas(&self) -> Vec<v1::NamespaceSpec> {
        Vec::new()
    }

    fn paced_interval(&self, per_second: u32) -> Duration {
        Duration::from_secs(self.world.state().nodes.len() as u64) / per_second
    }

    fn apply_pins(&self, _ids: &[BlockId]) {}

    async fn run_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        work()
    }

    async fn find_replicas(&self, ids: &[BlockId]) -> Option<Vec<Vec<NodeReplica>>> {
        // The lookup takes the time of a message, and can be lost.
        self.deliver(self.id).await?;
        let mut replicas = Vec::new();
        for id in ids {
            let listed = self.world.listed(id).into_iter();
            replicas.push(listed.map(|node| NodeReplica { node, host: true, nvme: false }).collect());
        }
        Some(replicas)
    }

    async fn report_space(&self, report: v1::ReportSpaceRequest) -> Option<v1::ReportSpaceResponse> {
        let coordinator = self.coordinator()?;
        let answer = self.deliver(coordinator).await?.reports.coordinate(report);
        // The response takes time too, and can be lost.
        self.deliver(self.id).await?;
        Some(answer)
    }

    async fn send_copy(&self, copy: OutgoingCopy, deadline: Instant) -> Result<CopyAck, BlockStatus> {
        tokio::time::sleep(DISK_READ_TIME).await;
        self.world.send_block_from(self.id).await;
        // A client may remove the block while its copy is in flight.
        let is_removed = self.world.state().rng.random_bool(self.world.disturbances.removal);
        if is_removed {
            self.world.remove_block(&copy.block.id).await;
        }

        let target = self.deliver(copy.target).await.ok_or(BlockStatus::Disconnected)?;
        let ack = Self::receive_copy(&target, &copy, deadline).await?;
        if copy.purpose == CopyPurpose::Move && !ack.existed {
            self.world.state().moved_blocks += 1;
        }
        tokio::time::sleep(DISK_WRITE_TIME).await;
        // The target may have stopped before responding.
        self.deliver(copy.target).await.ok_or(BlockStatus::Disconnected)?;
        Ok(ack)
    }

    async fn update_ranks(
        &self,
        target: NodeId,
        source: v1::RankSource,
        updates: &[(BlockId, v1::BlockRank)],
    ) -> Option<Vec<u32>> {
        let absent = self.deliver(target).await?.ranks.update_ranks(source, updates);
        // The response takes time too, and can be lost.
        self.deliver(self.id).await?;
        Some(absent)
    }

    async fn withdraw_copies(&self, target: NodeId, ids: &[BlockId]) {
        if let Some(target) = self.deliver(target).await {
            target.incoming.remove_withdrawn(ids).await;
        }
    }

    async fn request_popular_copies(&self, source: NodeId, request: &crate::CopyRequest) {
        if let Some(source) = self.deliver(source).await {
            // The source may stop, and then never responds.
            let sent = source.popular.send_copies(self.id, request.clone());
            tokio::time::timeout(PEER_CALL_TIMEOUT, sent).await.ok();
        }
    }
}
