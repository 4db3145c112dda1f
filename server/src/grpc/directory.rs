//! The Directory service: lookups of blocks and the list of nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_cluster::{Cluster, Freshness, Member, ReadError, ReplicaLocation};
use hearth_proto::limits::DIRECTORY_GROUPS_MAX;
use hearth_proto::router::MissReason;
use hearth_proto::v1::directory_server::Directory;
use hearth_proto::{BlockId, BlockKey, GroupId, LogIndex, NamespaceId, NodeId, v1};
use hearth_service_common::grpc::request::{deadline_of, keys_of, namespace_of};
use hearth_store::Store;
use tonic::{Request, Response, Status};

use crate::findings::NodeObserver;
use crate::pool::Pool;
use crate::pool::purge::Purger;
use crate::telemetry::metrics::lookups::{LookupOutcome, miss_reason};

/// Time in which a restarted node finds its leaders. Its clients stay meanwhile, because only it knows its blocks.
const STARTUP_GRACE: Duration = Duration::from_secs(10);
/// Request header of a lookup that precedes a put. Its misses are new blocks, and would distort the hit rate.
const PUT_LOOKUP_HEADER: &str = "hearth-put-lookup";

/// Answers from the directory and from the store of this node.
#[derive(Clone)]
pub(crate) struct DirectoryService {
    pub(crate) cluster: Cluster,
    pub(crate) store: Store,
    pub(crate) pool: Arc<Pool>,
    pub(crate) purger: Arc<Purger>,
    pub(crate) observer: Arc<NodeObserver>,
    pub(crate) member: Member,
    pub(crate) started_at: Instant,
}

impl Directory for DirectoryService {
    /// Returns the replicas of each block of a chain, with the addresses of their nodes.
    ///
    /// If the lookup precedes a put, the response also names the nodes that should receive the new blocks for which this
    /// node lacks space. Other lookups count in the metrics of hits and misses.
    async fn lookup_blocks(
        &self,
        request: Request<v1::LookupBlocksRequest>,
    ) -> Result<Response<v1::LookupBlocksResponse>, Status> {
        if let Some(reason) = self.cluster.suspension() {
            return Err(Status::unavailable(reason));
        }
        let started_at = Instant::now();
        let deadline = deadline_of(request.metadata());
        let namespace = namespace_of(&request);
        let precedes_put = request.metadata().contains_key(PUT_LOOKUP_HEADER);
        let request = request.into_inner();
        let keys = keys_of(&request.keys, 1)?;
        let freshness = freshness_of(request.freshness)?;

        let answer = self.cluster.lookup_fresh(namespace, &keys, &freshness, deadline).await;
        let answer = answer.map_err(|error| status_of(&error))?;
        let mut blocks = Vec::with_capacity(keys.len());
        for (&key, directory_replicas) in keys.iter().zip(answer.replicas.iter()) {
            blocks.push(self.replicas_of(BlockId { namespace, key }, directory_replicas));
        }

        self.pool.usage.record_slow_nodes(&request.slow_node_ids);
        let mut put_space_bytes = 0;
        if request.is_use {
            self.pool.record_lookup(namespace, &keys, &blocks);
            put_space_bytes = self.pool.put_space_bytes();
        }

        let mut overflow = Vec::new();
        if precedes_put {
            let new_blocks = blocks.iter().filter(|block| block.replicas.is_empty()).count() as u64;
            let mean_block_bytes = request.put_bytes / keys.len() as u64;
            overflow = self.pool.overflow(namespace, new_blocks, mean_block_bytes);
        } else {
            let outcome = self.outcome(namespace, &keys, &blocks, answer.is_miss_offline);
            outcome.record(&self.cluster, started_at);
        }

        let nodes = self.named_nodes(&blocks, &overflow);
        Ok(Response::new(v1::LookupBlocksResponse {
            blocks,
            applied: answer.applied.iter().map(group_index).collect(),
            staleness_ms: answer.staleness.map_or(u64::MAX, |staleness| staleness.as_millis() as u64),
            node_id: self.member.node_id.0,
            nodes,
            overflow,
            put_space_bytes,
            cluster_id: self.member.cluster_id.0.to_vec().into(),
            cluster_name: self.cluster.label().name.into(),
        }))
    }

