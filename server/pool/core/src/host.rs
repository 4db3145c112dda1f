//! The interface to the cluster: membership, directory and network.

use std::time::Duration;

use hearth_cluster::ReplicationPolicy;
use hearth_cluster::assignment::{NodeReplica, ReplicaAssignment};
use hearth_proto::frame::BlockStatus;
use hearth_proto::{AckLevel, BlockId, CopyPurpose, NodeId, Urgency, v1};
use hearth_store::{AgedBlock, Lease};
use tokio::time::Instant;

/// A copy that is ready to be sent.
#[derive(Debug)]
pub struct OutgoingCopy {
    /// The receiver.
    pub target: NodeId,
    /// Why the copy is made.
    pub purpose: CopyPurpose,
    /// What the receiver waits for before it responds.
    pub ack: AckLevel,
    /// The block with its rank.
    pub block: AgedBlock,
    /// Its bytes.
    pub lease: Lease,
}

/// A request for additional copies, which a node sends to the node with the blocks.
#[derive(Clone, Debug)]
pub struct CopyRequest {
    /// The blocks in the order of their chain.
    pub ids: Vec<BlockId>,
    /// Limit for their payloads together.
    pub bytes_max: u64,
    /// Whether engines wait for the copies, in place of their own gets.
    pub is_awaited: bool,
    /// The urgency of these gets.
    pub urgency: Urgency,
}

/// The response from a node that has acknowledged a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyAck {
    /// Whether the node had the block before.
    pub existed: bool,
}

/// The process in which a [`PoolNode`](crate::PoolNode) runs.
///
/// Synchronous methods read from the node's copy of the control state, which may be outdated. Every asynchronous method has
/// its own timeout, is cancel safe, and returns `None` if no response arrives in time.
pub trait Host: Send + Sync + 'static {
    /// The id of this node.
    fn node_id(&self) -> NodeId;

    /// Whether this node has registered with its cluster, so that the directory can list its blocks.
    fn is_registered(&self) -> bool;

    /// Returns a cluster member's record, or `None` if this node knows no member with that id.
    fn node(&self, id: NodeId) -> Option<v1::Node>;

    /// All members.
    fn nodes(&self) -> Vec<v1::Node>;

    /// A number that changes whenever [`Host::nodes`] does.
    fn nodes_revision(&self) -> u64;

    /// Returns the node that collects free space reports and assigns move targets, or `None` if none is known.
    fn coordinator(&self) -> Option<NodeId>;

    /// The replica count and the transfer rate.
    fn policy(&self) -> ReplicationPolicy;

    /// Returns the assignment of replicas to the nodes that can store them now.
    fn assignment(&self) -> ReplicaAssignment;

    /// The namespaces with a quota.
    fn quotas(&self) -> Vec<v1::NamespaceSpec>;

    /// Returns how long each node must wait between two runs of an action, so that all nodes together run it at most
    /// `per_second` times per second.
    fn paced_interval(&self, per_second: u32) -> Duration;

    /// Pins those of the blocks `ids` in this node's store for which the cluster has a pin.
    fn apply_pins(&self, ids: &[BlockId]);

    /// Runs work that may hold the locks of the store for milliseconds, without delaying transfers.
    fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T> + Send;

    /// The replicas that the directory lists for each block, on nodes that are not down.
    fn find_replicas(&self, ids: &[BlockId]) -> impl Future<Output = Option<Vec<Vec<NodeReplica>>>> + Send;

    /// Sends this node's space report to the coordinator and returns the response. Called only if another node is the
    /// coordinator.
    fn report_space(
        &self,
        report: v1::ReportSpaceRequest,
    ) -> impl Future<Output = Option<v1::ReportSpaceResponse>> + Send;

    /// Stores a copy on another node by `deadline`.
    fn send_copy(
        &self,
        copy: OutgoingCopy,
        deadline: Instant,
    ) -> impl Future<Output = Result<CopyAck, BlockStatus>> + Send;

    /// Calls [`EvictionRankExchange::update_ranks`](crate::EvictionRankExchange::update_ranks) on another node. Returns the positions of
    /// the blocks that the target does not store.
    fn update_ranks(
        &self,
        target: NodeId,
        source: v1::RankSource,
        updates: &[(BlockId, v1::BlockRank)],
    ) -> impl Future<Output = Option<Vec<u32>>> + Send;

    /// Calls [`IncomingCopies::remove_withdrawn`](crate::IncomingCopies::remove_withdrawn) on another node.
    fn withdraw_copies(&self, target: NodeId, ids: &[BlockId]) -> impl Future<Output = ()> + Send;

    /// Calls [`PopularCopies::send_copies`](crate::PopularCopies::send_copies) on another node.
    fn request_popular_copies(
        &self,
        source: NodeId,
        request: &CopyRequest,
    ) -> impl Future<Output = ()> + Send;
}
