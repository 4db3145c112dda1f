//! The methods of [`Cluster`] for the block directory: lookups, announcements and replica counts.

use std::time::{Duration, Instant};

use hearth_proto::{BlockId, BlockKey, NamespaceId, RemoteDurability};

use crate::cluster::Cluster;
use crate::error::ReadError;
use crate::node::Freshness;
use crate::node::replicas::assignment::{NodeReplica, ReplicaAssignment};
use crate::node::replicas::{LookupResult, OfflineReplica, ReplicaTotals, ReplicationPolicy, assignment_of};

impl Cluster {
    /// Finds block replicas in the local directory copy. A storage node has no copy, so callers that may run on one use
    /// [`Self::lookup_fresh`].
    ///
    /// The result may be as old as its `staleness`. It contains only replicas on nodes that are up with the incarnation that
    /// reported the replica (INV-FENCE).
    pub fn lookup(&self, namespace: NamespaceId, keys: &[BlockKey]) -> LookupResult {
        self.0.lookups.in_local_copy(namespace, keys)
    }

    /// Finds block replicas in a directory copy that satisfies `freshness`, and among the blocks that other nodes have
    /// announced. A storage node asks a directory node.
    ///
    /// # Errors
    /// [`ReadError`], at the latest at the deadline. With [`Freshness::Any`] the call does not fail: if no directory node
    /// responds within half the time, the result has no replicas and an unknown staleness (INV-HARMLESS).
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

    /// Finds block replicas in a possibly stale directory copy. Unlike [`Self::lookup_fresh`], this ignores blocks that are
    /// only announced. If no directory node responds in time, the result has no replicas. On a directory node the future is
    /// ready immediately.
    pub async fn lookup_or_miss(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        deadline: Instant,
    ) -> LookupResult {
        self.0.lookups.listed_or_miss(namespace, keys, deadline).await
    }

    /// Announces a new block in this node's arena to the directory nodes. Returns when they have confirmed it, or after the
    /// timeout. Lookups on every node then find the block, before its report is committed. A node that stores many blocks in
    /// a large cluster announces them at intervals of up to 80 ms, and the call then returns immediately.
    pub async fn announce(&self, block: BlockId, timeout: Duration) {
        self.0.announcer.announce(block, timeout).await;
    }

    /// Returns a block's replicas on nodes that are down; none if no directory node responds in time. Replicas in memory are
    /// lost if the node has restarted; those on disk become available again with the node.
    pub async fn offline_replicas(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        deadline: Instant,
    ) -> Vec<OfflineReplica> {
        self.0.lookups.offline_replicas(namespace, key, deadline).await
    }

    /// Waits until the local control state and directory contain everything that was acknowledged before this call. A storage
    /// node has only the control state.
    ///
    /// # Errors
    /// [`ReadError`], at the latest at the deadline. The copies may be stale then.
    pub async fn refresh(&self, deadline: Instant) -> Result<(), ReadError> {
        self.0.node.reads.refresh_all(deadline).await
    }

    /// Waits until the local control state contains everything that was acknowledged before this call. Returns false if that
    /// is impossible by the deadline, for example without a leader. The local state may be stale then.
    pub async fn refresh_control(&self, deadline: Instant) -> bool {
        self.0.node.reads.refresh_control(deadline).await.is_ok()
    }

    /// Each block's valid replicas, one entry per node.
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

    /// Whether another node that is up and not draining has a replica of the block that is at least as durable as a local
    /// replica: on its disk, or in its memory if this node has no disk. The call never waits: a storage node returns
    /// `Pending` until a directory node has responded, and then caches the response for some seconds.
    pub fn remote_durability(&self, id: &BlockId) -> RemoteDurability {
        self.0.roles.current().remote_durability(id)
    }

    /// Returns a snapshot of the serving nodes and their used bytes, from which the caller computes which nodes should hold a
    /// block's replicas.
    pub fn assignment(&self) -> ReplicaAssignment {
        let used_bytes = self.0.roles.current().used_bytes();
        assignment_of(&self.0.node.control, &used_bytes)
    }

    /// How many replicas each block should have, according to the local control state.
    pub fn replication_policy(&self) -> ReplicationPolicy {
        ReplicationPolicy::of(&self.0.node.control.read())
    }
}
