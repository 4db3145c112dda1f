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
use self::node::{CommandResult, LookupConsistency, LookupPlan, MetadataNode, NodeCommand, NodeStartOptions};
pub(crate) use self::node::{MetadataNodeArgs, run as run_node};
use crate::measure::percentile;
use crate::{ReportArgs, Verdict, temporary_folder};

const NODES: usize = 3;
/// Goal for the lookup of a chain, at the 99th percentile.
const LOOKUP_GOAL_US: f64 = 100.0;
/// Number of blocks in one lookup.
const CHAIN_BLOCKS: u64 = 1_000;
/// Numbers of consecutive blocks of a chain that were reported together: the whole chain, the blocks of one
/// agent turn, and single blocks, as after a node has reported its whole inventory again.
const REPORT_SIZES: [u64; 3] = [CHAIN_BLOCKS, 16, 1];
/// The nodes are idle if all together use at most [`IDLE_TICKS_MAX`] clock ticks of 10 ms within this
/// interval.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_TICKS_MAX: u64 = 15;
/// After this number of intervals, the lookups start although the nodes are busy.
const IDLE_POLLS_MAX: u32 = 30;
/// Load during the measurement of latency, as a share of the rate in the slowest round.
const LOAD_SHARE: f64 = 0.7;
/// Time between two probes. Their number and this interval determine how long the load lasts.
const PROBE_INTERVAL_MS: u64 = 10;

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

/// Latencies of single changes, from the report of a block until a lookup finds it.
struct ChangeLatencies {
    light_load_us: Vec<f64>,
    under_load_us: Vec<f64>,
    /// Rate of the load, of all nodes together.
    load_per_s: f64,
    /// Number of blocks that each node has reported as load.
    load_blocks: u64,
}

/// Results of the lookups and of their physical limit.
struct LookupLatencies {
    /// Local lookups, with the entry of [`REPORT_SIZES`] that their chains have.
    local: Vec<(u64, CommandResult)>,
    memory_reads: CommandResult,
    linearizable: CommandResult,
}

/// A percentile that the report has for every latency.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Percentile {
    P50,
    P99,
}

impl Percentile {
    fn share(self) -> f64 {
        match self {
            Self::P50 => 0.5,
            Self::P99 => 0.99,
        }
    }

    /// Returns this percentile of `latencies_us` as a figure.
    fn figure(self, name: &str, latencies_us: &[f64]) -> Figure {
        let label = match self {
            Self::P50 => "p50",
            Self::P99 => "p99",
        };
        Figure::new(format!("{name}, {label}"), "us", percentile(latencies_us, self.share()))
    }
}

/// Runs the benchmark. Returns `Failed` if a lookup was wrong or, with `--check`, a goal was missed.
pub(crate) async fn run(args: MetadataArgs) -> anyhow::Result<Verdict> {
    let is_quick = args.report.quick;
    let round_blocks = if is_quick { 50_000 } else { args.blocks };
    let rounds = if is_quick { 1 } else { u64::from(args.rounds) };
    let probes = if is_quick { 50 } else { 500 };
    let lookup_count = if is_quick { 2_000 } else { 20_000 };
    let dir = temporary_folder(args.dir.as_deref())?;
    let mut nodes = start_nodes(dir.path(), args.directory_groups).await?;

    let mut round_rates = Vec::new();
    for round in 1..=rounds {
        let total_blocks = round * round_blocks * NODES as u64;
        let rate = report_new_blocks(&mut nodes, round_blocks, total_blocks).await?;
        eprintln!("metadata: round {round}: {:.0} per s, {:.0} per CPU s", rate.per_s, rate.per_cpu_s);
        round_rates.push(rate);
    }
    let changes = measure_change_latencies(&mut nodes, &round_rates, probes).await?;

    // Wait for the rest of the load, which would slow down the lookups. The directory also has the probes of both loads.
    let blocks_per_node = rounds * round_blocks + changes.load_blocks;
    let total_blocks = blocks_per_node * NODES as u64 + 2 * u64::from(probes);
    run_on_all(&mut nodes, |_| NodeCommand::AddBlocks { count: 0, total: total_blocks }).await?;
    run_on_all(&mut nodes, |_| NodeCommand::WriteSnapshots).await?;
    wait_until_idle(&nodes).await?;
    let lookups = measure_lookups(&mut nodes, lookup_count, blocks_per_node, total_blocks).await?;

    let mut figures = rate_figures(&round_rates);
    figures.extend(latency_figures(&changes, &lookups, Percentile::P50));
    figures.extend(latency_figures(&changes, &lookups, Percentile::P99));
    let wrong_local: u64 = lookups.local.iter().map(|(_, result)| result.wrong_blocks).sum();
    args.report.conclude(figures, wrong_local + lookups.linearizable.wrong_blocks, None)
}

