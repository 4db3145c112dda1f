//! Runs histories of the simulated cluster, each in its own process.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use rayon::iter::{ParallelBridge, ParallelIterator};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

/// CPU time after which the kernel kills a history that loops. Unlike real time, it does not depend on the host's load.
const HISTORY_CPU_SECONDS_MAX: u64 = 180;
/// Real time after which a deadlocked history, which uses no CPU time, is killed.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(10 * HISTORY_CPU_SECONDS_MAX);
/// Poll interval for whether a history has finished. A finished history's core is idle for up to this time.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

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

/// Runs one seed's history in a process of `program`, the path of `hearth-chaos-cluster`, and returns its report. Kills a
/// process that does not exit in time.
///
/// # Errors
/// The binary cannot be started. A history without a report is a violation, not an error.
pub fn run_seed(program: &Path, seed: u64, extra_arguments: &[&str]) -> anyhow::Result<SeedResult> {
    let mut command = Command::new(program);
    command.arg("--seed").arg(seed.to_string()).args(extra_arguments);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().with_context(|| format!("cannot start {}", program.display()))?;
    // The kernel sends SIGXCPU at the soft limit, so the exit status names the cause.
    let cpu_limit =
        Rlimit { current: Some(HISTORY_CPU_SECONDS_MAX), maximum: Some(HISTORY_CPU_SECONDS_MAX + 1) };
    prlimit(Some(Pid::from_child(&child)), Resource::Cpu, cpu_limit).context("cannot limit the CPU time")?;

    let has_ended_in_time = ends_in_time(&mut child)?;
    if !has_ended_in_time {
        child.kill()?;
    }
    let output = child.wait_with_output()?;

    let Ok(report) = serde_json::from_slice::<serde_json::Value>(&output.stdout) else {
        let violation = if has_ended_in_time {
            format!("PANIC: the simulation ended with {}", output.status)
        } else {
            format!("PANIC: the history did not end within {HISTORY_TIMEOUT:?}")
        };
        return Ok(SeedResult { seed, report: serde_json::Value::Null, violation: Some(violation) });
    };
    let violation = report["violation"].as_str().map(str::to_owned);
    Ok(SeedResult { seed, report, violation })
}

/// Waits for the end of a simulation. Returns false if it still runs after [`HISTORY_TIMEOUT`].
fn ends_in_time(child: &mut Child) -> std::io::Result<bool> {
    let deadline = Instant::now() + HISTORY_TIMEOUT;
    while child.try_wait()?.is_none() {
        if Instant::now() > deadline {
            return Ok(false);
        }
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
    Ok(true)
}

/// Runs seeds from `first_seed` on, one process on each core, until one finds a violation. Returns the histories in seed
/// order.
///
/// # Errors
/// The binary cannot be started.
pub fn run_seeds(
    program: &Path,
    first_seed: u64,
    count: u64,
    extra_arguments: &[&str],
) -> anyhow::Result<Vec<SeedResult>> {
    let is_violated = AtomicBool::new(false);
    let all_seeds = first_seed..first_seed.saturating_add(count);
    // Threads take the seeds in order. After a violation they take no more, and finish those that they have.
    let seeds = all_seeds.take_while(|_| !is_violated.load(Ordering::Relaxed));
    let results = seeds.par_bridge().map(|seed| {
        let history = run_seed(program, seed, extra_arguments)?;
        if history.violation.is_some() {
            is_violated.store(true, Ordering::Relaxed);
        }
        Ok(history)
    });

    let mut histories = results.collect::<anyhow::Result<Vec<_>>>()?;
    histories.sort_by_key(|history| history.seed);
    Ok(histories)
}

/// Returns a metric summed over all histories. `name` is a JSON pointer.
pub fn sum_figure(histories: &[SeedResult], name: &str) -> u64 {
    histories.iter().filter_map(|history| history.report.pointer(name)?.as_u64()).sum()
}
