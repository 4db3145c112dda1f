//! Explanation of missing blocks, from the eviction records of this node and of the others.
//!
//! Eviction records are not replicated; the store or partition that evicts a block keeps its record for a while.
//! Lookups and placements explain only the first block that no worker or node holds, from the records of
//! this node and without calls. `ExplainMiss` serves operators who search for a cause: it queries other nodes
//! and searches the other partitions of the model. Only `ExplainMiss` reveals that another tenant holds a
//! chain (INV-TENANT).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_cluster::{Cluster, ReplicaLocation};
use hearth_proto::router::{ExplainMissRequest, ExplainMissResponse, LookupPrefixResponse, Miss, MissReason};
use hearth_proto::router_nodes::router_nodes_client::RouterNodesClient;
use hearth_proto::router_nodes::{EvictionRecord, ListEvictionsRequest};
use hearth_proto::v1;
use hearth_proto::{BlockId, BlockKey, NamespaceId, NodeId};
use hearth_router::catalog::{PartitionKey, PrefixEnd, Query, QueryResult};
use hearth_service_common::peers::{is_serving, open_channel};
use hearth_service_common::run_blocking;

use super::chain::ChainQuery;
use super::lookup::LookupResult;
use super::reasons;
use super::stored::StoredSegments;
use crate::Routing;
use crate::error::ApiError;

/// Largest number of other partitions that are searched for one chain.
const EXPLAIN_PARTITIONS_MAX: usize = 64;
/// Largest number of nodes that are queried for one chain, so that the cost does not grow with the cluster.
const EXPLAIN_NODES_MAX: usize = 16;
/// Longest time for the other nodes to return their records.
pub(super) const EXPLAIN_MS_MAX: u64 = 1_000;

/// The local part of an explanation, and the nodes to query for the rest.
struct ChainExplanation {
    found: LookupPrefixResponse,
    ends: Vec<Miss>,
    /// Position of the first block that no worker and no node holds.
    first: usize,
    first_key: Option<BlockKey>,
    /// Possible causes for the first missing block, with the most relevant first.
    evicted: Vec<Miss>,
    in_other_partitions: Vec<Miss>,
    nodes: Vec<NodePrefixEnd>,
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

impl Routing {
    /// Returns why the first missing block is missing, from the records of this node. `None` if no
    /// block is missing.
    pub(super) fn explain_miss(
        &self,
        chain_query: &ChainQuery<'_>,
        found: &LookupResult<'_>,
    ) -> Option<Miss> {
        let first = found.first_missing();
        if first >= found.blocks {
            return None;
        }
        let query = chain_query.partition_query();
        let stored = found.store.best();
        let missing_segment = stored.map(|stored| found.segment_of(stored, first));
        let key = stored.zip(missing_segment).and_then(|(stored, segment)| stored.keys.get(segment));
        let store_eviction = key.and_then(|key| self.eviction_records(&[*key]).pop());
        let store_eviction =
            store_eviction.and_then(|record| reasons::from_node(first, || self.node_name(), record));

        // If the store has the longest prefix, it does not matter that engines have lost the start of the next segment.
        if let Some(stored) = stored
            && first > 0
            && first == found.stored_blocks()
        {
            // The remaining blocks are no complete segment, which engines never store.
            key?;
            let last_block =
                found.first_block_of(stored, found.segment_of(stored, first) + 1).max(first + 1) - 1;
            let worker_eviction = self.worker_eviction(query, found, last_block);
            let worker_eviction = worker_eviction.map(|miss| Miss { block: first as u32, ..miss });
            let cause = latest(worker_eviction.into_iter().chain(store_eviction));
            return Some(cause.unwrap_or_else(|| self.never_stored(found, first, String::new())));
        }

        let cause = latest(self.worker_eviction(query, found, first).into_iter().chain(store_eviction));
        let state_loss = || {
            let (partition, result) = found.events?;
            let (loss, at_ms) = partition.state_loss(query, result, first)?;
            Some(reasons::state_lost(first, String::new(), loss, self.clock().unix_ms_at(at_ms)))
        };
        Some(cause.or_else(state_loss).unwrap_or_else(|| self.never_stored(found, first, String::new())))
    }

