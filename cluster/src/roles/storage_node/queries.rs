//! Queries from a storage node to the directory node that it follows.

use std::time::{Duration, Instant};

use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::v1::query_directory_request::Query;
use hearth_proto::{BlockId, BlockKey, GroupId, LogIndex, NamespaceId, NodeId, v1};
use rustc_hash::FxHashMap;
use tokio::sync::SemaphorePermit;
use tonic::Request;

use super::{StorageNode, preferred_directory_node};
use crate::config::PROPOSE_RETRY_MS;
use crate::error::{CommandError, ReadError};
use crate::node::Freshness;
use crate::node::replicas::{ChainReplicas, LookupResult, ReplicaLocation, ReplicaQuery, ReplicaTotals};
use crate::roles::{ClaimOutcome, staleness_from_wire};
use crate::state::command::pack_keys;

/// Longest time before the caller's deadline at which a directory node ends a query that waits, so that its response still
/// arrives in time.
const ANSWER_RESERVE_MAX: Duration = Duration::from_millis(50);
/// Lookups that all storage nodes together may send per second, however late the responses are.
const LOOKUPS_PER_SECOND_MIN: u32 = 2_000;

impl StorageNode {
    /// Asks a directory node for the valid replicas of blocks, which all have one namespace. A long chain takes several
    /// queries. A lookup that accepts any age fails early if the directory node is unreachable or overloaded.
    pub(crate) async fn find_replicas(
        &self,
        query: ReplicaQuery<'_>,
        deadline: Instant,
    ) -> Result<LookupResult, ReadError> {
        // Only lookups of any age are paced. The others may wait for a leader, so their latency shows no overload.
        let accepts_any_age = *query.freshness == Freshness::Any;
        let _permit = if accepts_any_age { Some(self.admit_lookup(deadline).await?) } else { None };

        let mut result = LookupResult {
            replicas: ChainReplicas::with_capacity(query.fingerprints.len()),
            applied: Vec::new(),
            staleness: Some(Duration::ZERO),
            is_miss_offline: false,
        };
        for part in query.fingerprints.chunks(CHAIN_BLOCKS_MAX) {
            let encoded: Vec<_> = part.iter().map(|fingerprint| fingerprint.to_bytes()).collect();
            let message = v1::ReplicaQuery {
                fingerprints: encoded.into_flattened().into(),
                freshness: query.freshness.to_wire(),
                with_announced: query.announced_except.is_some(),
            };

            let namespace = part[0].namespace;
            let answer = if accepts_any_age {
                self.hedged_lookup(namespace, Query::Replicas(message), deadline).await?
            } else {
                self.query(namespace, Query::Replicas(message), deadline).await?
            };
            append_answer(&mut result, &answer, part.len())?;
            if !accepts_any_age {
                // The caller needs addresses for the nodes in the response, so the local control state must be as fresh as
                // the directory node's.
                self.reads.wait_applied(GroupId::CONTROL, LogIndex(answer.control_index), deadline).await?;
            }
        }
        Ok(result)
    }

    /// The payload length and the offline replicas of each block.
    pub(crate) async fn block_details(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        deadline: Instant,
    ) -> Result<Vec<v1::BlockDetails>, ReadError> {
        let answer = self.query(namespace, Query::Details(pack_keys(keys)), deadline).await?;
        Ok(answer.details)
    }

    /// Sends a claim to a directory node, which commits it, and returns the outcome with its position in the log.
    pub(crate) async fn claim(
        &self,
        claim: v1::ClaimPrefill,
        deadline: Instant,
    ) -> Result<ClaimOutcome, ReadError> {
        let answer = self.query(NamespaceId(claim.namespace_id), Query::Claim(claim), deadline).await?;
        let entry = answer.applied.first().copied().unwrap_or_default();
        Ok(ClaimOutcome {
            group: GroupId(entry.group_id),
            log_index: LogIndex(entry.index),
            kind: kind_of(answer),
        })
    }

    /// Waits on a directory node until a block is stored or its claim has ended.
    pub(crate) async fn watch_claim(&self, id: BlockId, deadline: Instant) -> Result<Kind, CommandError> {
        let _permit = self.claim_watches.try_acquire().map_err(|_| CommandError::TooManyWaiters)?;
        let answer = self.query(id.namespace, Query::WatchClaim(id.key.0.to_vec().into()), deadline).await?;
        Ok(kind_of(answer))
    }

