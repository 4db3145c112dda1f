//! Handle of a running member, with every operation that other crates may call.
//!
//! The methods for purges are in `purges.rs`, and those for links and seeds in `network.rs`. The feature `sim` adds methods for the checkers of the simulation, which are
//! in `sim/view.rs`.

mod bootstrap;
mod format;
mod gateways;
mod group_status;
mod handover;
mod member;
mod network;
mod purges;
mod readiness;
mod service;
#[cfg(feature = "sim")]
pub mod sim;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_proto::v1::command::Body;
use hearth_proto::{
    BlockId, BlockKey, ClusterId, ClusterLabel, GroupId, Incarnation, NamespaceId, NodeId, RemoteDurability,
    Retention, v1,
};
use hearth_tls::Tls;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Channel;

pub use self::format::check_metadata_format;
use self::member::RunningMember;
pub use self::service::grpc_server;
use crate::blocks::{BlockSource, ClaimGrant, ClaimResult, PinResult, PinTarget, WatchResult};
use crate::config::{ClusterConfig, Tuning};
use crate::error::{BootstrapError, CommandError, MemberError, OperateError, ReadError, StartError};
use crate::membership::ForeignMembers;
use crate::node::Freshness;
use crate::node::replicas::assignment::{NodeReplica, ReplicaAssignment};
use crate::node::replicas::{LookupResult, OfflineReplica, ReplicaTotals, ReplicationPolicy, assignment_of};
use crate::raft::StopReason;
use crate::roles::Role;

/// A running member of the cluster. Clones are handles to the same member.
#[derive(Clone, Debug)]
pub struct Cluster(pub(crate) Arc<RunningMember>);

impl Cluster {
    /// Opens the metadata folder and starts the Raft groups if the folder has their logs.
    ///
    /// A restarted node votes once a leader or the other voters have confirmed that its folder is current. Other nodes
    /// can reach it once [`Self::services`] are mounted. It becomes a member once [`Self::run_member`] runs.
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

    /// Bootstraps the cluster: makes this node the only voter of every group, and commits the cluster's identity with
    /// this node as node 1. Repeating the call with the same identity changes nothing.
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

    /// Does the work of a member until `shutdown` is cancelled: registers (again after the node was declared down),
    /// sends heartbeats, reports the blocks of `source`, and does the leader duties while this node leads a group. If
    /// the groups stop because the disk is full or descriptors or memory are exhausted, they run again once that has
    /// ended (INV-RECOVER).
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

    /// Sends the pins of all blocks to `target`, then every change. Never returns.
    ///
    /// Each pin is sent with its remaining duration, so that `target` ends it in time without further messages.
    ///
    /// # Cancel safety
    /// Dropping the future stops the work. Changes that were being sent may be lost until the node restarts.
    pub async fn sync_pins(&self, target: Arc<dyn PinTarget>) {
        self.0.pin_sync.run(&target).await;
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

    /// Announces that this process is about to end, and waits until other nodes have taken its leaderships and votes, at
    /// most until `deadline`. The call does not wait if no node could take them. [`Self::run_member`] must keep running
    /// meanwhile.
    pub async fn hand_over(&self, deadline: Instant) {
        handover::hand_over(&self.0.node, &self.0.registration, deadline).await;
    }

    /// Stops the groups, and ends the streams that peers hold open to them. Acknowledged data is on disk. The database
    /// is closed, and the folder can be opened again, once every handle is dropped and the runtime has ended.
    pub async fn shutdown(&self) {
        self.0.shutdown().await;
    }

    /// Raises the start counter in the data folder of a directory node, soon after a restart and then regularly. The node
    /// registers each new count, by which the cluster recognises and refuses earlier copies of the folder. Never returns.
    ///
    /// `save` writes the count to the folder durably, and returns whether the write has succeeded.
    pub async fn advance_start_count(&self, save: impl FnMut(u64) -> bool) -> std::convert::Infallible {
        self.0.registration.advance_start_count(save).await
    }

    /// Whether a Raft group on this node has panicked. Only a restart of the process recovers from that.
    pub fn needs_restart(&self) -> bool {
        let groups = self.0.node.groups.all();
        groups.iter().any(|group| group.stopped() == Some(StopReason::Panicked))
    }

    /// The cluster that this node belongs to.
    pub fn cluster_id(&self) -> ClusterId {
        self.0.node.config.cluster_id
    }

    /// The id and the name of the cluster that this node belongs to.
    pub fn label(&self) -> ClusterLabel {
        self.0.node.config.cluster_label()
    }

    /// Returns the id that identifies the local node among the members of the cluster.
    pub fn node_id(&self) -> NodeId {
        self.0.node.config.node_id
    }

    /// When the cluster was formed, in milliseconds since 1970. It differs from that of an earlier cluster with this name.
    pub fn formed_at_ms(&self) -> u64 {
        self.0.node.config.epoch.formed_at_ms()
    }

    /// The name of this node.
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

    /// The leader of the control group, if this node knows one.
    pub fn control_leader(&self) -> Option<NodeId> {
        self.0.node.leaders.leader(GroupId::CONTROL)
    }

    /// The connection to the leader of the control group, which all nodes call regularly. Services share it, because
    /// the leader's connections limit the size of a cluster.
    pub fn control_leader_channel(&self) -> Option<Channel> {
        let leader = self.control_leader()?;
        self.0.node.peers.channel(leader, "").ok()
    }

    /// The incarnation under which this process is registered. `None` before the first registration, and from the
    /// moment the node is declared down until it has registered again.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.0.registration.incarnation()
    }

