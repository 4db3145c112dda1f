//! Handle of a running member, with every operation that other crates may call.
//!
//! This file has the member's life cycle and identity. `operations/` has the other methods, one file for each subject.
//! The feature `sim` adds methods for the checkers of the simulation, which are in `sim/view.rs`.

mod bootstrap;
mod format;
mod group_status;
mod handover;
mod member;
mod operations;
mod readiness;
mod service;
#[cfg(feature = "sim")]
pub mod sim;

use std::sync::Arc;
use std::time::Instant;

use hearth_proto::{ClusterId, ClusterLabel, GroupId, Incarnation, NodeId};
use hearth_tls::Tls;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Channel;

pub use self::format::check_metadata_format;
use self::member::RunningMember;
pub use self::service::grpc_server;
use crate::blocks::BlockSource;
use crate::config::{ClusterConfig, Tuning};
use crate::error::{BootstrapError, MemberError, StartError};
use crate::roles::Role;

/// A running member of the cluster. Clones are handles to the same member.
#[derive(Clone, Debug)]
pub struct Cluster(pub(crate) Arc<RunningMember>);

impl Cluster {
    /// Opens the metadata directory and starts the Raft groups if it contains their logs.
    ///
    /// A restarted node votes once a leader or the other voters have confirmed that its data directory is current. Other
    /// nodes can reach it once [`Self::services`] are mounted. It becomes a member once [`Self::run_member`] runs.
    ///
    /// # Errors
    /// [`StartError`]. None of them is transient.
    pub async fn start(config: ClusterConfig) -> Result<Self, StartError> {
        let tuning = Tuning::of(&config);
        Self::start_tuned(config, tuning).await
    }

    /// Like [`Self::start`], but with the given timeouts and limits, which tests and simulations lower.
    pub(crate) async fn start_tuned(config: ClusterConfig, tuning: Tuning) -> Result<Self, StartError> {
        RunningMember::start(config, tuning).await.map(Self)
    }

    /// Bootstraps the cluster: makes this node the only voter in every group, and commits the cluster's identity with this
    /// node as node 1. Repeating the call with the same identity changes nothing.
    ///
    /// # Errors
    /// [`BootstrapError`]. After `Commit` the caller may repeat the call.
    pub async fn bootstrap(&self, node_uuid: [u8; 16]) -> Result<(), BootstrapError> {
        bootstrap::bootstrap(&self.0.node, &self.0.roles, node_uuid).await
    }

    /// Returns the gRPC services that other members call. The caller mounts them on the node's listener.
    pub fn services(&self) -> Routes {
        service::routes(&self.0)
    }

    /// Runs the member until `shutdown` is cancelled: registers (again after the node was declared down), sends heartbeats,
    /// reports the blocks of `source`, and performs the leader duties while this node leads a group. If the groups stop
    /// because the disk is full or descriptors or memory are exhausted, they restart once the resource is available again
    /// (INV-RECOVER).
    ///
    /// # Errors
    /// [`MemberError`]. After `Stopped` the groups are shut down already, because their disk has failed: the node neither
    /// leads nor votes, and other nodes soon declare it down. It may continue to serve blocks (INV-HARMLESS). After any
    /// other error the caller must stop serving immediately and call [`Self::shutdown`].
    ///
    /// # Cancel safety
    /// Dropping the future stops the work, and the cluster declares the node down after a while. The method may be
    /// called again later, but only one call may run at a time.
    pub async fn run_member(
        &self,
        source: Arc<dyn BlockSource>,
        shutdown: CancellationToken,
    ) -> Result<(), MemberError> {
        self.0.run(&source, &shutdown).await
    }

    /// Writes a snapshot of each group, which shortens the next start.
    ///
    /// # Errors
    /// [`StartError`] if a group has stopped, or stops during the write. Snapshots of the groups before it are written.
    #[cfg(test)]
    pub(crate) async fn write_snapshots(&self) -> Result<(), StartError> {
        for group in self.0.node.groups.all() {
            group.write_snapshot().await?;
        }
        Ok(())
    }

    /// Announces that this process is shutting down, and waits until other nodes have replaced it as leader and voter, or
    /// until `deadline`. The call does not wait if no node could take over. [`Self::run_member`] must keep running meanwhile.
    pub async fn hand_over(&self, deadline: Instant) {
        handover::hand_over(&self.0.node, &self.0.registration, deadline).await;
    }

    /// Stops the groups, and closes the streams that peers hold open to them. Acknowledged data is on disk. The database is
    /// closed, and the metadata directory can be reopened, once every handle is dropped and the runtime has shut down.
    pub async fn shutdown(&self) {
        self.0.shutdown().await;
    }

    /// Raises the start counter in a directory node's data directory, soon after a restart and then regularly. The node
    /// registers each new count, which lets the cluster detect and refuse older copies of that directory. Never returns.
    ///
    /// `save` writes the count to the data directory durably, and returns whether the write has succeeded.
    pub async fn advance_start_count(&self, save: impl FnMut(u64) -> bool) -> std::convert::Infallible {
        self.0.registration.advance_start_count(save).await
    }

    /// The cluster that this node belongs to.
    pub fn cluster_id(&self) -> ClusterId {
        self.0.node.config.cluster_id
    }

    /// The id and name of this node's cluster.
    pub fn label(&self) -> ClusterLabel {
        self.0.node.config.cluster_label()
    }

    /// Returns the local node's id within the cluster.
    pub fn node_id(&self) -> NodeId {
        self.0.node.config.node_id
    }

    /// When the cluster was formed, in milliseconds since 1970. The time distinguishes this cluster from an earlier one with
    /// the same name.
    pub fn formed_at_ms(&self) -> u64 {
        self.0.node.config.epoch.formed_at_ms()
    }

    /// The local node's name.
    pub fn name(&self) -> &str {
        &self.0.node.config.name
    }

    /// The certificates for connections between members, or `None` without TLS.
    pub fn tls(&self) -> Option<&Tls> {
        self.0.node.config.tls.as_ref()
    }

    /// Whether this node is a directory node with a copy of every group.
    pub fn holds_directory(&self) -> bool {
        matches!(self.0.roles.current(), Role::Directory(_))
    }

    /// The control group leader, if this node knows one.
    pub fn control_leader(&self) -> Option<NodeId> {
        self.0.node.leaders.leader(GroupId::CONTROL)
    }

    /// The connection to the control group leader, which all nodes call regularly. Services share the connection, because the
    /// leader's connection count limits the cluster size.
    pub fn control_leader_channel(&self) -> Option<Channel> {
        let leader = self.control_leader()?;
        self.0.node.peers.channel(leader, "").ok()
    }

    /// The incarnation under which this process is registered. `None` before the first registration, and from the
    /// moment the node is declared down until it has registered again.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.0.registration.incarnation()
    }

    /// Advertises these comma-separated RDMA addresses from now on. The node keeps its incarnation, and thus its blocks.
    pub fn set_rdma_addresses(&self, addresses: String) {
        self.0.registration.set_rdma_addresses(addresses);
    }

    /// The replicated time as known to this node, in milliseconds since 1970.
    pub fn time_ms(&self) -> u64 {
        self.0.node.control.time_ms()
    }

    /// The index of the last log entry applied to the local control state.
    pub fn control_index(&self) -> u64 {
        self.0.node.control.read().applied_index()
    }
}
