//! Names and addresses that pass to other nodes and clusters. Only ids say who is who (INV-MEMBER).

use std::time::Duration;

use hearth_client::{Client, ClientConfig, DiscoveryError};
use hearth_harness::blocks::{chain, put_all};
use hearth_harness::{ClusterOptions, NodeOptions, NodeProcess, TIMEOUT, TestCluster, client_config};
use hearth_proto::AckLevel;

use crate::support::{
    copy_folder, hearth, hearth_ok, read_metrics, start_nodes_with, wait_not_ready, wait_until, wait_visible,
};

/// Starts nodes with identical flags, which have all of them as seeds.
async fn start_together(nodes: usize) -> TestCluster {
    let options = ClusterOptions { nodes, node: NodeOptions::minimal(&[]), ..ClusterOptions::default() };
    TestCluster::start_together(options).await.expect("the nodes form a cluster")
}

/// Drains and removes a node, and returns its stopped process with an empty data folder.
async fn release(cluster: &mut TestCluster, index: usize) -> NodeProcess {
    let node_id = cluster.status(index).await.expect("the node answers").node_id.to_string();
    let mut node = cluster.nodes.remove(index);
    let address = cluster.nodes[0].control_address();
    hearth_ok(&address, &["node", "drain", &node_id, "--wait"]);
    wait_until("the node can be removed", async || {
        let removal = hearth(&address, &["node", "remove", &node_id]);
        let text = removal.all_text();
        // The node that checks the removal may not know yet that the drain has ended.
        let is_early = text.contains("replicas are all on draining nodes")
            || text.contains("cannot determine which blocks");
        assert!(removal.code == Some(0) || is_early, "{text}");
        removal.code == Some(0)
    })
    .await;
    node.wait_exit(TIMEOUT).await.expect("a removed node stops");
    std::fs::remove_dir_all(node.data_dir()).expect("the folder can be deleted");
    node
}

/// Waits until a node reports a finding, and returns its facts.
async fn wait_finding(cluster: &TestCluster, index: usize, code: &str) -> String {
    let mut facts = None;
    wait_until(&format!("the finding {code}"), async || {
        let findings = cluster.status(index).await.map(|status| status.findings).unwrap_or_default();
        facts = findings.into_iter().find(|finding| finding.code == code).map(|finding| finding.facts);
        facts.is_some()
    })
    .await;
    facts.expect("the wait has ended")
}

