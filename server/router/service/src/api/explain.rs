//! Cache miss explanations, based on eviction records from this node and other nodes.
//!
//! Eviction records are not replicated; the store or partition that evicts a block keeps its record for a while. Lookups and
//! placements explain only the first block that no worker or node holds, using this node's records and no remote calls.
//! `ExplainMiss` serves operators who search for a cause: it queries other nodes and searches the model's other partitions.
//! No call reveals anything about another namespace (INV-TENANT).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_cluster::{Cluster, ReplicaLocation};
use hearth_proto::router::{ExplainMissRequest, ExplainMissResponse, LookupPrefixResponse, Miss, MissReason};
use hearth_proto::router_nodes::router_nodes_client::RouterNodesClient;
use hearth_proto::router_nodes::{EvictionRecord, ListEvictionsRequest};
use hearth_proto::{BlockKey, NamespaceId, NodeId, v1};
use hearth_router::catalog::{Catalog, PartitionKey, Query, QueryResult};
use hearth_service_common::peers::{is_serving, open_channel, request_in};
use hearth_service_common::run_blocking;

use super::causes::{MissCauses, latest, reasons};
use super::chain::ChainQuery;
use super::lookup::PrefixLookup;
use super::lookup_result::LookupResult;
use super::stored::StoredSegments;
use crate::error::ApiError;
use crate::forwarding::{FORWARD_TIMEOUT, scope_of};
use crate::node::LocalNode;
use crate::tenancy::NamespaceBudget;

/// Largest number of concurrent explanations, because each one calls other nodes.
const EXPLAINS_MAX: usize = 16;
/// Largest number of other partitions that are searched for one chain.
const EXPLAIN_PARTITIONS_MAX: usize = 64;
/// Largest number of nodes that are queried for one chain, so that the cost does not grow with the cluster.
const EXPLAIN_NODES_MAX: usize = 16;
/// Timeout for other nodes to return their records. The explanation lists nodes that miss it as unresponsive.
pub const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(1);

const _: () = assert!(
    EXPLAIN_TIMEOUT.as_millis() < FORWARD_TIMEOUT.as_millis(),
    "a node that forwards the call must wait longer than the router waits for an unresponsive node"
);

/// The local part of an explanation, and the nodes to query for the rest.
struct ChainExplanation {
    namespace: NamespaceId,
    /// The result of the lookup, whose miss has the cause according to this node's records.
    lookup: LookupPrefixResponse,
    /// Why each worker's prefix ends.
    worker_ends: Vec<Miss>,
    /// Position of the first block that no worker and no node holds.
    first_missing: usize,
    /// The key under which nodes would store that block, if it is known.
    missing_key: Option<BlockKey>,
    /// The other layouts and partitions that hold that block, with the most relevant first.
    held_elsewhere: Vec<Miss>,
    node_ends: Vec<NodePrefixEnd>,
}

/// End of the prefix that a node holds.
struct NodePrefixEnd {
    node: NodeId,
    name: String,
    address: String,
    /// Position of the first block that the node does not hold.
    block: usize,
    key: BlockKey,
    /// Position of the next block that the node does hold, if any.
    next_held: Option<usize>,
}

/// The eviction records that a node has returned.
struct NodeRecords {
    /// The record of the first block that this node does not hold.
    of_prefix_end: EvictionRecord,
    /// The record of the first block that no worker and no node holds, if its key is known.
    of_first_missing: Option<EvictionRecord>,
}

/// Handles `ExplainMiss`, and limits the number of concurrent explanations.
pub(crate) struct Explainer {
    node: Arc<LocalNode>,
    catalog: Arc<Catalog>,
    lookup: Arc<PrefixLookup>,
    causes: MissCauses,
    permits: NamespaceBudget,
}

impl Explainer {
    pub(crate) fn new(
        node: Arc<LocalNode>,
        catalog: Arc<Catalog>,
        lookup: Arc<PrefixLookup>,
        causes: MissCauses,
    ) -> Self {
        Self { node, catalog, lookup, causes, permits: NamespaceBudget::new(EXPLAINS_MAX) }
    }

