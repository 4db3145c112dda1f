//! `replay` sends a workload through a running cluster, and `demo` through three nodes that it starts. Both
//! verify every byte.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use hearth_client::{Client, ClientConfig};
use hearth_harness::{ClusterOptions, NodeOptions, TestCluster};
use hearth_workload::{CheckError, HearthStore, Progress, ReplayArgs, ReplayReport};

use crate::Verdict;

/// Number of requests that the demo replays from one generated session, unless the user chooses the workload. Without
/// optimisation they take about 20 seconds.
const GENERATED_REQUESTS_DEFAULT: usize = 80;
/// Number of requests of a trace. They take some minutes.
const TRACE_REQUESTS_DEFAULT: usize = 1_500;
/// Time that a node has for a clean stop after the replay, before the demo fails.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The end of a successful demo's output.
const NEXT_STEPS: &str = "\
What to try next:
  - Connect vLLM and prove its first hit, with or without a GPU: docs/quickstart.md
  - See real engines with and without Hearth, in a clone (8 GB): make agents
  - Replay your own trace: hearth-bench demo --trace FILE, or in a clone: make demo TRACE=FILE";

#[derive(Debug, Args)]
pub(crate) struct ReplayClusterArgs {
    /// Address of any node (its --listen). The workers use all nodes in the cluster.
    #[arg(long, env = "HEARTH_ADDR", default_value = "127.0.0.1:7400", value_name = "HOST:PORT")]
    addr: String,
    #[command(flatten)]
    replay: ReplayArgs,
}

/// Replays the workload through a running cluster.
pub(crate) async fn run(args: ReplayClusterArgs) -> anyhow::Result<Verdict> {
    let client = Client::connect(ClientConfig::new([args.addr])).await?;
    let workers = hearth_workload::worker_clients(&client).await?;
    let report = replay_through(workers, &args.replay).await?;
    let check = if args.replay.check { report.check() } else { report.check_served() };
    Ok(report_check(check))
}

#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// Nodes to start.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: u64,
    /// Memory for blocks on each node.
    #[arg(long, default_value = "1GiB", value_name = "SIZE")]
    host_capacity: String,
    /// Disk space for blocks on each node.
    #[arg(long, default_value = "4GiB", value_name = "SIZE")]
    nvme_capacity: String,
    /// Directory for the charts and the report.
    #[arg(long, default_value = "demo", value_name = "DIR")]
    out: PathBuf,
    #[command(flatten)]
    replay: ReplayArgs,
}

/// Starts a cluster, replays the workload and stops all nodes. Returns `Passed` if blocks were hit, every byte
/// was correct, and neither a call nor a node failed.
pub(crate) async fn run_demo(args: DemoArgs) -> anyhow::Result<Verdict> {
    let replay = apply_defaults(args.replay, &args.out)?;
    eprintln!("starting {} hearthd processes on loopback with temporary data", args.nodes);
    let node = NodeOptions {
        host_capacity: args.host_capacity,
        nvme_capacity: args.nvme_capacity,
        ..NodeOptions::production()
    };
    let options = ClusterOptions { nodes: args.nodes as usize, node, ..ClusterOptions::default() };
    let mut cluster = TestCluster::start(options).await?;

    let mut clients = Vec::new();
    for home in 0..cluster.nodes.len() {
        clients.push(cluster.client(home).await?);
    }
    let report = replay_through(clients, &replay).await?;

    eprintln!("stopping the nodes");
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        ensure!(node.is_running(), "node {index} ended during the replay:\n{}", node.log_tail());
        let status = node.stop(STOP_TIMEOUT).await?;
        ensure!(status.success(), "node {index} did not stop cleanly:\n{}", node.log_tail());
    }

    let mut check = report.check_no_failures();
    if check.is_ok() && replay.check {
        check = report.check();
    }
    if check.is_ok() {
        print_conclusion(&report);
    }
    Ok(report_check(check))
}

/// Prints what a successful demo has shown, and what the user can try next.
#[allow(clippy::print_stdout)]
fn print_conclusion(report: &ReplayReport) {
    let requests = report.total.requests;
    let node_count = report.workers.len();
    let hit_percent = report.hit_rate_tokens_percent;
    let bound_percent = report.bound_tokens_percent;
    let read_gb = report.total.bytes_read as f64 / 1e9;

    println!("\nWhat this demo has shown:");
    println!(
        "  - {node_count} node(s) served {requests} requests as one cache. Each session used the nodes in turn."
    );
    println!(
        "  - Hearth had {hit_percent:.1}% of the prompt tokens, which an engine would not have to compute."
    );
    println!("    An infinite cache would have had {bound_percent:.1}%.");
    println!("  - Every byte of the {read_gb:.1} GB read was correct, and no call failed.");
    println!("No model ran: the blocks were generated, and all processes shared this host.");
    if cfg!(debug_assertions) {
        println!("This build is not optimised for speed. To measure rates and latencies, use `make build`.");
    }
    println!("\n{NEXT_STEPS}");
}

/// Creates the directory `out`, and fills in the options that the user has not given: a workload that is small enough for a
/// demo, and files in `out` for the charts and the report.
fn apply_defaults(mut replay: ReplayArgs, out: &Path) -> anyhow::Result<ReplayArgs> {
    std::fs::create_dir_all(out).with_context(|| format!("cannot create the folder {}", out.display()))?;
    replay.plot.get_or_insert_with(|| out.join("replay.svg"));
    replay.json.get_or_insert_with(|| out.join("replay.json"));

    let has_limit = replay.sessions.is_some() || replay.requests.is_some();
    if has_limit || replay.agents.is_some() {
        return Ok(replay);
    }

    if replay.trace.is_none() {
        // The skipped sessions must be generated too.
        replay.agents = Some(replay.skip.saturating_add(1));
        replay.requests = Some(GENERATED_REQUESTS_DEFAULT);
    } else {
        eprintln!(
            "replaying the first {TRACE_REQUESTS_DEFAULT} requests; use --requests or --sessions to change this"
        );
        replay.requests = Some(TRACE_REQUESTS_DEFAULT);
    }
    Ok(replay)
}

/// Converts a replay's check result into the benchmark verdict. A failure is also printed.
fn report_check(check: Result<(), CheckError>) -> Verdict {
    match check {
        Ok(()) => Verdict::Passed,
        Err(failure) => {
            eprintln!("hearth-bench: {failure}");
            Verdict::Failed
        }
    }
}

/// Replays the workload with one worker for each client, and prints the report.
#[allow(clippy::print_stdout)]
async fn replay_through(workers: Vec<Client>, args: &ReplayArgs) -> anyhow::Result<ReplayReport> {
    let stores =
        workers.into_iter().map(|client| Arc::new(HearthStore::new(client, args.block_bytes))).collect();
    let report = hearth_workload::run(args, stores, Progress::detect()).await?;
    println!("{}", report.table());
    if let Some(plot) = &args.plot {
        println!("plot:   {}", plot.display());
    }
    if let Some(report_file) = &args.json {
        println!("report: {}", report_file.display());
    }
    Ok(report)
}
