//! Hosts that leave and return without an operator (INV-RECOVER).

use std::collections::BTreeSet;
use std::time::Duration;

use hearth_client::{Client, ClientConfig};
use hearth_harness::blocks::{chain, put_all};
use hearth_harness::{ClusterOptions, NodeOptions, TIMEOUT, TestCluster, client_config};
use hearth_proto::{AckLevel, NodeId, v1};

use crate::support::{hearth, hearth_ok, start_nodes_with, wait_until, wait_visible};

/// Whether the groups of node `index` have three voters and a learner among the nodes with `running_ids`.
async fn has_spare_learner(cluster: &TestCluster, index: usize, running_ids: &BTreeSet<u64>) -> bool {
    let Ok(status) = cluster.status(index).await else { return false };
    let count_running = |nodes: &[u64]| nodes.iter().filter(|node| running_ids.contains(node)).count();
    let is_complete = |group: &v1::GroupStatus| {
        assert!(
            group.voters.is_empty() || group.voters.len() >= 3,
            "the number of voters has fallen: {group:?}"
        );
        count_running(&group.voters) == 3 && group.voters.len() == 3 && count_running(&group.learners) > 0
    };
    status.groups.iter().all(is_complete)
}

/// Waits until the cluster would survive the loss of the next host, and shares a new block between two nodes.
async fn wait_settled(cluster: &TestCluster, turn: u64) {
    let mut running_ids = BTreeSet::new();
    for index in 0..cluster.nodes.len() {
        running_ids.insert(cluster.node_id(index).await.expect("the node answers"));
    }
    // The oldest node is a directory node, so it knows the members of all groups.
    wait_until("the votes have moved", async || has_spare_learner(cluster, 0, &running_ids).await).await;

    let prompt = chain(turn, 2);
    let writer = cluster.client(0).await.expect("the cluster answers");
    put_all(&writer, &prompt, 64, AckLevel::Host).await.expect("stored");
    wait_visible(&cluster.client(cluster.nodes.len() - 1).await.expect("the cluster answers"), &prompt).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a long history, which `make test SUITE=faults` runs"]
async fn every_host_is_replaced_by_sigterm_or_a_crash_without_an_operator() {
    let options = NodeOptions::minimal(&["--remove-down-after-s=30"]);
    let mut cluster = start_nodes_with(7, options.clone()).await;
    wait_settled(&cluster, 100).await;
    for turn in 0..7 {
        let mut oldest = cluster.nodes.remove(0);
        if turn >= 4 || turn % 2 == 0 {
            assert!(oldest.stop(TIMEOUT).await.expect("the node stops").success());
        } else {
            oldest.kill().expect("the node runs");
        }
        cluster.add_node(&options).expect("the folder is writable");
        cluster.launch_all().await.expect("the new host joins");
        wait_settled(&cluster, turn).await;
    }

    let address = cluster.nodes[0].control_address();
    wait_until("doctor is content", async || hearth(&address, &["doctor", "--only=cluster"]).code == Some(0))
        .await;
}

/// The simulation checks that the vote has moved before the process ends. Here that would depend on the machine's speed.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_stops_in_order_is_no_fault_and_all_nodes_may_stop_at_once() {
    let mut cluster = start_nodes_with(4, NodeOptions::minimal(&[])).await;
    wait_settled(&cluster, 1).await;
    cluster.nodes[0].stop(TIMEOUT).await.expect("a clean stop");
    let address = cluster.nodes[2].control_address();
    wait_until("the node is listed as stopped", async || {
        hearth(&address, &["nodes"]).out.contains("stopped")
    })
    .await;
    wait_until("doctor is content", async || hearth(&address, &["doctor", "--only=cluster"]).code == Some(0))
        .await;
    wait_until("all groups have other voters", async || {
        let groups = cluster.status(2).await.map_or(Vec::new(), |status| status.groups);
        !groups.is_empty() && groups.iter().all(|group| group.voters == [2, 3, 4])
    })
    .await;

    // With the vote on the stopped node, this would end the majority.
    cluster.nodes[1].kill().expect("the node runs");
    wait_until("a command is committed", async || {
        hearth(&address, &["namespace", "put", "later"]).code == Some(0)
    })
    .await;

    cluster.launch_all().await.expect("both nodes return");
    let stops = cluster.nodes.iter_mut().map(|node| node.stop(TIMEOUT));
    for stopped in futures::future::join_all(stops).await {
        assert!(stopped.expect("the node stops on time").success());
    }
    cluster.launch_all().await.expect("the cluster starts again");
    assert!(hearth_ok(&cluster.nodes[0].control_address(), &["namespace", "list"]).out.contains("later"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_that_has_lost_its_log_file_joins_as_a_new_node() {
    let options = ClusterOptions { node: NodeOptions::minimal(&[]), ..ClusterOptions::default() };
    let mut cluster = TestCluster::start_together(options).await.expect("three nodes form a cluster");
    let old_id = cluster.node_id(2).await.expect("the node answers");
    cluster.nodes[2].kill().expect("the node runs");
    for entry in
        std::fs::read_dir(cluster.nodes[2].data_dir().join("meta/rocksdb")).expect("the folder exists")
    {
        let path = entry.expect("the folder can be read").path();
        if path.extension().is_some_and(|extension| extension == "log") {
            std::fs::write(path, "").expect("the file is writable");
        }
    }

    cluster.launch_all().await.expect("the node joins again");
    assert_ne!(cluster.node_id(2).await.expect("the node answers"), old_id, "INV-MEMBER");
    assert!(cluster.nodes[2].read_log().contains("a log file is missing or cut"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a long history, which `make test SUITE=faults` runs"]
async fn the_five_oldest_of_eight_hosts_may_stop_together() {
    let mut cluster = start_nodes_with(8, NodeOptions::minimal(&[])).await;
    wait_settled(&cluster, 1).await;
    let mut oldest: Vec<_> = cluster.nodes.drain(..5).collect();
    for stopped in futures::future::join_all(oldest.iter_mut().map(|node| node.stop(TIMEOUT))).await {
        assert!(stopped.expect("the node stops on time").success());
    }

    let prompt = chain(2, 2);
    cluster.put_on(0, &prompt, 64, AckLevel::Host).await.expect("stored");
    wait_visible(&cluster.client(2).await.expect("the cluster answers"), &prompt).await;
    let address = cluster.nodes[1].control_address();
    wait_until("a command is committed", async || {
        hearth(&address, &["namespace", "put", "later"]).code == Some(0)
    })
    .await;
    // All of them have joined through the first host.
    wait_until("the lost seed is reported", async || {
        hearth(&address, &["doctor", "--only=cluster"]).unwrapped().contains("No seed is a running member")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_without_a_living_seed_uses_the_node_on_its_host_if_that_is_in_the_same_cluster() {
    let options = NodeOptions::minimal(&["--socket-dir={data}"]);
    let mut cluster = start_nodes_with(3, options.clone()).await;
    let stranger = start_nodes_with(1, options).await;
    cluster.nodes[1].kill().expect("the node runs");
    let config_on = |host: &TestCluster, index: usize| ClientConfig {
        socket_dir: Some(host.nodes[index].data_dir()),
        ..client_config([cluster.nodes[1].control_address()])
    };

    let engine = Client::connect(config_on(&cluster, 2)).await.expect("the local node replaces the seed");
    let nodes = put_all(&engine, &chain(1, 4), 64, AckLevel::Host).await.expect("stored");
    assert_eq!(nodes, [NodeId(3)].into());
    wait_visible(&engine, &chain(1, 4)).await;

    // A paused node is as silent as a host that a cloud has released.
    cluster.nodes[0].pause().expect("the node runs");
    let socket_dir = Some(cluster.nodes[2].data_dir());
    let deadline = Duration::from_secs(8);
    let config =
        ClientConfig { socket_dir, deadline, ..ClientConfig::new([cluster.nodes[0].control_address()]) };
    Client::connect(config).await.expect("the local node replaces a silent seed");

    let refusal = Client::connect(config_on(&stranger, 0)).await.err().expect("INV-MEMBER");
    assert!(refusal.to_string().contains("connection refused"), "{refusal}");
    let other_id =
        stranger.client(0).await.expect("it runs").admin().nodes().await.expect("it runs").cluster_id;
    let cluster_id = Some(other_id[..].try_into().expect("16 bytes"));
    assert!(Client::connect(ClientConfig { cluster: cluster_id, ..config_on(&cluster, 2) }).await.is_err());
}
