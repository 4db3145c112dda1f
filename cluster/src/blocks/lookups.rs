//! Lookups of replicas, in either role. They return only valid replicas (INV-FENCE).

use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::{BlockId, BlockKey, Fingerprint, NamespaceId};

use crate::error::ReadError;
use crate::node::replicas::assignment::NodeReplica;
use crate::node::replicas::{
    LookupResult, OfflineReplica, ReplicaLocation, ReplicaQuery, copies_by_node, fingerprints_of,
    has_durable_copy,
};
use crate::node::{ControlState, Freshness};
use crate::roles::Roles;

/// Longest time that a lookup of any age waits for a directory node.
const REMOTE_LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a storage node waits for the answer to a request for hints.
const HINT_TIMEOUT: Duration = Duration::from_secs(1);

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

    /// Searches this node's copy of the directory, if it has one.
    pub(crate) fn in_local_copy(&self, namespace: NamespaceId, keys: &[BlockKey]) -> LookupResult {
        match self.roles.directory_node() {
            Some(node) => node.lookup(&fingerprints_of(namespace, keys), None),
            None => LookupResult::unknown(keys.len()),
        }
    }

    /// Searches a copy that is as new as `freshness` requires, and the blocks that other nodes have announced.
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

    /// Searches a copy of any age, without announced blocks.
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

    /// The replicas of each block, one entry per node.
    pub(crate) async fn block_copies(
        &self,
        ids: &[BlockId],
        deadline: Instant,
    ) -> Result<Vec<Vec<NodeReplica>>, ReadError> {
        // Each call to a directory node is for one namespace.
        let mut positions: Vec<usize> = (0..ids.len()).collect();
        positions.sort_by_key(|at| ids[*at].namespace);
        let mut batches = Vec::new();
        for of_namespace in positions.chunk_by(|a, b| ids[*a].namespace == ids[*b].namespace) {
            batches.extend(of_namespace.chunks(CHAIN_BLOCKS_MAX));
        }
        let mut copies = vec![Vec::new(); ids.len()];
        for batch in batches {
            let fingerprints: Vec<Fingerprint> = batch.iter().map(|at| Fingerprint::of(&ids[*at])).collect();
            let query = ReplicaQuery {
                fingerprints: &fingerprints,
                freshness: &Freshness::Any,
                announced_except: None,
            };
            let found = self.roles.current().find_replicas(query, deadline).await?;
            for (at, replicas) in batch.iter().zip(found.replicas.iter()) {
                copies[*at] = copies_by_node(replicas);
            }
        }
        Ok(copies)
    }

    /// The replicas of a block on nodes that are down; none if no directory node answers in time.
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
        let details =
            self.roles.current().block_details(namespace, &[key], deadline).await.unwrap_or_default();
        let control = self.control.read();
        let mut offline = Vec::new();
        for replica in details.iter().flat_map(|block| &block.offline).filter_map(ReplicaLocation::from_wire)
        {
            if let Some(record) = control.node(replica.node) {
                offline.push(OfflineReplica {
                    node: replica.node,
                    tier: replica.tier,
                    since_ms: record.changed_at_ms,
                });
            }
        }
        offline
    }

    /// Asks the directory for the hints that callers have missed while this node was a storage node. Never returns.
    pub(crate) async fn fetch_hints(&self) {
        let storage_node = self.roles.storage_node();
        let hints = storage_node.hints();
        loop {
            let (ids, wants_usage) = hints.take_requests().await;
            let deadline = Instant::now() + HINT_TIMEOUT;
            // Without an answer, no block counts as durable elsewhere.
            let found = self.block_copies(&ids, deadline).await.unwrap_or_default();
            for (at, id) in ids.iter().enumerate() {
                let is_durable = found.get(at).is_some_and(|copies| has_durable_copy(&self.control, copies));
                hints.set_durable_elsewhere(id, is_durable);
            }
            if wants_usage && let Ok(used_bytes) = storage_node.used_bytes(deadline).await {
                hints.set_used_bytes(used_bytes);
            }
        }
    }

    async fn find_or_miss(&self, query: ReplicaQuery<'_>, deadline: Instant) -> LookupResult {
        // The caller needs the rest of its time to answer with the blocks of this node (INV-HARMLESS).
        let now = Instant::now();
        let deadline = now + (deadline.saturating_duration_since(now) / 2).min(REMOTE_LOOKUP_TIMEOUT);
        let found = self.roles.current().find_replicas(query, deadline).await;
        found.unwrap_or_else(|_| LookupResult::unknown(query.fingerprints.len()))
    }
}
