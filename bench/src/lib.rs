//! `hearth-bench`: benchmarks of Hearth, each with a peer or a physical limit in the same run.
//!
//! ```text
//! hearth-bench store --quick --check --json store.json
//! ```
//!
//! Every benchmark verifies the answers that it gets. Its result is a
//! [`BenchReport`]: a table on standard output and, with `--json`, a file. The
//! exit status is 5 if an answer was wrong or, with `--check`, if a goal was missed.
//!
//! | Where | Subcommands | What |
//! |---|---|---|
//! | `demo.rs` | `demo`, `replay` | a workload replayed through a cluster |
//! | `fabric/` | `fabric` | transfers between a node and an engine or a GPU |
//! | `store/` | `store`, `recovery` | the NVMe tier of one node, and its restart after a crash |
//! | `pool/` | `pool` | several nodes as one cache: hit rates, moves and the spread of reads |
//! | `processes.rs` | `processes` | start, idle cost and recovery of a hundred real nodes |
//! | `chaos/src/scale/` | `scale` | a thousand nodes on a simulated network, in a program of its own |
//! | `router/` | `router-index`, `router-simulation` | the prefix index, and a simulated fleet of engines |
//! | `measure/` | | processor time, memory and traces, for all benchmarks |

mod demo;
mod fabric;
mod measure;
#[cfg(feature = "sim")]
mod pool;
mod processes;
mod router;
mod store;

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::{Args, Parser, Subcommand};
use hearth_workload::{BenchReport, Figure};
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

use router::{index, simulation};
use store::recovery;

/// Measures Hearth, compares it with peers and physical limits, and verifies every response.
#[derive(Debug, Parser)]
#[command(name = "hearth-bench", version, about)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Starts three nodes with temporary data and replays an agent workload through them.
    Demo(Box<demo::DemoArgs>),
    /// Replays a workload through a running cluster.
    Replay(Box<demo::ReplayClusterArgs>),
    /// Transfers between a node and an engine, compared with bare copies.
    Fabric(fabric::FabricArgs),
    /// Lookups and updates of the router's prefix index.
    RouterIndex(index::IndexArgs),
    /// Hit rate and read rate of several nodes, compared with one node of their capacity and with separate caches.
    #[cfg(feature = "sim")]
    Pool(pool::PoolArgs),
    /// Hit rate and read rate of several nodes, compared with one node of their capacity and with separate caches.
    #[cfg(not(feature = "sim"))]
    #[command(disable_help_flag = true)]
    Pool {
        /// Options of the benchmark; `--help` lists them.
        #[arg(allow_hyphen_values = true)]
        options: Vec<OsString>,
    },
    /// Start, idle cost and recovery of a hundred hearthd processes, compared with ten.
    Processes(processes::ProcessesArgs),
    /// Fills a node, kills it, and reads every block back after recovery.
    Recovery(recovery::RecoveryArgs),
    /// The router with a simulated fleet, compared with round robin, sticky sessions, prefix
    /// overlap, and the rules of SMG and Dynamo.
    RouterSimulation(simulation::SimulationArgs),
    /// A thousand nodes on a simulated network and clock, under load and failures.
    #[command(disable_help_flag = true)]
    Scale {
        /// Options of `hearth-bench-scale`; `--help` lists them.
        #[arg(allow_hyphen_values = true)]
        options: Vec<OsString>,
    },
    /// Gets from NVMe and durable puts, compared with fio.
    Store(Box<store::StoreArgs>),
    /// The bare TCP sender that `fabric` starts as its peer.
    #[command(hide = true)]
    TcpPeer(fabric::tcp_peer::TcpPeerArgs),
}

/// Options of all benchmarks.
#[derive(Debug, Clone, Args)]
struct ReportArgs {
    /// Writes the report as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Finishes within 60 seconds, with fewer measurements.
    #[arg(long)]
    quick: bool,
    /// Exits with status 5 if a goal is missed.
    #[arg(long)]
    check: bool,
}

/// The result of a benchmark that ran to completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Passed,
    /// A response was wrong or, with `--check`, a goal was missed.
    Failed,
}

impl ReportArgs {
    /// Finishes a benchmark: prints its results as a table and, with `--json`, writes them and `detail` to that file. Returns
    /// `Failed` if there were wrong answers or, with `--check`, a goal was missed.
    #[allow(clippy::print_stdout)]
    fn conclude(
        &self,
        figures: Vec<Figure>,
        wrong_answers: u64,
        detail: Option<serde_json::Value>,
    ) -> anyhow::Result<Verdict> {
        let arguments = std::env::args_os().map(|argument| argument.to_string_lossy().into_owned());
        let report =
            BenchReport { detail, ..BenchReport::new(command_line(arguments), figures, wrong_answers) };
        println!("{}", report.table());
        if let Some(file) = &self.json {
            report.write_json(file).with_context(|| format!("cannot write {}", file.display()))?;
        }

        if wrong_answers > 0 {
            return Ok(Verdict::Failed);
        }
        if self.check && !report.passes() {
            return Ok(Verdict::Failed);
        }
        Ok(Verdict::Passed)
    }
}

