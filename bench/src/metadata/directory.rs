//! `directory`: memory, snapshot and restart of a directory with many blocks, each with three replicas.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::Context;
use clap::Args;
use hearth_workload::Figure;

use super::node::{MetadataNode, NodeCommand, NodeStartOptions};
use super::{NODES, run_on_all};
use crate::{ReportArgs, Verdict, temporary_folder};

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

/// The measurements after the nodes have reported blocks and written snapshots.
struct FilledDirectory {
    /// Resident memory of the largest process.
    resident_bytes: f64,
    snapshot_s: f64,
}

/// Measures the memory and the snapshot time of a directory on three nodes, when it has half of the blocks and when it
/// has all. Then kills the last node, and measures how long it needs to recover after its restart.
pub(crate) async fn run(args: DirectoryArgs) -> anyhow::Result<Verdict> {
    let dir = temporary_folder(args.dir.as_deref())?;
    let blocks = if args.report.quick { 500_000 } else { args.blocks };
    let mut nodes: Vec<MetadataNode> = Vec::new();
    let mut start_options = Vec::new();
    for number in 0..NODES {
        let seed = nodes.first().map(|first| first.address.clone());
        let options = NodeStartOptions {
            dir: dir.path().join(format!("node-{number}")),
            seed,
            directory_groups: 1,
            shared: true,
            held_blocks: 0,
            turn_blocks: Some(args.turn_blocks),
        };
        nodes.push(MetadataNode::start(&options).await?);
        start_options.push(options);
    }
    run_on_all(&mut nodes, |_| NodeCommand::WaitReady { nodes: NODES }).await?;

    let empty_bytes = largest_resident_bytes(&nodes)?;
    let half = fill(&mut nodes, 0..blocks / 2).await?;
    let full = fill(&mut nodes, blocks / 2..blocks).await?;

    let last_node = nodes.pop().context("there are no nodes")?;
    let last_options = start_options.pop().context("there are no nodes")?;
    last_node.kill().await?;
    let restart_options = NodeStartOptions { held_blocks: blocks, ..last_options };
    let restarted = Instant::now();
    let mut restarted_node = MetadataNode::start(&restart_options).await?;
    // Adding no blocks only waits until the node has all of them in its directory.
    restarted_node.run_command(NodeCommand::AddBlocks { count: 0, total: blocks }).await?;
    let loaded_s = restarted.elapsed().as_secs_f64();
    restarted_node.run_command(wait_for_all_replicas(blocks)).await?;
    let replicas_valid_s = restarted.elapsed().as_secs_f64();

    let figures = vec![
        Figure::new(
            format!("{blocks} blocks, three replicas each: additional memory"),
            "bytes per block",
            (full.resident_bytes - empty_bytes) / blocks as f64,
        ),
        // The first half also fills the buffers of the log. Only the second half shows what each further block costs.
        Figure::new(
            "additional memory for the second half of them",
            "bytes per block",
            (full.resident_bytes - half.resident_bytes) * 2.0 / blocks as f64,
        ),
        Figure::new("snapshots of all groups on all nodes at once, synced", "s", full.snapshot_s),
        Figure::new("after kill -9: time until the whole directory is in memory", "s", loaded_s),
        Figure::new(
            "time until its own replicas are valid again, compared by digests",
            "s",
            replicas_valid_s,
        ),
    ];
    args.report.conclude(figures, 0, None)
}

/// Lets every node report the blocks with the numbers `blocks`, and waits until the directories have them. Then lets all
/// nodes write snapshots, and returns the time for those and the memory of the largest process.
async fn fill(nodes: &mut [MetadataNode], blocks: Range<u64>) -> anyhow::Result<FilledDirectory> {
    let count = blocks.end - blocks.start;
    let total = blocks.end;
    run_on_all(nodes, |_| NodeCommand::AddBlocks { count, total }).await?;
    run_on_all(nodes, |_| wait_for_all_replicas(total)).await?;

    // The memory is read after complete snapshots, because a snapshot in progress keeps a copy of the pages that have
    // changed since its start.
    let began = Instant::now();
    run_on_all(nodes, |_| NodeCommand::WriteSnapshots).await?;
    let resident_bytes = largest_resident_bytes(nodes)?;
    Ok(FilledDirectory { resident_bytes, snapshot_s: began.elapsed().as_secs_f64() })
}

/// Returns the command that waits until the first [`CHAIN_BLOCKS`] of `blocks` blocks have a replica on every node.
fn wait_for_all_replicas(blocks: u64) -> NodeCommand {
    NodeCommand::WaitReplicas { chain_blocks: CHAIN_BLOCKS.min(blocks), replicas: NODES }
}

fn largest_resident_bytes(nodes: &[MetadataNode]) -> anyhow::Result<f64> {
    let mut largest_bytes = 0;
    for node in nodes {
        largest_bytes = largest_bytes.max(node.resident_bytes()?);
    }
    Ok(largest_bytes as f64)
}