    /// The payload bytes on each node's most durable tier.
    pub(crate) async fn used_bytes(&self, deadline: Instant) -> Result<FxHashMap<NodeId, u64>, ReadError> {
        let answer = self.query(NamespaceId::DEFAULT, Query::Usage(true), deadline).await?;
        Ok(answer.nodes.iter().map(|node| (NodeId(node.node_id), node.bytes)).collect())
    }

    /// Asks a directory node to refresh its copy, and to count the missing replicas and the blocks that only draining
    /// nodes have.
    pub(crate) async fn replica_totals(&self, deadline: Instant) -> Result<ReplicaTotals, ReadError> {
        let answer = self.query(NamespaceId::DEFAULT, Query::Totals(true), deadline).await?;
        Ok(ReplicaTotals { missing: answer.missing.unwrap_or_default(), only_on_draining: answer.nodes })
    }

    /// Waits until the pacer and the in-flight limit allow another lookup, and returns the permit that the caller holds
    /// during the lookup. Fails if no directory node is reachable, or if the lookup could not start within the first quarter
    /// of the time until `deadline`.
    async fn admit_lookup(&self, deadline: Instant) -> Result<SemaphorePermit<'_>, ReadError> {
        if self.is_cut_off() {
            return Err(no_directory("none is reachable"));
        }

        // A lookup that starts late would cost the directory node its time, and still miss the deadline.
        let now = Instant::now();
        let latest_start = now + deadline.saturating_duration_since(now) / 4;
        let reserved = self.pacer.lock().reserve(now, latest_start);
        let start = reserved.ok_or_else(|| no_directory("the directory node is overloaded"))?;
        if start > Instant::now() {
            tokio::time::sleep_until(start.into()).await;
        }

        match tokio::time::timeout_at(latest_start.into(), self.lookups.acquire()).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(no_directory("too many lookups are in flight")),
        }
    }

    /// Sends a lookup that accepts stale results, and returns the first response from the followed directory node or from a
    /// second one. This node abandons a silent directory node only after the lookup timeout.
    async fn hedged_lookup(
        &self,
        namespace: NamespaceId,
        query: Query,
        deadline: Instant,
    ) -> Result<v1::QueryDirectoryResponse, ReadError> {
        let sent_at = Instant::now();
        let hedge_delay = self.pacer.lock().hedge_delay();
        let hedge = async {
            tokio::time::sleep(hedge_delay).await;
            self.ask_second_node(namespace, &query, deadline).await
        };
        let (answer, call_delay) = tokio::select! {
            biased;
            answer = self.query(namespace, query.clone(), deadline) => (answer, Duration::ZERO),
            Some(answer) = hedge => (Ok(answer), hedge_delay),
        };

        let latency = sent_at.elapsed();
        let interval_max = self.control.paced_interval(LOOKUPS_PER_SECOND_MIN);
        let mut pacer = self.pacer.lock();
        pacer.record(latency, interval_max);
        if answer.is_ok() {
            pacer.record_response(latency.saturating_sub(call_delay));
        }
        answer
    }

    /// Sends a query once to the directory node that this node would follow next. Returns `None` if that fails, or if
    /// that node has lost its leader and would report new blocks as missing.
    async fn ask_second_node(
        &self,
        namespace: NamespaceId,
        query: &Query,
        deadline: Instant,
    ) -> Option<v1::QueryDirectoryResponse> {
        let followed = (*self.followed.borrow())?;
        let second =
            preferred_directory_node(&self.control, &self.leaders, &self.links, &self.peers, &[followed])?;
        let mut client = self.peers.cluster_client(second.node, &second.address).ok()?;
        let response = client.query_directory(self.request(namespace, query, deadline)).await.ok()?;
        let answer = response.into_inner();
        (staleness_from_wire(answer.staleness_ms)? < self.relay_timeout).then_some(answer)
    }

    /// Sends a query until a directory node responds. If this node has become a directory node in the meantime, it asks
    /// itself.
    ///
    /// # Errors
    /// [`ReadError::NoDirectory`] at the deadline.
    async fn query(
        &self,
        namespace: NamespaceId,
        query: Query,
        deadline: Instant,
    ) -> Result<v1::QueryDirectoryResponse, ReadError> {
        let mut last_failure = "none is reachable".to_owned();
        let attempts = self.repeat_query(namespace, &query, deadline, &mut last_failure);
        let answer = tokio::time::timeout_at(deadline.into(), attempts).await;
        answer.map_err(|_elapsed| ReadError::NoDirectory { detail: last_failure })
    }

    /// Sends a query to the followed directory node until a response arrives, and starts again whenever this node follows
    /// another one. The caller enforces the deadline by dropping the future, so `last_failure` always has the cause to report
    /// in that case.
    async fn repeat_query(
        &self,
        namespace: NamespaceId,
        query: &Query,
        deadline: Instant,
        last_failure: &mut String,
    ) -> v1::QueryDirectoryResponse {
        let mut followed = self.followed.clone();
        loop {
            let followed_node = *followed.borrow_and_update();
            let target =
                if self.groups.has_whole_directory() { Some(self.control.node_id()) } else { followed_node };

            if let Some(node) = target
                && let Ok(mut client) = self.peers.cluster_client(node, "")
            {
                *last_failure = "the deadline has passed".into();
                let request = self.request(namespace, query, deadline);
                tokio::select! {
                    answer = client.query_directory(request) => match answer {
                        Ok(answer) => return answer.into_inner(),
                        Err(status) => *last_failure = status.message().to_owned(),
                    },
                    // A stopped directory node does not respond, but its connection stays open.
                    Ok(()) = followed.changed() => continue,
                }
            }

            tokio::select! {
                () = tokio::time::sleep(Duration::from_millis(PROPOSE_RETRY_MS)) => {}
                Ok(()) = followed.changed() => {}
            }
        }
    }

    /// The request for one attempt of a query, with the time that remains until the deadline.
    fn request(
        &self,
        namespace: NamespaceId,
        query: &Query,
        deadline: Instant,
    ) -> Request<v1::QueryDirectoryRequest> {
        let timeout = deadline.saturating_duration_since(Instant::now());
        // The directory node stops its work earlier, because the response needs time to arrive.
        let answer_reserve = (timeout / 8).min(ANSWER_RESERVE_MAX);
        let mut request = Request::new(v1::QueryDirectoryRequest {
            epoch: self.peers.epoch_bytes(),
            namespace_id: namespace.0,
            timeout_ms: (timeout - answer_reserve).as_millis() as u64,
            query: Some(query.clone()),
            node_id: self.control.node_id().0,
        });
        request.set_timeout(timeout);
        request
    }
}