/// Joins `arguments` into the command line that a report shows. Absolute paths are reduced to their file names, because
/// reports are published.
fn command_line(arguments: impl Iterator<Item = String>) -> String {
    let mut words = Vec::new();
    for argument in arguments {
        // A path may also be the value in `--option=value`.
        let parts: Vec<&str> = argument.split('=').map(shorten_absolute_path).collect();
        words.push(parts.join("="));
    }
    words.join(" ")
}

/// Returns the file name of an absolute path, and any other word unchanged.
fn shorten_absolute_path(word: &str) -> &str {
    match word.rsplit_once('/') {
        Some((_, file_name)) if word.starts_with('/') => file_name,
        _ => word,
    }
}

/// Creates a temporary directory in `parent`, or else in the system's temporary directory.
fn temporary_folder(parent: Option<&Path>) -> anyhow::Result<TempDir> {
    let created = match parent {
        Some(parent) => tempfile::tempdir_in(parent),
        None => tempfile::tempdir(),
    };
    created.context("cannot create a temporary folder")
}

/// Runs the benchmark that the command line selects, and returns its exit status.
pub fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let filter = tracing_subscriber::EnvFilter::try_from_env("HEARTH_LOG")
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("warn"));
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();

    // The peer of the bare TCP stream uses blocking sockets, so it needs no runtime.
    if let Command::TcpPeer(args) = &arguments.command {
        return exit(fabric::tcp_peer::serve(args).map(|()| Verdict::Passed));
    }

    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return exit(Err(error.into())),
    };
    let outcome = runtime.block_on(async {
        let stopped = stop_signal()?;
        tokio::select! {
            outcome = run(arguments.command) => outcome,
            // Dropping the benchmark stops the nodes that it started and removes their data.
            signal = stopped => Err(anyhow::anyhow!("interrupted by {signal}; all started nodes are stopped")),
        }
    });
    // Do not wait for a thread that is still reading a trace.
    runtime.shutdown_background();
    exit(outcome)
}

async fn run(command: Command) -> anyhow::Result<Verdict> {
    match command {
        Command::Demo(args) => demo::run_demo(*args).await,
        Command::Replay(args) => demo::run(*args).await,
        Command::Fabric(args) => fabric::run(args).await,
        Command::RouterIndex(args) => index::run(args).await,
        #[cfg(feature = "sim")]
        Command::Pool(args) => pool::run(args).await,
        #[cfg(not(feature = "sim"))]
        Command::Pool { options } => {
            let error = simulation_command("hearth-bench-pool")?.arg("pool").args(options).exec();
            Err(error).context("cannot start hearth-bench-pool")
        }
        Command::Processes(args) => processes::run(args).await,
        Command::Recovery(args) => recovery::run(args).await,
        Command::Scale { options } => exec_scale(&options),
        Command::RouterSimulation(args) => simulation::run(args).await,
        Command::Store(args) => store::run(*args).await,
        // `main` runs the peer itself, without a runtime.
        Command::TcpPeer(_) => Ok(Verdict::Passed),
    }
}

/// Returns a command for the binary `name`, which simulates time and is therefore not part of a release.
fn simulation_command(name: &str) -> anyhow::Result<std::process::Command> {
    let Ok(program) = hearth_harness::program_path(name) else {
        anyhow::bail!("this benchmark needs the program {name}; run `make build` in a clone");
    };
    Ok(std::process::Command::new(program))
}

/// Replaces this process with `hearth-bench-scale`. Returns only if that fails.
fn exec_scale(options: &[OsString]) -> anyhow::Result<Verdict> {
    let mut command = simulation_command("hearth-bench-scale")?;
    command.args(options);
    // Each Raft group reserves megabytes that it never touches. Huge pages would make them resident for every node.
    command.env("MIMALLOC_ALLOW_THP", "0");
    let error = command.exec();
    Err(error).context("cannot start hearth-bench-scale")
}

/// Installs handlers for SIGINT, SIGTERM and SIGHUP, which from now on no longer terminate the process. The returned future
/// completes with the name of the first signal that arrives.
fn stop_signal() -> anyhow::Result<impl Future<Output = &'static str>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => "SIGINT",
            _ = terminate.recv() => "SIGTERM",
            _ = hang_up.recv() => "SIGHUP",
        }
    })
}

/// Converts the outcome of a benchmark into the exit status: 0 for success, 5 for a wrong answer or a missed goal, and 1
/// if the benchmark could not run. In the last case, the error is printed.
fn exit(outcome: anyhow::Result<Verdict>) -> ExitCode {
    match outcome {
        Ok(Verdict::Passed) => ExitCode::SUCCESS,
        Ok(Verdict::Failed) => ExitCode::from(5),
        Err(error) => {
            eprintln!("hearth-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reported_command_has_all_options_and_no_absolute_paths() {
        let given = "/opt/hearth-bench agents --trace /home/a/t.xz --smg=/bin/smg --model org/name";
        let reported = command_line(given.split(' ').map(str::to_owned));
        assert_eq!(reported, "hearth-bench agents --trace t.xz --smg=smg --model org/name");
    }
}