/// Starts a cluster, and waits until all its nodes are voters.
async fn start_nodes(dir: &Path, directory_groups: u32) -> anyhow::Result<Vec<MetadataNode>> {
    let mut nodes: Vec<MetadataNode> = Vec::new();
    for number in 0..NODES {
        let options = NodeStartOptions {
            dir: dir.join(format!("node-{number}")),
            seed: nodes.first().map(|first| first.address.clone()),
            directory_groups,
            ..NodeStartOptions::default()
        };
        nodes.push(MetadataNode::start(&options).await?);
    }
    run_on_all(&mut nodes, |_| NodeCommand::WaitReady { nodes: NODES }).await?;
    Ok(nodes)
}

/// Runs one round: every node reports `count` new blocks, and waits until its copy of the directory has `total` blocks.
/// Returns the changes of all nodes per second of the slowest node, and per processor second of all nodes.
async fn report_new_blocks(nodes: &mut [MetadataNode], count: u64, total: u64) -> anyhow::Result<ChangeRate> {
    let results = run_on_all(nodes, |_| NodeCommand::AddBlocks { count, total }).await?;
    let changes = (count * NODES as u64) as f64;
    let slowest_s = results.iter().map(|result| result.elapsed_s).fold(0.0, f64::max);
    let cpu_s: f64 = results.iter().map(|result| result.cpu_s).sum();
    Ok(ChangeRate { per_s: changes / slowest_s, per_cpu_s: changes / cpu_s })
}

/// Measures the latency of `probes` single changes twice: on idle nodes, and while the nodes report other blocks at
/// [`LOAD_SHARE`] of the slowest round's rate.
async fn measure_change_latencies(
    nodes: &mut [MetadataNode],
    round_rates: &[ChangeRate],
    probes: u32,
) -> anyhow::Result<ChangeLatencies> {
    let duration_ms = u64::from(probes) * PROBE_INTERVAL_MS;
    let light_load_us = probe(nodes, 0, duration_ms, probes).await?;

    // Use the slowest round, because it includes snapshots, which are also written under this load.
    let slowest_per_s = round_rates.iter().map(|rate| rate.per_s).fold(f64::INFINITY, f64::min);
    let node_load_per_s = slowest_per_s * LOAD_SHARE / NODES as f64;
    let load_blocks = (node_load_per_s * duration_ms as f64 / 1e3) as u64;
    let under_load_us = probe(nodes, load_blocks, duration_ms, probes).await?;
    Ok(ChangeLatencies {
        light_load_us,
        under_load_us,
        load_per_s: node_load_per_s * NODES as f64,
        load_blocks,
    })
}

/// Lets every node report `count` blocks as load, evenly distributed over `duration_ms`. Meanwhile, the first node
/// reports `probes` single blocks. Returns for each of those the microseconds until a lookup found it.
async fn probe(
    nodes: &mut [MetadataNode],
    count: u64,
    duration_ms: u64,
    probes: u32,
) -> anyhow::Result<Vec<f64>> {
    let per_s = count as f64 / (duration_ms as f64 / 1e3);
    let mut results = run_on_all(nodes, |number| {
        let probes = if number == 0 { probes } else { 0 };
        NodeCommand::Probe { count, per_s, duration_ms, probes }
    })
    .await?;
    Ok(results.remove(0).latencies_us)
}

/// Waits until the nodes use almost no processor time, so that background work does not slow the lookups: after a load,
/// RocksDB still deletes logs. After [`IDLE_POLLS_MAX`] intervals, prints a warning and returns anyway.
async fn wait_until_idle(nodes: &[MetadataNode]) -> anyhow::Result<()> {
    for _ in 0..IDLE_POLLS_MAX {
        let ticks_before = sum_cpu_ticks(nodes)?;
        tokio::time::sleep(IDLE_POLL_INTERVAL).await;
        if sum_cpu_ticks(nodes)? - ticks_before <= IDLE_TICKS_MAX {
            return Ok(());
        }
    }
    eprintln!("metadata: the nodes are still busy; lookups may be slower");
    Ok(())
}

fn sum_cpu_ticks(nodes: &[MetadataNode]) -> anyhow::Result<u64> {
    nodes.iter().map(MetadataNode::cpu_ticks).sum()
}

