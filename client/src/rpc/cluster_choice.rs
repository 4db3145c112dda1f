//! The cluster that a client keeps to (INV-MEMBER).
//!
//! Seeds only say where to look. A new client takes the cluster of its seeds, and refuses seeds of two clusters. From then
//! on every other cluster is a stranger, with one exception: the client follows a cluster of the same name once no node of
//! the old one serves. An engine therefore outlives a cluster that has lost all its disks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hearth_proto::{ClusterId, ClusterLabel, WrongCluster};
use tokio::time::timeout_at;

use super::seed_comparison::{SeedVerdict, ask_for_cluster};
use super::{ClientState, attempt_deadline};
use crate::health::planted_bugs::PlantedBug;
use crate::health::{FailureCause, NodeFailures};
use crate::nodes::ControlPeer;

/// How long a client waits for a node of its cluster before it follows a successor.
const OLD_CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);

impl ClientState {
    /// Rejects a response from another cluster than the client's. The first response decides if the client has none yet.
    pub(crate) fn check_cluster(&self, id: &[u8], name: &str) -> Result<(), FailureCause> {
        // A missing or malformed id cannot match.
        let unknown = || ClusterLabel { id: ClusterId([0; 16]), name: Default::default() };
        let found = ClusterLabel::from_wire(id, name).unwrap_or_else(unknown);
        let wanted = self.topology.adopt_cluster(&found);
        if found.id == wanted.id {
            return Ok(());
        }
        Err(FailureCause::OtherCluster(Box::new(WrongCluster { found, wanted })))
    }

    /// Takes the cluster of the seeds, if the client has none yet. If no seed answers, the next response decides.
    ///
    /// # Errors
    /// The seeds belong to two clusters, or their comparison has not ended by `deadline`.
    pub(super) async fn choose_cluster(&self, deadline: Instant) -> Result<(), NodeFailures> {
        let seeds = self.topology.seeds();
        if seeds.len() == 1 || self.topology.cluster().is_some() {
            return Ok(());
        }
        let failure = |cause| NodeFailures::from(seeds[0].health.failure(cause));
        match timeout_at(deadline.into(), self.seed_comparison.result(seeds)).await {
            Ok(SeedVerdict::OneCluster(cluster)) => {
                self.topology.adopt_cluster(&cluster);
                Ok(())
            }
            Ok(SeedVerdict::NoAnswer) => Ok(()),
            Ok(SeedVerdict::TwoClusters(conflict)) => Err(failure(FailureCause::TwoClusters(conflict))),
            Err(_) => Err(failure(FailureCause::Timeout)),
        }
    }

    /// Changes to a new cluster with the name of the client's cluster, if a seed has answered for one and no node of the
    /// old cluster serves. Uses at most half of the time until `deadline`.
    pub(super) async fn follow_successor(&self, deadline: Instant) {
        let seeds = self.topology.seeds();
        if self.config.cluster.is_some() || !seeds.iter().any(|seed| has_answered_for_namesake(seed)) {
            return;
        }
        let Some(old) = self.topology.cluster() else { return };
        let until = attempt_deadline(deadline, 2).min(Instant::now() + OLD_CLUSTER_TIMEOUT);
        // Paused nodes are asked too, because a single failure does not show that a node has stopped.
        let mut calls: FuturesUnordered<_> =
            self.topology.control_peers().into_iter().map(ask_for_cluster).collect();
        let mut successor = None;
        while let Ok(Some(answer)) = timeout_at(until.into(), calls.next()).await {
            let Some(answer) = answer.ok().filter(|answer| !answer.is_suspended) else { continue };
            if PlantedBug::StrangerFollowed.is_on() && answer.cluster.id != old.id {
                self.topology.replace_cluster(&old, answer.cluster);
                return;
            }
            if answer.cluster.id == old.id {
                return;
            }
            let is_seed = seeds.iter().any(|seed| Arc::ptr_eq(seed, &answer.peer));
            if is_seed && answer.cluster.name == old.name {
                successor = Some(answer.cluster);
            }
        }
        let Some(successor) = successor else { return };
        self.topology.replace_cluster(&old, successor);
        for seed in seeds.iter().filter(|seed| has_answered_for_namesake(seed)) {
            seed.health.record_success();
        }
    }
}

/// Whether the last answer at the address came from another cluster with the name of the client's.
fn has_answered_for_namesake(seed: &ControlPeer) -> bool {
    match seed.health.current_failure().map(|failure| failure.cause) {
        Some(FailureCause::OtherCluster(wrong)) => {
            wrong.has_same_name() || PlantedBug::StrangerFollowed.is_on()
        }
        _ => false,
    }
}