    /// Whether this node is registered, runs every group, and knows a leader of each. A new node also waits until every
    /// group has all its voters.
    pub fn is_ready(&self) -> bool {
        self.failure().is_none() && self.not_ready_reason().is_none()
    }

    /// What the node waits for before it is ready, as text for operators. `None` if it is ready.
    pub fn not_ready_reason(&self) -> Option<String> {
        self.suspension().or_else(|| self.0.readiness.not_ready_reason())
    }

    /// Whether this node is cut off from the cluster's metadata: it is not registered or not listed as up, some group has
    /// no known leader, or the cluster is [suspended](Self::suspension).
    pub fn is_detached(&self) -> bool {
        let node = &self.0.node;
        let is_listed_up = node.control.read().serving_incarnation(self.node_id()).is_some();
        !is_listed_up
            || self.incarnation().is_none()
            || self.suspension().is_some()
            || node.leaders.leaderless_group().is_some()
    }

    /// Why this cluster must not serve: its seeds connect it with another cluster of the same name that takes precedence
    /// (INV-MEMBER). The result is `None` again some seconds after the last contact with that cluster.
    pub fn suspension(&self) -> Option<String> {
        self.0.other_clusters.suspension()
    }

    /// Records that this node has no file descriptors for new connections. Its next heartbeats carry the report to the
    /// leader, which passes it on to all nodes. The report expires after
    /// [`SEED_CALL_VALID`](hearth_proto::limits::SEED_CALL_VALID).
    pub fn report_exhaustion(&self) {
        self.0.registration.report_exhaustion();
    }

    /// Advertises these comma-separated RDMA addresses from now on. The node keeps its incarnation, and thus its blocks.
    pub fn set_rdma_addresses(&self, addresses: String) {
        self.0.registration.set_rdma_addresses(addresses);
    }

    /// The name of a node that has recently called [`Self::report_exhaustion`].
    pub fn exhausted_node(&self) -> Option<String> {
        self.0.registration.exhausted_node()
    }

    /// The members of other clusters that are seeds of this node or have it as a seed.
    pub fn foreign_members(&self) -> ForeignMembers {
        self.0.other_clusters.foreign_members()
    }

    /// Why the metadata on this node no longer works, for example after a disk error or a command of a newer version.
    /// `None` while it works. Lookups continue with the last known state, which becomes stale; the node neither leads,
    /// votes nor reports. Only the log contains the full cause, because that may name files.
    pub fn failure(&self) -> Option<String> {
        self.0.node.groups.failure()
    }

    /// The status of the control group and the directory groups. A storage node knows only their leaders and
    /// members.
    pub fn groups(&self) -> Vec<v1::GroupStatus> {
        group_status::group_statuses(&self.0.node)
    }

