//! `hearth-chaos run` and `check-history`: faults on a cluster of real processes.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::ValueEnum;
use hearth_chaos::driver::{Check, Fault, RunOptions, run, supported_faults};
use hearth_chaos::linearizability::{CheckResult, History, check};
use hearth_workload::BenchReport;

use super::{EXIT_VIOLATION, command_line, write_json};

/// Injects faults into a cluster of real processes, while checks put it under load and verify its promises. After each
/// fault, every node must become ready again by itself. Histories are stored in ~/.cache/hearth/histories.
#[derive(Debug, clap::Args)]
pub(crate) struct RunArguments {
    /// The faults of one round [default: all].
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// The checks [default: all].
    #[arg(long, value_delimiter = ',')]
    checks: Vec<Check>,
    /// Number of rounds in each run. Each has the faults in another order.
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// Number of nodes at the start, 3 to 5.
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// First seed. Each run uses the next one.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of runs, each with a new cluster.
    #[arg(long, default_value_t = 1)]
    runs: u64,
    /// Also fails if a result misses its goal, such as the time without writes. This needs an idle machine.
    #[arg(long)]
    goals: bool,
    /// Writes the results from all runs to a file.
    #[arg(long)]
    json: Option<PathBuf>,
}

/// Runs the faults and checks for each seed in sequence, and prints each run's results. Exits with [`EXIT_VIOLATION`] at the
/// first violation, or with `--goals` at the first missed goal.
pub(crate) async fn main(arguments: &RunArguments) -> anyhow::Result<ExitCode> {
    let faults = if arguments.faults.is_empty() { Fault::value_variants() } else { &arguments.faults };
    let checks = if arguments.checks.is_empty() { Check::value_variants() } else { &arguments.checks };
    let history_folder =
        history_folder().context("no folder for the histories: set XDG_CACHE_HOME or HOME")?;
    let mut options = RunOptions {
        rounds: arguments.rounds,
        nodes: arguments.nodes,
        history_folder: Some(history_folder),
        ..RunOptions::new(arguments.seed, &supported_faults(faults), checks)
    };

    let mut reports = serde_json::Map::new();
    let mut inconclusive_runs = 0;
    for seed in arguments.seed..arguments.seed + arguments.runs {
        options.seed = seed;
        let outcome = run(&options).await.with_context(|| format!("seed {seed}"))?;
        let violations = outcome.violations();
        let report = BenchReport::new(command_line(), outcome.figures(), violations.len() as u64);
        eprintln!("seed {seed}:\n{}", report.table());
        // An interrupted series leaves the results of its finished runs.
        if let Some(path) = &arguments.json {
            reports.insert(format!("seed {seed}"), serde_json::to_value(&report)?);
            write_json(path, &reports.clone().into())?;
        }

        if !violations.is_empty() {
            eprintln!("seed {seed} fails:\n{}", violations.join("\n"));
            return Ok(ExitCode::from(EXIT_VIOLATION));
        }
        if arguments.goals && !report.passes() {
            eprintln!("seed {seed} misses a goal");
            return Ok(ExitCode::from(EXIT_VIOLATION));
        }
        let reasons = outcome.inconclusive();
        if !reasons.is_empty() {
            eprintln!("seed {seed} is inconclusive: {}", reasons.join("; "));
            inconclusive_runs += 1;
        }
    }

    // A run is inconclusive if one of its checks has tested nothing. The series fails if more than one run in ten is.
    if inconclusive_runs > arguments.runs / 10 {
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

/// Checks a stored history for linearizability, and prints the verdict. Returns [`EXIT_VIOLATION`] unless it passes.
pub(crate) fn check_history(file: &Path) -> anyhow::Result<ExitCode> {
    let history = History::read(file)?;
    let CheckResult { verdict, states } = check(&history);
    eprintln!("{verdict:#?}\n{states} states were searched");
    if !verdict.is_pass() {
        return Ok(ExitCode::from(EXIT_VIOLATION));
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the directory for histories in the user's cache, or `None` if the environment names no cache.
fn history_folder() -> Option<PathBuf> {
    let cache = match std::env::var_os("XDG_CACHE_HOME") {
        Some(cache) => PathBuf::from(cache),
        None => PathBuf::from(std::env::var_os("HOME")?).join(".cache"),
    };
    Some(cache.join("hearth/histories"))
}
