//! `hearth-chaos-cluster`: one history of a simulated cluster, determined by its seed.
//!
//! `hearth-chaos cluster` runs many histories. Each has its own process, because the simulation replaces the clock and
//! the random numbers of the whole process.

mod exchange;
mod faults;
mod formation;
mod invariants;
mod run;
mod workload;
mod world;

use std::process::ExitCode;

use clap::Parser;
use hearth_client::planted_bugs::PlantedBug as ClientBug;
use hearth_cluster::planted_bugs::PlantedBug;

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
    /// Name of a planted bug to switch on.
    #[arg(long)]
    planted_bug: Option<String>,
}

#[allow(clippy::print_stdout)]
fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Ok(filter) = tracing_subscriber::EnvFilter::try_from_env("HEARTH_LOG") {
        tracing_subscriber::fmt().with_env_filter(filter).without_time().with_writer(std::io::stderr).init();
    }
    if let Some(name) = &arguments.planted_bug {
        if let Some(bug) = PlantedBug::ALL.iter().find(|bug| format!("{bug:?}") == *name) {
            bug.switch_on();
        } else if let Some(bug) = ClientBug::ALL.iter().find(|bug| format!("{bug:?}") == *name) {
            bug.switch_on();
        } else {
            eprintln!("unknown planted bug {name}; cluster/PLANTED_BUGS.md lists them");
            return ExitCode::FAILURE;
        }
    }
    // A new thread, because this one may have drawn random numbers already, which do not depend on the seed.
    let history = move || run::run(arguments.seed, arguments.faults_ms, arguments.verbose);
    let Ok(outcome) = std::thread::spawn(history).join() else { return ExitCode::from(5) };
    println!("{}", outcome.to_json());
    if outcome.violation.is_some() { ExitCode::from(5) } else { ExitCode::SUCCESS }
}
