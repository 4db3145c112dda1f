//! `hearth-chaos-cluster`: one history of a simulated cluster, determined by its seed.
//!
//! `hearth-chaos cluster` runs many histories. Each has its own process, because the simulation replaces the process-wide
//! clock and random number generator.

mod autoscaler;
mod exchange;
mod faults;
mod formation;
mod gray;
mod invariants;
mod run;
mod workload;
mod world;

use std::fmt::Debug;
use std::process::ExitCode;

use clap::Parser;
use hearth_client::planted_bugs::PlantedBug as ClientBug;
use hearth_cluster::planted_bugs::PlantedBug;

use crate::run::HistoryKind;

/// Exit status after a violated invariant or a panic.
const VIOLATION_STATUS: u8 = 5;

/// Simulates a cluster of metadata nodes under faults, and checks every invariant during the run.
#[derive(Debug, Parser)]
#[command(name = "hearth-chaos-cluster", version, about)]
struct Arguments {
    /// Seed that determines the history.
    #[arg(long)]
    seed: u64,
    /// Prints every event.
    #[arg(long)]
    verbose: bool,
    /// Virtual milliseconds with faults. The time for recovery comes on top.
    #[arg(long, default_value_t = 12_000)]
    faults_ms: u64,
    /// Replaces every host of a cluster one after the other, instead of the history that the seed selects.
    #[arg(long)]
    autoscaler: bool,
    /// Lets one host fail in part, instead of the history that the seed selects.
    #[arg(long, conflicts_with = "autoscaler")]
    gray: bool,
    /// Stops all directory nodes together, instead of the history that the seed selects.
    #[arg(long, conflicts_with_all = ["autoscaler", "gray"])]
    mass_stop: bool,
    /// Name of a planted bug to switch on.
    #[arg(long)]
    planted_bug: Option<String>,
}

/// Runs the history of the given seed, and prints its outcome as JSON. Exits with [`VIOLATION_STATUS`] after a violation or
/// a panic.
#[allow(clippy::print_stdout)]
fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Ok(filter) = tracing_subscriber::EnvFilter::try_from_env("HEARTH_LOG") {
        tracing_subscriber::fmt().with_env_filter(filter).without_time().with_writer(std::io::stderr).init();
    }
    if let Some(name) = &arguments.planted_bug {
        if let Some(bug) = find_by_name(PlantedBug::ALL, name) {
            bug.switch_on();
        } else if let Some(bug) = find_by_name(ClientBug::ALL, name) {
            bug.switch_on();
        } else {
            eprintln!("unknown planted bug {name}; cluster/PLANTED_BUGS.md lists them");
            return ExitCode::FAILURE;
        }
    }

    // The history runs on a new thread, because this thread may have drawn random numbers that do not depend on the seed.
    let Arguments { seed, faults_ms, verbose, .. } = arguments;
    let kind = match arguments {
        Arguments { autoscaler: true, .. } => HistoryKind::Autoscaler,
        Arguments { gray: true, .. } => HistoryKind::Gray,
        Arguments { mass_stop: true, .. } => HistoryKind::MassStop,
        _ => HistoryKind::of_seed(seed),
    };
    let history = std::thread::spawn(move || run::run(kind, seed, faults_ms, verbose));
    let Ok(outcome) = history.join() else { return ExitCode::from(VIOLATION_STATUS) };

    println!("{}", outcome.to_json());
    if outcome.violation.is_some() { ExitCode::from(VIOLATION_STATUS) } else { ExitCode::SUCCESS }
}

/// Returns the planted bug whose variant is called `name`.
fn find_by_name<'a, Bug: Debug>(bugs: &'a [Bug], name: &str) -> Option<&'a Bug> {
    bugs.iter().find(|bug| format!("{bug:?}") == name)
}