    fn never_stored(&self, found: &LookupResult<'_>, block: usize, holder: String) -> Miss {
        let forgotten_ms = found.events.and_then(|(partition, _)| partition.forgotten_until_ms());
        reasons::never_stored(block, holder, forgotten_ms.map(|at_ms| self.clock().unix_ms_at(at_ms)))
    }

    /// Returns the records of blocks that this node's store evicted, one for each key. The record of an
    /// unknown block is empty.
    pub(crate) fn eviction_records(&self, keys: &[BlockKey]) -> Vec<EvictionRecord> {
        let Some(source) = self.evictions() else { return vec![EvictionRecord::default(); keys.len()] };
        let id = |key: &BlockKey| BlockId { namespace: NamespaceId::DEFAULT, key: *key };
        source.eviction_records(&keys.iter().map(id).collect::<Vec<_>>())
    }

    /// Answers `ExplainMiss`. It waits for other nodes until `deadline`, but at most for `EXPLAIN_MS_MAX`. `read`
    /// parses the request on a thread for blocking work, because a long request would delay others.
    pub(crate) async fn explain(
        &self,
        read: impl FnOnce() -> Result<ExplainMissRequest, ApiError> + Send + 'static,
        deadline: Instant,
    ) -> Result<ExplainMissResponse, ApiError> {
        let _permit =
            self.explain_permits().try_acquire_owned().map_err(|_| ApiError::TooManyExplanations)?;
        let routing = self.clone();
        let explanation = run_blocking(move || {
            let request = read()?;
            let mut chain_query = ChainQuery::parse(request.chain.as_ref())?;
            chain_query.includes_unused_layouts = true;
            routing.lookup_chain(&chain_query, |found| Ok(routing.explain_locally(&chain_query, &found)))
        })
        .await?;
        let deadline = deadline.min(Instant::now() + Duration::from_millis(EXPLAIN_MS_MAX));
        Ok(self.query_nodes(explanation, deadline).await)
    }

    fn explain_locally(&self, chain_query: &ChainQuery<'_>, found: &LookupResult<'_>) -> ChainExplanation {
        let query = chain_query.partition_query();
        let first = found.first_missing();
        let ends =
            found.events.map(|(partition, result)| partition.prefix_ends(query, result)).unwrap_or_default();
        let miss_at_end = |end: &PrefixEnd| {
            let known = reasons::prefix_end(end, self.clock());
            known.unwrap_or_else(|| self.never_stored(found, end.block, reasons::worker_name(&end.worker)))
        };
        let ends: Vec<Miss> = ends.iter().map(miss_at_end).collect();
        let stored = found.store.best();
        let first_key = stored.and_then(|stored| stored.keys.get(found.segment_of(stored, first)).copied());
        let nodes = self.cluster().zip(stored).map(|(cluster, stored)| node_ends(cluster, found, stored));
        let nodes = nodes.unwrap_or_default();
        let mut in_other_partitions = Vec::new();
        if first < found.blocks {
            in_other_partitions.extend(find_in_unused_layouts(found, first));
            in_other_partitions.extend(self.find_in_other_partitions(query, found.key, first));
        }
        let response = self.lookup_response(chain_query, found);
        let evicted =
            response.miss.iter().filter(|miss| miss.reason() == MissReason::Evicted).cloned().collect();
        ChainExplanation { found: response, evicted, ends, first, first_key, in_other_partitions, nodes }
    }