    async fn list_nodes(
        &self,
        _: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesResponse>, Status> {
        Ok(Response::new(v1::ListNodesResponse {
            cluster_id: self.member.cluster_id.0.to_vec().into(),
            cluster_name: self.cluster.label().name.into(),
            nodes: self.cluster.nodes(),
            applied_index: self.cluster.control_index(),
            is_suspended: self.cluster.suspension().is_some(),
            is_detached: self.is_detached(),
            node_id: self.member.node_id.0,
        }))
    }
}

fn group_index((group, index): &(GroupId, LogIndex)) -> v1::GroupIndex {
    v1::GroupIndex { group_id: group.0, index: index.0 }
}

impl DirectoryService {
    /// Whether clients should prefer another node, because this one exchanges no metadata with the cluster. Unless its
    /// metadata has failed, a node does not count as detached within [`STARTUP_GRACE`] after its start.
    fn is_detached(&self) -> bool {
        if self.cluster.failure().is_some() {
            return true;
        }
        self.cluster.is_detached() && self.started_at.elapsed() > STARTUP_GRACE
    }

    /// Returns all replicas of a block. Those on this node come from the store, which is more recent than the directory.
    fn replicas_of(&self, id: BlockId, directory_replicas: &[ReplicaLocation]) -> v1::BlockReplicas {
        let mut replicas = self.local_replicas(id);
        for replica in directory_replicas {
            if replica.node != self.member.node_id {
                replicas.push(v1::Replica {
                    node_id: replica.node.0,
                    incarnation: replica.incarnation.0,
                    tier: i32::from(replica.tier as u8),
                });
            }
        }
        v1::BlockReplicas { replicas }
    }

    /// Returns a replica for each tier of this node's store that has the block.
    fn local_replicas(&self, id: BlockId) -> Vec<v1::Replica> {
        // Incarnation 0 disables the check of the incarnation. A node that has not registered with its
        // cluster, or has lost contact with it, can still serve its blocks.
        let incarnation = self.cluster.incarnation().unwrap_or_default();
        let tiers = self.store.contains(&id);
        let mut replicas = Vec::new();
        for (tier, has_block) in [(v1::Tier::Host, tiers.host), (v1::Tier::Nvme, tiers.nvme)] {
            if has_block {
                replicas.push(v1::Replica {
                    node_id: self.member.node_id.0,
                    incarnation: incarnation.0,
                    tier: tier.into(),
                });
            }
        }
        replicas
    }

    /// Returns the descriptions of all nodes whose ids occur in the replicas or the overflow of a lookup's answer, so
    /// that the client has their addresses.
    fn named_nodes(&self, blocks: &[v1::BlockReplicas], overflow: &[v1::PutOverflow]) -> Vec<v1::Node> {
        let mut node_ids = BTreeSet::new();
        for block in blocks {
            node_ids.extend(block.replicas.iter().map(|replica| replica.node_id));
        }
        node_ids.extend(overflow.iter().map(|part| part.node_id));
        node_ids.into_iter().filter_map(|id| self.cluster.node(NodeId(id))).collect()
    }

    /// Summarises a lookup for the metrics. With `is_miss_offline`, a node that is down has the first missing block.
    fn outcome(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        blocks: &[v1::BlockReplicas],
        is_miss_offline: bool,
    ) -> LookupOutcome {
        let miss_count = blocks.iter().filter(|block| block.replicas.is_empty()).count();
        let first_miss_index = blocks.iter().position(|block| block.replicas.is_empty());
        let miss_reason = match first_miss_index {
            None => None,
            Some(_) if is_miss_offline => Some(MissReason::NodeDown),
            Some(index) => Some(self.local_miss_reason(BlockId { namespace, key: keys[index] })),
        };
        LookupOutcome { namespace, hit_count: blocks.len() - miss_count, miss_count, miss_reason }
    }

    /// Returns why a block is missing, as far as the eviction records of this node's store show it.
    fn local_miss_reason(&self, id: BlockId) -> MissReason {
        match self.store.eviction_records(&[id]).pop().flatten() {
            Some(record) => miss_reason(record.reason),
            None => MissReason::NeverStored,
        }
    }
}

/// Parses the freshness that a request requires of its answer.
///
/// # Errors
/// `InvalidArgument` if the request names more groups than a cluster can have, or uses a kind of freshness
/// that only newer versions know.
fn freshness_of(message: Option<v1::Freshness>) -> Result<Freshness, Status> {
    let Some(freshness) = Freshness::from_wire(message) else {
        return Err(Status::invalid_argument(
            "this hearthd does not support the requested freshness; use a node with a newer version",
        ));
    };
    // A cluster has the control group in addition to its directory groups.
    let groups_max = DIRECTORY_GROUPS_MAX as usize + 1;
    if let Freshness::AtLeast(indexes) = &freshness
        && indexes.len() > groups_max
    {
        return Err(Status::invalid_argument("a read names too many groups; name each group once"));
    }
    Ok(freshness)
}

/// Converts the error of a read. `Aborted` means that the answer is not available now,
/// although the node works.
fn status_of(error: &ReadError) -> Status {
    match error {
        ReadError::UnknownGroup { .. } => Status::invalid_argument(error.to_string()),
        _ => Status::aborted(format!("{error}; retry, or request an answer of any age")),
    }
}
