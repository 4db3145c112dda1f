//! The pool's interface to the cluster: the control state, the directory, and the connections to other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearth_cluster::assignment::{NodeReplica, ReplicaAssignment};
use hearth_cluster::{Cluster, ReplicationPolicy};
use hearth_fabric::{BlockStatus, Connection, PutItem, Transport};
use hearth_pool::{CopyAck, CopyRequest, Host, OutgoingCopy};
use hearth_proto::frame::CopyHead;
use hearth_proto::limits::PEER_CALL_TIMEOUT;
use hearth_proto::v1::pool_client::PoolClient;
use hearth_proto::v1::retention_client::RetentionClient;
use hearth_proto::{BlockId, NamespaceId, NodeId, TraceParent, v1};
use hearth_router_service::PrefetchCall;
use hearth_service_common::peers::{open_channel, request_in};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::peers::{BlockPeers, CopyDevices};

/// Timeout for one request to copy popular blocks. It is longer than [`PEER_CALL_TIMEOUT`], because the response waits for
/// the transfers. The next lookups request the rest.
const POPULAR_TIMEOUT: Duration = Duration::from_secs(10);

const _: () = assert!(
    PEER_CALL_TIMEOUT.as_millis() < POPULAR_TIMEOUT.as_millis(),
    "the answer also waits for the transfers"
);

/// The [`Host`] of `hearthd`.
pub struct ClusterHost {
    cluster: Cluster,
    /// The one pool of connections for all transfers.
    peers: BlockPeers,
    /// The gRPC channels by their address, at most one for each member.
    channels: Mutex<BTreeMap<String, Channel>>,
}

impl ClusterHost {
    /// Creates the host without opening a connection. Without `nics`, all copies use TCP.
    pub fn new(cluster: Cluster, nics: Option<Arc<dyn CopyDevices>>) -> Self {
        Self { cluster, peers: BlockPeers::new(nics), channels: Mutex::default() }
    }

    /// Returns the handle of the local cluster member.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Sends a router prefetch to the node with the blocks. Returns the outcome for each block; `None` if the node does not
    /// respond in time.
    pub(crate) async fn prefetch_on_source(&self, call: &PrefetchCall) -> Option<Vec<v1::PrefetchOutcome>> {
        // A 0.1.0 node would ignore the namespace, and move the default namespace's blocks (INV-TENANT).
        if call.namespace != NamespaceId::DEFAULT && self.cluster.admits_first_release() {
            return None;
        }
        let message = v1::PrefetchBlocksRequest {
            keys: call.keys.iter().map(|key| key.0.to_vec().into()).collect(),
            node_id: call.destination.0,
            tier: v1::Tier::Host.into(),
        };
        let mut request = request_in(&self.cluster, call.namespace, message)?;
        let timeout = call.deadline.saturating_duration_since(Instant::now());
        request.set_timeout(timeout);
        request.metadata_mut().insert(TraceParent::HEADER, call.trace.to_string().parse().ok()?);
        let mut client = RetentionClient::new(self.channel_to(call.source)?);
        let answer = await_answer(client.prefetch_blocks(request), timeout).await?;
        Some(answer.outcomes().collect())
    }

    /// Returns a client for the Pool service of a node; `None` if the node is unknown or its address is invalid.
    fn client_for(&self, node: NodeId) -> Option<PoolClient<Channel>> {
        self.channel_to(node).map(PoolClient::new)
    }

    fn channel_to(&self, node: NodeId) -> Option<Channel> {
        let address = self.cluster.node(node)?.control_address;
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(&address) {
            return Some(channel.clone());
        }
        let channel = open_channel(&self.cluster, &address, PEER_CALL_TIMEOUT)?;
        channels.insert(address, channel.clone());
        Some(channel)
    }

    fn cluster_id(&self) -> Bytes {
        self.cluster.cluster_id().0.to_vec().into()
    }
}

impl Host for ClusterHost {
    fn node_id(&self) -> NodeId {
        self.cluster.node_id()
    }

