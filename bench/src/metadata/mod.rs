//! `metadata`: rate and latency of metadata changes on three nodes, and latency of lookups.
//!
//! Each node is a process that reports its own blocks. A measurement ends when all nodes have all blocks in
//! their copy of the directory. The nodes sync before they acknowledge a change. They share the cores of the
//! machine, so only the rates per CPU second can be transferred to other machines.

mod block_source;
mod directory;
mod node;
pub(crate) mod processes;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use hearth_workload::{Figure, Goal};

pub(crate) use self::directory::{DirectoryArgs, run as run_directory};
use self::node::{CommandResult, MetadataNode, NodeCommand, NodeStartOptions};
pub(crate) use self::node::{MetadataNodeArgs, run as run_node};
use crate::measure::percentile;
use crate::{ReportArgs, temporary_folder};

const NODES: usize = 3;
/// Goal for the lookup of a chain, at the 99th percentile.
const LOOKUP_GOAL_US: f64 = 100.0;
const CHAIN_BLOCKS: u64 = 1_000;
/// Numbers of consecutive blocks of a chain that were reported together: the whole chain, the blocks of one
/// agent turn, and single blocks, as after a node has reported its whole inventory again.
const REPORT_SIZES: [u64; 3] = [CHAIN_BLOCKS, 16, 1];
/// The nodes are idle if all together use at most [`IDLE_TICKS_MAX`] clock ticks of 10 ms within this
/// interval.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_TICKS_MAX: u64 = 15;
const IDLE_POLLS_MAX: u32 = 30;
/// Load during the measurement of latency, as a share of the rate in the slowest round.
const LOAD_SHARE: f64 = 0.7;

#[derive(Debug, Args)]
pub(crate) struct MetadataArgs {
    /// Folder for the temporary data of the nodes [default: the system's].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Blocks that each node reports in a round; 50000 with --quick. The default is high enough for snapshots
    /// during a round.
    #[arg(long, default_value_t = 1_000_000)]
    blocks: u64,
    /// Number of rounds; 1 with --quick.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Number of Raft groups for the directory.
    #[arg(long, default_value_t = 1)]
    directory_groups: u32,
    #[command(flatten)]
    report: ReportArgs,
}

/// Results of one round.
#[derive(Clone, Copy, Debug)]
struct ChangeRate {
    per_s: f64,
    per_cpu_s: f64,
}

/// Runs the benchmark. Returns false if a lookup was wrong or, with `--check`, a goal was missed.
pub(crate) async fn run(args: MetadataArgs) -> anyhow::Result<bool> {
    let dir = temporary_folder(args.dir.as_deref())?;
    let (blocks, rounds) = if args.report.quick { (50_000, 1) } else { (args.blocks, args.rounds) };
    let mut nodes = start_nodes(dir.path(), args.directory_groups).await?;
    let mut round_rates = Vec::new();
    for round in 1..=u64::from(rounds) {
        let rate = report_new_blocks(&mut nodes, blocks, round * blocks * NODES as u64).await?;
        eprintln!("metadata: round {round}: {:.0} per s, {:.0} per CPU s", rate.per_s, rate.per_cpu_s);
        round_rates.push(rate);
    }
    let mut figures = rate_figures(&round_rates);
    let probes = if args.report.quick { 50 } else { 500 };
    let pause = Duration::from_millis(10);
    let millis = u64::from(probes) * pause.as_millis() as u64;
    let light = probe(&mut nodes, 0, millis, probes).await?;
    // Use the slowest round, because it includes snapshots, which are also written under this load.
    let sustained = round_rates.iter().map(|round_rate| round_rate.per_s).fold(f64::INFINITY, f64::min);
    let per_s = sustained * LOAD_SHARE / NODES as f64;
    let count = (per_s * millis as f64 / 1e3) as u64;
    let loaded = probe(&mut nodes, count, millis, probes).await?;
    // Wait for the rest of the load, which would slow down the lookups.
    let total = (u64::from(rounds) * blocks + count) * NODES as u64 + 2 * u64::from(probes);
    run_on_all(&mut nodes, |_| NodeCommand::AddBlocks { count: 0, total }).await?;
    run_on_all(&mut nodes, |_| NodeCommand::WriteSnapshots).await?;
    wait_until_idle(&nodes).await?;
    let blocks_per_node = u64::from(rounds) * blocks + count;
    let lookups = if args.report.quick { 2_000 } else { 20_000 };
    // Warm up the caches.
    measure_lookups(&mut nodes[0], lookups, 1, blocks_per_node, false).await?;
    let mut measured = Vec::new();
    for report_size in REPORT_SIZES {
        let result = measure_lookups(&mut nodes[0], lookups, report_size, blocks_per_node, false).await?;
        measured.push((report_size, result));
    }
    let memory_reads = nodes[0]
        .run_command(NodeCommand::ReadMemory { rounds: lookups, chain: CHAIN_BLOCKS, blocks: total })
        .await?;
    // Ask a follower, so that the latency includes a call to the leader.
    let linearizable =
        measure_lookups(&mut nodes[2], lookups / 10, CHAIN_BLOCKS, blocks_per_node, true).await?;
    for (share, percent) in [(0.5, "p50"), (0.99, "p99")] {
        let figure = |what: &str, values: &[f64]| {
            Figure::new(format!("{what}, {percent}"), "us", percentile(values, share))
        };
        figures.push(figure("time until a change is committed and found, light load", &light));
        figures.push(figure(
            &format!(
                "the same, beside {:.0} other changes per s, 70% of the slowest round",
                per_s * NODES as f64
            ),
            &loaded,
        ));
        for (report_size, result) in &measured {
            let what =
                format!("lookup of a chain of {CHAIN_BLOCKS} blocks, local, {}", describe_size(*report_size));
            let lookup = figure(&what, &result.latencies_us);
            let lookup = match percentile(&memory_reads.latencies_us, share) {
                Some(limit) => lookup.with_peer("two random memory reads for each block", limit),
                None => lookup,
            };
            let is_chain = *report_size > 1;
            figures.push(if share > 0.9 && is_chain {
                lookup.with_goal(Goal::AtMost(LOOKUP_GOAL_US))
            } else {
                lookup
            });
        }
        figures.push(figure("the same chain, linearizable, from a follower", &linearizable.latencies_us));
    }
    let wrong = linearizable.wrong + measured.iter().map(|(_, result)| result.wrong).sum::<u64>();
    args.report.conclude(figures, wrong, None)
}

