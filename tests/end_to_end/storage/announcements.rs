//! Tests of announcements: every node finds an acknowledged block at once, before it is in the directory's log.

use std::time::{Duration, Instant};

use hearth_harness::blocks::{chain, get_all, put_all};
use hearth_harness::{NodeOptions, TIMEOUT, TestCluster};
use hearth_proto::AckLevel;

use crate::support::{start_nodes_with, wait_until};

const BLOCK: usize = 32 << 10;

/// Starts three nodes whose puts wait up to `announce_wait` for the other nodes.
async fn start(announce_wait: Duration) -> TestCluster {
    let extra = vec!["--announce-timeout-ms".into(), announce_wait.as_millis().to_string()];
    let node = NodeOptions { extra, ..NodeOptions::default() };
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
    let announce_wait = Duration::from_millis(500);
    let cluster = start(announce_wait).await;
    let writer = cluster.client(0).await.expect("node 0 answers");
    let mut seed = 0;
    let mut is_delayed = async || {
        let started = Instant::now();
        seed += 1;
        put_all(&writer, &chain(seed, 16), BLOCK, AckLevel::Host).await.expect("stored");
        started.elapsed() >= announce_wait
    };
    // A put can be slow for another reason, which costs one round. If every put waited for the paused node, no round
    // would succeed.
    wait_until("one put is delayed and the next is not", async || {
        cluster.nodes[2].pause().expect("node 2 runs");
        let delayed = [is_delayed().await, is_delayed().await];
        cluster.nodes[2].resume().expect("node 2 runs");
        delayed == [true, false]
    })
    .await;
}