    /// Handles `ExplainMiss`: looks up a chain, and asks other nodes for their eviction records. The call waits for those
    /// nodes until `deadline`, but at most for `EXPLAIN_TIMEOUT`.
    ///
    /// `read` returns the request. It runs on a blocking thread, because parsing a long request would delay other requests.
    pub(crate) async fn explain(
        self: &Arc<Self>,
        namespace: NamespaceId,
        read: impl FnOnce() -> Result<ExplainMissRequest, ApiError> + Send + 'static,
        deadline: Instant,
    ) -> Result<ExplainMissResponse, ApiError> {
        let _permit = self.permits.try_acquire(namespace, 1).ok_or(ApiError::TooManyExplanations)?;

        let explainer = Arc::clone(self);
        let explanation = run_blocking(move || {
            let request = read()?;
            let mut chain_query = ChainQuery::parse(namespace, request.chain.as_ref())?;
            chain_query.includes_unused_layouts = true;
            explainer
                .lookup
                .with_result(&chain_query, |lookup| Ok(explainer.explain_locally(&chain_query, &lookup)))
        })
        .await?;

        let deadline = deadline.min(Instant::now() + EXPLAIN_TIMEOUT);
        Ok(self.complete_explanation(explanation, deadline).await)
    }

    /// Returns the part of an explanation that needs no call to another node.
    fn explain_locally(&self, chain_query: &ChainQuery<'_>, lookup: &LookupResult<'_>) -> ChainExplanation {
        let query = chain_query.partition_query();
        let first_missing = lookup.first_missing();
        let worker_ends = self.causes.explain_worker_ends(query, lookup);
        let node_ends = match (self.node.cluster(), lookup.store.best()) {
            (Some(cluster), Some(stored)) => find_node_ends(cluster, lookup, stored),
            _ => Vec::new(),
        };

        let mut held_elsewhere = Vec::new();
        if first_missing < lookup.blocks {
            held_elsewhere.extend(find_in_unused_layouts(lookup, first_missing));
            held_elsewhere.extend(self.find_in_other_partitions(query, lookup.key, first_missing));
        }

        ChainExplanation {
            namespace: chain_query.namespace,
            lookup: self.lookup.response(chain_query, lookup),
            worker_ends,
            first_missing,
            missing_key: lookup.segment_key(first_missing),
            held_elsewhere,
            node_ends,
        }
    }

    /// Asks the nodes in `explanation` for their eviction records, and searches for replicas on nodes that are down. Returns
    /// the response, with the reason why each prefix ends and the most relevant cause for the first missing block. Nodes that
    /// do not respond by `deadline` are listed as unresponsive.
    async fn complete_explanation(
        &self,
        explanation: ChainExplanation,
        deadline: Instant,
    ) -> ExplainMissResponse {
        let ChainExplanation {
            namespace,
            mut lookup,
            worker_ends,
            first_missing,
            missing_key,
            held_elsewhere,
            node_ends,
        } = explanation;
        let node_queries =
            join_all(node_ends.iter().map(|end| self.query_node(namespace, end, missing_key, deadline)));
        let down_node_search = self.find_on_down_nodes(namespace, first_missing, missing_key, deadline);
        let (answers, on_down_nodes) = tokio::join!(node_queries, down_node_search);

        let mut prefix_ends = worker_ends;
        prefix_ends.extend_from_slice(&on_down_nodes);
        prefix_ends.extend_from_slice(&held_elsewhere);

        // The first missing block's evictions, starting with the one that the lookup found.
        let mut evictions = Vec::new();
        if let Some(miss) = &lookup.miss
            && miss.reason() == MissReason::Evicted
        {
            evictions.push(miss.clone());
        }
        let mut unresponsive_nodes = Vec::new();
        for (end, answer) in node_ends.into_iter().zip(answers) {
            let NodePrefixEnd { name, block, next_held, .. } = end;
            if let Some(next_held) = next_held {
                prefix_ends.push(reasons::parent_missing(next_held, name.clone()));
            }
            let Some(records) = answer else {
                unresponsive_nodes.push(name);
                continue;
            };
            if let Some(record) = records.of_first_missing
                && let Some(eviction) = reasons::from_node(first_missing, || name.clone(), record)
            {
                evictions.push(eviction);
            }
            let cause = reasons::from_node(block, || name.clone(), records.of_prefix_end);
            prefix_ends.push(cause.unwrap_or_else(|| reasons::never_stored(block, name, None)));
        }

        // The first of these causes replaces the one that the lookup has found in this node's records: a replica on a
        // node that is down, the latest eviction, or a copy in another layout or partition.
        if let Some(miss) = &mut lookup.miss {
            if let Some(on_down_node) = on_down_nodes.into_iter().next() {
                *miss = on_down_node;
            } else if let Some(eviction) = latest(evictions) {
                *miss = eviction;
            } else if let Some(elsewhere) = held_elsewhere.into_iter().next() {
                *miss = elsewhere;
            }
        }
        ExplainMissResponse { lookup: Some(lookup), prefix_ends, unresponsive_nodes }
    }

