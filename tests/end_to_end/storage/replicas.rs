//! Tests of replication: the number of copies follows the policy, and the loss or drain of a node loses no block.

use std::collections::BTreeSet;
use std::time::Duration;

use hearth_client::{Chain, Client, PutOptions, PutResult};
use hearth_harness::blocks::{blocks, chain, get_all, put_all};
use hearth_harness::{NodeOptions, TIMEOUT, TestCluster};
use hearth_proto::{AckLevel, Priority, Tier, v1};

use super::small_nodes::{replica_nodes, wait_drained};
use crate::support::{read_metrics, start_nodes_with, wait_until, wait_visible, wait_visible_outside};

const BLOCK: usize = 64 << 10;
/// How often each node searches for missing replicas after a change of the policy.
const SEARCHES_AFTER_CHANGE: u64 = 4;

async fn start(nodes: usize, grace_ms: u64) -> TestCluster {
    let extra = vec!["--repair-grace-ms".into(), grace_ms.to_string()];
    let node = NodeOptions { extra, ..NodeOptions::default() };
    start_nodes_with(nodes, node).await
}

fn two_replicas() -> v1::ClusterPolicy {
    v1::ClusterPolicy { replicas: 2, ..Default::default() }
}

/// Waits until each block has `count` durable copies that are not on `removed_node`.
async fn wait_replicas(client: &Client, chains: &[Chain], count: usize, removed_node: Option<u64>) {
    let find_lacking = async || {
        let mut lacking = Vec::new();
        for (at, chain) in chains.iter().enumerate() {
            let all = replica_nodes(client, chain).await;
            let lacks = |nodes: &BTreeSet<u64>| {
                nodes.iter().filter(|node| Some(**node) != removed_node).count() < count
            };
            lacking.extend(all.into_iter().filter(lacks).map(|nodes| (at, nodes)));
        }
        lacking
    };
    let copied = TestCluster::wait_until("copies", TIMEOUT, async || find_lacking().await.is_empty()).await;
    assert!(
        copied.is_ok(),
        "these blocks, by chain, have too few copies outside node {removed_node:?}: {:?}",
        find_lacking().await
    );
}

/// Returns a counter of each running node.
async fn read_counters(cluster: &mut TestCluster, name: &str) -> Vec<u64> {
    let mut counters = Vec::new();
    for node in &mut cluster.nodes {
        if node.is_running() {
            let text = read_metrics(node.http_port).await;
            let line = text.lines().find(|line| line.split(' ').next() == Some(name));
            let value = line.and_then(|line| line.split(' ').nth(1)).expect("the metric is exported");
            counters.push(value.parse().expect("a number"));
        }
    }
    counters
}

