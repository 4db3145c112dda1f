//! `directory`: memory, snapshot and restart of a directory with many blocks, each with three replicas.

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
    let filled = Instant::now();
    run_on_all(&mut nodes, |_| NodeCommand::AddBlocks { count: blocks, total: blocks }).await?;
    run_on_all(&mut nodes, |_| NodeCommand::WaitReplicas {
        chain: CHAIN_BLOCKS.min(blocks),
        replicas: NODES,
    })
    .await?;
    eprintln!(
        "directory: {blocks} blocks of {NODES} nodes reported in {:.1} s",
        filled.elapsed().as_secs_f64()
    );
    // The memory of reports in flight has been freed by now. The largest of the three processes counts.
    let full = resident_bytes(&nodes)?;
    let per_block = full.iter().zip(&empty).map(|(full, empty)| full.saturating_sub(*empty)).max();
    let snapshot = nodes[0].run_command(NodeCommand::WriteSnapshots).await?;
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
    let bytes = per_block.context("there are no nodes")? as f64 / blocks as f64;
    let figures = vec![
        figure(&format!("{blocks} blocks, three replicas each: additional memory"), "bytes per block", bytes),
        figure("snapshot of the directory and the control group, synced", "s", snapshot.elapsed_s),
        figure("after kill -9: time until the whole directory is in memory", "s", loaded_s),
        figure("time until its own replicas are valid again, compared by digests", "s", replicas_counted_s),
    ];
    args.report.conclude(figures, 0, None)
}

fn resident_bytes(nodes: &[MetadataNode]) -> anyhow::Result<Vec<u64>> {
    nodes.iter().map(MetadataNode::resident_bytes).collect()
}