    /// Returns a reason for each replica of the block with this key that is on a node that is down. `block` is the
    /// position in the chain that the reasons state. The result is empty if the key is unknown.
    async fn find_on_down_nodes(
        &self,
        namespace: NamespaceId,
        block: usize,
        key: Option<BlockKey>,
        deadline: Instant,
    ) -> Vec<Miss> {
        let Some(cluster) = self.node.cluster() else { return Vec::new() };
        let Some(key) = key else { return Vec::new() };
        let replicas = cluster.offline_replicas(namespace, key, deadline).await;

        let mut misses = Vec::new();
        for replica in &replicas {
            let name = match cluster.node(replica.node) {
                Some(node) => display_name(&node),
                None => replica.node.to_string(),
            };
            misses.push(reasons::node_down(block, name, replica));
        }
        misses
    }

    /// Asks `end`'s node for the eviction records of two blocks: the first block that it is missing, and `missing_key`, the
    /// first block that is missing everywhere. Returns `None` if the node does not respond by `deadline`.
    async fn query_node(
        &self,
        namespace: NamespaceId,
        end: &NodePrefixEnd,
        missing_key: Option<BlockKey>,
        deadline: Instant,
    ) -> Option<NodeRecords> {
        let cluster = self.node.cluster()?;
        let keys: Vec<BlockKey> = std::iter::once(end.key).chain(missing_key).collect();
        let records = if end.node == cluster.node_id() {
            self.node.eviction_records(namespace, &keys)
        } else {
            request_eviction_records(cluster, namespace, &end.address, &keys, deadline).await?
        };

        let mut records = records.into_iter();
        let of_prefix_end = records.next()?;
        let of_first_missing = records.next();
        Some(NodeRecords { of_prefix_end, of_first_missing })
    }

    /// Returns a reason for each other partition of the model that holds more of the chain than `own`, which holds
    /// `first_missing` blocks. Partitions of the same tenant, which differ in block size or adapter, come before those
    /// of other tenants.
    fn find_in_other_partitions(
        &self,
        query: Query<'_>,
        own: &PartitionKey,
        first_missing: usize,
    ) -> Vec<Miss> {
        let mut partitions = self.catalog.partitions();
        partitions.retain(|other| other.key() != own && applies_to(query, own, other.key()));
        partitions.truncate(EXPLAIN_PARTITIONS_MAX);

        let own_tokens = first_missing as u64 * u64::from(own.block_size());
        let mut result = QueryResult::new();
        let mut misses = Vec::new();
        for other in &partitions {
            let Ok(()) = other.query(query, &mut result) else { continue };
            let Some(best) = result.workers().max_by_key(|worker| worker.prefix.disk_blocks) else {
                continue;
            };
            let other_tokens = u64::from(best.prefix.disk_blocks) * u64::from(other.key().block_size());
            if other_tokens > own_tokens {
                misses.push(reasons::in_other_partition(first_missing, own, other.key(), best.worker));
            }
        }
        // This moves the partitions of other tenants to the end, because `false` sorts first.
        misses.sort_by_key(|miss| miss.reason() == MissReason::NamespaceDiffers);
        misses
    }
}

