//! Tests of nodes without a majority of the voters.

use std::time::Duration;

use hearth_client::Client;
use hearth_harness::blocks::{chain, get_all};
use hearth_harness::{NodeOptions, NodeProcess, TIMEOUT, TestCluster, client_config, http_get};
use hearth_proto::AckLevel;

use crate::support::{start_nodes, wait_not_ready, wait_until, wait_visible};

const BLOCK: usize = 64 << 10;

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_quorum_serves_its_own_blocks() {
    let mut cluster = start_nodes(3).await;
    let blocks = chain(1, 40);
    cluster.put_on(0, &blocks, BLOCK, AckLevel::Durable).await.expect("stored on the first node");
    for node in &mut cluster.nodes {
        node.kill().expect("the node was running");
    }

    let founder = &mut cluster.nodes[0];
    let (http, log) = (founder.http_port, founder.log_path());
    std::fs::remove_file(&log).expect("the first run has left a log");
    founder.launch().expect("the first node starts alone");
    wait_until("the first node logs that it waits", async || {
        std::fs::read_to_string(&log).is_ok_and(|log| log.contains("waiting for a majority"))
    })
    .await;
    assert!(cluster.nodes[0].is_running());
    let (code, reason) = http_get(http, "/readyz", TIMEOUT).await.expect("the node answers");
    assert_eq!(code, 503, "{reason}");
    let alone = Client::new(client_config([cluster.nodes[0].control_address()])).expect("an address");
    wait_visible(&alone, &blocks).await;
    let got = get_all(&alone, &blocks, BLOCK, TIMEOUT).await.expect("all bytes are correct");
    assert_eq!(got.hits.len(), blocks.len(), "INV-HARMLESS: local blocks need no majority: {:?}", got.misses);

    for node in &mut cluster.nodes[1..] {
        node.launch().expect("the node restarts");
    }
    for node in &mut cluster.nodes {
        node.wait_ready(TIMEOUT).await.expect("the cluster is whole again");
    }
    let client = cluster.client(2).await.expect("node 2 answers");
    wait_visible(&client, &blocks).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_voter_does_not_flood_the_logs_of_the_others() {
    let mut cluster = start_nodes(3).await;
    cluster.nodes[2].kill().expect("node 2 was running");
    let client = cluster.client(0).await.expect("node 0 answers");
    wait_until("the death is known", async || {
        let nodes = client.admin().nodes().await.expect("node 0 answers").nodes;
        nodes.iter().any(|node| node.state() == hearth_proto::v1::NodeState::Down)
    })
    .await;
    let logged = |cluster: &TestCluster| -> u64 {
        let len =
            |node: &hearth_harness::NodeProcess| std::fs::metadata(node.log_path()).map_or(0, |m| m.len());
        cluster.nodes[..2].iter().map(len).sum()
    };
    let before = logged(&cluster);
    // This sleep is the measured period; it does not wait for an event.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let grown = logged(&cluster) - before;
    assert!(grown < 16 << 10, "the logs of two nodes grew by {grown} bytes in ten heartbeats");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_waits_to_join_is_live_but_not_ready() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let seed = silent.local_addr().expect("the listener is bound").to_string();
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut node = NodeProcess::start(folder.path().join("node"), Some(seed), NodeOptions::default())
        .expect("the process starts");
    let port = node.http_port;
    wait_until("health is answered", async || {
        matches!(http_get(port, "/livez", TIMEOUT).await, Ok((200, _)))
    })
    .await;
    let (code, reason) = http_get(port, "/readyz", TIMEOUT).await.expect("the node answers");
    assert_eq!(code, 503, "{reason}");

    // The reason changes while the node starts, and this one stays.
    wait_not_ready(port, "no seed responds").await;
    let (code, _) = http_get(port, "/livez", TIMEOUT).await.expect("the node answers");
    assert_eq!(code, 200);
    node.stop(TIMEOUT).await.expect("SIGTERM stops the node");
}
