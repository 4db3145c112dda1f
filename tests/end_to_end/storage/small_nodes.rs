//! Nodes that a test can fill in a moment, and questions about their disks that are no use of the blocks.

use std::collections::BTreeSet;
use std::ops::Range;

use hearth_client::{Chain, Client};
use hearth_harness::blocks::{chain, get_when_listed, put_all};
use hearth_harness::{NodeOptions, TestCluster};
use hearth_proto::{AckLevel, Tier};

use crate::support::wait_until;

pub(super) const MIB: usize = 1 << 20;
/// Blocks of a chain, one MiB each.
pub(super) const BLOCKS: usize = 4;

/// Returns the options of a node whose memory and disk each hold 127 blocks, with these additional flags.
pub(super) fn small_node(flags: &[&str]) -> NodeOptions {
    NodeOptions {
        host_capacity: "128MiB".into(),
        nvme_capacity: "128MiB".into(),
        // These tests fill the arena anyway.
        is_arena_prefaulted: true,
        extra: flags.iter().map(ToString::to_string).collect(),
        ..NodeOptions::default()
    }
}

/// Puts one chain for each seed.
pub(super) async fn put_chains(client: &Client, seeds: Range<u64>, ack: AckLevel) {
    for seed in seeds {
        put_all(client, &chain(seed, BLOCKS), MIB, ack).await.expect("stored");
    }
}

/// Reads the chain of each seed once the directory lists it, and asserts that no block is missing.
pub(super) async fn assert_readable(client: &Client, seeds: impl IntoIterator<Item = u64>) {
    for seed in seeds {
        let got = get_when_listed(client, &chain(seed, BLOCKS), MIB).await.expect("all bytes are correct");
        assert_eq!(got.misses, [], "chain {seed}");
    }
}

/// Returns the nodes that have each block on NVMe, according to the client's node.
pub(super) async fn replica_nodes(client: &Client, chain: &Chain) -> Vec<BTreeSet<u64>> {
    let located = client.locate(chain, None).await;
    let mut nodes_by_block = Vec::new();
    for replicas in located.replicas() {
        let on_disks = replicas.iter().filter(|replica| replica.tier == Tier::Nvme);
        nodes_by_block.push(on_disks.map(|replica| replica.node.0).collect());
    }
    nodes_by_block
}

/// Counts the blocks of these chains that are on a disk. Memory may still hold a block that the disk has evicted.
pub(super) async fn count_durable(client: &Client, seeds: impl IntoIterator<Item = u64>) -> usize {
    count_durable_on(client, seeds, |_| true).await
}

/// Counts the blocks of these chains that are on the disk of a node for whose id `is_counted` is true.
pub(super) async fn count_durable_on(
    client: &Client,
    seeds: impl IntoIterator<Item = u64>,
    is_counted: impl Fn(u64) -> bool,
) -> usize {
    let mut count = 0;
    for seed in seeds {
        let nodes_by_block = replica_nodes(client, &chain(seed, BLOCKS)).await;
        count += nodes_by_block.iter().filter(|nodes| nodes.iter().any(|node| is_counted(*node))).count();
    }
    count
}

/// Waits until other nodes have all blocks of the drained node, according to the progress report of node 1.
pub(super) async fn wait_drained(cluster: &TestCluster) {
    wait_until("the drain comes to its end", async || {
        let progress = cluster.progress(1).await.expect("node 1 answers");
        let [drain] = progress.drains.as_slice() else { return false };
        drain.remaining_blocks == 0 && !drain.unconfirmed
    })
    .await;
}
