//! `hearth-chaos`: runs fault injection for a range of seeds.

mod commands;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{Parser, Subcommand};
use hearth_chaos::lifecycle::formation;
use hearth_chaos::{ChaosOptions, run};

use commands::{cluster, hostile, lifecycle, linear, moves, store};

/// Number of tasks that put and get.
const TASKS: usize = 6;

/// Kills and pauses one, two or all nodes of a cluster under load, and checks every byte, deadline and acknowledgement.
#[derive(Debug, Parser)]
#[command(name = "hearth-chaos", version, about, args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// First seed. Each run uses the next one.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of runs.
    #[arg(long, default_value_t = 1)]
    runs: u64,
    /// Seconds of faults in each run.
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Number of nodes.
    #[arg(long, default_value_t = 3)]
    nodes: usize,
}

#[derive(Debug, Subcommand)]
enum Command {
    Store(store::StoreArguments),
    Cluster(cluster::ClusterArguments),
    /// Starts four to twelve empty nodes at once with varied seed lists, and checks that they form one cluster.
    Formation {
        /// First seed. Each run uses the next one.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Number of runs.
        #[arg(long, default_value_t = 200)]
        runs: u64,
    },
    Hostile(hostile::HostileArguments),
    Lifecycle(lifecycle::LifecycleArguments),
    Linear(linear::LinearArguments),
    Moves(moves::MovesArguments),
}

fn main() -> ExitCode {
    run_command(&Arguments::parse()).unwrap_or_else(|error| {
        eprintln!("{error:#}");
        ExitCode::FAILURE
    })
}

fn run_command(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let runtime = || tokio::runtime::Runtime::new().context("cannot start the runtime");
    match &arguments.command {
        Some(Command::Store(arguments)) => store::main(arguments),
        Some(Command::Cluster(arguments)) => cluster::main(arguments),
        Some(Command::Formation { seed, runs }) => {
            for seed in *seed..seed + runs {
                let nodes =
                    runtime()?.block_on(formation::run(seed)).with_context(|| format!("seed {seed}"))?;
                eprintln!("seed {seed}: {nodes} nodes are in one cluster");
            }
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::Hostile(arguments)) => runtime()?.block_on(hostile::main(arguments)),
        Some(Command::Lifecycle(arguments)) => runtime()?.block_on(lifecycle::main(arguments)),
        Some(Command::Linear(arguments)) => runtime()?.block_on(linear::main(arguments)),
        Some(Command::Moves(arguments)) => runtime()?.block_on(moves::main(arguments)),
        None => runtime()?.block_on(run_cluster(arguments)),
    }
}

async fn run_cluster(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    for seed in arguments.seed..arguments.seed + arguments.runs {
        let faults_duration = Duration::from_secs(arguments.seconds);
        let options = ChaosOptions { seed, faults_duration, nodes: arguments.nodes, tasks: TASKS };
        let outcome = run(options).await.with_context(|| format!("seed {seed}"))?;
        eprintln!("seed {seed}: {outcome:#?}");
        if let Some(failure) = outcome.failure() {
            eprintln!("seed {seed} fails: {failure}");
            return Ok(ExitCode::from(5));
        }
    }
    Ok(ExitCode::SUCCESS)
}