    fn is_registered(&self) -> bool {
        self.cluster.incarnation().is_some()
    }

    fn node(&self, id: NodeId) -> Option<v1::Node> {
        self.cluster.node(id)
    }

    /// Returns all nodes of the cluster, and drops the connections to nodes that have left or have another address.
    fn nodes(&self) -> Vec<v1::Node> {
        let nodes = self.cluster.nodes();
        // The pool asks after each change of the nodes, which is also when connections become outdated.
        self.peers.retain(&nodes);
        let members = nodes.iter().filter(|node| node.state() != v1::NodeState::Removed);
        let addresses: BTreeSet<&String> = members.map(|node| &node.control_address).collect();
        self.channels.lock().retain(|address, _| addresses.contains(address));
        nodes
    }

    fn nodes_revision(&self) -> u64 {
        self.cluster.nodes_revision()
    }

    fn coordinator(&self) -> Option<NodeId> {
        self.cluster.control_leader()
    }

    fn policy(&self) -> ReplicationPolicy {
        self.cluster.replication_policy()
    }

    fn assignment(&self) -> ReplicaAssignment {
        self.cluster.assignment()
    }

    fn quotas(&self) -> Vec<v1::NamespaceSpec> {
        let specs = self.cluster.namespaces().into_iter().filter_map(|namespace| namespace.spec);
        specs.filter(|spec| spec.quota_bytes > 0).collect()
    }

    fn paced_interval(&self, per_second: u32) -> Duration {
        self.cluster.paced_interval(per_second)
    }

    fn apply_pins(&self, ids: &[BlockId]) {
        self.cluster.blocks_stored(ids);
    }

    async fn run_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        hearth_service_common::run_blocking(work).await
    }

    async fn find_replicas(&self, ids: &[BlockId]) -> Option<Vec<Vec<NodeReplica>>> {
        let deadline = Instant::now() + PEER_CALL_TIMEOUT;
        self.cluster.block_copies(ids, deadline.into_std()).await.ok()
    }

    async fn report_space(&self, report: v1::ReportSpaceRequest) -> Option<v1::ReportSpaceResponse> {
        let mut client = PoolClient::new(self.cluster.control_leader_channel()?);
        let report = v1::ReportSpaceRequest { cluster_id: self.cluster_id(), ..report };
        await_answer(client.report_space(report), PEER_CALL_TIMEOUT).await
    }

    /// Sends a block copy to another node, and waits for its acknowledgement. Uses RDMA if a connection is open, and retries
    /// the copy over TCP if that connection breaks or takes half the available time. Refuses a block that a purge may affect.
    async fn send_copy(&self, copy: OutgoingCopy, deadline: Instant) -> Result<CopyAck, BlockStatus> {
        if !self.cluster.may_copy(&copy.block.id) {
            return Err(BlockStatus::BadRequest);
        }
        let target = self.cluster.node(copy.target).ok_or(BlockStatus::Disconnected)?;
        let peer = self.peers.get(copy.target, &target.data_address);
        let item = put_item(copy);

        if let Some(rail) = peer.next_rail(&self.cluster) {
            let started_at = Instant::now();
            let halfway = started_at + deadline.saturating_duration_since(started_at) / 2;
            match put(&rail, item.clone(), halfway).await {
                // The copy is repeated over TCP below. The RDMA connection stays open after a timeout, because the device
                // itself reports a lost cable.
                Err(BlockStatus::Disconnected | BlockStatus::DeadlineExceeded) => {}
                answered => return answered,
            }
        }

        let bytes = item.payload.len() as u64;
        let connection =
            peer.lease(&self.cluster, bytes, deadline.into_std()).await.ok_or(BlockStatus::Disconnected)?;
        let started_at = Instant::now();
        let result = put(&connection, item, deadline).await;
        if matches!(result, Err(BlockStatus::DeadlineExceeded)) {
            peer.close_stalled(started_at.into_std());
        }
        result
    }

    /// Sends new eviction ranks to the node `target`, and returns the positions in `updates` of the blocks that it does not
    /// have. Returns `None` if the call fails.
    async fn update_ranks(
        &self,
        target: NodeId,
        source: v1::RankSource,
        updates: &[(BlockId, v1::BlockRank)],
    ) -> Option<Vec<u32>> {
        let updates = updates
            .iter()
            .map(|(id, rank)| v1::RankUpdate { id: Some(block_identity(id)), rank: Some(*rank) });
        let request = v1::UpdateRanksRequest {
            cluster_id: self.cluster_id(),
            node_id: self.node_id().0,
            source: source.into(),
            updates: updates.collect(),
        };
        let mut client = self.client_for(target)?;
        let answer = await_answer(client.update_ranks(request), PEER_CALL_TIMEOUT).await?;
        Some(answer.absent)
    }

    /// Asks the node `target` to remove the copies of these blocks that it has received. A failure is only logged.
    async fn withdraw_copies(&self, target: NodeId, ids: &[BlockId]) {
        let Some(mut client) = self.client_for(target) else { return };
        let request = v1::WithdrawCopiesRequest {
            cluster_id: self.cluster_id(),
            node_id: self.node_id().0,
            blocks: ids.iter().map(block_identity).collect(),
            target_id: target.0,
        };
        await_answer(client.withdraw_copies(request), PEER_CALL_TIMEOUT).await;
    }

    /// Asks the node `source` to send this node additional copies, and waits until it has done so. A
    /// failure is only logged.
    async fn request_popular_copies(&self, source: NodeId, copies: &CopyRequest) {
        let Some(mut client) = self.client_for(source) else { return };
        let mut request = Request::new(v1::CopyPopularBlocksRequest {
            cluster_id: self.cluster_id(),
            node_id: self.node_id().0,
            blocks: copies.ids.iter().map(block_identity).collect(),
            bytes_max: copies.bytes_max,
            is_awaited: copies.is_awaited,
            urgency: copies.urgency.to_wire().into(),
        });
        request.set_timeout(POPULAR_TIMEOUT);
        await_answer(client.copy_popular_blocks(request), POPULAR_TIMEOUT).await;
    }
}