/// Returns the words for an entry of [`REPORT_SIZES`] in the name of a figure.
fn describe_size(report_size: u64) -> String {
    match report_size {
        CHAIN_BLOCKS => "reported together".into(),
        1 => "reported one by one".into(),
        report_size => format!("reported in groups of {report_size}"),
    }
}

/// Measures the latency of lookups: `count` local ones for each of the [`REPORT_SIZES`], `count` rounds of plain memory
/// reads as their physical limit, and `count / 10` linearizable ones.
async fn measure_lookups(
    nodes: &mut [MetadataNode],
    count: u32,
    blocks_per_node: u64,
    total_blocks: u64,
) -> anyhow::Result<LookupLatencies> {
    let plan = LookupPlan {
        rounds: count,
        chain_blocks: CHAIN_BLOCKS.min(blocks_per_node),
        report_size: 1,
        blocks_per_node,
        consistency: LookupConsistency::Local,
    };
    // Warm up the caches.
    nodes[0].run_command(NodeCommand::Lookup(plan)).await?;

    let mut local = Vec::new();
    for report_size in REPORT_SIZES {
        let result = nodes[0].run_command(NodeCommand::Lookup(LookupPlan { report_size, ..plan })).await?;
        local.push((report_size, result));
    }

    let read_memory =
        NodeCommand::ReadMemory { rounds: count, chain_blocks: CHAIN_BLOCKS, blocks: total_blocks };
    let memory_reads = nodes[0].run_command(read_memory).await?;

    let linearizable_plan = LookupPlan {
        rounds: count / 10,
        report_size: CHAIN_BLOCKS,
        consistency: LookupConsistency::Linearizable,
        ..plan
    };
    // Ask a follower, so that the latency includes a call to the leader.
    let linearizable = nodes[2].run_command(NodeCommand::Lookup(linearizable_plan)).await?;
    Ok(LookupLatencies { local, memory_reads, linearizable })
}

/// Runs `command(index)` on the node with each index, all at the same time. Returns the results in the order of the
/// nodes.
async fn run_on_all(
    nodes: &mut [MetadataNode],
    command: impl Fn(usize) -> NodeCommand,
) -> anyhow::Result<Vec<CommandResult>> {
    let commands = nodes.iter_mut().enumerate().map(|(number, node)| node.run_command(command(number)));
    futures::future::try_join_all(commands).await
}

/// Returns two figures with the medians over all rounds: the changes per second, and the changes per processor second.
fn rate_figures(round_rates: &[ChangeRate]) -> Vec<Figure> {
    let per_s: Vec<f64> = round_rates.iter().map(|rate| rate.per_s).collect();
    let per_cpu_s: Vec<f64> = round_rates.iter().map(|rate| rate.per_cpu_s).collect();
    let name = "changes committed and applied on three nodes";
    vec![
        Figure::new(name, "per s", percentile(&per_s, 0.5)),
        Figure::new(format!("{name}, processor time"), "per CPU s", percentile(&per_cpu_s, 0.5)),
    ]
}

/// Returns a figure with the percentile `rank` for each measured latency: changes under both loads, local lookups, and
/// linearizable lookups. The goal applies only to the p99 of local lookups whose blocks were not reported one by one.
fn latency_figures(changes: &ChangeLatencies, lookups: &LookupLatencies, rank: Percentile) -> Vec<Figure> {
    let light_name = "time until a change is committed and found, light load";
    let loaded_name =
        format!("the same, beside {:.0} other changes per s, 70% of the slowest round", changes.load_per_s);
    let mut figures = vec![
        rank.figure(light_name, &changes.light_load_us),
        rank.figure(&loaded_name, &changes.under_load_us),
    ];

    let limit_us = percentile(&lookups.memory_reads.latencies_us, rank.share());
    for (report_size, result) in &lookups.local {
        let name =
            format!("lookup of a chain of {CHAIN_BLOCKS} blocks, local, {}", describe_size(*report_size));
        let mut figure = rank.figure(&name, &result.latencies_us);
        if let Some(limit_us) = limit_us {
            figure = figure.with_peer("two random memory reads for each block", limit_us);
        }
        if rank == Percentile::P99 && *report_size > 1 {
            figure = figure.with_goal(Goal::AtMost(LOOKUP_GOAL_US));
        }
        figures.push(figure);
    }
    figures.push(
        rank.figure("the same chain, linearizable, from a follower", &lookups.linearizable.latencies_us),
    );
    figures
}
