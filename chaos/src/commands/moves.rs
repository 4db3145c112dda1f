//! `hearth-chaos moves`: faults while blocks move between real processes.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use hearth_chaos::moves::{MovesOptions, run};
use hearth_tests::{PartitionSupport, detect_partition_support};

/// Kills, pauses, fills and partitions nodes while one of them moves its blocks to the others. No byte may be wrong, and
/// no durable or pinned block may be lost by a move. Partitions need root.
#[derive(Debug, clap::Args)]
pub(crate) struct MovesArguments {
    /// First seed. Each run uses the next one.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of runs, each with a new cluster.
    #[arg(long, default_value_t = 1)]
    runs: u64,
    /// Seconds of kills and pauses in each run.
    #[arg(long, default_value_t = 30)]
    seconds: u64,
}

pub(crate) async fn main(arguments: &MovesArguments) -> anyhow::Result<ExitCode> {
    let partitions = detect_partition_support() != PartitionSupport::None;
    if !partitions {
        eprintln!("NOT TESTED: partitions, which need root and the commands `ip` and `bridge`");
    }
    for seed in arguments.seed..arguments.seed + arguments.runs {
        let options =
            MovesOptions { seed, faults_duration: Duration::from_secs(arguments.seconds), partitions };
        let outcome = run(options).await.with_context(|| format!("seed {seed}"))?;
        eprintln!("seed {seed}: {outcome:#?}");
        if outcome.findings.violation_count > 0 {
            return Ok(ExitCode::from(5));
        }
    }
    Ok(ExitCode::SUCCESS)
}
