//! The checks. Each has a workload with its own blocks and ids, so that any of them can run together.

mod doctor;
mod durability;
mod failover;
mod findings;
mod linearizability;
mod metadata;
mod moves;

use std::path::PathBuf;
use std::time::Duration;

use self::doctor::DoctorChecker;
use self::durability::DurabilityChecker;
use self::failover::FailoverChecker;
use self::linearizability::LinearizabilityChecker;
use self::metadata::MetadataChecker;
use self::moves::MovesChecker;
use super::checker::Checker;
use super::cluster::FaultCluster;

/// A guarantee that a run verifies. The driver calls the checks in this order: the first one measures times from the start of
/// a fault, and the last one may wait for seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Check {
    /// No acknowledged report, claim or pin is lost. Measures the time without writes after the loss of a leader.
    Failover,
    /// Claims, pins and reads are linearizable.
    Linearizability,
    /// Every byte is correct, every call meets its deadline, and every durable block survives.
    Durability,
    /// No durable or pinned block is lost while a full node moves its blocks to a cold one.
    Moves,
    /// Namespaces, a pin and a registered engine survive.
    Metadata,
    /// `hearth doctor` names the node and the cause of a fault while it lasts.
    Doctor,
}

/// What the checks know about the run.
#[derive(Debug)]
pub(super) struct CheckSettings {
    pub(super) seed: u64,
    /// A lower bound of the time that the schedule takes.
    pub(super) planned_duration: Duration,
    pub(super) history_folder: Option<PathBuf>,
}

impl Check {
    /// Starts the workload of the check on a cluster without faults.
    pub(super) async fn start(
        self,
        cluster: &mut FaultCluster,
        settings: &CheckSettings,
    ) -> anyhow::Result<Box<dyn Checker>> {
        let seed = settings.seed;
        Ok(match self {
            Self::Failover => Box::new(FailoverChecker::start(cluster).await?),
            Self::Linearizability => {
                Box::new(LinearizabilityChecker::start(cluster, seed, settings.history_folder.clone()).await?)
            }
            Self::Durability => Box::new(DurabilityChecker::start(cluster, seed)),
            Self::Moves => Box::new(MovesChecker::start(cluster, seed, settings.planned_duration).await?),
            Self::Metadata => Box::new(MetadataChecker::start(cluster).await?),
            Self::Doctor => Box::new(DoctorChecker::default()),
        })
    }
}
