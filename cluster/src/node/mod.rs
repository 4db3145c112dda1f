//! Member components that both roles use. Each component owns its state, and uses only those above it in this list.
//!
//! - [`ControlState`]: this node's newest copy of the control state
//! - [`LocalGroups`]: the Raft groups that run on this node; a storage node has none
//! - [`Links`]: which nodes reach each other, and which ones must hold no role
//! - [`Leaders`]: which node leads each group, and which directory nodes exist
//! - [`Reads`]: waits until a copy is fresh enough for a read
//! - [`Proposer`]: commits commands through a group's leader
//! - [`replicas`]: lookup results and replica assignment

mod control;
mod groups;
mod leaders;
mod links;
mod proposals;
mod reads;
pub(crate) mod replicas;
mod router_choice;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::v1;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub(crate) use self::control::{ControlState, ControlView};
use self::groups::OpenMetadataDir;
pub(crate) use self::groups::{GroupSet, LocalGroups, SaveOutcome};
pub(crate) use self::leaders::{Leaders, RelayedLeader, leader_from_wire, not_leader};
pub use self::links::NetworkProblems;
pub(crate) use self::links::{LeaderChange, LinkDiagnosis, Links, ReportSource};
pub(crate) use self::proposals::{
    ProposalGate, ProposalStream, Proposer, outdated_build, pause_before_retry, removal_risk,
};
pub use self::reads::Freshness;
pub(crate) use self::reads::Reads;
use crate::config::{ClusterConfig, Tuning};
use crate::error::StartError;
use crate::raft::Peers;

/// This module's components, wired together. Constructors in other modules clone the handles that they need.
#[derive(Debug)]
pub(crate) struct NodeParts {
    pub(crate) config: Arc<ClusterConfig>,
    pub(crate) tuning: Tuning,
    pub(crate) peers: Peers,
    pub(crate) control: Arc<ControlState>,
    pub(crate) groups: Arc<LocalGroups>,
    pub(crate) links: Arc<Links>,
    pub(crate) leaders: Arc<Leaders>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) gate: Arc<ProposalGate>,
    pub(crate) proposer: Arc<Proposer>,
    /// Cancelled when the node shuts down, which ends the streams that peers hold open.
    pub(crate) stopping: CancellationToken,
}

impl NodeParts {
    /// Opens the metadata directory. No group runs yet.
    ///
    /// # Errors
    /// [`StartError`]. None of them is transient.
    pub(crate) async fn open(mut config: ClusterConfig, tuning: Tuning) -> Result<Self, StartError> {
        let folder = OpenMetadataDir::open(&config).await?;
        // A recovery on this node has started an epoch that replaces the one from joining.
        if let Some(epoch) = folder.epoch {
            config.epoch = epoch;
        }
        let config = Arc::new(config);

        let control = folder.control.clone();
        let own_folder =
            v1::DataFolder { boot_id: config.boot_id.to_vec().into(), start_count: config.start_count };
        let peers = Peers::new(
            config.epoch,
            own_folder,
            control.copies().clone(),
            config.tls.clone(),
            Duration::from_millis(config.election_timeout_ms),
        );
        let stopping = CancellationToken::new();
        let groups = Arc::new(LocalGroups::new(
            config.clone(),
            tuning.clone(),
            folder,
            peers.clone(),
            stopping.clone(),
        ));

        let links = Arc::new(Links::new(tuning.clone(), control.clone(), groups.clone()));
        let leaders = Arc::new(Leaders::new(control.clone(), groups.clone(), peers.clone()));
        let reads = Arc::new(Reads::new(control.clone(), groups.clone(), leaders.clone(), peers.clone()));
        let gate = Arc::new(ProposalGate::new(
            control.clone(),
            groups.clone(),
            reads.clone(),
            tuning.command_version,
        ));
        let proposer = Arc::new(Proposer::new(
            control.clone(),
            groups.clone(),
            leaders.clone(),
            reads.clone(),
            gate.clone(),
            peers.clone(),
        ));
        Ok(Self { config, tuning, peers, control, groups, links, leaders, reads, gate, proposer, stopping })
    }
}

/// Runs `work` with the current value of a channel, and never returns. When the value changes, cancels that work and
/// starts it again with the new value. Work that has finished is not repeated before the next change.
pub(crate) async fn restart_on_change<T: Clone, F: Future<Output = ()>>(
    mut values: watch::Receiver<T>,
    work: impl Fn(T) -> F,
) -> Infallible {
    loop {
        let value = values.borrow_and_update().clone();
        let changed = tokio::select! {
            biased;
            changed = values.changed() => changed,
            () = work(value) => values.changed().await,
        };
        if changed.is_err() {
            // The sender was dropped, so no further value will arrive.
            return std::future::pending().await;
        }
    }
}