/// Returns a call's response; `None` if the call fails or takes longer than `timeout`.
async fn await_answer<A>(
    call: impl Future<Output = Result<Response<A>, Status>>,
    timeout: Duration,
) -> Option<A> {
    match tokio::time::timeout(timeout, call).await {
        Ok(Ok(answer)) => Some(answer.into_inner()),
        Ok(Err(status)) => {
            tracing::debug!(%status, "a pool call failed");
            None
        }
        Err(_) => {
            tracing::debug!("a pool call timed out");
            None
        }
    }
}

/// Converts a copy to a fabric put. The put holds the block's lease, so the bytes are not copied.
fn put_item(copy: OutgoingCopy) -> PutItem {
    let OutgoingCopy { purpose, ack, block, lease, .. } = copy;
    let head = CopyHead {
        namespace: block.id.namespace,
        purpose,
        queue: block.rank.queue(),
        idle_ms: block.rank.idle_ms,
        age_ms: block.rank.age_ms,
        is_pinned: block.is_pinned,
    };
    PutItem {
        crc32: Some(lease.crc32()),
        ack,
        retention: block.rank.retention(),
        depth: block.kind.pack_depth(block.depth),
        copy_of: Some(head),
        ..PutItem::new(block.id.key, Bytes::from_owner(lease))
    }
}

/// Sends one copy, and waits for its acknowledgement.
async fn put(connection: &Connection, item: PutItem, deadline: Instant) -> Result<CopyAck, BlockStatus> {
    let mut completions = connection.put(vec![item], deadline.into_std());
    let completion = completions.next().await.ok_or(BlockStatus::Disconnected)?;
    let ack = completion.result?;
    Ok(CopyAck { existed: ack.existed })
}

fn block_identity(id: &BlockId) -> v1::BlockIdentity {
    v1::BlockIdentity { namespace_id: id.namespace.0, key: id.key.0.to_vec().into() }
}