    /// Finds the replicas of blocks in this node's copy of the directory. A storage node has none, so callers that may run
    /// on one use [`Self::lookup_fresh`].
    ///
    /// The result may be as old as its `staleness`. It contains only replicas of nodes that are up with the incarnation
    /// that reported the replica (INV-FENCE).
    pub fn lookup(&self, namespace: NamespaceId, keys: &[BlockKey]) -> LookupResult {
        self.0.lookups.in_local_copy(namespace, keys)
    }

    /// Finds the replicas of blocks in a copy of the directory that is as new as `freshness` requires, and among the blocks
    /// that other nodes have announced. A storage node asks a directory node.
    ///
    /// # Errors
    /// [`ReadError`], at the latest at the deadline. With [`Freshness::Any`] the call does not fail: if no directory node
    /// answers within half of the time, the result has no replicas and an unknown staleness (INV-HARMLESS).
    ///
    /// # Cancel safety
    /// Dropping the future cancels the read and has no other effect.
    pub async fn lookup_fresh(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        freshness: &Freshness,
        deadline: Instant,
    ) -> Result<LookupResult, ReadError> {
        self.0.lookups.with_freshness(namespace, keys, freshness, deadline).await
    }

    /// Finds the replicas of blocks in a copy of the directory of any age. Unlike [`Self::lookup_fresh`], this ignores
    /// blocks that are only announced. If no directory node answers in time, the result has no replicas. On a directory
    /// node the future is ready at once.
    pub async fn lookup_or_miss(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        deadline: Instant,
    ) -> LookupResult {
        self.0.lookups.listed_or_miss(namespace, keys, deadline).await
    }

    /// Announces a new block in this node's arena to the directory nodes. Returns when they have confirmed it, or after
    /// the timeout. Lookups on every node then find the block, before its report is committed. A node that stores many
    /// blocks in a large cluster announces them at intervals of up to 80 ms, and the call then returns at once.
    pub async fn announce(&self, block: BlockId, timeout: Duration) {
        self.0.announcer.announce(block, timeout).await;
    }

    /// The replicas of a block on nodes that are down; none if no directory node answers in time. Replicas in memory are
    /// lost if the node has restarted; those on disk become available again with the node.
    pub async fn offline_replicas(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        deadline: Instant,
    ) -> Vec<OfflineReplica> {
        self.0.lookups.offline_replicas(namespace, key, deadline).await
    }

    /// Waits until this node's copies of the control state and of the directory contain everything that was acknowledged
    /// before this call. A storage node has only the control state.
    ///
    /// # Errors
    /// [`ReadError`], at the latest at the deadline. The copies may be stale then.
    pub async fn refresh(&self, deadline: Instant) -> Result<(), ReadError> {
        self.0.node.reads.refresh_all(deadline).await
    }

    /// Waits until this node's copy of the control state contains everything that was acknowledged before this call.
    /// Returns false if that is impossible by the deadline, for example without a leader. The copy may be stale then.
    pub async fn refresh_control(&self, deadline: Instant) -> bool {
        self.0.node.reads.refresh_control(deadline).await.is_ok()
    }

    /// The valid replicas of each block, one entry per node.
    ///
    /// # Errors
    /// [`ReadError::NoDirectory`] on a storage node, at the latest at the deadline.
    pub async fn block_copies(
        &self,
        ids: &[BlockId],
        deadline: Instant,
    ) -> Result<Vec<Vec<NodeReplica>>, ReadError> {
        self.0.lookups.block_copies(ids, deadline).await
    }

    /// Scans the directory for missing replicas, and for blocks that only draining nodes have. A directory node
    /// scans its copy as it is. For a storage node, a directory node refreshes its copy first.
    ///
    /// # Errors
    /// [`ReadError`] on a storage node, at the latest at the deadline.
    pub async fn replica_totals(&self, deadline: Instant) -> Result<ReplicaTotals, ReadError> {
        self.0.roles.current().replica_totals(deadline).await
    }

