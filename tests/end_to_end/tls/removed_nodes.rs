//! The drives of nodes that leave the cluster, checked against the bytes in their slabs.

use std::path::Path;

use hearth_client::{Chain, Client};
use hearth_harness::blocks::{chain, chain_in, get_all, put_all};
use hearth_harness::{CertificateAuthority, NodeOptions, NodeProcess, TIMEOUT, TestCluster};
use hearth_proto::AckLevel;

use super::erasure::{has_traces, layout_of};
use super::{BLOCK, config, count_in_log, start, start_alone, wait_nodes};
use crate::support::{CommandOutput, hearth, hearth_ok, start_nodes, start_nodes_with, wait_until};

/// Stores a chain of the model "a" on each node, and returns the chains.
async fn fill(cluster: &TestCluster) -> Vec<Chain> {
    let mut chains = Vec::new();
    for (index, node) in cluster.nodes.iter().enumerate() {
        let blocks = chain_in(layout_of("a", 1), index as u64, 4);
        cluster.put_on(index, &blocks, BLOCK, AckLevel::Durable).await.expect("stored");
        assert!(has_traces(node, &blocks));
        chains.push(blocks);
    }
    chains
}

/// Returns the ids of the unerased nodes in the JSON output of a purge.
fn unerased_ids(output: &CommandOutput) -> Vec<u64> {
    let report = output.json();
    let nodes = report["unerased_nodes"]["named"].as_array().expect("the report lists the nodes");
    nodes.iter().map(|node| node["node_id"].as_u64().expect("a number")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_node_erases_its_drives_and_an_absent_one_fails_the_erasure_until_it_returns() {
    let options = NodeOptions { extra: vec!["--remove-down-after-s=10".into()], ..NodeOptions::default() };
    let mut cluster = start_nodes_with(4, options).await;
    let address = cluster.nodes[0].control_address();
    hearth_ok(&address, &["namespace", "put", "alice"]);
    let chains = fill(&cluster).await;

    let drained_id = cluster.node_id(2).await.expect("the node responds").to_string();
    let absent_id = cluster.node_id(3).await.expect("the node responds");
    hearth_ok(&address, &["node", "drain", &drained_id, "--wait"]);
    // The operator works on the host that is removed.
    hearth(&cluster.nodes[2].control_address(), &["node", "remove", &drained_id, "--force", "--wait"])
        .assert_printed(0, "lists no unerased drives");
    assert!(chains.iter().all(|blocks| !has_traces(&cluster.nodes[2], blocks)));
    let mut removed = cluster.nodes.remove(2);
    assert_eq!(removed.wait_exit(TIMEOUT).await.expect("the node stops by itself").code(), Some(3));
    removed.launch().expect("the node starts");
    assert_eq!(removed.wait_exit(TIMEOUT).await.expect("the node stops again").code(), Some(3));
    assert_eq!(count_in_log(&removed, "erases all blocks before it stops"), 1, "the erasure is not repeated");

    cluster.nodes[2].stop(TIMEOUT).await.expect("a clean stop");
    let status = || hearth(&address, &["purge", "--status", "-o", "json"]);
    wait_until("the absent node is removed", async || unerased_ids(&status()) == [absent_id]).await;
    assert_eq!(status().code, Some(0), "no purge has missed the node yet");
    let deletion = hearth(&address, &["namespace", "delete", "alice", "--wait-for-zeros"]);
    deletion.assert_printed(1, "removed for its absence");
    assert!(!deletion.all_text().contains("revoked on all nodes"), "{}", deletion.all_text());
    let purge = hearth(&address, &["purge", "--layout-model=a", "--wait-for-zeros", "-o", "json"]);
    assert_eq!((purge.code, unerased_ids(&purge), status().code), (Some(1), vec![absent_id], Some(1)));
    assert!(has_traces(&cluster.nodes[2], &chains[3]), "neither SIGTERM nor absence erases");

    cluster.launch_all().await.expect("the host joins as a new node");
    wait_until("the erasure is complete", async || status().code == Some(0)).await;
    assert!(chains.iter().all(|blocks| !has_traces(&cluster.nodes[2], blocks)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_or_stopped_node_fails_the_erasure_until_it_erases_or_is_declared_destroyed() {
    let mut cluster = start_nodes(4).await;
    let address = cluster.nodes[0].control_address();
    let chains = fill(&cluster).await;
    let status = || hearth(&address, &["purge", "--status", "-o", "json"]);

    cluster.nodes[3].stop(TIMEOUT).await.expect("a clean stop");
    hearth(&address, &["node", "declare-destroyed", "4"]).assert_refused("still a member");
    hearth(&address, &["node", "remove", "4", "--force", "--wait"])
        .assert_printed(1, "its drives are not erased");
    let mut removed = cluster.nodes.remove(3);

    cluster.nodes[2].stop(TIMEOUT).await.expect("a clean stop");
    std::fs::remove_dir_all(cluster.nodes[2].data_dir()).expect("the drive is taken out");
    cluster.launch_all().await.expect("a new node joins with the same name");
    let purge = hearth(&address, &["purge", "--layout-model=a", "--wait-for-zeros", "-o", "json"]);
    assert_eq!((purge.code, unerased_ids(&purge)), (Some(1), vec![3, 4]));

    assert!(has_traces(&removed, &chains[3]));
    removed.launch().expect("the node starts");
    removed.wait_exit(TIMEOUT).await.expect("the node stops by itself");
    assert!(!has_traces(&removed, &chains[3]));
    assert_eq!((status().code, unerased_ids(&status())), (Some(1), vec![3]));

    hearth_ok(&address, &["node", "declare-destroyed", "3"]);
    hearth(&address, &["purge", "--status"]).assert_printed(0, "no node is pending");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_leader_erases_its_drives_and_reports_that_to_its_successor() {
    let mut cluster = start_nodes(3).await;
    let chains = fill(&cluster).await;
    let leader = cluster.wait_leader(0).await.expect("the control group has a leader");
    let node_id = cluster.node_id(leader).await.expect("the node responds").to_string();
    let address = cluster.nodes[(leader + 1) % 3].control_address();
    hearth(&address, &["node", "remove", &node_id, "--force", "--wait"])
        .assert_printed(0, "lists no unerased drives");
    assert!(!has_traces(&cluster.nodes[leader], &chains[leader]));
}

/// Recovers the cluster from a stopped node, and starts that node.
async fn recover(node: &mut NodeProcess, certificates: &Path) {
    let data_dir = format!("--data-dir={}", node.data_dir().display());
    let tls = format!("--tls-dir={}", certificates.display());
    hearth_ok(&node.control_address(), &[&tls, "recover", &data_dir, "--yes"]);
    node.launch().expect("the node starts");
    wait_nodes(&Client::new(config(node, Some(certificates))).expect("an address"), 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_after_two_recoveries_of_the_same_metadata_share_no_block_and_dropped_drives_are_named() {
    let authority = CertificateAuthority::new().expect("keys");
    let folder = tempfile::tempdir().expect("a folder");
    let certificate = authority.issue_role("hearth", "hearth://node").expect("a certificate is issued");
    let tls = format!("--tls-dir={}", certificate.path().display());
    let mut first = start_alone(&folder.path().join("first"), certificate.path()).await;
    let mut second = start(&folder.path().join("second"), certificate.path(), Some(&first));
    let mut third = start(&folder.path().join("third"), certificate.path(), Some(&first));
    let admin = Client::new(config(&first, Some(certificate.path()))).expect("an address");
    for node in [&first, &second, &third] {
        wait_until("every group has three voters", async || {
            let groups = admin.admin().status(&node.control_address()).await.map(|status| status.groups);
            groups.is_ok_and(|groups| groups.len() > 1 && groups.iter().all(|group| group.voters.len() == 3))
        })
        .await;
    }
    for node in [&mut first, &mut second, &mut third] {
        node.kill().expect("the node runs");
    }
    let create = async |node: &NodeProcess, name: &str| {
        hearth_ok(&node.control_address(), &[&tls, "namespace", "put", name]);
        let certificate = authority.issue_to_tenant(name).expect("a certificate is issued");
        Client::connect(config(node, Some(certificate.path()))).await.expect("the node responds")
    };
    let last_id = |node: &NodeProcess| {
        let listed = hearth_ok(&node.control_address(), &[&tls, "namespace", "list", "-o", "json"]).json();
        listed["namespaces"][1]["namespace_id"].as_u64().expect("the tenant follows the default namespace")
    };

    let blocks = chain(0, 4);
    recover(&mut first, certificate.path()).await;
    put_all(&create(&first, "alice").await, &blocks, BLOCK, AckLevel::Durable).await.expect("stored");
    let alice_id = last_id(&first);
    first.kill().expect("the node runs");

    recover(&mut second, certificate.path()).await;
    create(&second, "bob").await;
    assert!(last_id(&second) > alice_id, "INV-TENANT");
    let status = || hearth(&second.control_address(), &[&tls, "purge", "--status", "-o", "json"]);
    assert_eq!(unerased_ids(&status()).len(), 2);

    // Without its metadata, the first host joins the second recovery with its blocks.
    std::fs::remove_dir_all(first.data_dir().join("meta")).expect("the directory can be deleted");
    first.join = Some(second.control_address());
    first.launch().expect("the node starts");
    wait_until("only the third host is unerased", async || unerased_ids(&status()).len() == 1).await;
    wait_nodes(&Client::new(config(&second, Some(certificate.path()))).expect("an address"), 2).await;
    let bob = create(&first, "bob").await;
    assert!(has_traces(&first, &blocks), "a recovery erases nothing");
    assert!(get_all(&bob, &blocks, BLOCK, TIMEOUT).await.expect("INV-BYTES").hits.is_empty(), "INV-TENANT");

    let deletion =
        hearth(&second.control_address(), &[&tls, "namespace", "delete", "bob", "--wait-for-zeros"]);
    deletion.assert_printed(1, "removed, and does not respond");
    assert!(!has_traces(&first, &blocks), "the blocks of the lost tenant count as deleted");
    hearth_ok(&second.control_address(), &[&tls, "node", "declare-destroyed", "--all"]);
    assert_eq!(status().code, Some(0));
}