/// Appends a directory node's response for the next `block_count` blocks in a chain to `result`. Fails if the response covers
/// a different number of blocks.
fn append_answer(
    result: &mut LookupResult,
    answer: &v1::QueryDirectoryResponse,
    block_count: usize,
) -> Result<(), ReadError> {
    let answered_count: u64 = answer.runs.iter().map(|run| u64::from(run.blocks)).sum();
    if answered_count != block_count as u64 {
        return Err(no_directory("the response has the wrong number of blocks"));
    }

    // The flag is about the first missing block of the whole chain.
    let has_earlier_miss = result.replicas.iter().any(|replicas| replicas.is_empty());
    if !has_earlier_miss {
        result.is_miss_offline |= answer.is_miss_offline;
    }

    for run in &answer.runs {
        for _ in 0..run.blocks {
            result.replicas.push(run.replicas.iter().filter_map(ReplicaLocation::from_wire));
        }
    }
    result.applied =
        answer.applied.iter().map(|entry| (GroupId(entry.group_id), LogIndex(entry.index))).collect();

    // The result is as old as its oldest part. `None` is an unknown age.
    result.staleness = match (result.staleness, staleness_from_wire(answer.staleness_ms)) {
        (Some(earlier_parts), Some(this_part)) => Some(earlier_parts.max(this_part)),
        _ => None,
    };
    Ok(())
}

/// Returns the outcome in a directory node's claim response. A missing outcome becomes `Done`, which callers report as
/// unexpected.
fn kind_of(answer: v1::QueryDirectoryResponse) -> Kind {
    match answer.outcome {
        Some(v1::Outcome { kind: Some(kind) }) => kind,
        _ => Kind::Done(v1::Done::default()),
    }
}

fn no_directory(detail: &str) -> ReadError {
    ReadError::NoDirectory { detail: detail.into() }
}