/// Returns the sum of a counter over all running nodes.
async fn sum_metric(cluster: &mut TestCluster, name: &str) -> u64 {
    read_counters(cluster, name).await.iter().sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_block_that_is_put_right_after_a_change_of_the_policy_follows_it() {
    // No search for missing replicas runs during the test.
    let cluster = start(2, 600_000).await;
    let client = cluster.client(1).await.expect("node 1 answers");
    for seed in 0..5 {
        client.admin().put_policy(v1::ClusterPolicy::default()).await.expect("the policy is committed");
        // Nodes check the policy ten times per second, and must see this one too.
        tokio::time::sleep(Duration::from_millis(230)).await;
        client.admin().put_policy(two_replicas()).await.expect("the policy is committed");
        wait_until("node 1 reports the policy", async || {
            let answer = client.admin().policy().await.expect("node 1 answers");
            answer.policy.is_some_and(|policy| policy.replicas == 2)
        })
        .await;
        put_all(&client, &chain(seed, 1), BLOCK, AckLevel::Durable).await.expect("stored");
        wait_replicas(&client, &[chain(seed, 1)], 2, None).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_survive_a_dead_node_and_regain_their_replicas() {
    // On a busy machine a node may count as down for a moment, which must not cause further copies.
    let mut cluster = start(3, 3_000).await;
    // These blocks are stored before the policy requests copies.
    let early = chain(100, 40);
    cluster.put_on(1, &early, BLOCK, AckLevel::Durable).await.expect("stored on node 1");
    cluster.set_policy(two_replicas()).await.expect("the policy is committed");
    // A search may make a surplus copy of a new block, if the directory has its second replica before its first one.
    let have_searched = async || {
        let searches = read_counters(&mut cluster, "hearth_replication_searches_total").await;
        searches.iter().all(|count| *count >= SEARCHES_AFTER_CHANGE)
    };
    TestCluster::wait_until("the searches end", TIMEOUT, have_searched).await.expect("all nodes search");
    let mut chains = vec![early];
    for home in 0..3 {
        for seed in 0..2 {
            let chain = chain(10 * home as u64 + seed, 40);
            let ack = if seed == 0 { AckLevel::Durable } else { AckLevel::Host };
            cluster.put_on(home, &chain, BLOCK, ack).await.expect("stored");
            chains.push(chain);
        }
    }
    let reader = cluster.client(0).await.expect("node 0 answers");
    wait_replicas(&reader, &chains, 2, None).await;
    for chain in &chains {
        // A lookup omits the copies of a node that counts as down for a moment. Surplus copies never disappear here.
        let mut nodes = Vec::new();
        let has_two = async || {
            nodes = replica_nodes(&reader, chain).await;
            nodes.iter().all(|nodes| nodes.len() == 2)
        };
        let waited = TestCluster::wait_until("each block has exactly two copies", TIMEOUT, has_two).await;
        waited.unwrap_or_else(|error| panic!("{error}: {nodes:?}"));
    }
    // A sender counts a copy after the receiver has reported it, and `/metrics` may return a recent text again.
    let mut copied = 0;
    let are_counted = async || {
        copied = sum_metric(&mut cluster, "hearth_replicated_blocks_total").await;
        copied >= 280
    };
    let counted = TestCluster::wait_until("the copies are counted", TIMEOUT, are_counted).await;
    counted.unwrap_or_else(|error| panic!("{error}: {copied} of 280"));
    wait_until("copies are not in memory", async || {
        for chain in &chains {
            let lookup = reader.locate(chain, None).await;
            let in_memory = |replicas: &Vec<hearth_client::Replica>| {
                replicas.iter().filter(|replica| replica.tier == Tier::Host).count()
            };
            if lookup.replicas().iter().any(|replicas| in_memory(replicas) > 1) {
                return false;
            }
        }
        true
    })
    .await;

    let removed_node = cluster.node_id(2).await.expect("the node has an id");
    cluster.nodes[2].kill().expect("node 2 was running");
    for chain in &chains {
        let got = get_all(&reader, chain, BLOCK, TIMEOUT).await.expect("all bytes are correct");
        assert_eq!(got.hits.len(), chain.len(), "every block was on two nodes: {:?}", got.misses);
    }
    wait_replicas(&reader, &chains, 2, Some(removed_node)).await;
    wait_until("nothing is missing", async || {
        cluster.progress(1).await.expect("node 1 answers").missing_blocks == 0
    })
    .await;
    for chain in &chains {
        let got = get_all(&reader, chain, BLOCK, TIMEOUT).await.expect("all bytes are correct");
        assert_eq!(got.hits.len(), chain.len(), "{:?}", got.misses);
    }

    // The restarted node adds surplus copies. They are kept until space is needed.
    cluster.nodes[2].launch().expect("node 2 restarts");
    cluster.nodes[2].wait_ready(TIMEOUT).await.expect("node 2 is ready again");
    let all_three = |nodes: &BTreeSet<u64>| nodes.len() == 3;
    wait_until("its blocks are known again", async || {
        let mut surplus = 0;
        for chain in &chains {
            surplus += replica_nodes(&reader, chain).await.iter().filter(|nodes| all_three(nodes)).count();
        }
        surplus >= 100
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_within_the_grace_period_copies_nothing() {
    let mut cluster = start(3, 600_000).await;
    cluster.set_policy(two_replicas()).await.expect("the policy is committed");
    let reader = cluster.client(0).await.expect("node 0 answers");
    // Only a search after the grace period would find blocks that node 2 stores before it knows the policy.
    let writer = cluster.client(2).await.expect("node 2 answers");
    wait_until("node 2 reports the policy", async || {
        let answer = writer.admin().policy().await.expect("node 2 answers");
        answer.policy.is_some_and(|policy| policy.replicas == 2)
    })
    .await;
    let chains = [chain(1, 100)];
    cluster.put_on(2, &chains[0], BLOCK, AckLevel::Durable).await.expect("stored on node 2");
    wait_until("each block has two replicas", async || {
        replica_nodes(&reader, &chains[0]).await.iter().all(|nodes| nodes.len() == 2)
    })
    .await;
    let removed_node = cluster.node_id(2).await.expect("the node has an id");
    cluster.nodes[2].kill().expect("node 2 was running");
    wait_until("the death is known", async || {
        replica_nodes(&reader, &chains[0]).await.iter().all(|nodes| !nodes.contains(&removed_node))
    })
    .await;
    let before = sum_metric(&mut cluster, "hearth_replicated_blocks_total").await;
    cluster.nodes[2].launch().expect("node 2 restarts");
    cluster.nodes[2].wait_ready(TIMEOUT).await.expect("node 2 is ready again");
    wait_replicas(&reader, &chains, 2, None).await;
    assert_eq!(
        sum_metric(&mut cluster, "hearth_replicated_blocks_total").await,
        before,
        "the restarted node still has its copies"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_node_can_fail_without_losing_a_block() {
    let mut cluster = start(3, 200).await;
    let durable = chain(1, 120);
    let volatile = chain(2, 30);
    let client = cluster.put_on(2, &durable, BLOCK, AckLevel::Durable).await.expect("stored on node 2");
    // Blocks of the lowest priority are stored only in memory.
    let mut payloads = blocks(&volatile, BLOCK);
    for block in &mut payloads {
        block.retention.priority = Priority::MIN;
    }
    let results = client.put(&volatile, &payloads, PutOptions::default()).await.expect("well formed");
    let drained = cluster.node_id(2).await.expect("the node has an id");
    let is_there = |result: &PutResult| matches!(result, PutResult::Stored { node, .. } if node.0 == drained);
    assert!(results.iter().all(is_there), "{results:?}");
    let reader = cluster.client(0).await.expect("node 0 answers");
    wait_visible(&reader, &durable).await;
    wait_visible(&reader, &volatile).await;
    // Limit the rate so that the drain cannot complete before it is cancelled.
    let slow = v1::ClusterPolicy { transfer_bytes_per_second: 1, ..Default::default() };
    cluster.set_policy(slow).await.expect("the policy is committed");
    cluster.set_draining(2, true).await.expect("the drain begins");
    wait_until("the drain is reported", async || {
        let progress = cluster.progress(0).await.expect("node 0 answers");
        let of_drained =
            progress.drains.iter().find(|d| d.node.as_ref().is_some_and(|n| n.node_id == drained));
        of_drained.is_some_and(|drain| drain.remaining_blocks > 0 && drain.remaining_bytes > 0)
    })
    .await;
    cluster.set_draining(2, false).await.expect("the drain ends");
    wait_until("the drain is not reported any more", async || {
        cluster.progress(0).await.expect("node 0 answers").drains.is_empty()
    })
    .await;

    cluster.set_policy(v1::ClusterPolicy::default()).await.expect("the policy is committed");
    cluster.set_draining(2, true).await.expect("the drain begins");
    wait_drained(&cluster).await;

    // The drained node still serves its blocks, and new blocks are stored on other nodes.
    let got = get_all(&reader, &durable, BLOCK, TIMEOUT).await.expect("all bytes are correct");
    assert_eq!(got.hits.len(), durable.len(), "{:?}", got.misses);
    client.admin().nodes().await.expect("the cluster answers");
    let fresh = chain(3, 10);
    let results =
        client.put(&fresh, &blocks(&fresh, BLOCK), PutOptions::default()).await.expect("well formed");
    for result in results {
        assert!(matches!(result, PutResult::Stored { node, .. } if node.0 != drained), "{result:?}");
    }

    cluster.nodes[2].kill().expect("node 2 was running");
    for chain in [&durable, &volatile, &fresh] {
        wait_visible_outside(&reader, chain, drained).await;
        let got = get_all(&reader, chain, BLOCK, TIMEOUT).await.expect("all bytes are correct");
        assert_eq!(got.hits.len(), chain.len(), "no block was lost with the node: {:?}", got.misses);
    }
    assert!(
        replica_nodes(&reader, &durable).await.iter().all(|nodes| nodes.iter().any(|node| *node != drained))
    );
}
