//! Runs histories of the simulated cluster, each in its own process.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use rayon::iter::{ParallelBridge, ParallelIterator};

/// Timeout of one history. A history that exceeds it has failed.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(180);

/// The result of one seed.
#[derive(Debug, Clone)]
pub struct SeedResult {
    /// Seed with which the simulation ran. Pass it again to reproduce the run.
    pub seed: u64,
    /// The report that the simulation printed, as JSON.
    pub report: serde_json::Value,
    /// The violated invariant, and how it is violated.
    pub violation: Option<String>,
}

/// Runs the history of one seed. `program` is the path of `hearth-chaos-cluster`.
///
/// # Errors
/// The program cannot be started. A history without a report is a violation, not an error.
pub fn run_seed(program: &Path, seed: u64, extra_arguments: &[&str]) -> anyhow::Result<SeedResult> {
    let mut command = Command::new(program);
    command.arg("--seed").arg(seed.to_string()).args(extra_arguments).stdin(Stdio::null());
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .with_context(|| format!("cannot start {}", program.display()))?;
    let until = Instant::now() + HISTORY_TIMEOUT;
    let in_time = loop {
        if child.try_wait()?.is_some() {
            break true;
        }
        if Instant::now() > until {
            child.kill()?;
            break false;
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    let output = child.wait_with_output()?;
    let report: Option<serde_json::Value> = serde_json::from_slice(&output.stdout).ok();
    let violation = match &report {
        Some(report) => report["violation"].as_str().map(str::to_owned),
        None if !in_time => Some(format!("PANIC: the history did not end within {HISTORY_TIMEOUT:?}")),
        None => Some(format!("PANIC: the simulation ended with {}", output.status)),
    };
    Ok(SeedResult { seed, report: report.unwrap_or_default(), violation })
}

/// Runs seeds from `first_seed` on, one process on each core, until one finds a violation. Returns the histories in the
/// order of their seeds.
///
/// # Errors
/// The program cannot be started.
pub fn run_seeds(
    program: &Path,
    first_seed: u64,
    count: u64,
    extra_arguments: &[&str],
) -> anyhow::Result<Vec<SeedResult>> {
    let is_violated = AtomicBool::new(false);
    let seeds =
        (first_seed..first_seed.saturating_add(count)).take_while(|_| !is_violated.load(Ordering::Relaxed));
    let run = |seed| {
        let history = run_seed(program, seed, extra_arguments)?;
        is_violated.fetch_or(history.violation.is_some(), Ordering::Relaxed);
        Ok(history)
    };
    let mut histories = seeds.par_bridge().map(run).collect::<anyhow::Result<Vec<_>>>()?;
    histories.sort_by_key(|history| history.seed);
    Ok(histories)
}

/// Returns the sum of a figure over all histories. `name` is a JSON pointer.
pub fn sum_figure(histories: &[SeedResult], name: &str) -> u64 {
    histories.iter().filter_map(|history| history.report.pointer(name)?.as_u64()).sum()
}
