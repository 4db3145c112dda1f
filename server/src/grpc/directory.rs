//! The Directory service: lookups of blocks and the list of nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_cluster::{Cluster, Freshness, Member, ReadError};
use hearth_proto::limits::DIRECTORY_GROUPS_MAX;
use hearth_proto::router::MissReason;
use hearth_proto::v1::directory_server::Directory;
use hearth_proto::{BlockId, BlockKey, GroupId, LogIndex, NamespaceId, NodeId, v1};
use hearth_service_common::grpc::request::{deadline_of, keys_of, namespace_of};
use hearth_store::Store;
use tonic::{Request, Response, Status};

use crate::findings::NodeObserver;
use crate::replication::Pool;
use crate::replication::purge::Purger;
use crate::telemetry::metrics::lookups::{LookupOutcome, miss_reason};

/// Time in which a restarted node finds its leaders. Its clients stay meanwhile, because only it knows its blocks.
const START_TIME: Duration = Duration::from_secs(10);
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

#[tonic::async_trait]
impl Directory for DirectoryService {
    async fn lookup_blocks(
        &self,
        request: Request<v1::LookupBlocksRequest>,
    ) -> Result<Response<v1::LookupBlocksResponse>, Status> {
        if let Some(reason) = self.cluster.suspension() {
            return Err(Status::unavailable(reason));
        }
        let started_at = Instant::now();
        let (deadline, namespace) = (deadline_of(request.metadata()), namespace_of(&request));
        let precedes_put = request.metadata().contains_key(PUT_LOOKUP_HEADER);
        let request = request.into_inner();
        let keys = keys_of(&request.keys, 1)?;
        let freshness = freshness_of(request.freshness)?;
        let answer = self.cluster.lookup_fresh(namespace, &keys, &freshness, deadline).await;
        let answer = answer.map_err(|error| status_of(&error))?;
        let mut replica_nodes = BTreeSet::new();
        let blocks: Vec<_> = keys
            .iter()
            .zip(answer.replicas.iter())
            .map(|(&key, directory_replicas)| {
                let mut replicas = self.local_replicas(BlockId { namespace, key });
                let elsewhere = directory_replicas.iter().filter(|r| r.node != self.member.node_id);
                replicas.extend(elsewhere.map(|r| v1::Replica {
                    node_id: r.node.0,
                    incarnation: r.incarnation.0,
                    tier: i32::from(r.tier as u8),
                }));
                replica_nodes.extend(replicas.iter().map(|r| r.node_id));
                v1::BlockReplicas { replicas }
            })
            .collect();
        self.pool.usage.record_slow_nodes(&request.slow_node_ids);
        let mut put_space_bytes = 0;
        if request.is_use {
            self.pool.record_lookup(namespace, &keys, &blocks);
            put_space_bytes = self.pool.put_space_bytes();
        }
        let mut overflow = Vec::new();
        if precedes_put {
            let new_blocks = blocks.iter().filter(|block| block.replicas.is_empty()).count() as u64;
            overflow = self.pool.overflow(namespace, new_blocks, request.put_bytes / keys.len() as u64);
            replica_nodes.extend(overflow.iter().map(|part| part.node_id));
        } else {
            self.outcome(namespace, &keys, &blocks, answer.is_miss_offline).record(&self.cluster, started_at);
        }
        let nodes = replica_nodes.into_iter().filter_map(|id| self.cluster.node(NodeId(id))).collect();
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
            is_detached: self.cluster.failure().is_some()
                || self.cluster.is_detached() && self.started_at.elapsed() > START_TIME,
            node_id: self.member.node_id.0,
        }))
    }
}

fn group_index((group, index): &(GroupId, LogIndex)) -> v1::GroupIndex {
    v1::GroupIndex { group_id: group.0, index: index.0 }
}

impl DirectoryService {
    /// Returns the replicas on this node. The store is more recent than the directory.
    fn local_replicas(&self, id: BlockId) -> Vec<v1::Replica> {
        // Incarnation 0 disables the check of the incarnation. A node that has not registered with its
        // cluster, or has lost contact with it, can still serve its blocks.
        let incarnation = self.cluster.incarnation().unwrap_or_default();
        let tiers = self.store.contains(&id);
        let held = [(tiers.host, v1::Tier::Host), (tiers.nvme, v1::Tier::Nvme)];
        held.into_iter()
            .filter(|(holds, _)| *holds)
            .map(|(_, tier)| v1::Replica {
                node_id: self.member.node_id.0,
                incarnation: incarnation.0,
                tier: tier.into(),
            })
            .collect()
    }

    /// Summarises a lookup for the metrics.
    fn outcome(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        blocks: &[v1::BlockReplicas],
        is_offline: bool,
    ) -> LookupOutcome {
        let is_missing = |block: &v1::BlockReplicas| block.replicas.is_empty();
        let miss_count = blocks.iter().filter(|block| is_missing(block)).count();
        let first = blocks.iter().position(is_missing);
        let miss_reason = first.map(|first| {
            if is_offline {
                return MissReason::NodeDown;
            }
            let record =
                self.store.eviction_records(&[BlockId { namespace, key: keys[first] }]).pop().flatten();
            record.map_or(MissReason::NeverStored, |record| miss_reason(record.reason))
        });
        LookupOutcome { namespace, hit_count: blocks.len() - miss_count, miss_count, miss_reason }
    }
}

/// Parses the freshness that a request requires of its answer.
///
/// # Errors
/// `InvalidArgument` if the request names more groups than a cluster can have, or uses a kind of freshness
/// that only newer versions know.
fn freshness_of(message: Option<v1::Freshness>) -> Result<Freshness, Status> {
    let freshness = Freshness::from_wire(message).ok_or_else(|| {
        Status::invalid_argument(
            "this hearthd does not support the requested freshness; use a node with a newer version",
        )
    })?;
    match &freshness {
        Freshness::AtLeast(indexes) if indexes.len() > DIRECTORY_GROUPS_MAX as usize + 1 => {
            Err(Status::invalid_argument("a read names too many groups; name each group once"))
        }
        _ => Ok(freshness),
    }
}

/// Converts the error of a read. `Aborted` means that the answer is not available now,
/// although the node works.
fn status_of(error: &ReadError) -> Status {
    match error {
        ReadError::UnknownGroup { .. } => Status::invalid_argument(error.to_string()),
        _ => Status::aborted(format!("{error}; retry, or request an answer of any age")),
    }
}
