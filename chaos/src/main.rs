//! `hearth-chaos`: runs fault injection for a range of seeds.

mod commands;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::{Parser, Subcommand};
use hearth_chaos::formation;

use commands::{cluster, hostile, run, store};

/// Injects faults into simulations and real processes, and checks the invariants of Hearth.
#[derive(Debug, Parser)]
#[command(name = "hearth-chaos", version, about)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Store(store::StoreArguments),
    Cluster(cluster::ClusterArguments),
    /// Starts four to twelve empty nodes concurrently with varied seed lists, and checks that they form one cluster.
    Formation {
        /// First seed. Each run uses the next one.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Number of runs.
        #[arg(long, default_value_t = 200)]
        runs: u64,
    },
    Hostile(hostile::HostileArguments),
    Run(run::RunArguments),
    /// Checks a history that `run` has stored for linearizability.
    CheckHistory {
        /// The stored history.
        file: PathBuf,
    },
}

fn main() -> ExitCode {
    match run_command(&Arguments::parse()) {
        Ok(exit_code) => exit_code,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run_command(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    match &arguments.command {
        Command::Store(arguments) => store::main(arguments),
        Command::Cluster(arguments) => cluster::main(arguments),
        Command::Formation { seed, runs } => form_clusters(*seed, *runs),
        Command::Hostile(arguments) => start_runtime()?.block_on(hostile::main(arguments)),
        Command::Run(arguments) => start_runtime()?.block_on(run::main(arguments)),
        Command::CheckHistory { file } => run::check_history(file),
    }
}

/// Runs `hearth-chaos formation`: one simultaneous first start for each seed.
fn form_clusters(first_seed: u64, runs: u64) -> anyhow::Result<ExitCode> {
    for seed in first_seed..first_seed + runs {
        let result = start_runtime()?.block_on(formation::run(seed));
        let node_count = result.with_context(|| format!("seed {seed}"))?;
        eprintln!("seed {seed}: {node_count} nodes are in one cluster");
    }
    Ok(ExitCode::SUCCESS)
}

fn start_runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Runtime::new().context("cannot start the runtime")
}