    async fn query_nodes(&self, explanation: ChainExplanation, deadline: Instant) -> ExplainMissResponse {
        let ChainExplanation {
            mut found,
            mut ends,
            first,
            first_key,
            mut evicted,
            in_other_partitions,
            nodes,
        } = explanation;
        let mut unresponsive_nodes = Vec::new();
        let query = |end| self.query_node(end, first_key, deadline);
        let (answers, on_down_nodes) = tokio::join!(
            join_all(nodes.iter().map(query)),
            self.find_on_down_nodes(first, first_key, deadline)
        );
        ends.extend(on_down_nodes.iter().chain(&in_other_partitions).cloned());
        for (end, answer) in nodes.into_iter().zip(answers) {
            let NodePrefixEnd { name, block, next_held, .. } = end;
            ends.extend(next_held.map(|next_held| reasons::parent_missing(next_held, name.clone())));
            let Some((own, of_first_missing)) = answer else {
                unresponsive_nodes.push(name);
                continue;
            };
            evicted
                .extend(of_first_missing.and_then(|cause| reasons::from_node(first, || name.clone(), cause)));
            let cause = reasons::from_node(block, || name.clone(), own);
            ends.push(cause.unwrap_or_else(|| reasons::never_stored(block, name, None)));
        }
        if let Some(miss) = &mut found.miss {
            let cause = on_down_nodes.into_iter().next().or_else(|| latest(evicted));
            let cause = cause.or_else(|| in_other_partitions.into_iter().next());
            *miss = cause.unwrap_or_else(|| std::mem::take(miss));
        }
        ExplainMissResponse { lookup: Some(found), prefix_ends: ends, unresponsive_nodes }
    }

    /// Returns the replicas of a block on nodes that are down.
    async fn find_on_down_nodes(&self, block: usize, key: Option<BlockKey>, deadline: Instant) -> Vec<Miss> {
        let Some((cluster, key)) = self.cluster().zip(key) else { return Vec::new() };
        let replicas = cluster.offline_replicas(NamespaceId::DEFAULT, key, deadline).await;
        replicas
            .iter()
            .map(|replica| reasons::node_down(block, name_of_node(cluster, replica.node), replica))
            .collect()
    }

    /// Queries a node for the records of the first block that it lacks and of `other`. `None` if it does
    /// not answer in time.
    async fn query_node(
        &self,
        end: &NodePrefixEnd,
        other: Option<BlockKey>,
        deadline: Instant,
    ) -> Option<(EvictionRecord, Option<EvictionRecord>)> {
        let cluster = self.cluster()?;
        let keys: Vec<BlockKey> = std::iter::once(end.key).chain(other).collect();
        let blocks = if end.node == cluster.node_id() {
            self.eviction_records(&keys)
        } else {
            let request = ListEvictionsRequest {
                cluster_id: cluster.cluster_id().0.to_vec().into(),
                keys: keys.iter().map(|key| key.0.to_vec().into()).collect(),
            };
            // The call is too rare to keep a connection open for it.
            let channel = open_channel(cluster, &end.address, Duration::from_millis(EXPLAIN_MS_MAX))?;
            let mut peer = RouterNodesClient::new(channel);
            let answer =
                tokio::time::timeout_at(deadline.into(), peer.list_evictions(request)).await.ok()?.ok()?;
            answer.into_inner().blocks
        };
        let mut blocks = blocks.into_iter();
        Some((blocks.next()?, blocks.next()))
    }

    /// Returns the latest eviction of a block by a worker.
    fn worker_eviction(&self, query: Query<'_>, found: &LookupResult<'_>, block: usize) -> Option<Miss> {
        let (partition, result) = found.events?;
        let eviction = partition.last_eviction(query, result, block)?;
        Some(reasons::evicted_by_worker(block, &eviction, self.clock()))
    }

    /// Returns the other partitions of the model that hold more of the chain. Partitions of the same tenant, which
    /// differ in block size or adapter, come before those of other tenants. Token ids can be compared with
    /// all partitions, hashes only with partitions that compute them in the same way.
    fn find_in_other_partitions(&self, query: Query<'_>, own: &PartitionKey, first: usize) -> Vec<Miss> {
        let by_tokens = matches!(query, Query::Tokens { .. });
        let partitions = self.catalog().partitions().into_iter().filter(|other| {
            let key = other.key();
            let names_alike = key.block_size() == own.block_size() && key.lora() == own.lora();
            key != own && key.model() == own.model() && (by_tokens || names_alike)
        });
        let tokens = |blocks: usize, key: &PartitionKey| blocks as u64 * u64::from(key.block_size());
        let mut answer = QueryResult::new();
        let held = partitions.take(EXPLAIN_PARTITIONS_MAX).filter_map(|other| {
            other.query(query, &mut answer).ok()?;
            let best = answer.workers().max_by_key(|found| found.prefix.disk_blocks)?;
            let is_more = tokens(best.prefix.disk_blocks as usize, other.key()) > tokens(first, own);
            is_more.then(|| reasons::in_other_partition(first, own, other.key(), best.worker))
        });
        let mut held: Vec<Miss> = held.collect();
        held.sort_by_key(|miss| miss.reason == i32::from(MissReason::NamespaceDiffers));
        held
    }

