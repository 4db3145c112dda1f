//! Server side of `QueryDirectory`, through which storage nodes use a directory node's copy.

use std::time::{Duration, Instant};

use hearth_proto::limits::{CALL_DEADLINE_MS_MAX, CHAIN_BLOCKS_MAX};
use hearth_proto::v1::outcome::Kind;
use hearth_proto::v1::query_directory_request::Query;
use hearth_proto::{BlockId, BlockKey, Fingerprint, GroupId, LogIndex, NamespaceId, NodeId, v1};
use tonic::Status;

use super::DirectoryNode;
use crate::error::CommandError;
use crate::node::Freshness;
use crate::node::replicas::{ChainReplicas, LookupResult, ReplicaLocation, ReplicaQuery, fingerprints_of};
use crate::roles::staleness_to_wire;
use crate::state::command::unpack_keys;

/// Longest time that a directory node works on one query: the longest deadline that a client's call may have.
const QUERY_TIMEOUT_MAX: Duration = Duration::from_millis(CALL_DEADLINE_MS_MAX);

impl DirectoryNode {
    /// Serves a storage node's query from the local directory copy. The response includes the control state's applied index,
    /// so that the storage node can wait until it knows the nodes in the response.
    pub(crate) async fn answer_query(
        &self,
        request: v1::QueryDirectoryRequest,
    ) -> Result<v1::QueryDirectoryResponse, Status> {
        let timeout = Duration::from_millis(request.timeout_ms).min(QUERY_TIMEOUT_MAX);
        let deadline = Instant::now() + timeout;
        let namespace = NamespaceId(request.namespace_id);
        let query = request.query.ok_or_else(malformed)?;

        let mut answer = v1::QueryDirectoryResponse::default();
        match query {
            Query::Replicas(query) => {
                let result = self.answer_lookup(namespace, NodeId(request.node_id), query, deadline).await?;
                answer.is_miss_offline = result.is_miss_offline;
                answer.runs = runs_of(&result.replicas);
                answer.applied =
                    result.applied.into_iter().map(|(group, index)| group_index(group, index)).collect();
                answer.staleness_ms = staleness_to_wire(result.staleness);
            }
            Query::Details(keys) => {
                let keys = unpack_keys(&keys).ok_or_else(malformed)?;
                answer.details = self.block_details(&fingerprints_of(namespace, &keys));
            }
            Query::Claim(claim) => {
                let key = read_key(&claim.key)?;
                let outcome = self.claim(key, claim, deadline).await.map_err(unavailable)?;
                answer.applied = vec![group_index(outcome.group, outcome.log_index)];
                answer.outcome = Some(v1::Outcome { kind: Some(outcome.kind) });
            }
            Query::WatchClaim(key) => {
                let id = BlockId { namespace, key: read_key(&key)? };
                let kind = self.answer_claim_watch(id, deadline).await?;
                answer.outcome = Some(v1::Outcome { kind: Some(kind) });
            }
            Query::Usage(_) => {
                for (node, bytes) in self.used_bytes() {
                    answer.nodes.push(v1::NodeTotals { node_id: node.0, blocks: 0, bytes });
                }
            }
            Query::Totals(_) => {
                // The storage node has no copy of the directory that it could refresh, so this node refreshes its own.
                self.reads.refresh_all(deadline).await.map_err(unavailable)?;
                let totals = self.replica_totals().await.map_err(unavailable)?;
                answer.nodes = totals.only_on_draining;
                answer.missing = Some(totals.missing);
            }
        }
        answer.control_index = self.control.read().applied_index();
        Ok(answer)
    }

    /// Waits, on behalf of a storage node, until a block is stored, its claim has ended, or the deadline passes. If too
    /// many calls wait already, the outcome is a refusal.
    async fn answer_claim_watch(&self, id: BlockId, deadline: Instant) -> Result<Kind, Status> {
        // This node cannot look into the caller's store, so only the directory shows that the block is stored.
        match self.watch_claim(id, deadline, || false).await {
            Ok(kind) => Ok(kind),
            // The caller would repeat its query after an error status, but not after a refusal.
            Err(error @ CommandError::TooManyWaiters) => Ok(Kind::Refused(v1::CommandRefused {
                reason: v1::RefusalReason::Limit.into(),
                detail: error.to_string(),
            })),
            Err(error) => Err(unavailable(error)),
        }
    }

    /// Decodes the lookup of the storage node `caller`, and searches this node's copy.
    async fn answer_lookup(
        &self,
        namespace: NamespaceId,
        caller: NodeId,
        query: v1::ReplicaQuery,
        deadline: Instant,
    ) -> Result<LookupResult, Status> {
        let (encoded, trailing_bytes) = query.fingerprints.as_chunks();
        if !trailing_bytes.is_empty() || encoded.len() > CHAIN_BLOCKS_MAX {
            return Err(malformed());
        }
        let fingerprints: Vec<Fingerprint> =
            encoded.iter().map(|bytes| Fingerprint::from_bytes(namespace, bytes)).collect();
        let freshness = Freshness::from_wire(query.freshness).ok_or_else(malformed)?;
        let announced_except = if query.with_announced { Some(caller) } else { None };

        let query = ReplicaQuery { fingerprints: &fingerprints, freshness: &freshness, announced_except };
        self.find_replicas(query, deadline).await.map_err(unavailable)
    }
}

fn malformed() -> Status {
    Status::invalid_argument("the query is malformed, or needs a newer version")
}

fn unavailable(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}

fn read_key(bytes: &[u8]) -> Result<BlockKey, Status> {
    BlockKey::try_from(bytes).map_err(|_| malformed())
}

fn group_index(group: GroupId, index: LogIndex) -> v1::GroupIndex {
    v1::GroupIndex { group_id: group.0, index: index.0 }
}

/// Encodes a chain's replicas for the response to a storage node. Consecutive blocks with equal replicas become one run,
/// which keeps the response small, because a chain's blocks are mostly on the same nodes.
fn runs_of(replicas: &ChainReplicas) -> Vec<v1::ReplicaRun> {
    let blocks: Vec<&[ReplicaLocation]> = replicas.iter().collect();
    let mut runs = Vec::new();
    for run in blocks.chunk_by(|a, b| a == b) {
        let replicas = run[0].iter().map(|replica| replica.to_wire()).collect();
        runs.push(v1::ReplicaRun { blocks: run.len() as u32, replicas });
    }
    runs
}
