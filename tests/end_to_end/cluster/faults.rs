//! Failed nodes: gets from a killed or paused node are misses within the deadline, and acknowledged data survives.

use std::time::{Duration, Instant};

use hearth_client::{Chain, Client, ClientConfig};
use hearth_harness::blocks::{chain, get_all, put_all};
use hearth_harness::{OVERRUN_MAX, TIMEOUT, TestCluster, client_config, measure_overrun};
use hearth_proto::limits::BREAKER_PAUSE_MS_MIN;
use hearth_proto::{AckLevel, Tier, v1};

use crate::support::{is_visible, start_nodes, wait_until, wait_visible};

const BLOCK: usize = 64 << 10;
/// Timeout of a client's connection attempt to a node that does not respond.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

#[tokio::test(flavor = "multi_thread")]
async fn gets_from_a_killed_node_are_misses_within_the_deadline() {
    let mut cluster = start_nodes(3).await;
    let lost = chain(1, 64);
    let kept = chain(2, 64);
    cluster.put_on(2, &lost, BLOCK, AckLevel::Durable).await.expect("stored on node 2");
    let reader = cluster.put_on(0, &kept, BLOCK, AckLevel::Host).await.expect("stored on node 0");
    wait_visible(&reader, &lost).await;

    cluster.nodes[2].kill().expect("node 2 was running");
    for _ in 0..5 {
        let timeout = Duration::from_millis(800);
        let got = get_all(&reader, &lost, BLOCK, timeout).await.expect("all bytes are correct");
        assert!(got.hits.is_empty(), "no running node has these blocks");
        assert!(got.overrun <= OVERRUN_MAX, "INV-DEADLINE: {:?}", got.overrun);
        let got = get_all(&reader, &kept, BLOCK, TIMEOUT).await.expect("all bytes are correct");
        assert_eq!(got.hits.len(), kept.len(), "blocks on other nodes remain available");
    }
    wait_until("the locations of the dead node are removed", async || {
        reader.lookup(&lost, None).await.held_prefix() == 0
    })
    .await;

    cluster.nodes[2].launch().expect("node 2 restarts");
    cluster.nodes[2].wait_ready(TIMEOUT).await.expect("node 2 is ready again");
    wait_until("the blocks are back", async || is_visible(&reader, &lost).await).await;
    let got = get_all(&reader, &lost, BLOCK, TIMEOUT).await.expect("all bytes are correct");
    assert_eq!(got.hits.len(), lost.len(), "{:?}", got.misses);
}

