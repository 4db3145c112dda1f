//! `hearth-chaos lifecycle`: events in the life of a cluster of real processes.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use hearth_chaos::lifecycle::{LifecycleOptions, LifecycleOutcome, run};

/// Number of tasks that put and get.
const TASKS: usize = 4;

/// Loses disks, restores old folders, changes addresses and clocks, exhausts resources, and adds and removes nodes under
/// load. After each event every node must become ready again by itself, and nothing acknowledged may be lost beyond what
/// the event destroyed.
#[derive(Debug, clap::Args)]
pub(crate) struct LifecycleArguments {
    /// First seed. Each run uses the next one.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of runs, each with a new cluster.
    #[arg(long, default_value_t = 1)]
    runs: u64,
    /// Seconds of events in each run.
    #[arg(long, default_value_t = 300)]
    seconds: u64,
}

pub(crate) async fn main(arguments: &LifecycleArguments) -> anyhow::Result<ExitCode> {
    for seed in arguments.seed..arguments.seed + arguments.runs {
        let duration = Duration::from_secs(arguments.seconds);
        let options = LifecycleOptions { seed, duration, tasks: TASKS };
        let outcome = run(options).await.with_context(|| format!("seed {seed}"))?;
        print(seed, &outcome);
        if outcome.findings.violation_count > 0 {
            eprintln!("seed {seed} fails: {:#?}", outcome.findings.violations);
            return Ok(ExitCode::from(5));
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn print(seed: u64, outcome: &LifecycleOutcome) {
    eprintln!(
        "seed {seed}: {} durable blocks checked; time until all nodes were ready:",
        outcome.durable_acks_checked
    );
    for (event, recoveries) in &outcome.recoveries {
        let mut sorted = recoveries.clone();
        sorted.sort_unstable();
        let at = |percent: usize| sorted[(sorted.len() * percent).div_ceil(100) - 1];
        eprintln!("  {event:?}: {} times, p50 {:?}, p99 {:?}", sorted.len(), at(50), at(99));
    }
}
