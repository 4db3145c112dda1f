//! Tests of announcements: every node finds an acknowledged block at once, before it is in the directory's log.

use std::time::{Duration, Instant};

use hearth_harness::blocks::{chain, get_all, put_all};
use hearth_harness::{NodeOptions, TIMEOUT, TestCluster};
use hearth_proto::AckLevel;

use crate::support::start_nodes_with;

const BLOCK: usize = 32 << 10;

/// Starts three nodes whose puts wait up to `announce_wait` for the other nodes.
async fn start(announce_wait: Duration) -> TestCluster {
    let announce_flag = format!("--announce-timeout-ms={}", announce_wait.as_millis());
    // With this election timeout, a silent node keeps its connections during the test and is not declared down.
    let node = NodeOptions { election_timeout_ms: 2_000, ..NodeOptions::minimal(&[&announce_flag]) };
    start_nodes_with(3, node).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_acknowledged_put_is_visible_on_other_nodes_at_once() {
    let cluster = start(TIMEOUT).await;
    let mut clients = Vec::new();
    for home in 0..3 {
        clients.push(cluster.client(home).await.expect("the node answers"));
    }
    for round in 0..12 {
        let chain = chain(round, 16);
        let (writer, reader) = (&clients[round as usize % 3], &clients[(round as usize + 1) % 3]);
        put_all(writer, &chain, BLOCK, AckLevel::Host).await.expect("stored");
        let got = get_all(reader, &chain, BLOCK, TIMEOUT).await.expect("all bytes are correct");
        assert_eq!(got.hits.len(), chain.len(), "round {round}: {:?}", got.misses);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_node_delays_one_put_and_not_the_next() {
    let announce_wait = Duration::from_secs(3);
    let cluster = start(announce_wait).await;
    let writer = cluster.put_on(0, &chain(0, 1), BLOCK, AckLevel::Host).await.expect("stored");
    let is_delayed = async |seed| {
        let started = Instant::now();
        // The put is small, because a silent node is skipped for only a second.
        put_all(&writer, &chain(seed, 1), BLOCK, AckLevel::Host).await.expect("stored");
        started.elapsed() >= announce_wait
    };

    cluster.nodes[2].pause().expect("node 2 runs");

    assert!(is_delayed(1).await, "the first put waits for the silent node");
    assert!(!is_delayed(2).await, "the second put skips it");
}
