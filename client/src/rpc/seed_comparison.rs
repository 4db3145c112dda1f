//! The comparison of a new client's seeds, which must all belong to one cluster (INV-MEMBER).
//!
//! The comparison runs in a separate task, so that it outlives the call that starts it. Within the few milliseconds of a
//! lookup, only the fastest seed would respond.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, Shared};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use hearth_proto::v1::directory_client::DirectoryClient;
use hearth_proto::{ClusterLabel, v1};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::config::CONNECT_TIMEOUT;
use crate::health::{FailureCause, SeedCluster, SeedConflict};
use crate::nodes::ControlPeer;

/// How long a client waits for nodes to name their cluster: for the first seed in a comparison, and for a node in its old
/// cluster before it follows a successor. The call may have to connect first.
pub(super) const CLUSTER_ANSWER_TIMEOUT: Duration = CONNECT_TIMEOUT.saturating_mul(2);

/// The verdict of a comparison, which several calls can await.
type SharedVerdict = Shared<BoxFuture<'static, SeedVerdict>>;

/// The latest comparison, which concurrent calls share.
pub(super) struct SeedComparison {
    /// How long a comparison waits for the other seeds after the first one responds. It is short, because a client's first
    /// calls wait this long if a seed is silent.
    others_timeout: Duration,
    latest: Mutex<Option<SharedVerdict>>,
}

/// The result of a comparison.
#[derive(Clone, Debug)]
pub(super) enum SeedVerdict {
    /// All seeds that responded belong to this cluster.
    OneCluster(ClusterLabel),
    TwoClusters(Box<SeedConflict>),
    NoResponse,
}

/// A node's response that names its cluster.
pub(super) struct ClusterResponse {
    pub(super) peer: Arc<ControlPeer>,
    pub(super) cluster: ClusterLabel,
    pub(super) is_suspended: bool,
}

impl SeedComparison {
    pub(super) fn new(connect_timeout: Duration) -> Self {
        Self { others_timeout: connect_timeout / 4, latest: Mutex::default() }
    }

    /// Returns a future of the verdict on whether all `seeds` belong to one cluster. The latest comparison is reused if
    /// no caller has received its verdict yet, or if it has found one cluster. Otherwise this starts a new comparison in
    /// a background task.
    pub(super) fn result(&self, seeds: &[Arc<ControlPeer>]) -> SharedVerdict {
        let mut latest = self.latest.lock();
        let mut earlier_conflict = None;
        if let Some(comparison) = &*latest {
            match comparison.peek() {
                None | Some(SeedVerdict::OneCluster(_)) => return comparison.clone(),
                Some(SeedVerdict::TwoClusters(conflict)) => earlier_conflict = Some(conflict.clone()),
                Some(SeedVerdict::NoResponse) => {}
            }
        }

        let task = tokio::spawn(compare(seeds.to_vec(), earlier_conflict, self.others_timeout));
        let verdict = task.map(|joined| joined.unwrap_or(SeedVerdict::NoResponse));
        let shared_verdict = verdict.boxed().shared();
        *latest = Some(shared_verdict.clone());
        shared_verdict
    }
}

impl ClusterResponse {
    fn to_seed_cluster(&self) -> SeedCluster {
        SeedCluster { address: self.peer.address.clone(), cluster: self.cluster.clone() }
    }
}

/// Asks a node which cluster it belongs to, without a time limit and without changing the node's health. If the call fails or
/// its response is invalid, the error is `peer` itself, so that a caller that queries several nodes knows which one has
/// failed.
pub(super) async fn ask_for_cluster(peer: Arc<ControlPeer>) -> Result<ClusterResponse, Arc<ControlPeer>> {
    let mut service = DirectoryClient::new(peer.channel.clone());
    let Ok(response) = service.list_nodes(v1::ListNodesRequest::default()).await else { return Err(peer) };
    let listed = response.into_inner();
    match ClusterLabel::from_wire(&listed.cluster_id, &listed.cluster_name) {
        Some(cluster) => Ok(ClusterResponse { peer, cluster, is_suspended: listed.is_suspended }),
        None => Err(peer),
    }
}

