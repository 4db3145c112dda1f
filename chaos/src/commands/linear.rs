//! `hearth-chaos linear`: histories of real processes, checked for linearizability.

use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::Context;
use hearth_chaos::linearizability::{
    CheckResult, History, LinearOptions, LinearOutcome, PartitionSupport, Summary, check,
    detect_partition_support, run,
};
use hearth_tests::FakeClock;

use super::{command_line, write_json};

/// Number of clients in a history.
const CLIENTS: u32 = 8;
/// Number of objects that the clients share. With so few, their operations often conflict.
const KEYS: u64 = 9;

/// Checks claims, pins and reads of a real cluster for linearizability while its nodes are killed, paused and
/// partitioned and their clocks jump. In every other history no clock jumps, so that expiry times are checked exactly.
/// Histories are stored in ~/.cache/hearth/histories.
#[derive(Debug, clap::Args)]
pub(crate) struct LinearArguments {
    /// First seed. Each history uses the next one.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of histories, each with a new cluster.
    #[arg(long, default_value_t = 1)]
    histories: u64,
    /// Seconds of faults in each history.
    #[arg(long, default_value_t = 7)]
    seconds: u64,
    /// Writes a summary of all histories to a file.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Checks a stored history and runs none.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["histories", "seed", "json"])]
    check: Option<PathBuf>,
}

fn check_stored(file: &std::path::Path) -> anyhow::Result<ExitCode> {
    let CheckResult { verdict, states } = check(&History::read(file)?);
    eprintln!("{verdict:#?}\n{states} states were searched");
    Ok(if verdict.is_pass() { ExitCode::SUCCESS } else { ExitCode::from(5) })
}

pub(crate) async fn main(arguments: &LinearArguments) -> anyhow::Result<ExitCode> {
    if let Some(file) = &arguments.check {
        return check_stored(file);
    }
    let folder = cache_folder().context("no folder for the histories: set XDG_CACHE_HOME or HOME")?;
    let (partitions, clock_jumps) = available_faults();
    let (started, git_version, mut summary) = (Instant::now(), git_version(), Summary::default());
    let mut seed = arguments.seed;
    // Repeat inconclusive histories, but not forever.
    while summary.histories() < arguments.histories && summary.failures() <= arguments.histories / 10 {
        let options = LinearOptions {
            seed,
            faults_duration: Duration::from_secs(arguments.seconds),
            clients: CLIENTS,
            keys: KEYS,
            folder: Some(folder.clone()),
            partitions,
            clock_jumps: clock_jumps && seed.is_multiple_of(2),
        };
        match run(&options).await {
            Ok(outcome) => {
                summary.add(&options, &outcome);
                print_outcome(&options, &outcome);
            }
            Err(error) => {
                eprintln!("seed {seed}: {error:#}");
                summary.add_error(seed, &error);
            }
        }
        write_report(arguments, git_version.as_deref(), &summary, started.elapsed())?;
        seed += 1;
    }
    let has_all_histories = summary.histories() >= arguments.histories;
    Ok(match (summary.is_pass(), has_all_histories) {
        (true, true) => ExitCode::SUCCESS,
        (true, false) => ExitCode::FAILURE,
        (false, _) => ExitCode::from(5),
    })
}

/// Returns the options that this machine supports, and prints those that it does not.
fn available_faults() -> (bool, bool) {
    let partition_support = detect_partition_support();
    match partition_support {
        PartitionSupport::None => {
            eprintln!("NOT TESTED: partitions, which need root and the commands `ip` and `bridge`");
        }
        PartitionSupport::Links => {
            eprintln!("NOT TESTED: one-way partitions, which need the command `nft` and its kernel module");
        }
        PartitionSupport::Directions => {}
    }
    let clock_jumps = FakeClock::find().is_some();
    if !clock_jumps {
        eprintln!("NOT TESTED: clock jumps, which need libfaketime (package faketime)");
    }
    (partition_support != PartitionSupport::None, clock_jumps)
}

fn print_outcome(options: &LinearOptions, outcome: &LinearOutcome) {
    let (total, faults) = (outcome.total_operations(), &outcome.faults);
    let LinearOptions { seed, clock_jumps, .. } = options;
    let CheckResult { verdict, states } = &outcome.check_result;
    eprintln!(
        "seed {seed}: {} of {} operations answered, clocks jump: {clock_jumps}, {faults:?}, {states} states in {:?}",
        total.answered, total.all, outcome.checked_in
    );
    if !outcome.reporters_stayed_up {
        eprintln!("seed {seed} is inconclusive: a reporter was declared down");
    }
    if !verdict.is_pass() {
        let file = outcome.file.as_ref().map(|file| file.display().to_string()).unwrap_or_default();
        eprintln!("seed {seed}: {verdict:#?}\nto check it again: hearth-chaos linear --check {file}");
    }
}

/// Writes the summary. Call it after every history, so that an interrupted run leaves its results.
fn write_report(
    arguments: &LinearArguments,
    git_version: Option<&str>,
    summary: &Summary,
    took: Duration,
) -> anyhow::Result<()> {
    let Some(path) = &arguments.json else { return Ok(()) };
    let report = serde_json::json!({
        "command": command_line(),
        "commit": git_version,
        "first_seed": arguments.seed,
        "seconds": took.as_secs(),
        "summary": summary,
    });
    write_json(path, &report)
}

/// Returns the git version if the program runs in a working copy.
fn git_version() -> Option<String> {
    let described =
        Command::new("git").args(["describe", "--always", "--dirty", "--abbrev=12"]).output().ok()?;
    let text = String::from_utf8(described.stdout).ok()?;
    described.status.success().then(|| text.trim().to_owned())
}

fn cache_folder() -> Option<PathBuf> {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let cache = cache.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache")))?;
    Some(cache.join("hearth/histories"))
}
