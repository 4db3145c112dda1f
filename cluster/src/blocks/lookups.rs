//! Replica lookups, for both node roles. Lookups return only valid replicas (INV-FENCE).

use std::sync::Arc;
use std::time::Instant;

use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::{BlockId, BlockKey, Fingerprint, NamespaceId};

use crate::config::{HINT_TIMEOUT, REMOTE_LOOKUP_TIMEOUT};
use crate::error::ReadError;
use crate::node::replicas::assignment::NodeReplica;
use crate::node::replicas::{
    LookupResult, OfflineReplica, ReplicaLocation, ReplicaQuery, copies_by_node, fingerprints_of,
    has_durable_copy,
};
use crate::node::{ControlState, Freshness};
use crate::roles::{HintRequests, Roles};

/// Finds the replicas of blocks.
#[derive(Debug)]
pub(crate) struct Lookups {
    control: Arc<ControlState>,
    roles: Arc<Roles>,
}

impl Lookups {
    pub(crate) fn new(control: Arc<ControlState>, roles: Arc<Roles>) -> Self {
        Self { control, roles }
    }

    /// Searches this node's copy of the directory. On a node without a copy, all blocks are unknown.
    pub(crate) fn in_local_copy(&self, namespace: NamespaceId, keys: &[BlockKey]) -> LookupResult {
        match self.roles.directory_node() {
            Some(node) => node.lookup(&fingerprints_of(namespace, keys), None),
            None => LookupResult::unknown(keys.len()),
        }
    }

    /// Finds block replicas in a directory copy that satisfies `freshness`, and among the blocks that other nodes have
    /// announced. With `Freshness::Any` the call never fails: blocks are reported as missing if no directory node responds in
    /// time.
    pub(crate) async fn with_freshness(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        freshness: &Freshness,
        deadline: Instant,
    ) -> Result<LookupResult, ReadError> {
        let fingerprints = &fingerprints_of(namespace, keys);
        let query = ReplicaQuery { fingerprints, freshness, announced_except: Some(self.control.node_id()) };
        if *freshness == Freshness::Any {
            return Ok(self.find_or_miss(query, deadline).await);
        }
        self.roles.current().find_replicas(query, deadline).await
    }

    /// Finds block replicas in a possibly stale directory copy, and ignores announcements. If no directory node responds in
    /// time, the result has no replicas.
    pub(crate) async fn listed_or_miss(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        deadline: Instant,
    ) -> LookupResult {
        let fingerprints = &fingerprints_of(namespace, keys);
        let query = ReplicaQuery { fingerprints, freshness: &Freshness::Any, announced_except: None };
        self.find_or_miss(query, deadline).await
    }

    /// Returns for each of `ids`, in their order, the nodes that have a valid replica and its tiers. The blocks may belong to
    /// different namespaces. The result comes from a possibly stale directory copy.
    pub(crate) async fn block_copies(
        &self,
        ids: &[BlockId],
        deadline: Instant,
    ) -> Result<Vec<Vec<NodeReplica>>, ReadError> {
        // Each call to a directory node is for one namespace, and for at most the blocks of one chain.
        let mut positions: Vec<usize> = (0..ids.len()).collect();
        positions.sort_by_key(|position| ids[*position].namespace);
        let mut batches = Vec::new();
        for of_namespace in
            positions.chunk_by(|first, second| ids[*first].namespace == ids[*second].namespace)
        {
            batches.extend(of_namespace.chunks(CHAIN_BLOCKS_MAX));
        }

        let mut copies = vec![Vec::new(); ids.len()];
        for batch in batches {
            let fingerprints: Vec<Fingerprint> =
                batch.iter().map(|position| Fingerprint::of(&ids[*position])).collect();
            let query = ReplicaQuery {
                fingerprints: &fingerprints,
                freshness: &Freshness::Any,
                announced_except: None,
            };
            let result = self.roles.current().find_replicas(query, deadline).await?;
            for (position, replicas) in batch.iter().zip(result.replicas.iter()) {
                copies[*position] = copies_by_node(replicas);
            }
        }
        Ok(copies)
    }

    /// Returns a block's replicas on nodes that are down; none if no directory node responds in time.
    pub(crate) async fn offline_replicas(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        deadline: Instant,
    ) -> Vec<OfflineReplica> {
        // Usually no node is down, and a storage node need not ask.
        let has_down_node = self.control.read().has_down_node();
        if !has_down_node || self.roles.is_cut_off() {
            return Vec::new();
        }
        let Ok(details) = self.roles.current().block_details(namespace, &[key], deadline).await else {
            return Vec::new();
        };

        let control = self.control.read();
        let mut offline = Vec::new();
        for location in details.iter().flat_map(|block| &block.offline) {
            let Some(replica) = ReplicaLocation::from_wire(location) else { continue };
            let Some(record) = control.node(replica.node) else { continue };
            offline.push(OfflineReplica {
                node: replica.node,
                tier: replica.tier,
                since_ms: record.changed_at_ms,
            });
        }
        offline
    }

    /// Queries the directory for the misses in a storage node's hint cache, and caches the responses: whether a block is
    /// durable on another node, and how many bytes each node uses. Never returns.
    pub(crate) async fn fetch_hints(&self) {
        let storage_node = self.roles.storage_node();
        let hints = storage_node.hints();
        loop {
            let HintRequests { blocks: ids, wants_usage } = hints.take_requests().await;
            let deadline = Instant::now() + HINT_TIMEOUT;

            // Without a response, no block counts as durable elsewhere.
            let copies_by_block = self.block_copies(&ids, deadline).await.unwrap_or_default();
            for (position, id) in ids.iter().enumerate() {
                let copies = copies_by_block.get(position);
                let is_durable = copies.is_some_and(|copies| has_durable_copy(&self.control, copies));
                hints.set_durable_elsewhere(id, is_durable);
            }

            if wants_usage && let Ok(used_bytes) = storage_node.used_bytes(deadline).await {
                hints.set_used_bytes(used_bytes);
            }
        }
    }

    /// Runs a query within half of the time until `deadline`. If it fails, all blocks are unknown.
    async fn find_or_miss(&self, query: ReplicaQuery<'_>, deadline: Instant) -> LookupResult {
        // The caller needs the remaining time to respond with the local blocks (INV-HARMLESS).
        let now = Instant::now();
        let half_of_remaining = deadline.saturating_duration_since(now) / 2;
        let query_deadline = now + half_of_remaining.min(REMOTE_LOOKUP_TIMEOUT);

        match self.roles.current().find_replicas(query, query_deadline).await {
            Ok(result) => result,
            Err(_) => LookupResult::unknown(query.fingerprints.len()),
        }
    }
}
