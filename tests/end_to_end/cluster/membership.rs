//! Removal of nodes: drained nodes, and voters that are lost permanently.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use hearth_harness::blocks::{chain, get_all, put_all};
use hearth_harness::{TIMEOUT, TestCluster};
use hearth_proto::{AckLevel, v1};

use crate::support::{hearth, hearth_ok, start_nodes, wait_until, wait_visible_outside};

const BLOCK: usize = 64 << 10;

/// Returns the voters of each group according to node `index`, or an empty list if it does not answer.
async fn voters(cluster: &TestCluster, index: usize) -> Vec<Vec<u64>> {
    let status = cluster.status(index).await.ok();
    status.map(|status| status.groups.into_iter().map(|group| group.voters).collect()).unwrap_or_default()
}

async fn wait_voters(cluster: &TestCluster, index: usize, expected: &[u64]) {
    TestCluster::wait_until("the voters", TIMEOUT, async || {
        let known = voters(cluster, index).await;
        !known.is_empty() && known.iter().all(|voters| voters == expected)
    })
    .await
    .unwrap_or_else(|error| panic!("{error}: {expected:?}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_and_removed_node_stops_with_the_reason() {
    let mut cluster = start_nodes(3).await;
    let address = cluster.nodes[0].control_address();
    let blocks = chain(1, 20);
    cluster.put_on(2, &blocks, BLOCK, AckLevel::Durable).await.expect("stored on node 3");

    hearth(&address, &["node", "remove", "3"]).assert_printed(2, "not drained");
    hearth(&address, &["node", "drain", "unknown"]).assert_printed(2, "no node is called");
    hearth(&address, &["node", "drain", "3"]).assert_printed(0, "node 3 is being drained");
    // The removal is refused until other nodes have all blocks.
    let removal = hearth(&address, &["node", "remove", "3"]);
    let (code, text) = (removal.code, removal.all_text());
    let is_early = code == Some(2) && text.contains("replicas are all on draining nodes");
    if !is_early {
        assert!(code == Some(0) && text.contains("node 3 is removed"), "the drain had ended already: {text}");
    } else {
        let drain = hearth(&address, &["node", "drain", "3", "--wait"]);
        drain.assert_printed(0, "was already being drained");
        drain.assert_printed(0, "node 3 is drained; other nodes have all of its blocks");
        hearth(&address, &["node", "progress"]).assert_printed(0, "other nodes have all of its blocks");
        hearth(&address, &["node", "remove", "3"]).assert_printed(0, "node 3 is removed");
    }

    let status = cluster.nodes[2].wait_exit(TIMEOUT).await.expect("the process stops by itself");
    assert!(!status.success(), "the exit status shows that this is not a normal stop");
    let log = cluster.nodes[2].read_log();
    assert!(log.contains("node 3 was removed from the cluster"), "{log}");
    cluster.nodes[2].launch().expect("the node restarts");
    cluster.nodes[2].wait_exit(TIMEOUT).await.expect("the node stops again");

    for index in 0..2 {
        wait_voters(&cluster, index, &[1, 2]).await;
    }
    let client = cluster.client(0).await.expect("node 1 answers");
    wait_visible_outside(&client, &blocks, 3).await;
    let got = get_all(&client, &blocks, BLOCK, TIMEOUT).await.expect("INV-BYTES");
    assert_eq!(got.hits.len(), 20, "other nodes have the blocks: {got:?}");
    let more = chain(2, 20);
    put_all(&client, &more, BLOCK, AckLevel::Durable).await.expect("the remaining nodes accept blocks");
    hearth(&address, &["upgrade", "finalize"]).assert_printed(0, "was already at version");
}

/// A client without current data about a drain continues to put blocks on that node until it is removed.
#[tokio::test(flavor = "multi_thread")]
async fn blocks_put_during_a_drain_and_a_removal_are_kept() {
    let cluster = start_nodes(3).await;
    let address = cluster.nodes[0].control_address();
    let writer = cluster.client(2).await.expect("node 3 answers");
    let (is_stopped, count) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let writes = tokio::spawn({
        let (is_stopped, count) = (Arc::clone(&is_stopped), Arc::clone(&count));
        async move {
            let mut stored = Vec::new();
            for seed in 10.. {
                if is_stopped.load(Ordering::Relaxed) {
                    break;
                }
                let blocks = chain(seed, 4);
                // Blocks that no node accepts are not acknowledged.
                if put_all(&writer, &blocks, BLOCK, AckLevel::Durable).await.is_ok() {
                    stored.push(blocks);
                    count.store(stored.len(), Ordering::Relaxed);
                }
            }
            stored
        }
    });
    let wait_stored = async |least: usize| {
        let is_stored = async || count.load(Ordering::Relaxed) >= least;
        wait_until("chains are stored", is_stored).await;
    };
    wait_stored(1).await;
    hearth_ok(&address, &["node", "drain", "3"]);
    wait_stored(count.load(Ordering::Relaxed) + 2).await;
    wait_until("the node can be removed", async || {
        let removal = hearth(&address, &["node", "remove", "3"]);
        let (code, text) = (removal.code, removal.all_text());
        let is_early = text.contains("replicas are all on draining nodes")
            || text.contains("cannot determine which blocks");
        assert!(code == Some(0) || is_early, "{text}");
        code == Some(0)
    })
    .await;
    is_stopped.store(true, Ordering::Relaxed);
    let stored = writes.await.expect("the writer does not panic");
    let reader = cluster.client(0).await.expect("node 1 answers");
    for blocks in &stored {
        wait_visible_outside(&reader, blocks, 3).await;
        let got = get_all(&reader, blocks, BLOCK, TIMEOUT).await.expect("INV-BYTES");
        assert_eq!(got.hits.len(), blocks.len(), "acknowledged blocks were lost with the node: {got:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_waits_until_another_node_can_take_the_blocks() {
    let cluster = start_nodes(2).await;
    let address = cluster.nodes[0].control_address();
    cluster.put_on(1, &chain(1, 5), BLOCK, AckLevel::Durable).await.expect("stored on node 2");
    cluster.wait_committed_blocks(5).await.expect("the directory is replicated");
    for node in ["1", "2"] {
        hearth(&address, &["node", "drain", node]).assert_printed(0, "is being drained");
    }
    hearth(&address, &["node", "remove", "2"])
        .assert_printed(2, "5 blocks whose replicas are all on draining nodes");
    hearth(&address, &["node", "progress"]).assert_printed(0, "5 blocks, 320.0 KiB to move");
    // The drain ends after another node accepts blocks again.
    hearth_ok(&address, &["node", "undrain", "1"]);
    hearth(&address, &["node", "drain", "2", "--wait"]).assert_printed(0, "node 2 is drained");
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_lost_voter_is_replaced_another_may_fail() {
    let mut cluster = start_nodes(4).await;
    cluster.nodes[1].kill().expect("node 2 was running");
    for index in [0, 2, 3] {
        wait_voters(&cluster, index, &[1, 3, 4]).await;
    }
    // Now only one of the first three voters is running.
    cluster.nodes[0].kill().expect("node 1 was running");
    let client = cluster.client(3).await.expect("node 4 answers");
    let blocks = chain(3, 20);
    put_all(&client, &blocks, BLOCK, AckLevel::Durable).await.expect("stored");
    let address = cluster.nodes[2].control_address();
    wait_until("a linearizable answer", async || {
        let mut arguments = vec!["--deadline-ms".to_owned(), "5000".into(), "locate".into()];
        arguments.extend(["--linearizable".into(), "00112233445566778899aabbccddeeff".into()]);
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        // Exit status 3: the lookup succeeded, and the block is not stored.
        hearth(&address, &arguments).code == Some(3)
    })
    .await;
    wait_until("the blocks are in the directory", async || {
        cluster.committed_blocks(2).await.is_ok_and(|held| held == blocks.len() as u64)
    })
    .await;
    let nodes = client.admin().nodes().await.expect("node 4 answers").nodes;
    let down = nodes.iter().filter(|node| node.state() == v1::NodeState::Down);
    assert!(down.count() >= 1, "the killed nodes are listed as down");
}
