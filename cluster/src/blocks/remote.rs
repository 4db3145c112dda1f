//! Directory queries of storage nodes: both ends of the call `QueryDirectory`.

use std::time::{Duration, Instant};

use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::v1::query_directory_request::Query;
use hearth_proto::{BlockKey, Fingerprint, GroupId, Incarnation, LogIndex, NamespaceId, NodeId, Tier, v1};
use tokio::sync::SemaphorePermit;
use tonic::Status;

use super::lookup::{ReplicaQuery, fingerprints_of};
use super::{ChainReplicas, LookupResult, ReplicaLocation};
use crate::error::{CommandError, ReadError};
use crate::node::{Freshness, LocalNode};
use crate::state::command::unpack_keys;

/// Longest time that a directory node works on one query. A storage node that waits longer asks again.
const QUERY_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// Lookups that all storage nodes together may send per second, however late the answers are.
const LOOKUPS_PER_SECOND_MIN: u32 = 2_000;

impl LocalNode {
    /// Sends a lookup to a directory node.
    pub(super) async fn ask_for_replicas(
        &self,
        query: ReplicaQuery<'_>,
        deadline: Instant,
    ) -> Result<LookupResult, ReadError> {
        let refusal = |detail: &str| ReadError::NoDirectory { detail: detail.into() };
        let is_any = *query.freshness == Freshness::Any;
        let _permit = if is_any { Some(self.admit_lookup(deadline).await.map_err(refusal)?) } else { None };
        let replicas = ChainReplicas::with_capacity(query.fingerprints.len());
        let mut result = LookupResult {
            replicas,
            applied: Vec::new(),
            staleness: Some(Duration::ZERO),
            is_miss_offline: false,
        };
        for part in query.fingerprints.chunks(CHAIN_BLOCKS_MAX) {
            let message = v1::ReplicaQuery {
                fingerprints: part
                    .iter()
                    .map(|name| name.to_bytes())
                    .collect::<Vec<_>>()
                    .into_flattened()
                    .into(),
                freshness: query.freshness.to_wire(),
                with_announced: query.announced_except.is_some(),
            };
            let sent_at = Instant::now();
            let answer = self.query_directory(part[0].namespace, Query::Replicas(message), deadline).await;
            if is_any {
                let interval_max = self.paced_interval(LOOKUPS_PER_SECOND_MIN);
                self.relay.pacer().record(sent_at.elapsed(), interval_max);
            }
            let answer = answer?;
            if answer.runs.iter().map(|run| u64::from(run.blocks)).sum::<u64>() != part.len() as u64 {
                return Err(refusal("the answer has another number of blocks"));
            }
            result.is_miss_offline |= answer.is_miss_offline && !result.replicas.iter().any(<[_]>::is_empty);
            for run in &answer.runs {
                (0..run.blocks)
                    .for_each(|_| result.replicas.push(run.replicas.iter().filter_map(location_of)));
            }
            result.applied =
                answer.applied.iter().map(|at| (GroupId(at.group_id), LogIndex(at.index))).collect();
            result.staleness =
                (answer.staleness_ms != u64::MAX).then(|| Duration::from_millis(answer.staleness_ms));
            if !is_any {
                // The caller needs the addresses of the nodes in the answer.
                self.wait_applied(GroupId::CONTROL, LogIndex(answer.control_index), deadline).await?;
            }
        }
        Ok(result)
    }

    /// Waits until a lookup of any age may be sent, or returns why it is refused.
    async fn admit_lookup(&self, deadline: Instant) -> Result<SemaphorePermit<'_>, &'static str> {
        if self.is_cut_off() {
            return Err("none is reachable");
        }
        // A lookup that starts late would cost the directory node its time, and still miss the deadline.
        let now = Instant::now();
        let latest = now + deadline.saturating_duration_since(now) / 4;
        let start = self.relay.pacer().reserve(now, latest).ok_or("the directory node is overloaded")?;
        if start > Instant::now() {
            tokio::time::sleep_until(start.into()).await;
        }
        let acquired = tokio::time::timeout_at(latest.into(), self.relay.lookups.acquire()).await;
        acquired.ok().and_then(Result::ok).ok_or("too many lookups are in flight")
    }