    /// Whether another node that is up and not draining has a replica of the block that is at least as durable as one of
    /// this node: on its disk, or in its memory if this node has no disk. The call never waits: a storage node returns
    /// `Pending` until a directory node has answered, and then uses that answer for some seconds.
    pub fn remote_durability(&self, id: &BlockId) -> RemoteDurability {
        self.0.roles.current().remote_durability(id)
    }

    /// Returns a snapshot of the serving nodes and their used bytes, from which the caller computes which nodes should
    /// have the replicas of a block.
    pub fn assignment(&self) -> ReplicaAssignment {
        let used_bytes = self.0.roles.current().used_bytes();
        assignment_of(&self.0.node.control, &used_bytes)
    }

    /// How many replicas each block should have, according to this node's copy of the control state.
    pub fn replication_policy(&self) -> ReplicationPolicy {
        ReplicationPolicy::of(&self.0.node.control.read())
    }

    /// Claims the right to compute a block that a lookup did not find. A claimant that repeats the call gets the same
    /// claim. Of several claimants exactly one gets the claim, even if leaders change meanwhile (INV-LINEAR).
    ///
    /// A claimant that computes several blocks of a chain puts the claimed one last. Until then the other clients wait,
    /// and none of them computes the blocks after it.
    ///
    /// # Errors
    /// [`CommandError`]. After `Uncommitted(Unknown)` the caller may repeat the call.
    ///
    /// # Cancel safety
    /// The claim may still be granted after the future was dropped. It then expires.
    pub async fn claim(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        claimant: Bytes,
        ttl_ms: u64,
        deadline: Instant,
    ) -> Result<ClaimResult, CommandError> {
        self.0.claims.claim(namespace, key, claimant, ttl_ms, deadline).await
    }

    /// Extends a claim. Returns `None` if the claim has ended.
    ///
    /// # Errors
    /// As for [`Self::claim`].
    pub async fn renew_claim(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        token: u64,
        ttl_ms: u64,
        deadline: Instant,
    ) -> Result<Option<ClaimGrant>, CommandError> {
        self.0.claims.renew(namespace, key, token, ttl_ms, deadline).await
    }

    /// Releases a claim. Returns false if the claim had ended already.
    ///
    /// # Errors
    /// As for [`Self::claim`].
    pub async fn release_claim(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        token: u64,
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        self.0.claims.release(namespace, key, token, deadline).await
    }

    /// Waits until a block is stored or its claim has ended, as observed on this node. `is_stored_here` returns whether
    /// this node's own store has the block, which the directory may not contain yet.
    ///
    /// # Errors
    /// [`CommandError::TooManyWaiters`], or `Uncommitted(Stopped)` if the group no longer runs on this node.
    ///
    /// # Cancel safety
    /// Dropping the future ends the wait.
    pub async fn watch_claim(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        deadline: Instant,
        is_stored_here: impl Fn() -> bool,
    ) -> Result<WatchResult, CommandError> {
        self.0.claims.watch(BlockId { namespace, key }, deadline, is_stored_here).await
    }

    /// Protects blocks from eviction on every node that has them, or renews a pin. Without `keys` the pin keeps its
    /// blocks. `local_len` returns the payload's length of a block in this node's own store, in bytes.
    ///
    /// # Errors
    /// [`CommandError`]. The call may be repeated (INV-IDEMPOTENT).
    ///
    /// # Cancel safety
    /// The pin may still be committed after the future was dropped. It then expires.
    pub async fn pin(
        &self,
        namespace: NamespaceId,
        pin_id: [u8; 16],
        keys: &[BlockKey],
        ttl_ms: u64,
        local_len: impl Fn(&BlockId) -> Option<u32>,
        deadline: Instant,
    ) -> Result<PinResult, CommandError> {
        self.0.tenancy.pin(namespace, pin_id, keys, ttl_ms, local_len, deadline).await
    }

    /// Removes a pin. Returns false if the pin does not exist or has ended.
    ///
    /// # Errors
    /// [`CommandError`]. The call may be repeated.
    pub async fn unpin(
        &self,
        namespace: NamespaceId,
        pin_id: [u8; 16],
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        let unpin = v1::UnpinBlocks { pin_id: pin_id.to_vec().into(), namespace_id: namespace.0 };
        self.0.node.proposer.change_control(Body::UnpinBlocks(unpin), deadline).await
    }