/// Asserts that no node has ever met a cluster that could suspend it, and that the cluster stores blocks.
async fn assert_serves(cluster: &TestCluster) {
    let prompt = chain(77, 2);
    let client = cluster.client(0).await.expect("the cluster answers");
    put_all(&client, &prompt, 64, AckLevel::Host).await.expect("stored");
    wait_visible(&client, &prompt).await;
    for node in &cluster.nodes {
        assert!(!node.read_log().contains("another cluster of its name"), "{}", node.log_tail());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_seed_that_passes_to_a_younger_cluster_stops_neither_cluster() {
    let mut older = start_together(4).await;
    let mut host = release(&mut older, 0).await;

    // The host takes part in the formation, while the older cluster keeps calling it.
    let mut younger = start_together(0).await;
    host.options = NodeOptions::minimal(&["--expect=2"]);
    younger.add_node(&host.options).expect("the folder is writable");
    younger.nodes.push(host);
    younger.launch_all().await.expect("the younger cluster forms");

    let address = younger.nodes[1].control_address();
    assert!(wait_finding(&older, 0, "foreign_seed").await.contains(&address));
    hearth(&older.nodes[0].control_address(), &["doctor", "--only=cluster"])
        .assert_printed(1, "remove the address from `--join`");
    assert_serves(&older).await;
    assert_serves(&younger).await;

    // A node of the older cluster that loses its disk has seeds in both clusters.
    let older_id = older.status(0).await.expect("the node answers").cluster_id;
    older.nodes[0].kill().expect("the node runs");
    std::fs::remove_dir_all(older.nodes[0].data_dir()).expect("the disk is lost");
    older.nodes[0].launch().expect("the node starts");
    older.nodes[0].wait_ready(TIMEOUT).await.expect("the node joins again");
    assert_eq!(older.status(0).await.expect("the node answers").cluster_id, older_id);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_first_node_may_form_a_cluster_with_the_same_name() {
    let mut older = start_nodes_with(3, NodeOptions::minimal(&[])).await;
    let client = Client::connect(ClientConfig::new(&older.seeds(0)[..1])).await.expect("the seed answers");
    let older_list = client.admin().nodes().await.expect("the seed answers");

    let mut younger = start_together(0).await;
    younger.nodes.push(release(&mut older, 0).await);
    younger.nodes[0].launch().expect("the node starts");
    younger.nodes[0].wait_ready(TIMEOUT).await.expect("the node forms a cluster");
    let younger_list =
        younger.client(0).await.expect("the node answers").admin().nodes().await.expect("the node answers");
    assert_eq!(younger_list.cluster_name, older_list.cluster_name);

    wait_finding(&older, 0, "foreign_seed").await;
    assert_serves(&older).await;
    assert_serves(&younger).await;
    wait_until("the client has met the younger cluster", async || {
        client.admin().nodes().await.ok();
        client
            .diagnostics()
            .failures()
            .iter()
            .any(|failure| failure.to_string().contains("belongs to cluster"))
    })
    .await;
    assert_eq!(
        client.admin().nodes().await.expect("the older cluster answers").cluster_id,
        older_list.cluster_id
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_returns_after_another_host_has_taken_its_name() {
    let mut cluster = start_together(3).await;
    let address = cluster.nodes[0].control_address();
    let node_id = cluster.status(2).await.expect("the node answers").node_id;

    // The new host waits while the name is in use.
    cluster.add_node(&NodeOptions::minimal(&[])).expect("the folder is writable");
    cluster.nodes[3].name = Some("node-2".into());
    cluster.nodes[3].join = Some(address.clone());
    cluster.nodes[3].launch().expect("the node starts");
    for text in [&cluster.nodes[2].control_address(), &cluster.nodes[3].control_address(), "another --name"] {
        wait_not_ready(cluster.nodes[3].http_port, text).await;
    }

    cluster.nodes[2].kill().expect("the node runs");
    cluster.nodes[3].wait_ready(TIMEOUT).await.expect("the new host joins and votes");
    wait_until("the cluster is healthy without an operator", async || {
        let status = hearth(&address, &["status", "-o", "json"]);
        status.code == Some(0) && status.json()["findings"] == serde_json::json!([])
    })
    .await;
    hearth(&address, &["nodes"]).assert_printed(0, "replaced");

    cluster.nodes[2].launch().expect("the node starts");
    cluster.nodes[2].wait_ready(TIMEOUT).await.expect("the first node returns");
    assert_eq!(cluster.status(2).await.expect("the node answers").node_id, node_id);
    let facts = wait_finding(&cluster, 0, "duplicate_name").await;
    assert!(cluster.nodes[2..].iter().all(|node| facts.contains(&node.control_address())), "{facts}");
    let metrics = read_metrics(cluster.nodes[0].http_port).await;
    assert!(metrics.contains("hearth_finding{code=\"duplicate_name\",level=\"warning\"} 1"), "{metrics}");
    assert!(metrics.contains("\nprocess_resident_memory_bytes "), "{metrics}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_keeps_to_its_cluster_when_its_first_seed_passes_to_another() {
    let mut own = start_together(3).await;
    let seeds = own.seeds(0);
    let client = own.client(0).await.expect("the cluster answers");

    let mut other = start_together(0).await;
    let mut host = own.nodes.remove(0);
    host.kill().expect("the node runs");
    std::fs::remove_dir_all(host.data_dir()).expect("the folder can be deleted");
    host.join = None;
    host.options = NodeOptions::minimal(&[]);
    host.launch().expect("the node starts");
    host.wait_ready(TIMEOUT).await.expect("the node forms a cluster");
    other.nodes.push(host);

    // The command comes first, before the client can have noticed anything.
    let spec = hearth_proto::v1::NamespaceSpec { name: "ours".into(), ..Default::default() };
    wait_until("the command is executed", async || client.admin().put_namespace(spec.clone()).await.is_ok())
        .await;
    for number in 0..15 {
        put_all(&client, &chain(number, 4), 64, AckLevel::Host).await.expect("stored");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert_eq!(other.status(0).await.expect("the node answers").store.expect("a store").puts, 0);
    assert!(!hearth_ok(&seeds[0], &["namespace", "list"]).all_text().contains("ours"));
    assert!(hearth_ok(&seeds[1], &["namespace", "list"]).all_text().contains("ours"));

    // The other cluster's node has the id and the address of a member, but is not shown as that member.
    let status = hearth(&seeds[1], &["status"]);
    assert!(status.code == Some(1) && status.unwrapped().contains("belongs to cluster"), "{}", status.out);
    let row = status.out.lines().find(|line| line.contains("node-0") && line.contains("no response"));
    assert!(row.is_some_and(|row| !row.contains(" up ")), "{}", status.out);

    // A new client cannot know which of the two clusters is meant.
    let refusal = Client::connect(client_config(&seeds[..2])).await.err().expect("the seeds disagree");
    assert!(matches!(refusal, DiscoveryError::TwoClusters(_)), "{refusal}");
    assert!(seeds[..2].iter().all(|seed| refusal.to_string().contains(seed)), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copied_data_folder_stops_and_the_original_keeps_serving() {
    let mut cluster = start_together(3).await;
    let leader = cluster.wait_leader(0).await.expect("the control group has a leader");
    for original in [leader, (leader + 1) % 3] {
        let before = cluster.status(original).await.expect("the node answers").node;
        let folder = cluster.folder().join(format!("copy-{original}"));
        let mut copy =
            NodeProcess::new(folder, cluster.nodes[original].join.clone(), NodeOptions::minimal(&[]))
                .expect("the folder is writable");
        // The pause makes the copy consistent, like a snapshot of the disk.
        cluster.nodes[original].pause().expect("the node runs");
        copy_folder(&cluster.nodes[original].data_dir(), &copy.data_dir());
        cluster.nodes[original].resume().expect("the node runs");

        copy.launch().expect("the copy starts");
        assert!(!copy.wait_exit(TIMEOUT).await.expect("the copy stops").success());
        let log = copy.log_tail();
        for text in [&cluster.nodes[original].control_address(), &copy.control_address(), "empty --data-dir"]
        {
            assert!(log.contains(text), "{text:?} is not in: {log}");
        }
        cluster.nodes[original].wait_ready(TIMEOUT).await.expect("the original serves");
        let after = cluster.status(original).await.expect("the node answers").node;
        assert_eq!(after.map(|node| node.control_address), before.map(|node| node.control_address));
    }
    assert_serves(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outdated_copy_stops_instead_of_waiting_for_the_name_of_its_original() {
    let mut cluster = start_together(3).await;
    let seeds = cluster.nodes[2].join.clone();
    let mut copy = NodeProcess::new(cluster.folder().join("copy"), seeds, NodeOptions::minimal(&[]))
        .expect("the folder is writable");
    cluster.nodes[2].stop(TIMEOUT).await.expect("a clean stop");
    copy_folder(&cluster.nodes[2].data_dir(), &copy.data_dir());
    cluster.launch_all().await.expect("the original returns");

    copy.launch().expect("the copy starts");
    copy.wait_exit(TIMEOUT).await.expect("the copy stops");
    let expected = format!("runs at {}", cluster.nodes[2].control_address());
    assert!(copy.log_tail().contains(&expected), "{}", copy.log_tail());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_joins_no_cluster_with_another_name_than_its_own() {
    let mut cluster = start_nodes_with(1, NodeOptions::minimal(&["--cluster-name=blue"])).await;
    let seed = Some(cluster.nodes[0].control_address());
    let green = NodeOptions::minimal(&["--cluster-name=green"]);
    let mut node =
        NodeProcess::start(cluster.folder().join("green"), seed, green.clone()).expect("the node starts");
    node.wait_exit(TIMEOUT).await.expect("the node is refused");
    assert!(node.log_tail().contains("(blue), not to \"green\""), "{}", node.log_tail());

    let member = &mut cluster.nodes[0];
    member.stop(TIMEOUT).await.expect("a clean stop");
    member.options = green;
    member.launch().expect("the node starts");
    member.wait_exit(TIMEOUT).await.expect("the folder is refused");
    assert!(member.log_tail().contains("\"blue\", not \"green\""), "{}", member.log_tail());
}