/// Asks all seeds for their cluster, and returns whether they agree. If they belong to two clusters, pauses all seeds, so
/// that no call reaches either cluster. `earlier_conflict` is the conflict that the previous comparison has found.
async fn compare(
    seeds: Vec<Arc<ControlPeer>>,
    earlier_conflict: Option<Box<SeedConflict>>,
    others_timeout: Duration,
) -> SeedVerdict {
    let answers = collect_answers(&seeds, others_timeout).await;
    let verdict = decide(&answers, earlier_conflict);
    if let SeedVerdict::TwoClusters(conflict) = &verdict {
        for seed in &seeds {
            seed.health.record_failure(FailureCause::TwoClusters(conflict.clone()));
        }
    }
    verdict
}

/// Asks all seeds for their cluster concurrently, and returns the responses that arrive in time. After the first response,
/// the other seeds get only `others_timeout`. If no seed responds, those whose call is still open are paused.
async fn collect_answers(seeds: &[Arc<ControlPeer>], others_timeout: Duration) -> Vec<ClusterResponse> {
    let mut until = Instant::now() + CLUSTER_ANSWER_TIMEOUT;
    let mut calls: FuturesUnordered<_> = seeds.iter().cloned().map(ask_for_cluster).collect();
    let mut silent = seeds.to_vec();
    let mut answers = Vec::new();
    while let Ok(Some(result)) = timeout_at(until, calls.next()).await {
        match result {
            Ok(answer) => {
                until = until.min(Instant::now() + others_timeout);
                answers.push(answer);
            }
            Err(failed) => silent.retain(|seed| !Arc::ptr_eq(seed, &failed)),
        }
    }

    if answers.is_empty() {
        for seed in silent {
            seed.health.record_failure(FailureCause::Timeout);
        }
    }
    answers
}

/// Decides from the seeds' responses whether they belong to one cluster. `earlier_conflict` is the conflict that the previous
/// comparison has found, which stands until both its seeds have responded again.
fn decide(answers: &[ClusterResponse], earlier_conflict: Option<Box<SeedConflict>>) -> SeedVerdict {
    // A silent seed does not resolve a conflict, because the remaining seed may be the wrong one.
    if let Some(conflict) = earlier_conflict {
        let have_both_answered =
            has_answered(answers, &conflict.one) && has_answered(answers, &conflict.other);
        if !have_both_answered {
            return SeedVerdict::TwoClusters(conflict);
        }
    }

    // A suspended cluster has given way to another one, so the two do not conflict.
    let mut serving = answers.iter().filter(|answer| !answer.is_suspended);
    let Some(one) = serving.next() else { return SeedVerdict::NoResponse };
    let Some(other) = serving.find(|answer| answer.cluster.id != one.cluster.id) else {
        return SeedVerdict::OneCluster(one.cluster.clone());
    };
    let conflict = SeedConflict { one: one.to_seed_cluster(), other: other.to_seed_cluster() };
    SeedVerdict::TwoClusters(Box::new(conflict))
}

fn has_answered(answers: &[ClusterResponse], seed: &SeedCluster) -> bool {
    answers.iter().any(|answer| answer.peer.address == seed.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(address: &str, cluster: u8) -> ClusterResponse {
        ClusterResponse {
            peer: Arc::new(ControlPeer::new(address, None).expect("a valid address")),
            cluster: ClusterLabel::from_wire(&[cluster; 16], "blue").expect("a valid label"),
            is_suspended: false,
        }
    }

    #[tokio::test]
    async fn a_conflict_lasts_until_both_seeds_agree_or_one_gives_way() {
        let SeedVerdict::TwoClusters(conflict) = decide(&[answer("a:1", 1), answer("b:1", 2)], None) else {
            panic!("the seeds belong to two clusters");
        };
        let verdict = decide(&[answer("b:1", 2)], Some(conflict.clone()));
        assert!(matches!(verdict, SeedVerdict::TwoClusters(_)), "{verdict:?}");

        let suspended = ClusterResponse { is_suspended: true, ..answer("b:1", 2) };
        for second in [answer("b:1", 1), suspended] {
            let verdict = decide(&[second, answer("a:1", 1)], Some(conflict.clone()));
            assert!(
                matches!(&verdict, SeedVerdict::OneCluster(cluster) if cluster.id.0 == [1; 16]),
                "{verdict:?}"
            );
        }
    }
}