    /// The pins of a namespace, according to this node's copy of the control state.
    pub fn pins(&self, namespace: NamespaceId) -> v1::ListPinsResponse {
        self.0.tenancy.pins(namespace)
    }

    /// The retention of blocks that are put without one, according to this node's copy of the control state.
    pub fn default_retention(&self, namespace: NamespaceId) -> Retention {
        self.0.tenancy.default_retention(namespace)
    }

    /// The maximum age of a namespace's blocks if it has one, according to this node's copy of the control state.
    pub fn max_age_ms(&self, namespace: NamespaceId) -> Option<u64> {
        self.0.tenancy.max_age_ms(namespace)
    }

    /// Reports blocks that this node's store has just received. Those that are pinned have their pins sent to the target
    /// of [`Self::sync_pins`] in the background, because a store ignores pins of blocks that it lacks.
    pub fn blocks_stored(&self, blocks: &[BlockId]) {
        self.0.pin_sync.blocks_stored(blocks);
    }

    /// Creates or changes a namespace. Returns false if nothing changed.
    ///
    /// # Errors
    /// [`CommandError`]. The call may be repeated.
    pub async fn put_namespace(
        &self,
        spec: v1::NamespaceSpec,
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        self.0.tenancy.put_namespace(spec, deadline).await
    }

    /// Deletes a namespace, and starts the purge of its blocks. Returns false if there is no namespace with this name.
    ///
    /// # Errors
    /// [`CommandError`]. The default namespace and namespaces with pins cannot be deleted.
    pub async fn delete_namespace(&self, name: &str, deadline: Instant) -> Result<bool, CommandError> {
        self.0.tenancy.delete_namespace(name, deadline).await
    }

    /// The replicated time as far as this node knows it, in milliseconds since 1970.
    pub fn time_ms(&self) -> u64 {
        self.0.node.control.time_ms()
    }

    /// The namespace with this name, according to this node's copy of the control state.
    pub fn find_namespace(&self, name: &str) -> Option<NamespaceId> {
        self.0.tenancy.find_namespace(name)
    }

    /// Returns the name of a namespace; `None` if this node's copy of the control state has no such namespace.
    pub fn namespace_name(&self, namespace: NamespaceId) -> Option<String> {
        self.0.tenancy.namespace_name(namespace)
    }

    /// Every namespace with the number of bytes that it pins, ordered by id, according to this node's copy of the
    /// control state.
    pub fn namespaces(&self) -> Vec<v1::NamespaceUse> {
        self.0.tenancy.namespaces()
    }

    /// Registers an engine, whose KV events the router then follows. Registering the same engine again means that it
    /// has restarted.
    ///
    /// # Errors
    /// [`CommandError`]. The call may be repeated.
    pub async fn put_engine(&self, engine: v1::Engine, deadline: Instant) -> Result<(), CommandError> {
        let put = v1::PutEngine { engine: Some(engine) };
        self.0.node.proposer.change_control(Body::PutEngine(put), deadline).await?;
        Ok(())
    }

    /// Unregisters an engine. Returns false if it was not registered.
    ///
    /// # Errors
    /// [`CommandError`]. The call may be repeated.
    pub async fn remove_engine(&self, engine: v1::Engine, deadline: Instant) -> Result<bool, CommandError> {
        let remove = v1::RemoveEngine { engine: Some(engine) };
        self.0.node.proposer.change_control(Body::RemoveEngine(remove), deadline).await
    }

    /// Returns the revision of the list of registered engines, and that list, according to this node's copy of the
    /// control state. Returns `None` if the revision is still `known_revision`, so that a caller that polls does not copy
    /// an unchanged list.
    pub fn engines(&self, known_revision: u64) -> Option<(u64, Vec<v1::Engine>)> {
        let control = self.0.node.control.read();
        let revision = control.engine_revision();
        if revision == known_revision {
            return None;
        }
        let engines = control.engines().all().cloned().collect();
        Some((revision, engines))
    }

