//! Tests of storage nodes, which hold no directory and ask the directory nodes.

use std::time::Duration;

use hearth_client::{
    BlockBuf, Chain, Client, GetOptions, GetResult, LookupRun, MissReason, NodeRemoval, PrefetchResult,
    PrefetchTarget,
};
use hearth_harness::blocks::{chain, get_all, put_all};
use hearth_harness::{ClusterOptions, NodeOptions, TIMEOUT, TestCluster, http_get};
use hearth_proto::{AckLevel, NodeId, v1};

use crate::support::{
    hearth, hearth_ok, is_visible, start_with_storage_nodes, wait_not_ready, wait_until, wait_visible,
};

const BLOCK: usize = 32 << 10;

/// Returns the number of leading blocks that are found by the first lookup that a directory node answers. On a busy
/// machine, a storage node may stop waiting for that answer, and then reports an incomplete one.
async fn first_answered_prefix(client: &Client, chain: &Chain) -> usize {
    let mut held_blocks = 0;
    wait_until("a directory node answers", async || {
        let found = client.locate(chain, None).await;
        held_blocks = found.held_prefix();
        found.is_complete()
    })
    .await;
    held_blocks
}

#[tokio::test(flavor = "multi_thread")]
async fn storage_nodes_share_blocks_through_a_resize_and_a_drain() {
    let cluster = start_with_storage_nodes().await;
    let writer = cluster.client(3).await.expect("a storage node answers");
    let reader = cluster.client(4).await.expect("a storage node answers");
    let prompt = chain(1, 16);
    cluster.put_on(3, &prompt, BLOCK, AckLevel::Durable).await.expect("stored");
    assert_eq!(first_answered_prefix(&reader, &prompt).await, 16, "the put has announced its blocks");
    wait_until("the blocks are reported", async || {
        cluster.committed_blocks(0).await.is_ok_and(|count| count == 16)
    })
    .await;
    let groups = cluster.status(4).await.expect("the node answers").groups;
    assert!(groups.iter().all(|group| group.last_log_index == 0 && group.leader != 0), "{groups:?}");

    wait_until("the console of one storage node shows the blocks of the other", async || {
        let (_, page) =
            http_get(cluster.nodes[4].http_port, "/console/status", TIMEOUT).await.expect("the node answers");
        let page: serde_json::Value = serde_json::from_str(&page).expect("the status is JSON");
        page["cluster"]["nodes"][3]["store"]["nvme_blocks"] == 16
    })
    .await;

    let address = cluster.nodes[4].control_address();
    hearth_ok(&address, &["directory", "resize", "--nodes", "3"]);
    assert_eq!(writer.admin().directory().await.expect("the node answers").wanted_nodes, 3);
    hearth(&address, &["directory", "resize", "--nodes", "4"]).assert_refused("--storage-only");

    // The blocks of a storage node are copied, and another storage node confirms that.
    reader.admin().drain_node(NodeId(4)).await.expect("the node is drained");
    wait_until("the drained node is removed", async || {
        reader.admin().remove_node(NodeId(4), NodeRemoval::IfDrained).await.is_ok()
    })
    .await;
    wait_until("the reader knows of the removal", async || {
        let nodes = reader.admin().nodes().await.expect("the node answers").nodes;
        nodes.iter().any(|node| node.node_id == 4 && node.state() == v1::NodeState::Removed)
    })
    .await;
    wait_visible(&reader, &prompt).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_load_finds_other_replicas_after_its_local_node_has_died() {
    let mut cluster = start_with_storage_nodes().await;
    let reader = cluster.client(4).await.expect("a storage node answers");
    let prompt = chain(5, 4);
    cluster.put_on(3, &prompt, BLOCK, AckLevel::Host).await.expect("stored");
    let local_node = PrefetchTarget { node: Some(NodeId(5)), ..PrefetchTarget::default() };
    wait_visible(&reader, &prompt).await;
    let results = reader.prefetch(&prompt, local_node, None).await.expect("a valid prefetch");
    assert_eq!(results, [PrefetchResult::Ready; 4], "the local node has a second replica");
    let locations = reader.locate_load(prompt.keys(), None).await;

    cluster.nodes[4].kill().expect("the node runs");
    for key in prompt.keys() {
        let lookup = locations
            .lookup_of(&Chain::from_keys(vec![*key]).expect("a short chain"))
            .expect("it is located");
        let buffers = vec![(0, BlockBuf::with_capacity(BLOCK))];
        let is_hit = |_, result| assert!(matches!(result, GetResult::Hit(_)), "{result:?}");
        reader.get(&lookup, buffers, GetOptions::with_timeout(TIMEOUT), is_hit).await.expect("a valid get");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_located_load_and_own_blocks_need_no_directory() {
    let cluster = start_with_storage_nodes().await;
    let reader = cluster.client(4).await.expect("a storage node answers");
    let remote = chain(3, 20);
    cluster.put_on(3, &remote, BLOCK, AckLevel::Host).await.expect("stored");
    // Two segments of two parts, the last of which is missing.
    let parts =
        chain(4, 2).keys().iter().flat_map(|key| [key.part(0, 2), key.part(1, 2)]).collect::<Vec<_>>();
    let own = Chain::from_keys(parts[..3].to_vec()).expect("a short chain");
    put_all(&reader, &own, BLOCK, AckLevel::Host).await.expect("stored");

    let segments = LookupRun { keys: vec![parts[0], parts[2]], parts: 2, is_use: true, is_transfer: false };
    let runs = [LookupRun::of_transfer(&parts[2..3]), segments.clone()];
    let mut locations = None;
    wait_until("a directory node answers", async || {
        let found = reader.lookup_runs(&runs, None).await.expect("a valid lookup");
        let load = locations.insert(reader.locate_load(remote.keys(), None).await);
        let is_located = load.lookup_of(&remote).is_some_and(|lookup| lookup.held_prefix() == remote.len());
        found.is_complete() && found.held_prefix() == 2 && is_located
    })
    .await;
    let too_many = [LookupRun { parts: 3, ..segments }];
    assert!(reader.lookup_runs(&too_many, None).await.expect("only the node checks parts").error().is_some());

    for node in &cluster.nodes[..3] {
        node.pause().expect("the node runs");
    }
    for key in remote.keys() {
        let one = Chain::from_keys(vec![*key]).expect("a short chain");
        let lookup =
            locations.as_ref().and_then(|load| load.lookup_of(&one)).expect("it is part of the load");
        let buffers = vec![(0, BlockBuf::with_capacity(BLOCK))];
        let is_hit = |_, result| assert!(matches!(result, GetResult::Hit(_)), "{result:?}");
        reader.get(&lookup, buffers, GetOptions::with_timeout(TIMEOUT), is_hit).await.expect("a valid get");
    }
    let found = reader
        .lookup_runs(&[LookupRun::of_transfer(own.keys())], Some(TIMEOUT))
        .await
        .expect("a valid lookup");
    assert!(found.is_complete() && found.held_prefix() == 3, "{found:?}");

    // No answer is not the same as not stored.
    let unknown = reader.lookup(&remote, Some(TIMEOUT)).await;
    let buffers = vec![(0, BlockBuf::with_capacity(BLOCK))];
    let is_unreachable = |_, result| {
        assert!(matches!(result, GetResult::Miss { reason: MissReason::Unreachable, .. }), "{result:?}");
    };
    reader.get(&unknown, buffers, GetOptions::default(), is_unreachable).await.expect("a valid get");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lookup_reaches_a_second_directory_node_while_the_first_one_pauses() {
    // The storage node leaves a silent directory node only after more than this time.
    const ELECTION_TIMEOUT: Duration = Duration::from_secs(8);
    let node = |index: usize| NodeOptions {
        election_timeout_ms: ELECTION_TIMEOUT.as_millis() as u64,
        ..NodeOptions::minimal(&[&format!("--storage-only={}", index >= 3)])
    };
    let options = ClusterOptions { nodes: 5, ..ClusterOptions::default() };
    let cluster = TestCluster::start_each(options, node).await.expect("the nodes start");
    let reader = cluster.client(4).await.expect("a storage node answers");
    let prompt = chain(6, 4);
    cluster.put_on(3, &prompt, BLOCK, AckLevel::Host).await.expect("stored");
    for index in 0..3 {
        wait_visible(&cluster.client(index).await.expect("the node answers"), &prompt).await;
    }

    for node in &cluster.nodes[..3] {
        node.pause().expect("the node runs");
        let is_found = async || is_visible(&reader, &prompt).await;
        TestCluster::wait_until("a lookup succeeds", ELECTION_TIMEOUT * 2 / 3, is_found)
            .await
            .expect("the second node responds");
        node.resume().expect("the node runs");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_storage_node_without_a_directory_serves_its_blocks_and_recovers() {
    let mut cluster = start_with_storage_nodes().await;
    let client = cluster.client(4).await.expect("a storage node answers");
    let prompt = chain(2, 16);
    for node in &mut cluster.nodes[..4] {
        node.kill().expect("the node runs");
    }
    wait_not_ready(cluster.nodes[4].http_port, "reaches no directory node").await;
    let show = ["--deadline-ms", "3000", "directory", "show"];
    hearth(&cluster.nodes[4].control_address(), &show).assert_printed(1, "no directory node responds");
    put_all(&client, &prompt, BLOCK, AckLevel::Host).await.expect("stored");
    let got = get_all(&client, &prompt, BLOCK, TIMEOUT).await.expect("all bytes are correct");
    assert_eq!(got.hits.len(), prompt.len(), "INV-HARMLESS: {:?}", got.misses);

    for node in &mut cluster.nodes[..4] {
        node.launch().expect("the node starts");
    }
    for node in &mut cluster.nodes {
        node.wait_ready(TIMEOUT).await.expect("INV-RECOVER");
    }
    wait_visible(&cluster.client(3).await.expect("a storage node answers"), &prompt).await;
}
