//! The cluster that a client is bound to (INV-MEMBER).
//!
//! Seeds are only addresses at which to look for nodes. A new client adopts its seeds' cluster, and refuses seeds from two
//! clusters. From then on it rejects every other cluster, with one exception: the client follows a cluster with the same name
//! once no node in the old one is serving. An engine therefore outlives a cluster that has lost all its disks.

use std::sync::Arc;
use std::time::Instant;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hearth_proto::planted_bug;
use tokio::time::timeout_at;

use super::halfway_to;
use super::seed_comparison::{CLUSTER_ANSWER_TIMEOUT, SeedComparison, SeedVerdict, ask_for_cluster};
use crate::config::ClientConfig;
use crate::health::{FailureCause, NodeFailures};
use crate::nodes::{ControlPeer, Topology};

/// Chooses the cluster of a new client, and changes to that cluster's successor.
pub(crate) struct ClusterChoice {
    topology: Arc<Topology>,
    /// Whether the configuration names the cluster.
    is_configured: bool,
    seed_comparison: SeedComparison,
}

impl ClusterChoice {
    pub(crate) fn new(topology: &Arc<Topology>, config: &ClientConfig) -> Self {
        Self {
            topology: Arc::clone(topology),
            is_configured: config.cluster.is_some(),
            seed_comparison: SeedComparison::new(config.connect_timeout),
        }
    }

    /// Asks all seeds for their cluster and adopts it, if the client has several seeds and no cluster yet. If no seed
    /// responds, the client stays without a cluster, and adopts the one in the next response.
    ///
    /// # Errors
    /// The seeds belong to two clusters, or their comparison has not finished by `deadline`.
    pub(super) async fn choose_cluster(&self, deadline: Instant) -> Result<(), NodeFailures> {
        let seeds = self.topology.seeds();
        if seeds.len() == 1 || self.topology.cluster().is_some() {
            return Ok(());
        }

        let cause = match timeout_at(deadline.into(), self.seed_comparison.result(seeds)).await {
            Ok(SeedVerdict::OneCluster(cluster)) => {
                self.topology.adopt_cluster(&cluster);
                return Ok(());
            }
            Ok(SeedVerdict::NoResponse) => return Ok(()),
            Ok(SeedVerdict::TwoClusters(conflict)) => FailureCause::TwoClusters(conflict),
            Err(_elapsed) => FailureCause::Timeout,
        };
        Err(seeds[0].health.failure(cause).into())
    }

    /// Switches to a new cluster with the same name as the client's cluster, if a seed belongs to such a cluster and no node
    /// in the old cluster is serving. An engine therefore continues after its cluster was recreated. Uses at most half the
    /// time until `deadline`.
    pub(super) async fn follow_successor(&self, deadline: Instant) {
        // A client with a configured cluster never leaves it.
        if self.is_configured {
            return;
        }
        let seeds = self.topology.seeds();
        if !seeds.iter().any(|seed| has_answered_for_namesake(seed)) {
            return;
        }
        let Some(old) = self.topology.cluster() else { return };

        let until = halfway_to(deadline).min(Instant::now() + CLUSTER_ANSWER_TIMEOUT);
        // Paused nodes are asked too, because a single failure does not show that a node has stopped.
        let control_peers = self.topology.control_peers();
        let mut calls: FuturesUnordered<_> = control_peers.into_iter().map(ask_for_cluster).collect();
        let mut successor = None;
        while let Ok(Some(result)) = timeout_at(until.into(), calls.next()).await {
            let Ok(answer) = result else { continue };
            // A suspended cluster has given way to another one of its name, and does not serve.
            if answer.is_suspended {
                continue;
            }
            if answer.cluster.id == old.id {
                // The old cluster still serves.
                return;
            }
            planted_bug!(StrangerFollowed => return self.topology.replace_cluster(&old, answer.cluster));
            let is_seed = seeds.iter().any(|seed| Arc::ptr_eq(seed, &answer.peer));
            if is_seed && answer.cluster.name == old.name {
                successor = Some(answer.cluster);
            }
        }

        let Some(successor) = successor else { return };
        self.topology.replace_cluster(&old, successor);
        // These seeds were paused only because they belong to the successor.
        for seed in seeds {
            if has_answered_for_namesake(seed) {
                seed.health.record_success();
            }
        }
    }
}

/// Whether the last call to a seed has failed because the seed belongs to another cluster with the same name as the
/// client's cluster.
fn has_answered_for_namesake(seed: &ControlPeer) -> bool {
    let Some(failure) = seed.health.current_failure() else { return false };
    let FailureCause::OtherCluster(wrong) = failure.cause else { return false };
    planted_bug!(StrangerFollowed => return true);
    wrong.has_same_name()
}
