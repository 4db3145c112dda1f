//! The Directory service: block lookups and the node list.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_cluster::{Cluster, Freshness, LookupResult, Member, ReadError, ReplicaLocation};
use hearth_pool_service::Pool;
use hearth_proto::limits::{DIRECTORY_GROUPS_MAX, LOOKUP_BLOCKS_MAX};
use hearth_proto::router::MissReason;
use hearth_proto::v1::directory_server::Directory;
use hearth_proto::{BlockId, BlockKey, GroupId, LogIndex, NamespaceId, NodeId, TraceParent, v1};
use hearth_service_common::grpc::request::{deadline_of, key_of, namespace_of};
use hearth_service_common::grpc::status::malformed;
use hearth_store::Store;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::findings::NodeObserver;
use crate::purge::Purger;
use crate::telemetry::metrics::lookups::{LookupOutcome, miss_reason};

/// Time in which a restarted node finds its leaders. Its clients stay meanwhile, because only it knows its blocks.
const STARTUP_GRACE: Duration = Duration::from_secs(10);

/// Serves requests from the directory and the local store.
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
    /// Returns the replicas of each block in a chain, with their node addresses.
    ///
    /// If the lookup precedes a put, the response also names the nodes that should receive the new blocks for which this node
    /// has no space. Other lookups count in the hit and miss metrics.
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
        let trace = trace_of(request.metadata());
        let request = request.into_inner();
        let LookupBlocks { keys, runs } = LookupBlocks::parse(&request.keys, &request.runs)?;
        let freshness = freshness_of(request.freshness)?;

        let mut blocks = self.local_replicas(namespace, &keys);
        let prefers_this_node =
            request.preferred_node_id == self.member.node_id.0 && freshness == Freshness::Any;
        let asked = if request.is_local_only {
            Vec::new()
        } else if prefers_this_node {
            self.positions_to_ask(namespace, &keys, &blocks)
        } else {
            (0..keys.len()).collect()
        };
        let asked_keys: Vec<BlockKey> = asked.iter().map(|position| keys[*position]).collect();
        let answer = self.ask_directory(namespace, &asked_keys, &freshness, deadline).await?;
        for (position, directory_replicas) in asked.into_iter().zip(answer.replicas.iter()) {
            self.add_remote_replicas(&mut blocks[position], directory_replicas);
        }

        self.pool.usage.record_slow_nodes(&request.slow_node_ids);
        let mut put_space_bytes = 0;
        for run in runs.iter().filter(|run| run.is_use) {
            let keys = &keys[run.blocks.clone()];
            let blocks = &blocks[run.blocks.clone()];
            self.pool.record_lookup(namespace, keys, blocks, trace);
            if run.counts_in_hit_rate {
                self.pool.hit_rates.record_lookup(namespace, keys, blocks);
            }
        }
        if runs.iter().any(|run| run.is_use) {
            put_space_bytes = self.pool.put_space_bytes(namespace);
        }

        let mut overflow = Vec::new();
        if request.put_bytes > 0 {
            let new_blocks = blocks.iter().filter(|block| block.replicas.is_empty()).count() as u64;
            let mean_block_bytes = request.put_bytes / keys.len() as u64;
            overflow = self.pool.overflow(namespace, new_blocks, mean_block_bytes, trace);
            LookupOutcome::record_before_put(started_at);
        } else {
            let is_miss_offline = answer.is_miss_offline || answer.is_unanswered();
            let counted = runs.iter().filter(|run| run.counts_in_hit_rate).flat_map(|run| run.blocks.clone());
            let counted = counted.map(|position| (keys[position], &blocks[position]));
            self.outcome(namespace, counted, is_miss_offline).record(started_at);
        }

        let nodes = self.named_nodes(&blocks, &overflow);
        mark_remote_replicas(&mut blocks, &nodes);
        if blocks.len() > request.keys.len() {
            let segments = runs.iter().flat_map(|run| blocks[run.blocks.clone()].chunks(run.parts));
            blocks = segments.map(least_available).collect();
        }
        Ok(Response::new(v1::LookupBlocksResponse {
            blocks,
            is_incomplete: answer.is_unanswered() || request.is_local_only,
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
        request: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesResponse>, Status> {
        Ok(Response::new(v1::ListNodesResponse {
            cluster_id: self.member.cluster_id.0.to_vec().into(),
            cluster_name: self.cluster.label().name.into(),
            nodes: self.cluster.nodes(),
            applied_index: self.cluster.control_index(),
            is_suspended: self.cluster.suspension().is_some(),
            is_detached: self.is_detached(),
            lacks_metadata: self.cluster.failure().is_some() || !self.cluster.knows_earlier_purges(),
            recognizes_seed: self.cluster.recognizes_seed(&request.get_ref().seeds),
            node_id: self.member.node_id.0,
        }))
    }
}

/// The blocks of a lookup, with a key for each part.
struct LookupBlocks {
    keys: Vec<BlockKey>,
    /// Consecutive runs that cover all keys.
    runs: Vec<BlockRun>,
}

/// Consecutive blocks of a lookup with the same settings.
struct BlockRun {
    /// Positions among all blocks.
    blocks: Range<usize>,
    /// Number of blocks that each request key represents.
    parts: usize,
    is_use: bool,
    /// False for a search, and for the lookup within a get or a put, which repeats the engine's lookup.
    counts_in_hit_rate: bool,
}

impl LookupBlocks {
    fn parse(mut keys: &[impl AsRef<[u8]>], runs: &[v1::LookupRun]) -> Result<Self, Status> {
        if keys.is_empty() {
            return Err(malformed("a lookup names no block"));
        }
        let mut lookup = Self { keys: Vec::new(), runs: Vec::new() };
        for run in runs {
            let Some((run_keys, later_keys)) = keys.split_at_checked(run.key_count as usize) else {
                return Err(malformed("the runs of a lookup have more keys than the lookup"));
            };
            lookup.add_run(run_keys, run)?;
            keys = later_keys;
        }
        lookup.add_run(keys, &v1::LookupRun::default())?;
        Ok(lookup)
    }

    fn add_run(&mut self, keys: &[impl AsRef<[u8]>], run: &v1::LookupRun) -> Result<(), Status> {
        if keys.is_empty() {
            return Ok(());
        }
        let parts = run.parts.max(1) as usize;
        let blocks = self.keys.len()..self.keys.len() + keys.len() * parts;
        if blocks.end > LOOKUP_BLOCKS_MAX {
            return Err(malformed(format!(
                "a lookup can name at most {LOOKUP_BLOCKS_MAX} blocks; split the chain"
            )));
        }
        self.keys.reserve(blocks.len());
        for key in keys {
            let key = key_of(key.as_ref())?;
            if parts == 1 {
                self.keys.push(key);
                continue;
            }
            let Some(part_keys) = key.consecutive_parts(parts as u16) else {
                return Err(malformed(format!(
                    "the segment of {key} has fewer than {parts} parts from this one on"
                )));
            };
            self.keys.extend(part_keys);
        }
        let counts_in_hit_rate = run.is_use && !run.is_transfer;
        self.runs.push(BlockRun { blocks, parts, is_use: run.is_use, counts_in_hit_rate });
        Ok(())
    }
}

/// Gives the tier of remote storage to the replicas on the cold ones among `nodes`.
fn mark_remote_replicas(blocks: &mut [v1::BlockReplicas], nodes: &[v1::Node]) {
    for cold in nodes.iter().filter(|node| node.is_cold) {
        for block in blocks.iter_mut() {
            for replica in block.replicas.iter_mut().filter(|replica| replica.node_id == cold.node_id) {
                replica.set_tier(v1::Tier::Remote);
            }
            block.replicas.dedup();
        }
    }
}

/// Returns the replicas of the part that limits a segment's load: a missing one, or else one on the slowest tier.
fn least_available(parts: &[v1::BlockReplicas]) -> v1::BlockReplicas {
    let fastest_tier = |part: &&v1::BlockReplicas| {
        part.replicas.iter().map(|replica| replica.tier).min().unwrap_or(i32::MAX)
    };
    parts.iter().max_by_key(fastest_tier).cloned().unwrap_or_default()
}

/// Returns the trace of a call; `None` if it has no valid one.
pub(super) fn trace_of(metadata: &MetadataMap) -> Option<TraceParent> {
    metadata.get(TraceParent::HEADER)?.to_str().ok()?.parse().ok()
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

    /// Returns for each block a replica for each tier of this node's store that has it. The store is more recent than the
    /// directory.
    fn local_replicas(&self, namespace: NamespaceId, keys: &[BlockKey]) -> Vec<v1::BlockReplicas> {
        // Incarnation 0 disables the check of the incarnation. A node that has not registered with its
        // cluster, or has lost contact with it, can still serve its blocks.
        let incarnation = self.cluster.incarnation().unwrap_or_default().0;
        let node_id = self.member.node_id.0;
        let mut blocks = Vec::with_capacity(keys.len());
        for &key in keys {
            let id = BlockId { namespace, key };
            let tiers = self.store.readable_tiers(&id);
            let mut replicas = Vec::new();
            for (tier, has_block) in [(v1::Tier::Host, tiers.host), (v1::Tier::Nvme, tiers.nvme)] {
                if has_block {
                    replicas.push(v1::Replica { node_id, incarnation, tier: tier.into() });
                }
            }
            // An engine would otherwise plan a load that every get refuses.
            if !replicas.is_empty() && self.purger.is_withheld(&id) {
                replicas.clear();
            }
            blocks.push(v1::BlockReplicas { replicas });
        }
        blocks
    }

    /// Returns the positions of the blocks that this node cannot resolve alone. `local` holds the local replicas.
    fn positions_to_ask(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        local: &[v1::BlockReplicas],
    ) -> Vec<usize> {
        let mut positions = Vec::new();
        for (position, (&key, block)) in keys.iter().zip(local).enumerate() {
            // The use of an additional copy has to reach the replicas on other nodes, which would otherwise be evicted.
            if block.replicas.is_empty() || self.pool.popular.is_copy(&BlockId { namespace, key }) {
                positions.push(position);
            }
        }
        positions
    }

    /// Looks `keys` up in the directory. Without keys, no other node is involved.
    async fn ask_directory(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        freshness: &Freshness,
        deadline: Instant,
    ) -> Result<LookupResult, Status> {
        if keys.is_empty() {
            let staleness = Some(Duration::ZERO);
            return Ok(LookupResult {
                replicas: Default::default(),
                applied: Vec::new(),
                staleness,
                is_miss_offline: false,
            });
        }
        self.cluster
            .lookup_fresh(namespace, keys, freshness, deadline)
            .await
            .map_err(|error| status_of(&error))
    }

    /// Adds the replicas that the directory lists on other nodes to those of a block.
    fn add_remote_replicas(&self, block: &mut v1::BlockReplicas, directory_replicas: &[ReplicaLocation]) {
        for replica in directory_replicas {
            if replica.node != self.member.node_id {
                block.replicas.push(v1::Replica {
                    node_id: replica.node.0,
                    incarnation: replica.incarnation.0,
                    tier: i32::from(replica.tier as u8),
                });
            }
        }
    }

    /// Describes every node that a lookup response names as a replica or overflow target, so that the client has their
    /// addresses.
    fn named_nodes(&self, blocks: &[v1::BlockReplicas], overflow: &[v1::PutOverflow]) -> Vec<v1::Node> {
        let mut node_ids = BTreeSet::new();
        for block in blocks {
            node_ids.extend(block.replicas.iter().map(|replica| replica.node_id));
        }
        node_ids.extend(overflow.iter().map(|part| part.node_id));
        node_ids.into_iter().filter_map(|id| self.cluster.node(NodeId(id))).collect()
    }

    /// Summarises a lookup for the metrics. With `is_miss_offline`, a node that is down or silent causes the first miss.
    fn outcome<'a>(
        &self,
        namespace: NamespaceId,
        blocks: impl Iterator<Item = (BlockKey, &'a v1::BlockReplicas)>,
        is_miss_offline: bool,
    ) -> LookupOutcome {
        let mut outcome = LookupOutcome { namespace, hit_count: 0, miss_count: 0, miss_reason: None };
        for (key, block) in blocks {
            if !block.replicas.is_empty() {
                outcome.hit_count += 1;
                continue;
            }
            outcome.miss_count += 1;
            if outcome.miss_reason.is_none() {
                let id = BlockId { namespace, key };
                let reason = if is_miss_offline { MissReason::NodeDown } else { self.local_miss_reason(id) };
                outcome.miss_reason = Some(reason);
            }
        }
        outcome
    }

    /// Returns why a block is missing, as far as the eviction records of this node's store show it.
    fn local_miss_reason(&self, id: BlockId) -> MissReason {
        match self.store.eviction_records(&[id]).pop().flatten() {
            Some(record) => miss_reason(record.reason),
            None => MissReason::NeverStored,
        }
    }
}

/// Parses the freshness that a request requires from its response.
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

/// Converts a read error to a status. `Aborted` means that the node is healthy but the result is temporarily unavailable.
fn status_of(error: &ReadError) -> Status {
    match error {
        ReadError::UnknownGroup { .. } => Status::invalid_argument(error.to_string()),
        _ => Status::aborted(format!("{error}; retry, or accept a response of any age")),
    }
}
