//! `directory`: memory, snapshot and restart of a directory with many blocks, each with three replicas.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::Context;
use clap::Args;
use hearth_workload::Figure;

use super::node::{MetadataNode, NodeCommand, NodeStartOptions};
use super::{NODES, run_on_all};
use crate::{ReportArgs, temporary_folder};

/// Number of blocks that are looked up to check whether the replicas of a node are known.
const CHAIN_BLOCKS: u64 = 4_096;

#[derive(Debug, Args)]
pub(crate) struct DirectoryArgs {
    /// Folder for the temporary data [default: the system's].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Number of blocks, each stored on all three nodes; 500000 with --quick.
    #[arg(long, default_value_t = 10_000_000)]
    blocks: u64,
    /// Blocks that a turn of an agent stores together; 1 is like random keys.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u64).range(1..))]
    turn_blocks: u64,
    #[command(flatten)]
    report: ReportArgs,
}

/// Runs the benchmark.
pub(crate) async fn run(args: DirectoryArgs) -> anyhow::Result<bool> {
    let dir = temporary_folder(args.dir.as_deref())?;
    let blocks = if args.report.quick { 500_000 } else { args.blocks };
    let mut nodes: Vec<MetadataNode> = Vec::new();
    let mut starts = Vec::new();
    for number in 0..NODES {
        let seed = nodes.first().map(|first| first.address.clone());
        let start = NodeStartOptions {
            dir: dir.path().join(format!("node-{number}")),
            seed,
            directory_groups: 1,
            shared: true,
            held_blocks: 0,
            turn_blocks: Some(args.turn_blocks),
        };
        nodes.push(MetadataNode::start(&start).await?);
        starts.push(start);
    }
    run_on_all(&mut nodes, |_| NodeCommand::WaitReady { nodes: NODES }).await?;
    let empty = resident_bytes(&nodes)?;
    let (half, _) = fill(&mut nodes, 0..blocks / 2).await?;
    let (full, snapshot_s) = fill(&mut nodes, blocks / 2..blocks).await?;
    let last = nodes.pop().context("there are no nodes")?;
    last.kill().await?;
    let start = NodeStartOptions { held_blocks: blocks, ..starts.pop().context("there are no nodes")? };
    let restarted = Instant::now();
    let mut restarted_node = MetadataNode::start(&start).await?;
    restarted_node.run_command(NodeCommand::AddBlocks { count: 0, total: blocks }).await?;
    let loaded_s = restarted.elapsed().as_secs_f64();
    restarted_node
        .run_command(NodeCommand::WaitReplicas { chain: CHAIN_BLOCKS.min(blocks), replicas: NODES })
        .await?;
    let replicas_counted_s = restarted.elapsed().as_secs_f64();
    let figure = |name: &str, unit: &str, value: f64| Figure::new(name, unit, Some(value));
    let figures = vec![
        figure(
            &format!("{blocks} blocks, three replicas each: additional memory"),
            "bytes per block",
            (full - empty) / blocks as f64,
        ),
        // The buffers of the log are full after the first half, so a larger directory grows by this figure.
        figure(
            "additional memory for the second half of them",
            "bytes per block",
            (full - half) * 2.0 / blocks as f64,
        ),
        figure("snapshots of all groups on all nodes at once, synced", "s", snapshot_s),
        figure("after kill -9: time until the whole directory is in memory", "s", loaded_s),
        figure("time until its own replicas are valid again, compared by digests", "s", replicas_counted_s),
    ];
    args.report.conclude(figures, 0, None)
}

/// Lets all nodes report these blocks and write snapshots. Returns [`resident_bytes`], and the seconds of the snapshots.
async fn fill(nodes: &mut [MetadataNode], blocks: Range<u64>) -> anyhow::Result<(f64, f64)> {
    let (count, total) = (blocks.end - blocks.start, blocks.end);
    run_on_all(nodes, |_| NodeCommand::AddBlocks { count, total }).await?;
    run_on_all(nodes, |_| NodeCommand::WaitReplicas { chain: CHAIN_BLOCKS.min(total), replicas: NODES })
        .await?;
    // A snapshot in progress keeps a copy of the pages that have changed since its start.
    let began = Instant::now();
    run_on_all(nodes, |_| NodeCommand::WriteSnapshots).await?;
    Ok((resident_bytes(nodes)?, began.elapsed().as_secs_f64()))
}

/// Returns the resident memory of the largest process.
fn resident_bytes(nodes: &[MetadataNode]) -> anyhow::Result<f64> {
    nodes.iter().try_fold(0.0, |largest: f64, node| Ok(largest.max(node.resident_bytes()? as f64)))
}