#[tokio::test(flavor = "multi_thread")]
async fn gets_from_a_paused_node_miss_in_time_until_it_resumes() {
    let cluster = start_nodes(3).await;
    let blocks = chain(3, 32);
    cluster.put_on(1, &blocks, BLOCK, AckLevel::Host).await.expect("stored on node 1");
    let config = ClientConfig { connect_timeout: CONNECT_TIMEOUT, ..client_config(cluster.seeds(0)) };
    let reader = Client::connect(config).await.expect("node 0 answers");
    wait_visible(&reader, &blocks).await;
    // Open the connection before the node is paused, so that connecting cannot fail first.
    get_all(&reader, &blocks, BLOCK, TIMEOUT).await.expect("all bytes are correct");

    cluster.nodes[1].pause().expect("node 1 was running");
    let (began, timeout, mut waits) = (Instant::now(), Duration::from_millis(1_500), 0);
    for _ in 0..8 {
        let started = Instant::now();
        let got = get_all(&reader, &blocks, BLOCK, timeout).await.expect("all bytes are correct");
        assert!(got.hits.is_empty(), "a paused node serves nothing");
        assert!(got.overrun <= OVERRUN_MAX, "INV-DEADLINE: {:?}", got.overrun);
        waits += u32::from(started.elapsed() >= CONNECT_TIMEOUT);
    }
    assert!(waits > 0, "the first get waits for the paused node");
    // The circuit breaker doubles its pause before each further connection attempt.
    let pauses = Duration::from_millis(BREAKER_PAUSE_MS_MIN) * ((1 << (waits - 1)) - 1);
    let least = timeout + CONNECT_TIMEOUT * (waits - 1) + pauses;
    assert!(began.elapsed() >= least, "{waits} of 8 gets waited, within {:?}", began.elapsed());
    cluster.nodes[1].resume().expect("node 1 is still there");
    wait_until("the blocks are served again", async || {
        let got =
            get_all(&reader, &blocks, BLOCK, Duration::from_secs(10)).await.expect("all bytes are correct");
        got.hits.len() == blocks.len()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_metadata_survives_a_crash_of_the_leader() {
    let mut cluster = start_nodes(3).await;
    let leader = cluster.wait_leader(1).await.expect("the directory has a leader");
    let (replica_node, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let (mut ids, mut clients) = (Vec::new(), Vec::new());
    for node in 0..3 {
        ids.push(cluster.node_id(node).await.expect("the node answers"));
        clients.push(cluster.client(node).await.expect("the node answers"));
    }

    let (before, on_other, on_leader) = (chain(4, 128), chain(7, 128), chain(8, 128));
    let stored = [(replica_node, &before), (other, &on_other), (leader, &on_leader)];
    for (node, chain) in stored {
        cluster.put_on(node, chain, BLOCK, AckLevel::Durable).await.expect("stored");
    }
    cluster.wait_committed_blocks(3 * 128).await.expect("the report is committed");
    for client in &clients {
        for (node, chain) in stored {
            wait_until("every block", async || is_durable_only_on(client, chain, ids[node]).await).await;
        }
    }

    cluster.nodes[leader].kill().expect("the leader was running");
    let (writer, reader) = (&clients[replica_node], &clients[other]);
    assert!(is_visible(reader, &before).await, "INV-ACK: committed locations need no leader to be read");
    let after = chain(5, 128);
    put_all(writer, &after, BLOCK, AckLevel::Durable).await.expect("puts go on without the leader");
    for survivor in [replica_node, other] {
        let client = &clients[survivor];
        // The count includes the dead node's blocks, which the directory hides long before it purges them.
        wait_until("new reports are committed", async || {
            cluster.committed_blocks(survivor).await.is_ok_and(|count| count == 4 * 128)
        })
        .await;
        wait_until("a new report", async || is_durable_only_on(client, &after, ids[replica_node]).await)
            .await;
        for (node, chain) in [(replica_node, &before), (other, &on_other)] {
            assert!(
                is_durable_only_on(client, chain, ids[node]).await,
                "INV-ACK: an acknowledged report is lost"
            );
        }
        wait_until("another leader", async || {
            let groups = cluster.status(survivor).await.expect("the node answers").groups;
            // A node that knows no leader reports the id 0.
            groups.iter().any(|group| group.group_id == 1 && ![0, ids[leader]].contains(&group.leader))
        })
        .await;
        wait_until("the end of the dead node's replicas", async || {
            let located = client.locate(&on_leader, None).await;
            located.error().is_none() && located.replicas().iter().all(Vec::is_empty)
        })
        .await;
    }

    let new_leader = cluster.wait_leader(1).await.expect("the directory has a leader again");
    assert_ne!(new_leader, leader);
    for chain in [&before, &after] {
        let got = get_all(reader, chain, BLOCK, TIMEOUT).await.expect("all bytes are correct");
        assert_eq!(got.hits.len(), chain.len(), "{:?}", got.misses);
    }
}

/// Whether the client finds every block of a chain on the disk of node `node_id`, and on no other node.
async fn is_durable_only_on(client: &Client, chain: &Chain, node_id: u64) -> bool {
    client.locate(chain, None).await.replicas().iter().all(|replicas| {
        let is_on_disk = replicas.iter().any(|replica| replica.tier == Tier::Nvme);
        is_on_disk && replicas.iter().all(|replica| replica.node.0 == node_id)
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_cluster_is_a_miss_to_an_engine() {
    let mut cluster = start_nodes(3).await;
    let blocks = chain(6, 16);
    let client = cluster.client(0).await.expect("node 0 answers");
    put_all(&client, &blocks, BLOCK, AckLevel::Host).await.expect("stored");
    for node in &mut cluster.nodes {
        node.kill().expect("the node was running");
    }
    let timeout = Duration::from_millis(400);
    for _ in 0..4 {
        let got = get_all(&client, &blocks, BLOCK, timeout).await.expect("a miss is not an error");
        assert_eq!(got.misses.len(), blocks.len());
        assert!(got.overrun <= OVERRUN_MAX, "INV-HARMLESS: {:?}", got.overrun);
        let options = hearth_client::PutOptions { timeout: Some(timeout), ..Default::default() };
        let payload = hearth_harness::blocks::blocks(&blocks, BLOCK);
        let (overrun, results) = measure_overrun(timeout, client.put(&blocks, &payload, options)).await;
        assert!(overrun <= OVERRUN_MAX, "INV-HARMLESS: {overrun:?}");
        let results = results.expect("a put that fails is no error");
        assert!(results.iter().all(|r| matches!(r, hearth_client::PutResult::NotStored(_))), "{results:?}");
    }
    // A client can also be created while no node is running.
    let fresh = Client::new(ClientConfig::new(cluster.seeds(0))).expect("no connection is needed");
    let got = get_all(&fresh, &blocks, BLOCK, timeout).await.expect("a miss is not an error");
    assert!(got.hits.is_empty() && got.overrun <= OVERRUN_MAX, "{:?}", got.overrun);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_has_a_new_incarnation() {
    let mut cluster = start_nodes(3).await;
    let incarnation = async |cluster: &TestCluster| {
        let client = cluster.client(0).await.expect("node 0 answers");
        let nodes = client.admin().nodes().await.expect("node 0 answers").nodes;
        let address = cluster.nodes[2].control_address();
        let node = nodes.into_iter().find(|n| n.control_address == address).expect("node 2 is listed");
        (node.incarnation, node.state())
    };
    let (before, _) = incarnation(&cluster).await;
    cluster.nodes[2].kill().expect("node 2 was running");
    cluster.nodes[2].launch().expect("node 2 restarts");
    cluster.nodes[2].wait_ready(TIMEOUT).await.expect("node 2 is ready again");
    wait_until("INV-FENCE: each registration has a new incarnation", async || {
        let (now, state) = incarnation(&cluster).await;
        now > before && state == v1::NodeState::Up
    })
    .await;
}
