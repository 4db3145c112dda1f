//! The life of a cluster: nodes form it together, lose their disks, return with old folders, and change addresses.

use std::net::Ipv4Addr;
use std::time::Duration;

use hearth_harness::blocks::{chain, get_all, put_all};
use hearth_harness::{
    ClusterOptions, FakeClock, NodeHosts, NodeOptions, NodeProcess, TIMEOUT, TestCluster, can_replace_hosts,
};
use hearth_proto::v1::NodeState;
use hearth_proto::{AckLevel, v1};

use crate::support::{copy_folder, hearth_ok, start_nodes_with, wait_until};

const BLOCK: usize = 64 << 10;

async fn nodes(cluster: &TestCluster, index: usize) -> v1::ListNodesResponse {
    cluster.client(index).await.expect("the node answers").admin().nodes().await.expect("the node answers")
}

/// Waits until node `index` lists exactly these nodes as up.
async fn wait_up(cluster: &TestCluster, index: usize, expected: &[u64]) {
    wait_until(&format!("nodes {expected:?}"), async || {
        let known = nodes(cluster, index).await.nodes;
        let up = known.iter().filter(|node| node.state() == NodeState::Up).map(|node| node.node_id);
        up.eq(expected.iter().copied())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_identical_flags_form_one_cluster_and_survive_lost_disks() {
    let id = "0123456789abcdef0123456789abcdef";
    let node = NodeOptions { extra: vec!["--cluster-id".into(), id.into()], ..NodeOptions::default() };
    let options = ClusterOptions { node, ..ClusterOptions::default() };
    let mut cluster = TestCluster::start_together(options).await.expect("three nodes form a cluster");
    for index in 0..3 {
        wait_up(&cluster, index, &[1, 2, 3]).await;
        assert_eq!(hearth_proto::hex::encode(&nodes(&cluster, index).await.cluster_id), id);
    }
    let blocks = chain(1, 10);
    let client = cluster.client(0).await.expect("the cluster answers");
    put_all(&client, &blocks, BLOCK, AckLevel::Durable).await.expect("stored");
    hearth_ok(&cluster.nodes[0].control_address(), &["namespace", "put", "kept"]);

    // Each node loses its disk, as soon as the previous one is ready again.
    for index in 0..3 {
        cluster.nodes[index].kill().expect("the node runs");
        std::fs::remove_dir_all(cluster.nodes[index].data_dir()).expect("the disk is lost");
        cluster.launch_all().await.expect("the other nodes continue, and the lost one joins as a new node");
    }
    for index in 0..3 {
        wait_up(&cluster, index, &[4, 5, 6]).await;
        let known = hearth_ok(&cluster.nodes[index].control_address(), &["namespace", "list"]).all_text();
        assert!(known.contains("kept"), "INV-ACK: {known}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_folder_is_not_trusted() {
    let mut cluster =
        TestCluster::start_together(ClusterOptions::default()).await.expect("three nodes form a cluster");
    let address = cluster.nodes[0].control_address();
    let (folder, copy) = (cluster.nodes[2].data_dir(), cluster.folder().join("copy"));
    let old_blocks = chain(1, 8);
    let new_blocks = chain(2, 8);
    cluster.put_on(2, &old_blocks, BLOCK, AckLevel::Durable).await.expect("stored");
    cluster.nodes[2].stop(TIMEOUT).await.expect("a clean stop");
    copy_folder(&folder, &copy);
    cluster.launch_all().await.expect("the node returns");
    for name in ["a", "b", "c"] {
        hearth_ok(&address, &["namespace", "put", name]);
    }
    // The copy restarts many times before it reaches another node.
    let path = copy.join("identity.json");
    let mut identity: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&path).expect("the file exists"))
            .expect("the identity is JSON");
    identity["start_count"] = 1_000.into();
    std::fs::write(&path, identity.to_string()).expect("the copy is writable");
    wait_until("the node has registered two starts, and its advanced counter", async || {
        cluster.nodes[2].read_log().matches("registered node=").count() >= 3
    })
    .await;
    cluster.nodes[2].kill().expect("the node runs");
    std::fs::remove_dir_all(&folder).expect("the folder can be replaced");
    copy_folder(&copy, &folder);

    // Until the node reaches the others, it acknowledges blocks under its former id.
    for other in &cluster.nodes[..2] {
        other.pause().expect("the node runs");
    }
    cluster.nodes[2].launch().expect("the node starts");
    wait_until("the node reports its id", async || cluster.node_id(2).await.is_ok()).await;
    for blocks in [&old_blocks, &new_blocks] {
        cluster.put_on(2, blocks, BLOCK, AckLevel::Durable).await.expect("the node acknowledges blocks");
    }
    for other in &cluster.nodes[..2] {
        other.resume().expect("the node is paused");
    }
    cluster.nodes[2].wait_ready(TIMEOUT).await.expect("the node joins as a new one");
    wait_until("the old record is replaced", async || {
        let known = nodes(&cluster, 2).await.nodes;
        let up = Vec::from_iter(known.iter().filter(|node| node.state() == NodeState::Up));
        up.len() == 3 && up[2].node_id == 4
    })
    .await;
    let known = hearth_ok(&cluster.nodes[2].control_address(), &["namespace", "list"]).all_text();
    assert!(["a", "b", "c"].iter().all(|name| known.contains(name)), "{known}");
    let log = cluster.nodes[2].read_log();
    assert!(log.contains("older than its last registration"), "{log}");

    let client = cluster.client(0).await.expect("the node answers");
    for blocks in [&old_blocks, &new_blocks] {
        let is_readable =
            async || get_all(&client, blocks, BLOCK, TIMEOUT).await.is_ok_and(|got| got.misses.is_empty());
        wait_until("the new node has the acknowledged blocks", is_readable).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_find_each_other_after_all_addresses_have_changed() {
    let mut cluster =
        TestCluster::start_together(ClusterOptions::default()).await.expect("three nodes form a cluster");
    let blocks = chain(2, 10);
    let client = cluster.client(0).await.expect("the cluster answers");
    put_all(&client, &blocks, BLOCK, AckLevel::Durable).await.expect("stored");
    let leader = cluster.wait_leader(0).await.expect("the control group has a leader");
    for node in &mut cluster.nodes {
        node.kill().expect("the node runs");
        node.change_ports();
    }
    // The others must not wait for the leader that they remember.
    let seeds = cluster.seeds(0).join(",");
    let mut others: Vec<_> =
        cluster.nodes.iter_mut().enumerate().filter(|(index, _)| *index != leader).collect();
    for (_, node) in &mut others {
        node.join = Some(seeds.clone());
        node.launch().expect("the node restarts");
    }
    for (_, node) in &mut others {
        node.wait_ready(TIMEOUT).await.expect("two nodes elect a leader");
    }
    cluster.launch_all().await.expect("the former leader joins them");
    for index in 0..3 {
        wait_up(&cluster, index, &[1, 2, 3]).await;
    }
    let client = cluster.client(0).await.expect("the cluster answers");
    // A client may try an old address first, which is a miss.
    let has_all = async || {
        let got = get_all(&client, &blocks, BLOCK, TIMEOUT).await.expect("INV-BYTES");
        got.hits.len() == 10
    };
    wait_until("the blocks are available again", has_all).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn names_are_resolved_again_after_all_addresses_have_changed() {
    if !can_replace_hosts() {
        hearth_seeds::report_skip("names with other addresses, which need mount namespaces");
        return;
    }
    let folder = tempfile::tempdir().expect("a temporary folder");
    let hosts = folder.path().join("hosts");
    // Node `n` has the address 127.0.`network`.`n`.
    let write_hosts = |network: u8| {
        let lines = (1..=3).map(|node| format!("127.0.{network}.{node} node-{node}.test\n"));
        std::fs::write(&hosts, lines.collect::<String>()).expect("the file can be written");
    };
    write_hosts(41);
    let mut nodes: Vec<NodeProcess> = (1..=3)
        .map(|node| {
            let options = NodeOptions {
                hosts: Some(NodeHosts { file: hosts.clone(), advertised_name: format!("node-{node}.test") }),
                extra: vec!["--expect".into(), "3".into()],
                ..NodeOptions::default()
            };
            let mut process = NodeProcess::new(folder.path().join(format!("{node}")), None, options)
                .expect("the folder can be created");
            process.host = Ipv4Addr::new(127, 0, 41, node);
            process
        })
        .collect();
    let seeds =
        (1..=3).zip(&nodes).map(|(node, process)| format!("node-{node}.test:{}", process.control_port));
    let seeds = seeds.collect::<Vec<_>>().join(",");
    for network in [41, 42] {
        write_hosts(network);
        for (node, process) in (1..=3).zip(&mut nodes) {
            process.host = Ipv4Addr::new(127, 0, network, node);
            process.join = Some(seeds.clone());
            process.launch().expect("the node starts");
        }
        for process in &mut nodes {
            process.wait_ready(TIMEOUT).await.expect("the nodes find each other by their names");
        }
        // The first node may apply the registrations of the others after they are ready.
        let mut known = String::new();
        let are_up = async || {
            known = hearth_ok(&nodes[0].control_address(), &["nodes"]).all_text();
            !known.contains("down") && known.matches("node-").count() >= 3
        };
        let waited = TestCluster::wait_until("all nodes are up", TIMEOUT, are_up).await;
        waited.unwrap_or_else(|error| panic!("{error}: {known}"));
        for process in &mut nodes {
            process.kill().expect("the node runs");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_that_is_an_hour_off_ends_no_pin() {
    let Some(clock) = FakeClock::find() else {
        hearth_seeds::report_skip("wrong clocks, which need libfaketime");
        return;
    };
    let node = NodeOptions { clock: Some(clock), ..NodeOptions::default() };
    let options = ClusterOptions { node, ..ClusterOptions::default() };
    let mut cluster = TestCluster::start_together(options).await.expect("three nodes form a cluster");
    let blocks = chain(3, 2);
    let client = cluster.put_on(0, &blocks, BLOCK, AckLevel::Durable).await.expect("stored");
    client.pin([3; 16], &blocks, Duration::from_secs(1_800), None).await.expect("within the quota");
    // The clock jumps while the node leads, and then all nodes restart, so that the clocks of the voters decide.
    let leader = cluster.wait_leader(0).await.expect("the control group has a leader");
    cluster.nodes[leader].set_clock(3_600_000).expect("the clock can be changed");
    for restarts in [false, true] {
        if restarts {
            for node in &mut cluster.nodes {
                node.kill().expect("the node runs");
            }
            cluster.launch_all().await.expect("the nodes return");
        }
        // The command has a new time, by which everything that has ended is removed.
        let name = format!("after-{restarts}");
        hearth_ok(&cluster.nodes[0].control_address(), &["namespace", "put", &name]);
        let pins = client.admin().pins(Some(TIMEOUT)).await.expect("the node answers");
        assert_eq!(pins.pins.len(), 1, "INV-PIN: restarts: {restarts}, {pins:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_on_all_addresses_advertises_a_reachable_one() {
    let node = NodeOptions { on_all_addresses: true, ..NodeOptions::default() };
    let cluster = start_nodes_with(1, node).await;
    let known = nodes(&cluster, 0).await.nodes;
    assert!(!known[0].control_address.contains("0.0.0.0"), "{known:?}");
}