async fn start_nodes(dir: &Path, groups: u32) -> anyhow::Result<Vec<MetadataNode>> {
    let mut nodes: Vec<MetadataNode> = Vec::new();
    for number in 0..NODES {
        let seed = nodes.first().map(|first| first.address.clone());
        let dir = dir.join(format!("node-{number}"));
        nodes.push(
            MetadataNode::start(&NodeStartOptions {
                dir,
                seed,
                directory_groups: groups,
                ..NodeStartOptions::default()
            })
            .await?,
        );
    }
    run_on_all(&mut nodes, |_| NodeCommand::WaitReady { nodes: NODES }).await?;
    Ok(nodes)
}

/// Every node reports `count` new blocks. Waits until all nodes have `total` blocks.
async fn report_new_blocks(nodes: &mut [MetadataNode], count: u64, total: u64) -> anyhow::Result<ChangeRate> {
    let done = run_on_all(nodes, |_| NodeCommand::AddBlocks { count, total }).await?;
    let changes = (count * NODES as u64) as f64;
    let elapsed_s = done.iter().map(|done| done.elapsed_s).fold(0.0, f64::max);
    let cpu_s: f64 = done.iter().map(|done| done.cpu_s).sum();
    Ok(ChangeRate { per_s: changes / elapsed_s, per_cpu_s: changes / cpu_s })
}

/// Every node reports `count` blocks, evenly distributed over `millis`. Meanwhile, the first node measures
/// `probes` changes.
async fn probe(nodes: &mut [MetadataNode], count: u64, millis: u64, probes: u32) -> anyhow::Result<Vec<f64>> {
    let per_s = count as f64 / (millis as f64 / 1e3);
    let command =
        |number| NodeCommand::Probe { count, per_s, millis, probes: if number == 0 { probes } else { 0 } };
    let done = run_on_all(nodes, command).await?;
    Ok(done.into_iter().next().map(|first| first.latencies_us).unwrap_or_default())
}

/// Waits until the nodes are idle. After a load, RocksDB still deletes logs in the background.
async fn wait_until_idle(nodes: &[MetadataNode]) -> anyhow::Result<()> {
    let used = || nodes.iter().map(MetadataNode::cpu_ticks).sum::<anyhow::Result<u64>>();
    for _ in 0..IDLE_POLLS_MAX {
        let before = used()?;
        tokio::time::sleep(IDLE_POLL_INTERVAL).await;
        if used()? - before <= IDLE_TICKS_MAX {
            return Ok(());
        }
    }
    eprintln!("metadata: the nodes are still busy; lookups may be slower");
    Ok(())
}

/// Describes how the blocks of a chain were reported.
fn describe_size(report_size: u64) -> String {
    match report_size {
        CHAIN_BLOCKS => "reported together".into(),
        1 => "reported one by one".into(),
        report_size => format!("reported in groups of {report_size}"),
    }
}

async fn measure_lookups(
    node: &mut MetadataNode,
    rounds: u32,
    report_size: u64,
    blocks: u64,
    linearizable: bool,
) -> anyhow::Result<CommandResult> {
    node.run_command(NodeCommand::Lookup {
        rounds,
        chain: CHAIN_BLOCKS.min(blocks),
        report_size,
        blocks,
        linearizable,
    })
    .await
}

/// Sends a command to every node at the same time, and waits for all results.
async fn run_on_all(
    nodes: &mut [MetadataNode],
    command: impl Fn(usize) -> NodeCommand,
) -> anyhow::Result<Vec<CommandResult>> {
    let commands = nodes.iter_mut().enumerate().map(|(number, node)| node.run_command(command(number)));
    futures::future::try_join_all(commands).await
}

/// Returns the median rates of all rounds.
fn rate_figures(round_rates: &[ChangeRate]) -> Vec<Figure> {
    let per_s: Vec<f64> = round_rates.iter().map(|rate| rate.per_s).collect();
    let per_cpu_s: Vec<f64> = round_rates.iter().map(|rate| rate.per_cpu_s).collect();
    let name = "changes committed and applied on three nodes";
    vec![
        Figure::new(name, "per s", percentile(&per_s, 0.5)),
        Figure::new(format!("{name}, processor time"), "per CPU s", percentile(&per_cpu_s, 0.5)),
    ]
}
