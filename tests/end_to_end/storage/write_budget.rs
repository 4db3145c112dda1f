//! Tests of the write budget: a node writes no more than its budget, except for durable puts, pins and drains.

use std::time::{Duration, Instant};

use hearth_harness::blocks::chain;
use hearth_harness::{TIMEOUT, TestCluster};
use hearth_proto::AckLevel;
use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::v1::StoreStatus;

use super::small_nodes::{
    BLOCKS, MIB, assert_readable, count_durable, put_chains, replica_nodes, small_node, wait_drained,
};
use crate::support::{start_nodes_with, wait_until, wait_visible, wait_visible_outside};

/// Bytes that are written for a block, with its footer.
const RECORD_BYTES: u64 = (MIB + SECTOR_BYTES) as u64;
/// Number of chains that exceeds the memory of a node.
const CHAINS: u64 = 40;

async fn store_status(cluster: &TestCluster) -> StoreStatus {
    cluster.status(0).await.expect("the node answers").store.expect("the node has a store")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_budget_of_zero_writes_only_durable_puts_and_pins() {
    const DURABLE_SEED: u64 = 100;
    const PINNED_SEED: u64 = 101;
    let cluster = start_nodes_with(1, small_node(&["--write-budget=0"])).await;
    let client = cluster.client(0).await.expect("the node answers");
    put_chains(&client, 0..CHAINS, AckLevel::Host).await;
    let store = store_status(&cluster).await;
    assert_eq!(store.nvme_written_bytes, 0, "{store:?}");
    assert!(store.unwritten_blocks > 0, "the memory is full: {store:?}");

    put_chains(&client, DURABLE_SEED..DURABLE_SEED + 1, AckLevel::Durable).await;
    put_chains(&client, PINNED_SEED..PINNED_SEED + 1, AckLevel::Host).await;
    client.pin([1; 16], &chain(PINNED_SEED, BLOCKS), Duration::from_secs(600), None).await.expect("pinned");
    wait_until("the durable and the pinned chain are written", async || {
        count_durable(&client, [DURABLE_SEED, PINNED_SEED]).await == 2 * BLOCKS
    })
    .await;
    let store = store_status(&cluster).await;
    assert_eq!(store.nvme_written_bytes, 2 * BLOCKS as u64 * RECORD_BYTES, "{store:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn beyond_the_budget_a_disk_holds_prefixes_of_chains() {
    const BUDGET_BYTES_PER_SECOND: u64 = 2 << 20;
    /// An eighth of the disk.
    const BURST_BYTES: u64 = 16 << 20;
    /// Eight blocks more than the burst allows.
    const WRITTEN_BLOCKS_MIN: u64 = 24;
    let flag = format!("--write-budget={}", BUDGET_BYTES_PER_SECOND * 86_400);
    let mut cluster = start_nodes_with(1, small_node(&[&flag])).await;
    let client = cluster.client(0).await.expect("the node answers");
    let started = Instant::now();
    put_chains(&client, 0..CHAINS, AckLevel::Host).await;
    wait_until("blocks are written as the budget allows", async || {
        store_status(&cluster).await.nvme_blocks >= WRITTEN_BLOCKS_MIN
    })
    .await;
    let store = store_status(&cluster).await;
    let earned_bytes = (BUDGET_BYTES_PER_SECOND as f64 * started.elapsed().as_secs_f64()) as u64;
    // The last write may begin while only a part of its size is left in the budget.
    assert!(store.nvme_written_bytes <= BURST_BYTES + earned_bytes + RECORD_BYTES, "{store:?}");

    // After a restart the memory is empty, so the disk does not change while the test examines it.
    let node = &mut cluster.nodes[0];
    node.stop(TIMEOUT).await.expect("the node stops");
    node.launch().expect("the node restarts");
    node.wait_ready(TIMEOUT).await.expect("the node is ready again");
    let client = cluster.client(0).await.expect("the node answers");
    let written_blocks = store_status(&cluster).await.nvme_blocks;
    assert!(written_blocks >= WRITTEN_BLOCKS_MIN, "{written_blocks} blocks are on the disk");
    wait_until("the blocks are known again", async || {
        count_durable(&client, 0..CHAINS).await as u64 == written_blocks
    })
    .await;
    for seed in 0..CHAINS {
        let nodes_by_block = replica_nodes(&client, &chain(seed, BLOCKS)).await;
        let mut after_prefix = nodes_by_block.iter().skip_while(|nodes| !nodes.is_empty());
        assert!(after_prefix.all(|nodes| nodes.is_empty()), "chain {seed} has a hole: {nodes_by_block:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_ends_although_no_node_has_a_budget() {
    let mut cluster = start_nodes_with(3, small_node(&["--write-budget=0"])).await;
    let reader = cluster.client(0).await.expect("node 0 answers");
    for seed in 0..8 {
        let ack = if seed < 4 { AckLevel::Durable } else { AckLevel::Host };
        cluster.put_on(2, &chain(seed, BLOCKS), MIB, ack).await.expect("stored on node 2");
        wait_visible(&reader, &chain(seed, BLOCKS)).await;
    }
    cluster.set_draining(2, true).await.expect("the drain begins");
    wait_drained(&cluster).await;

    let drained = cluster.node_id(2).await.expect("the node has an id");
    cluster.nodes[2].kill().expect("node 2 was running");
    for seed in 0..8 {
        wait_visible_outside(&reader, &chain(seed, BLOCKS), drained).await;
    }
    assert_readable(&reader, 0..8).await;
    for seed in 0..4 {
        wait_until("a durable chain is on another disk", async || {
            let nodes_by_block = replica_nodes(&reader, &chain(seed, BLOCKS)).await;
            nodes_by_block.iter().all(|nodes| nodes.iter().any(|node| *node != drained))
        })
        .await;
    }
}