impl NodePrefixEnd {
    /// Returns the end of a node's prefix; `None` if the node holds all segments.
    fn of(node: v1::Node, lookup: &LookupResult<'_>, stored: &StoredSegments) -> Option<Self> {
        let id = NodeId(node.node_id);
        let segment = stored.replicas.iter().position(|replicas| !includes_node(replicas, id))?;
        let key = *stored.keys.get(segment)?;

        let gap_segments =
            stored.replicas.iter().skip(segment).position(|replicas| includes_node(replicas, id));
        let next_held =
            gap_segments.map(|gap_segments| lookup.first_block_of(stored, segment + gap_segments));
        // The node's later segments are useful if other nodes have the earlier ones, and then need no explanation.
        let next_held = next_held.filter(|block| *block >= lookup.stored_blocks());

        Some(Self {
            node: id,
            name: display_name(&node),
            address: node.control_address,
            block: lookup.first_block_of(stored, segment),
            key,
            next_held,
        })
    }
}

/// Requests eviction records from the node at `address`. Returns `None` if the call fails or misses the deadline.
async fn request_eviction_records(
    cluster: &Cluster,
    namespace: NamespaceId,
    address: &str,
    keys: &[BlockKey],
    deadline: Instant,
) -> Option<Vec<EvictionRecord>> {
    let message = ListEvictionsRequest {
        cluster_id: scope_of(cluster.cluster_id(), namespace),
        keys: keys.iter().map(|key| key.0.to_vec().into()).collect(),
    };
    let request = request_in(cluster, namespace, message)?;
    // The call is too rare to keep a connection open for it.
    let channel = open_channel(cluster, address, EXPLAIN_TIMEOUT)?;
    let mut client = RouterNodesClient::new(channel);
    match tokio::time::timeout_at(deadline.into(), client.list_evictions(request)).await {
        Ok(Ok(response)) => Some(response.into_inner().blocks),
        Ok(Err(_)) | Err(_) => None,
    }
}

/// Whether a query for the partition `own` can also be run on the partition `other`. A query with tokens is valid for
/// every partition of the model in the same namespace. A query with hashes needs the same block size and adapter, because
/// the hashes depend on both.
fn applies_to(query: Query<'_>, own: &PartitionKey, other: &PartitionKey) -> bool {
    let has_tokens = matches!(query, Query::Tokens { .. });
    let has_same_hashes = other.block_size() == own.block_size() && other.lora() == own.lora();
    other.namespace() == own.namespace() && other.model() == own.model() && (has_tokens || has_same_hashes)
}

/// Returns a reason for each layout without a running engine that has the block at this position.
fn find_in_unused_layouts(lookup: &LookupResult<'_>, block: usize) -> Vec<Miss> {
    let mut misses = Vec::new();
    for layout in lookup.store.layouts.iter().filter(|layout| !layout.is_in_use) {
        let Ok(stored) = &layout.segments else { continue };
        let stored_blocks = (stored.prefix.tokens() / lookup.key.block_size()) as usize;
        if block < stored_blocks {
            misses.push(reasons::in_unused_layout(block, &layout.layout_id));
        }
    }
    misses
}

/// Selects up to `EXPLAIN_NODES_MAX` nodes to ask for eviction records, and returns where each one's prefix ends. Only nodes
/// that are up and are missing part of the chain qualify. This node is preferred, and then the nodes with the most replicas
/// of the chain, because they most likely held the rest.
fn find_node_ends(
    cluster: &Cluster,
    lookup: &LookupResult<'_>,
    stored: &StoredSegments,
) -> Vec<NodePrefixEnd> {
    let mut preferences = BTreeMap::<NodeId, usize>::new();
    for replica in stored.replicas.iter().flatten() {
        *preferences.entry(replica.node).or_default() += 1;
    }
    preferences.insert(cluster.node_id(), usize::MAX);

    let mut nodes = cluster.nodes();
    nodes.retain(is_serving);
    nodes.sort_by_key(|node| Reverse(preferences.get(&NodeId(node.node_id))));

    let all_ends = nodes.into_iter().filter_map(|node| NodePrefixEnd::of(node, lookup, stored));
    let mut ends: Vec<NodePrefixEnd> = all_ends.take(EXPLAIN_NODES_MAX).collect();
    ends.sort_by_key(|end| end.node);
    ends
}

fn includes_node(replicas: &[ReplicaLocation], node: NodeId) -> bool {
    replicas.iter().any(|replica| replica.node == node)
}

/// Returns the name of a node, or its id if it has none.
fn display_name(node: &v1::Node) -> String {
    if node.name.is_empty() { node.node_id.to_string() } else { node.name.clone() }
}