    fn node_name(&self) -> String {
        self.cluster().map(|cluster| cluster.name().to_owned()).unwrap_or_default()
    }
}

impl LookupResult<'_> {
    fn first_missing(&self) -> usize {
        let held = self.workers.iter().map(|worker| worker.prefix.disk_blocks as usize);
        held.max().unwrap_or(0).max(self.stored_blocks())
    }

    /// Returns the number of blocks that can be loaded from the nodes.
    fn stored_blocks(&self) -> usize {
        self.store.best().map_or(0, |stored| (stored.prefix.tokens() / self.key.block_size()) as usize)
    }

    /// Returns the position of the segment in which a block begins.
    fn segment_of(&self, stored: &StoredSegments, block: usize) -> usize {
        block * self.key.block_size() as usize / stored.prefix.segment_tokens() as usize
    }

    fn first_block_of(&self, stored: &StoredSegments, segment: usize) -> usize {
        segment * stored.prefix.segment_tokens() as usize / self.key.block_size() as usize
    }
}

/// Returns a reason for each layout without a running engine that has block `first`.
fn find_in_unused_layouts(found: &LookupResult<'_>, first: usize) -> Vec<Miss> {
    let mut misses = Vec::new();
    for layout in found.store.layouts.iter().filter(|layout| !layout.is_in_use) {
        let tokens = layout.found.as_ref().map_or(0, |stored| stored.prefix.tokens());
        if (tokens / found.key.block_size()) as usize > first {
            misses.push(reasons::in_unused_layout(first, &layout.layout_id));
        }
    }
    misses
}

/// Returns nodes that are up and lack a part of the chain, with the end of their prefixes. It prefers this node, and
/// then the nodes with most replicas of the chain, because they have most likely held the rest.
fn node_ends(cluster: &Cluster, found: &LookupResult<'_>, stored: &StoredSegments) -> Vec<NodePrefixEnd> {
    let mut ranks = BTreeMap::<NodeId, usize>::new();
    for replica in stored.replicas.iter().flatten() {
        *ranks.entry(replica.node).or_default() += 1;
    }
    ranks.insert(cluster.node_id(), usize::MAX);
    let mut nodes = cluster.nodes();
    nodes.sort_by_key(|node| Reverse(ranks.get(&NodeId(node.node_id))));
    let ends = nodes.into_iter().filter(is_serving).filter_map(|node| NodePrefixEnd::of(node, found, stored));
    let mut ends: Vec<NodePrefixEnd> = ends.take(EXPLAIN_NODES_MAX).collect();
    ends.sort_by_key(|end| end.node);
    ends
}

impl NodePrefixEnd {
    fn of(node: v1::Node, found: &LookupResult<'_>, stored: &StoredSegments) -> Option<Self> {
        let id = NodeId(node.node_id);
        let holds = |views: &[ReplicaLocation]| views.iter().any(|view| view.node == id);
        let segment = stored.replicas.iter().position(|views| !holds(views))?;
        let next_held = stored.replicas.iter().skip(segment).position(holds);
        Some(Self {
            node: id,
            name: name(&node),
            address: node.control_address,
            block: found.first_block_of(stored, segment),
            key: *stored.keys.get(segment)?,
            // The node's later segments are useful if other nodes have the earlier ones.
            next_held: next_held
                .map(|more| found.first_block_of(stored, segment + more))
                .filter(|block| *block >= found.stored_blocks()),
        })
    }
}

fn latest(misses: impl IntoIterator<Item = Miss>) -> Option<Miss> {
    misses.into_iter().max_by_key(|miss| miss.at_ms)
}

fn name_of_node(cluster: &Cluster, id: NodeId) -> String {
    cluster.node(id).as_ref().map_or_else(|| id.to_string(), name)
}

fn name(node: &v1::Node) -> String {
    if node.name.is_empty() { node.node_id.to_string() } else { node.name.clone() }
}
