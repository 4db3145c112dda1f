//! A running member's components, and the tasks that drive them.

use std::sync::Arc;

use hearth_proto::GroupId;
use tokio_util::sync::CancellationToken;

use super::readiness::Readiness;
use crate::blocks::{
    Announcer, BlockReporter, BlockSource, ClaimCalls, Lookups, PinSync, Purges, TenancyCalls,
};
use crate::config::{ClusterConfig, Tuning};
use crate::error::{MemberError, StartError};
use crate::membership::{
    FailureDetector, HeartbeatReceiver, Introductions, OtherClusters, Prober, Registration, SeedCheck,
};
use crate::node::NodeParts;
use crate::roles::leader::{LeaderDuties, PeerProposals};
use crate::roles::{Follower, Roles};

/// Everything that a member consists of. Only [`Cluster`](super::Cluster) and the gRPC services see the whole; each part
/// knows just the parts that it was constructed with.
#[derive(Debug)]
pub(crate) struct RunningMember {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) introductions: Arc<Introductions>,
    pub(super) other_clusters: Arc<OtherClusters>,
    pub(super) heartbeats: Arc<HeartbeatReceiver>,
    pub(crate) registration: Arc<Registration>,
    pub(super) prober: Prober,
    pub(super) seed_check: SeedCheck,
    pub(crate) roles: Arc<Roles>,
    pub(super) readiness: Readiness,
    duties: LeaderDuties,
    pub(crate) peer_proposals: Arc<PeerProposals>,
    pub(super) lookups: Lookups,
    pub(super) claims: ClaimCalls,
    pub(super) tenancy: TenancyCalls,
    pub(super) purges: Purges,
    pub(super) pin_sync: PinSync,
    pub(super) announcer: Announcer,
    reporter: BlockReporter,
}

impl RunningMember {
    /// Opens the metadata directory, and starts the Raft groups whose logs it contains. Spawns [`Self::stay_connected`],
    /// which runs until [`Self::shutdown`]. The node is not registered until [`Self::run`] is called.
    pub(super) async fn start(config: ClusterConfig, tuning: Tuning) -> Result<Arc<Self>, StartError> {
        let node = NodeParts::open(config, tuning).await?;
        let (member, follower) = Self::assemble(Arc::new(node));

        // A node without a log starts its groups later: when it bootstraps the cluster, or a leader adds it.
        if member.node.groups.has_control_log()
            && let Err(error) = member.roles.start_groups().await
        {
            member.shutdown().await;
            return Err(error);
        }

        let member = Arc::new(member);
        tokio::spawn(member.clone().stay_connected(follower));
        Ok(member)
    }

    /// Constructs and connects the parts. The caller runs the returned follower.
    fn assemble(node: Arc<NodeParts>) -> (Self, Follower) {
        let failure_detector = Arc::new(FailureDetector::default());
        let introductions = Arc::new(Introductions::new(&node));
        let other_clusters = Arc::new(OtherClusters::new(&node, introductions.clone()));
        let heartbeats = Arc::new(HeartbeatReceiver::new(&node, failure_detector.clone()));
        let registration = Arc::new(Registration::new(
            &node,
            introductions.clone(),
            other_clusters.clone(),
            heartbeats.clone(),
        ));
        let (roles, follower) = Roles::new(node.clone(), introductions.clone());
        let roles = Arc::new(roles);
        let member = Self {
            prober: Prober::new(&node, registration.clone()),
            seed_check: SeedCheck::new(&node),
            readiness: Readiness::new(&node, introductions.clone(), registration.clone(), roles.clone()),
            duties: LeaderDuties::new(&node, failure_detector.clone()),
            peer_proposals: Arc::new(PeerProposals::new(&node, introductions.clone(), failure_detector)),
            lookups: Lookups::new(node.control.clone(), roles.clone()),
            claims: ClaimCalls::new(&node, roles.clone()),
            tenancy: TenancyCalls::new(&node, roles.clone()),
            purges: Purges::new(&node),
            pin_sync: PinSync::new(node.control.clone()),
            announcer: Announcer::new(&node, registration.clone(), roles.clone()),
            reporter: BlockReporter::new(&node, registration.clone()),
            node,
            introductions,
            other_clusters,
            heartbeats,
            registration,
            roles,
        };
        (member, follower)
    }

    /// Runs the background tasks that work without a registration, until the node is shut down. They keep contact with
    /// the other members and the seeds, probe the links, update this node's role, relay the control state, send announcements and fetch
    /// hints.
    async fn stay_connected(self: Arc<Self>, follower: Follower) {
        let work = async {
            tokio::join!(
                self.introductions.find_members(),
                self.other_clusters.call_seeds(|| self.follows_directory_node()),
                self.seed_check.run(),
                self.prober.probe_control_ports(),
                self.roles.keep_updated(),
                follower.run(),
                self.roles.while_directory_runs(|node| async move { node.relay().watch_leaders().await }),
                self.announcer.send_queued(),
                self.lookups.fetch_hints()
            )
        };
        self.node.stopping.run_until_cancelled(work).await;
    }

    /// Whether this is a storage node that follows a directory node and knows the control leader. Such a node leaves the
    /// regular calls of the seeds to the directory nodes.
    fn follows_directory_node(&self) -> bool {
        self.node.control.is_storage_node()
            && !self.roles.storage_node().is_cut_off()
            && self.node.leaders.has_leader(GroupId::CONTROL)
    }

    /// Runs the member until `shutdown` is cancelled or an error ends the membership. If the Raft groups stop, for example on
    /// a full disk, this tries to restart them and then resumes the work. [`Cluster::run_member`](super::Cluster::run_member)
    /// describes the errors.
    pub(super) async fn run(
        &self,
        source: &Arc<dyn BlockSource>,
        shutdown: &CancellationToken,
    ) -> Result<(), MemberError> {
        loop {
            let result = self.work_until_error(source, shutdown).await;
            self.registration.clear();

            // A node with an outdated data directory joins again under its name. A process that runs on a copy of a running
            // node's data directory must not, because it would take over the original's votes at the next outage.
            if let Err(MemberError::OldFolder { .. }) = result
                && let Some(copied) = self.introductions.find_original().await
            {
                return Err(copied);
            }

            // Stopped groups are the only failure from which this process can recover (INV-RECOVER).
            let stopped = match result {
                Err(error @ MemberError::Stopped { .. }) => error,
                other => return other,
            };
            tracing::error!(error = %stopped, "this node serves its blocks, and tries to restart the groups");
            let restart = self.node.groups.restart(stopped);
            match shutdown.run_until_cancelled(restart).await {
                Some(Ok(())) => {}
                Some(Err(error)) => return Err(error),
                None => return Ok(()),
            }
        }
    }

    /// Runs the member's tasks until one fails or `shutdown` is cancelled.
    async fn work_until_error(
        &self,
        source: &Arc<dyn BlockSource>,
        shutdown: &CancellationToken,
    ) -> Result<(), MemberError> {
        tokio::select! {
            // Polled first: groups that stop during a shutdown are not a failure.
            biased;
            () = shutdown.cancelled() => Ok(()),
            error = self.introductions.exclusion() => Err(error),
            error = self.registration.stay_registered() => Err(error),
            error = self.reporter.run(source) => Err(error),
            error = self.duties.run() => Err(error),
        }
    }

    /// Cancels the background tasks, closes peer streams, and stops the groups.
    pub(super) async fn shutdown(&self) {
        self.node.stopping.cancel();
        self.node.groups.stop().await;
    }
}