    /// Answers a storage node.
    pub(crate) async fn answer_query(
        &self,
        request: v1::QueryDirectoryRequest,
    ) -> Result<v1::QueryDirectoryResponse, Status> {
        let set =
            self.local_directory().ok_or_else(|| Status::unavailable("this node is no directory node"))?;
        let deadline = Instant::now() + Duration::from_millis(request.timeout_ms).min(QUERY_TIMEOUT_MAX);
        let (namespace, mut answer) =
            (NamespaceId(request.namespace_id), v1::QueryDirectoryResponse::default());
        let malformed = || Status::invalid_argument("the query is malformed, or needs a newer version");
        let key_of = |key: &[u8]| BlockKey::try_from(key).map_err(|_| malformed());
        match request.query.ok_or_else(malformed)? {
            Query::Replicas(query) => {
                let (names, []) = query.fingerprints.as_chunks() else { return Err(malformed()) };
                let names =
                    Some(names).filter(|names| names.len() <= CHAIN_BLOCKS_MAX).ok_or_else(malformed)?;
                let query = ReplicaQuery {
                    fingerprints: &names
                        .iter()
                        .map(|name| Fingerprint::from_bytes(namespace, name))
                        .collect::<Vec<_>>(),
                    freshness: &Freshness::from_wire(query.freshness).ok_or_else(malformed)?,
                    announced_except: query.with_announced.then_some(NodeId(request.node_id)),
                };
                let found = self.find_replicas(query, deadline).await.map_err(unavailable)?;
                answer.is_miss_offline = found.is_miss_offline;
                answer.runs = runs_of(&found.replicas);
                answer.applied = found.applied.into_iter().map(group_index).collect();
                answer.staleness_ms = found.staleness.map_or(u64::MAX, |age| age.as_millis() as u64);
            }
            Query::Details(keys) => {
                let keys = unpack_keys(&keys).ok_or_else(malformed)?;
                answer.details = self.details_in(set, &fingerprints_of(namespace, &keys));
            }
            Query::Claim(claim) => {
                let (position, kind) =
                    self.claim_here(key_of(&claim.key)?, claim, deadline).await.map_err(unavailable)?;
                (answer.applied, answer.outcome) =
                    (vec![group_index(position)], Some(v1::Outcome { kind: Some(kind) }));
            }
            Query::WatchClaim(key) => {
                let kind = match self.watch_here(namespace, key_of(&key)?, deadline, || false).await {
                    Err(error @ CommandError::TooManyWaiters) => Kind::Refused(v1::CommandRefused {
                        reason: v1::RefusalReason::Limit.into(),
                        detail: error.to_string(),
                    }),
                    other => other.map_err(unavailable)?,
                };
                answer.outcome = Some(v1::Outcome { kind: Some(kind) });
            }
            Query::Usage(_) => {
                let totals =
                    |(node, bytes): (NodeId, u64)| v1::NodeTotals { node_id: node.0, blocks: 0, bytes };
                answer.nodes = self.used_bytes_in(set).into_iter().map(totals).collect();
            }
            Query::Totals(_) => {
                let totals = self.scan_totals(deadline).await.map_err(unavailable)?;
                (answer.nodes, answer.missing) = (totals.only_on_draining, Some(totals.missing));
            }
        }
        answer.control_index = self.control_state().applied_index();
        Ok(answer)
    }
}

fn unavailable(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}

fn group_index((group, index): (GroupId, LogIndex)) -> v1::GroupIndex {
    v1::GroupIndex { group_id: group.0, index: index.0 }
}

/// Encodes replicas by runs, because consecutive blocks of a chain mostly have the same ones.
fn runs_of(replicas: &ChainReplicas) -> Vec<v1::ReplicaRun> {
    let to_wire = |replica: &ReplicaLocation| v1::Replica {
        node_id: replica.node.0,
        incarnation: replica.incarnation.0,
        tier: i32::from(replica.tier as u8),
    };
    let blocks: Vec<&[ReplicaLocation]> = replicas.iter().collect();
    let runs = blocks.chunk_by(|a, b| a == b);
    runs.map(|run| v1::ReplicaRun {
        blocks: run.len() as u32,
        replicas: run[0].iter().map(to_wire).collect(),
    })
    .collect()
}

pub(super) fn location_of(replica: &v1::Replica) -> Option<ReplicaLocation> {
    let tier = Tier::from_wire(u8::try_from(replica.tier).ok()?)?;
    Some(ReplicaLocation {
        node: NodeId(replica.node_id),
        incarnation: Incarnation(replica.incarnation),
        tier,
    })
}
