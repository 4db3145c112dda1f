//! The driver for faults on real processes: one cluster, one fault schedule, and any set of checks.
//!
//! ```text
//! fault.rs      Fault: everything that can happen to the cluster
//! schedule.rs   the order and the times of the faults, drawn from the seed
//! injector.rs   one method for each fault
//! cluster.rs    the processes, their network and their clocks
//! checker.rs    Checker: the calls that a check receives before, during and after each fault
//! checks/       the checks, each with its own workload
//! ```
//!
//! Every run verifies that no node stops by itself, and that all nodes become ready again without intervention (INV-RECOVER).
//! Any fault can be combined with any check. If a fault voids a guarantee, such as durability for blocks on a lost disk, the
//! driver reports this to the checks.
//!
//! To add a fault, add a variant to [`Fault`] and a method to the injector. To add a check, implement `Checker` in
//! `checks/`, and add a variant to [`Check`].

mod channels;
mod checker;
mod checks;
mod cluster;
mod fault;
mod injector;
mod partitions;
mod schedule;
mod tasks;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;
use futures::future::LocalBoxFuture;
use hearth_workload::Figure;

pub use self::checker::CheckReport;
use self::checker::{Checker, summarize_times};
pub use self::checks::Check;
use self::checks::CheckSettings;
use self::cluster::{ClusterShape, FaultCluster};
pub use self::fault::{Fault, supported_faults};
use self::injector::Injector;
use self::schedule::{FaultStep, draw_schedule};

/// Options for a run.
#[derive(Debug, Clone)]
pub struct RunOptions {
    /// Seed of the schedule and the workloads. The interleaving of the processes depends on the machine.
    pub seed: u64,
    /// The faults of one round. A fault that is listed twice occurs twice.
    pub faults: Vec<Fault>,
    /// Number of rounds. Each has the faults in another order.
    pub rounds: usize,
    /// The checks, which all run at the same time.
    pub checks: Vec<Check>,
    /// Number of nodes at the start. [`Check::Moves`] raises it to four.
    pub nodes: usize,
    /// Directory in which [`Check::Linearizability`] stores its history, as `linear-SEED-TIME.jsonl`.
    pub history_folder: Option<PathBuf>,
}

impl RunOptions {
    /// Returns the options for one round on three nodes.
    pub fn new(seed: u64, faults: &[Fault], checks: &[Check]) -> Self {
        Self {
            seed,
            faults: faults.to_vec(),
            rounds: 1,
            checks: checks.to_vec(),
            nodes: 3,
            history_folder: None,
        }
    }
}

/// The result of a run.
#[derive(Debug)]
pub struct RunOutcome {
    /// The injected faults, in their order.
    pub faults: Vec<Fault>,
    /// The times from the end of a fault until every node was ready.
    pub recoveries: BTreeMap<Fault, Vec<Duration>>,
    /// The report of each check.
    pub reports: BTreeMap<Check, CheckReport>,
}

impl RunOutcome {
    /// Returns the violations that the checks have found.
    pub fn violations(&self) -> Vec<String> {
        self.reports.values().flat_map(|report| report.violations.clone()).collect()
    }

    /// Returns the reasons why checks were inconclusive.
    pub fn inconclusive(&self) -> Vec<String> {
        self.reports.values().filter_map(|report| report.inconclusive.clone()).collect()
    }

    /// Returns the recovery times, and the results from all checks.
    pub fn figures(&self) -> Vec<Figure> {
        let mut figures = Vec::new();
        for (fault, times) in &self.recoveries {
            figures.extend(summarize_times(&format!("{fault:?}: until all nodes are ready"), times, None));
        }
        for (check, report) in &self.reports {
            for figure in &report.figures {
                figures.push(Figure { name: format!("{check:?}: {}", figure.name), ..figure.clone() });
            }
        }
        figures
    }
}

/// Starts a cluster and the checks, injects the scheduled faults, and collects the reports.
///
/// # Errors
/// The cluster does not start or recover, or a check cannot continue. The message names the fault, and has the end of
/// the log if a node is the cause. Other violations are part of the outcome.
pub fn run(options: &RunOptions) -> LocalBoxFuture<'_, anyhow::Result<RunOutcome>> {
    // Boxed, so that the future is compiled here once, and not again in each binary that awaits it.
    Box::pin(run_schedule(options))
}

/// Does the work of `run`: starts the cluster and the checks, injects the fault of each step, and finishes the checks.
async fn run_schedule(options: &RunOptions) -> anyhow::Result<RunOutcome> {
    let schedule = draw_schedule(options.seed, &options.faults, options.rounds);
    let mut cluster = FaultCluster::start(cluster_shape(options)).await?;

    let settings = CheckSettings {
        seed: options.seed,
        planned_duration: schedule.iter().map(FaultStep::planned_duration).sum(),
        history_folder: options.history_folder.clone(),
    };
    // The checks are called in the order of their variants.
    let mut checks = options.checks.clone();
    checks.sort_unstable();
    checks.dedup();
    let mut checkers = start_checkers(&checks, &mut cluster, &settings).await?;

    let started = Instant::now();
    let mut recoveries = BTreeMap::<Fault, Vec<Duration>>::new();
    for step in &schedule {
        let fault = step.fault;
        eprintln!("{:.1?}: {fault:?}", started.elapsed());
        let mut injector = Injector::new(&mut cluster, &mut checkers, step);
        injector.inject().await.with_context(|| format!("during {fault:?}"))?;
        if step.awaits_recovery {
            let recovery_time = injector.recover().await.with_context(|| format!("after {fault:?}"))?;
            recoveries.entry(fault).or_default().push(recovery_time);
        }
    }

    let mut reports = BTreeMap::new();
    for (check, checker) in checks.into_iter().zip(checkers) {
        let report = checker.finish(&cluster).await.with_context(|| format!("at the end of {check:?}"))?;
        reports.insert(check, report);
    }
    let faults = schedule.iter().map(|step| step.fault).collect();
    Ok(RunOutcome { faults, recoveries, reports })
}

/// Returns what the faults and the checks of a run need from its cluster.
fn cluster_shape(options: &RunOptions) -> ClusterShape {
    ClusterShape {
        nodes: options.nodes,
        has_small_disks: options.checks.contains(&Check::Moves),
        has_network: options.faults.contains(&Fault::Partition),
        has_fake_clocks: options.faults.iter().any(|fault| fault.changes_clocks()),
        has_one_directory_group: options.checks.contains(&Check::Failover)
            || options.checks.contains(&Check::Linearizability),
    }
}

/// Starts the workloads of `checks`, and returns their checkers in the same order.
async fn start_checkers(
    checks: &[Check],
    cluster: &mut FaultCluster,
    settings: &CheckSettings,
) -> anyhow::Result<Vec<Box<dyn Checker>>> {
    let mut checkers = Vec::new();
    // The first checks have the heaviest workloads. They start last, so that they do not slow down the other starts.
    for check in checks.iter().rev() {
        let checker =
            check.start(cluster, settings).await.with_context(|| format!("{check:?} does not start"))?;
        checkers.insert(0, checker);
    }
    Ok(checkers)
}
