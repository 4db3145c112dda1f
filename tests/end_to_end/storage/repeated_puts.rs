//! Tests of puts of stored blocks. A block that a GPU computes again has other bytes, and the first version stays.

use std::collections::BTreeSet;

use hearth_client::{Chain, Client, GetOptions, GetResult, NotStoredReason, PutBlock, PutOptions, PutResult};
use hearth_harness::blocks::chain;
use hearth_harness::{TIMEOUT, TestCluster};
use hearth_proto::{AckLevel, Priority, Retention, Tier};

use crate::support::{read_metrics, start_nodes, wait_visible, wait_visible_outside};

const BLOCK: usize = 64 << 10;
/// Blocks of the lowest priority are written to the disk only by a durable put.
const MEMORY_ONLY: Retention = Retention { priority: Priority::MIN, duration_ms: None };

/// Returns the only block of a chain, with `byte` in every position.
fn version(byte: u8) -> PutBlock {
    PutBlock::new(0, vec![byte; BLOCK])
}

async fn put(client: &Client, chain: &Chain, block: PutBlock, ack: AckLevel) -> PutResult {
    client.put(chain, &[block], PutOptions { ack, timeout: None }).await.expect("well formed")[0]
}

#[track_caller]
fn assert_stored(result: PutResult, has_existed: bool) {
    assert!(matches!(result, PutResult::Stored { existed, .. } if existed == has_existed), "{result:?}");
}

/// Starts `count` nodes with a client each, and stores `first` through the first node.
async fn start_with_block(count: usize, chain: &Chain, first: PutBlock) -> (TestCluster, Vec<Client>) {
    let cluster = start_nodes(count).await;
    let mut clients = Vec::new();
    for home in 0..count {
        clients.push(cluster.client(home).await.expect("the node answers"));
    }
    assert_stored(put(&clients[0], chain, first, AckLevel::Host).await, false);
    cluster.wait_committed_blocks(1).await.expect("the directory is replicated");
    for client in &clients {
        wait_visible(client, chain).await;
    }
    (cluster, clients)
}

/// Asserts that a client finds the block on one node, with the bytes of [`version`].
async fn assert_only_version(client: &Client, chain: &Chain, byte: u8) {
    let lookup = client.locate(chain, None).await;
    let nodes: BTreeSet<_> = lookup.replicas()[0].iter().map(|replica| replica.node).collect();
    assert_eq!(nodes.len(), 1, "{nodes:?}");
    let got = client.get_chain(chain, BLOCK, GetOptions::default()).await;
    let [GetResult::Hit(hit)] = &got[..] else { panic!("the block is missing: {got:?}") };
    assert!(hit.buffer.as_slice() == &version(byte).payload[..], "the block is not version {byte}");
}

/// Returns the sum over all nodes of the series of a metric that have `label` in their labels.
async fn sum_metric(cluster: &TestCluster, name: &str, label: &str) -> f64 {
    let mut sum = 0.0;
    for node in &cluster.nodes {
        let text = read_metrics(node.http_port).await;
        let series = text.lines().filter(|line| line.starts_with(name) && line.contains(label));
        sum += series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>();
    }
    sum
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_on_three_nodes_leave_the_first_version_and_send_no_bytes() {
    let chain = chain(1, 1);
    let (cluster, clients) = start_with_block(3, &chain, version(1)).await;
    let lookups = sum_metric(&cluster, "hearth_lookup_blocks_total", "").await;
    for (client, byte) in clients.iter().zip(2..) {
        assert_stored(put(client, &chain, version(byte), AckLevel::Host).await, true);
    }
    let lookups_after = sum_metric(&cluster, "hearth_lookup_blocks_total", "").await;
    assert_eq!(lookups_after, lookups, "puts do not change the hit rate");
    assert_eq!(sum_metric(&cluster, "hearth_transferred_bytes_total", "\"put\"").await, BLOCK as f64);
    for client in &clients {
        assert_only_version(client, &chain, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_durable_put_of_other_bytes_makes_the_first_version_durable() {
    // With one node the writer's local node has the block, and with three another node has it.
    for count in [1, 3] {
        let chain = chain(2, 1);
        let first = PutBlock { retention: MEMORY_ONLY, ..version(1) };
        let (mut cluster, clients) = start_with_block(count, &chain, first).await;
        let lookup = clients[0].locate(&chain, None).await;
        assert!(lookup.replicas()[0].iter().all(|replica| replica.tier == Tier::Host));
        assert_stored(put(&clients[count - 1], &chain, version(2), AckLevel::Durable).await, true);
        let sent_bytes = sum_metric(&cluster, "hearth_transferred_bytes_total", "\"put\"").await;
        assert_eq!(sent_bytes, BLOCK as f64, "the second version is not sent");
        for fault in ["hearth_put_conflicts_total", "hearth_put_failures_total"] {
            assert_eq!(sum_metric(&cluster, fault, "").await, 0.0, "{fault}");
        }
        cluster.nodes[0].kill().expect("the node was running");
        cluster.nodes[0].launch().expect("the node restarts");
        cluster.nodes[0].wait_ready(TIMEOUT).await.expect("the node is ready again");
        let reader = cluster.client(0).await.expect("the node answers");
        wait_visible(&reader, &chain).await;
        assert_only_version(&reader, &chain, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_with_another_length_fails_and_reaches_no_other_node() {
    let chain = chain(3, 1);
    let (cluster, clients) = start_with_block(3, &chain, version(1)).await;
    for (client, ack) in clients.iter().zip([AckLevel::Host, AckLevel::Host, AckLevel::Durable]) {
        let result = put(client, &chain, PutBlock::new(0, vec![2; BLOCK / 2]), ack).await;
        assert_eq!(result, PutResult::NotStored(NotStoredReason::Failed));
        assert_only_version(client, &chain, 1).await;
    }
    assert_eq!(sum_metric(&cluster, "hearth_put_conflicts_total", "").await, 3.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_block_on_a_silent_node_is_stored_again() {
    let chain = chain(4, 1);
    let (cluster, clients) = start_with_block(3, &chain, version(1)).await;
    let silent_node = cluster.node_id(0).await.expect("the node has an id");
    cluster.nodes[0].pause().expect("the node runs");
    assert_stored(put(&clients[1], &chain, version(2), AckLevel::Host).await, false);
    wait_visible_outside(&clients[1], &chain, silent_node).await;
    let got = clients[1].get_chain(&chain, BLOCK, GetOptions::default()).await;
    assert!(matches!(&got[..], [GetResult::Hit(hit)] if hit.buffer.as_slice()[0] == 2), "{got:?}");
}
