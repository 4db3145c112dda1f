//! The methods of [`Cluster`] that list nodes and their roles, drain or remove nodes, and resize the directory.

use std::time::{Duration, Instant};

use hearth_proto::v1::command::Body;
use hearth_proto::{Incarnation, NodeId, v1};

use crate::cluster::Cluster;
use crate::error::OperateError;

impl Cluster {
    /// All cluster nodes, ordered by id, according to the local control state. The cost grows with the cluster, so periodic
    /// callers check [`Self::nodes_revision`] first.
    pub fn nodes(&self) -> Vec<v1::Node> {
        let control = self.0.node.control.read();
        control.describe_nodes(control.nodes())
    }

    /// A number that changes whenever the result of [`Self::nodes`] may have changed.
    pub fn nodes_revision(&self) -> u64 {
        self.0.node.control.read().nodes_revision()
    }

    /// The interval at which each node may send a message, so that all serving nodes together send `per_second` of them.
    pub fn paced_interval(&self, per_second: u32) -> Duration {
        self.0.node.control.paced_interval(per_second)
    }

    /// The node with this id, according to the local control state.
    pub fn node(&self, id: NodeId) -> Option<v1::Node> {
        let control = self.0.node.control.read();
        control.describe_nodes(control.node(id)).pop()
    }

    /// The router node, according to the local control state: the voter that has been up longest. `None` if no voter is up.
    pub fn router(&self) -> Option<v1::Node> {
        let control = self.0.node.control.read();
        control.describe_nodes(control.router()).pop()
    }

    /// Whether this process is the [router](Self::router). A restarted node does not inherit the role from its previous
    /// process.
    pub fn is_router(&self) -> bool {
        let Some(router) = self.router() else { return false };
        let is_this_node = NodeId(router.node_id) == self.node_id();
        is_this_node && self.incarnation() == Some(Incarnation(router.incarnation))
    }

    /// The directory nodes, the voters first.
    pub fn directory_nodes(&self) -> Vec<v1::Node> {
        let control = self.0.node.control.read();
        let members = control.members();
        let records = members.all().filter_map(|id| control.node(id));
        control.describe_nodes(records)
    }

    /// The directory nodes and the group count, according to the local control state.
    pub fn directory_status(&self) -> v1::ReadDirectoryResponse {
        let nodes = self.directory_nodes();
        let control = self.0.node.control.read();
        v1::ReadDirectoryResponse {
            groups: control.directory_groups().map_or(0, u32::from),
            wanted_nodes: control.wanted_directory_nodes(),
            nodes,
        }
    }

    /// Changes the target number of directory nodes, and returns whether it differs from the previous one. The leaders then
    /// add or remove members automatically.
    ///
    /// # Errors
    /// [`OperateError`]. The call is refused if the number is out of range, or too few nodes can hold the directory.
    pub async fn resize_directory(&self, nodes: u32, deadline: Instant) -> Result<bool, OperateError> {
        let resize = v1::ResizeDirectory { nodes };
        self.0.node.proposer.operate(Body::ResizeDirectory(resize), deadline).await
    }

    /// Marks a node as draining, and returns whether anything changed. Other nodes then copy the blocks that only this
    /// node has; the call does not wait for that. The node loses its vote once another node can replace it.
    ///
    /// # Errors
    /// [`OperateError`]. After an error of kind `Retry` the caller repeats the same call.
    pub async fn drain_node(&self, node: NodeId, deadline: Instant) -> Result<bool, OperateError> {
        let drain = v1::DrainNode { node_id: node.0, undo: false };
        self.0.node.proposer.operate(Body::DrainNode(drain), deadline).await
    }

    /// Stops draining a node. Returns whether anything changed.
    ///
    /// # Errors
    /// [`OperateError`]. After an error of kind `Retry` the caller repeats the same call.
    pub async fn undrain_node(&self, node: NodeId, deadline: Instant) -> Result<bool, OperateError> {
        let undrain = v1::DrainNode { node_id: node.0, undo: true };
        self.0.node.proposer.operate(Body::DrainNode(undrain), deadline).await
    }

    /// Removes a node permanently. The node leaves all groups, erases its blocks and stops. Neither the node nor another
    /// process with its identity can join again. Returns whether anything changed.
    ///
    /// # Errors
    /// [`OperateError`]. The call is refused if the node is not drained, unless `force` is set, and always if too few
    /// voters would remain. After an error of kind `Retry` the caller repeats the same call.
    pub async fn remove_node(
        &self,
        node: NodeId,
        force: bool,
        deadline: Instant,
    ) -> Result<bool, OperateError> {
        let remove = v1::RemoveNode { node_id: node.0, force, is_expired: false };
        self.0.node.proposer.operate(Body::RemoveNode(remove), deadline).await
    }
}
