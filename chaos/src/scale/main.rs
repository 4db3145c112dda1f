//! `hearth-bench-scale`, which `hearth-bench scale` executes: a thousand real cluster members in one process.
//!
//! It is a separate binary, because the simulation replaces the process-wide clock. Results marked `measured` come from the
//! simulated cluster, in which work costs its real CPU time. Results marked `scaled` are extrapolated linearly. The exit
//! status has the same meaning as in the other benchmarks.

mod host;
mod load;
mod network;
#[allow(dead_code, reason = "the cluster simulation uses the other methods")]
#[path = "../cluster_simulation/world/rng.rs"]
mod rng;
mod scenarios;
mod scheduler;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::{Args, Parser, value_parser};
use hearth_proto::limits::RAFT_ELECTION_MS_MAX;
use hearth_workload::BenchReport;
use rand_010::SeedableRng;

use self::scenarios::Scenarios;

/// Runs the metadata plane of a large cluster on a simulated network and clock, under load and failures.
#[derive(Debug, Parser)]
#[command(name = "hearth-bench scale", bin_name = "hearth-bench scale", version)]
struct Arguments {
    #[command(flatten)]
    options: Options,
    /// Writes the report as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Finishes within 60 seconds, with 25 nodes and 250,000 blocks.
    #[arg(long)]
    quick: bool,
    /// Exits with status 5 if a goal is missed.
    #[arg(long)]
    check: bool,
}

#[derive(Clone, Copy, Debug, Args)]
struct Options {
    /// Number of nodes, five of which are directory nodes. A fifth as many join later.
    #[arg(long, default_value_t = 1_000, default_value_if("quick", "true", "25"))]
    nodes: usize,
    /// Number of blocks with which the cluster is filled; at least 4,000 for each node.
    #[arg(long, default_value_t = 20_000_000, default_value_if("quick", "true", "250000"))]
    blocks: u64,
    /// Number of directory groups.
    #[arg(long, default_value_t = hearth_proto::DirectoryGroups::default().count(), value_parser = value_parser!(u32).range(1..=32))]
    groups: u32,
    /// Cores that each node has for metadata.
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u32).range(1..))]
    cores: u32,
    /// Blocks that each node stores and evicts per second, as one chain. 100 blocks of 10 MiB are 1 GB/s.
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u64).range(1..))]
    writes_per_s: u64,
    /// Turns of each host that load 128,000 tokens from another host. With Llama-70B, 15 fill a link of 100 Gbit/s.
    #[arg(long, default_value_t = 15, default_value_if("quick", "true", "60"), value_parser = value_parser!(u64).range(1..))]
    turns_per_minute: u64,
    /// Share of their used processor time that directory nodes keep in the test of admission.
    #[arg(long, default_value_t = 0.3, default_value_if("quick", "true", "0.6"))]
    starved_share: f64,
    /// The election timeout of all nodes.
    #[arg(long, default_value_t = RAFT_ELECTION_MS_MAX)]
    election_timeout_ms: u64,
}

impl Options {
    /// Returns the number of nodes in a rack: 40, or fewer in a small cluster.
    fn rack_nodes(self) -> usize {
        (self.nodes / 5).min(40)
    }

    /// Returns the number of hosts, including those that join later.
    fn host_count(self) -> usize {
        self.nodes + self.nodes / 5
    }

    /// Refuses values that the simulation cannot run.
    fn validate(self) -> anyhow::Result<()> {
        let Self { nodes, blocks, groups, starved_share, .. } = self;
        ensure!((0.01..=1.0).contains(&starved_share), "--starved-share is {starved_share}; use 0.01 to 1");
        ensure!(nodes >= 10, "--nodes is {nodes}; use at least 10");

        // A simulated node cannot wait during the scan of its inventory, so the scan must fit one batch of reports.
        let blocks_per_node_and_group = blocks / nodes as u64 / u64::from(groups);
        ensure!(
            blocks_per_node_and_group <= 30_000,
            "more than 30,000 blocks per node and group; raise --groups"
        );
        Ok(())
    }

    /// Returns the command that repeats a run with these options.
    fn command_line(self) -> String {
        let Self {
            nodes,
            blocks,
            groups,
            cores,
            writes_per_s,
            turns_per_minute,
            election_timeout_ms,
            starved_share,
        } = self;
        format!(
            "hearth-bench scale --nodes {nodes} --blocks {blocks} --groups {groups} --cores {cores} --writes-per-s \
             {writes_per_s} --turns-per-minute {turns_per_minute} --election-timeout-ms {election_timeout_ms} \
             --starved-share {starved_share}"
        )
    }
}

/// The exit status after a wrong answer or a missed goal.
const EXIT_FAILED_CHECK: u8 = 5;

/// The allocator of hearthd, because allocations are a part of the measured time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    if let Ok(filter) = tracing_subscriber::EnvFilter::try_from_env("HEARTH_LOG") {
        tracing_subscriber::fmt().with_env_filter(filter).without_time().with_writer(std::io::stderr).init();
    }
    match run(&Arguments::parse()) {
        Ok(exit_code) => exit_code,
        Err(error) => {
            eprintln!("hearth-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the benchmark and prints its results. Returns [`EXIT_FAILED_CHECK`] if a response was wrong or, with `--check`, a
/// goal was missed.
#[allow(clippy::print_stdout, reason = "the table is the output of the program")]
fn run(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let options = arguments.options;
    options.validate()?;

    // Snapshots are real files. They are kept in memory, because the syncs of all nodes would share one disk.
    let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?;
    mad_turmoil::rand::set_rng(rand_010::rngs::StdRng::seed_from_u64(1));
    let clocks = mad_turmoil::time::SimClocksGuard::init();
    host::install(options.host_count(), folder.path());

    let mut scenarios = Scenarios::new(options);
    let outcome = scenarios.run();
    let figures = std::mem::take(&mut scenarios.figures);
    // Dropping a thousand members would only take time.
    std::mem::forget(scenarios);
    drop(clocks);

    // Results from finished phases are printed even if a later phase failed.
    let report = BenchReport::new(options.command_line(), figures, load::load().wrong);
    println!("{}\nwrong answers: {}", report.table(), report.wrong);
    outcome?;
    if let Some(file) = &arguments.json {
        report.write_json(file).with_context(|| format!("cannot write {}", file.display()))?;
    }

    let has_missed_goal = arguments.check && !report.passes();
    if report.wrong > 0 || has_missed_goal {
        return Ok(ExitCode::from(EXIT_FAILED_CHECK));
    }
    Ok(ExitCode::SUCCESS)
}