    /// Registers a layout of engines, or renews its registration.
    ///
    /// # Errors
    /// [`CommandError`]. The call may be repeated.
    pub async fn put_layout(&self, record: v1::LayoutRecord, deadline: Instant) -> Result<(), CommandError> {
        self.0.node.proposer.change_control(Body::PutLayout(record), deadline).await?;
        Ok(())
    }

    /// The registered layout with this id, according to this node's copy of the control state.
    pub fn layout(&self, namespace: NamespaceId, id: &[u8; 16]) -> Option<Arc<v1::LayoutRecord>> {
        self.0.node.control.read().layouts().find(namespace, id).cloned()
    }

    /// The registered layouts of a namespace, according to this node's copy of the control state.
    pub fn layouts(&self, namespace: NamespaceId) -> Vec<Arc<v1::LayoutRecord>> {
        self.0.node.control.read().layouts().of_namespace(namespace).cloned().collect()
    }

    /// Replaces the policy of the cluster. Returns false if nothing changed.
    ///
    /// # Errors
    /// [`CommandError`]. The call may be repeated.
    pub async fn put_policy(
        &self,
        policy: v1::ClusterPolicy,
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        let put = v1::PutPolicy { policy: Some(policy) };
        self.0.node.proposer.change_control(Body::PutPolicy(put), deadline).await
    }

    /// The policy of the cluster and the finalized command version, according to this node's copy of the control state.
    pub fn policy(&self) -> v1::ReadPolicyResponse {
        let record = self.0.node.control.read().cluster_record().cloned().unwrap_or_default();
        v1::ReadPolicyResponse {
            policy: Some(record.policy.unwrap_or_default()),
            finalized_version: record.finalized_version,
        }
    }

    /// Every node of the cluster, ordered by id, according to this node's copy of the control state. The cost grows
    /// with the cluster, so periodic callers check [`Self::nodes_revision`] first.
    pub fn nodes(&self) -> Vec<v1::Node> {
        let control = self.0.node.control.read();
        control.describe_nodes(control.nodes())
    }

    /// A number that changes whenever the result of [`Self::nodes`] may have changed.
    pub fn nodes_revision(&self) -> u64 {
        self.0.node.control.read().nodes_revision()
    }

    /// The last log entry that this node's copy of the control state reflects.
    pub fn control_index(&self) -> u64 {
        self.0.node.control.read().applied_index()
    }

    /// The interval at which each node may send a message, so that all serving nodes together send `per_second` of them.
    pub fn paced_interval(&self, per_second: u32) -> Duration {
        self.0.node.control.paced_interval(per_second)
    }

    /// The node with this id, according to this node's copy of the control state.
    pub fn node(&self, id: NodeId) -> Option<v1::Node> {
        let control = self.0.node.control.read();
        control.describe_nodes(control.node(id)).pop()
    }

    /// The node that is the router, according to this node's copy of the control state: the voter that has been up
    /// longest. `None` if no voter is up.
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

    /// The directory nodes and the number of groups, according to this node's copy of the control state.
    pub fn directory_status(&self) -> v1::ReadDirectoryResponse {
        let nodes = self.directory_nodes();
        let control = self.0.node.control.read();
        v1::ReadDirectoryResponse {
            groups: control.directory_groups().map_or(0, u32::from),
            wanted_nodes: control.wanted_directory_nodes(),
            nodes,
        }
    }

    /// Changes the wanted number of directory nodes, and returns whether it differs from the previous one. The leaders
    /// then add or remove members by themselves.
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

    /// Ends the drain of a node. Returns whether anything changed.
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

    /// Allows commands up to `version` in the logs. Zero stands for the newest version that this node knows. Returns
    /// the version, and whether anything changed.
    ///
    /// # Errors
    /// [`OperateError`]. The call is refused while a node that is not removed does not know the version; the message
    /// names the nodes.
    pub async fn finalize_version(
        &self,
        version: u32,
        deadline: Instant,
    ) -> Result<v1::FinalizeVersionResponse, OperateError> {
        let version = if version == 0 { self.0.node.tuning.command_version } else { version };
        let finalize = Body::FinalizeVersion(v1::FinalizeVersion { version });
        let changed = self.0.node.proposer.operate(finalize, deadline).await?;
        Ok(v1::FinalizeVersionResponse { version, changed })
    }
}
