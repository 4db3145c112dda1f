//! `hearth-chaos cluster`: histories of the simulated cluster, on every core.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

use anyhow::Context;
use hearth_chaos::simulation_runner::{SeedResult, run_seeds, sum_figure};
use hearth_harness::program_path;

use super::{EXIT_VIOLATION, command_line, write_json};

/// Metrics that are summed over all histories, as JSON pointers.
const FIGURES: [&str; 17] = [
    "/virtual_ms",
    "/acknowledged",
    "/claims_granted",
    "/pins_made",
    "/reads",
    "/committed",
    "/leaderships",
    "/snapshots_installed",
    "/faults/crashes",
    "/faults/writes_lost",
    "/faults/partitions",
    "/faults/one_way_partitions",
    "/faults/delays",
    "/faults/clock_jumps",
    "/faults/disks_lost",
    "/faults/folders_restored",
    "/faults/addresses_changed",
];

/// Runs three to twelve nodes on a simulated network, disk and clock. Each seed determines a history of writes,
/// crashes, partitions and delays.
#[derive(Debug, clap::Args)]
pub(crate) struct ClusterArguments {
    /// Number of histories, one per seed.
    #[arg(long, default_value_t = 500)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    first_seed: u64,
    /// Runs only this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Prints every event of that seed.
    #[arg(long, requires = "seed")]
    verbose: bool,
    /// Writes the results to a file.
    #[arg(long)]
    json: Option<PathBuf>,
}

/// Runs the requested seeds' histories, each in a `hearth-chaos-cluster` process, and prints their summed metrics. Returns
/// [`EXIT_VIOLATION`] if a history violates an invariant.
pub(crate) fn main(arguments: &ClusterArguments) -> anyhow::Result<ExitCode> {
    let program = program_path("hearth-chaos-cluster")?;
    if let Some(seed) = arguments.seed {
        return run_one(&program, seed, arguments.verbose);
    }

    let started = Instant::now();
    let histories = run_seeds(&program, arguments.first_seed, arguments.seeds, &[])?;
    let report = report(arguments, &histories, started.elapsed().as_secs_f64());
    eprintln!("{}", serde_json::to_string_pretty(&report)?);
    if let Some(path) = &arguments.json {
        write_json(path, &report)?;
    }

    for history in &histories {
        if let Some(violation) = &history.violation {
            eprintln!("seed {}: {violation}", history.seed);
            eprintln!("to see all events: hearth-chaos cluster --seed {} --verbose", history.seed);
            return Ok(ExitCode::from(EXIT_VIOLATION));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs the history of one seed, which prints its own output.
fn run_one(program: &Path, seed: u64, verbose: bool) -> anyhow::Result<ExitCode> {
    let mut command = Command::new(program);
    command.arg("--seed").arg(seed.to_string());
    if verbose {
        command.arg("--verbose");
    }

    let status = command.status().context("cannot run the simulation")?;
    if !status.success() {
        return Ok(ExitCode::from(EXIT_VIOLATION));
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the metrics summed over all histories, and the first violation.
fn report(arguments: &ClusterArguments, histories: &[SeedResult], seconds: f64) -> serde_json::Value {
    let mut figures = serde_json::Map::new();
    for pointer in FIGURES {
        let name = pointer.trim_start_matches('/').replace('/', "_");
        figures.insert(name, sum_figure(histories, pointer).into());
    }
    let violation = histories.iter().find_map(|history| history.violation.clone());
    serde_json::json!({
        "command": command_line(),
        "seeds": { "first": arguments.first_seed, "count": histories.len(), "seconds": seconds },
        "histories": figures,
        "violation": violation,
    })
}
