//! `hearth recover`: one node continues the cluster after the majority of the voters was lost, or from a backup.

use std::process::Command;
use std::time::{Duration, Instant};

use hearth_client::Client;
use hearth_harness::blocks::{chain, get_when_listed};
use hearth_harness::{
    ClusterOptions, TIMEOUT, TestCluster, hearth_command, http_get, http_post, program_path,
};
use hearth_proto::AckLevel;
use hearth_proto::v1::{ClusterPolicy, NamespaceSpec, NodeState};

use crate::support::{hearth, hearth_ok, start_nodes, start_with_storage_nodes, wait_until, wait_visible};

const BLOCK: usize = 64 << 10;
const PIN_TTL: Duration = Duration::from_secs(3_600);

/// Runs `hearth recover` on the data folder of a node. Returns whether it succeeded, and its output.
fn recover(cluster: &TestCluster, index: usize, flags: &[&str]) -> (bool, String) {
    let node = &cluster.nodes[index];
    let mut command = hearth_command(&node.control_address());
    let output = command.arg("recover").arg("--data-dir").arg(node.data_dir()).args(flags).output();
    let output = output.expect("hearth runs");
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_continues_after_the_majority_is_lost() {
    let options = ClusterOptions { nodes: 4, ..ClusterOptions::default() };
    let mut cluster = TestCluster::start_together(options).await.expect("four nodes form a cluster");
    cluster.wait_voters(3).await.expect("three of them vote");
    let voters = cluster.status(0).await.expect("the node answers").groups[0].voters.clone();
    let (mut survivors, mut lost) = (Vec::new(), Vec::new());
    for index in 0..4 {
        let id = cluster.node_id(index).await.expect("the node answers");
        if voters.contains(&id) && lost.len() < 2 { lost.push(index) } else { survivors.push(index) }
    }
    let [mut first, mut second] = survivors[..] else { panic!("{survivors:?}") };

    let chains = [chain(1, 10), chain(2, 10)];
    for (index, blocks) in survivors.iter().zip(&chains) {
        cluster.put_on(*index, blocks, BLOCK, AckLevel::Durable).await.expect("stored");
    }
    let operator = cluster.client(first).await.expect("the cluster answers");
    for name in ["default", "kept"] {
        hearth_ok(
            &cluster.nodes[first].control_address(),
            &["namespace", "put", name, "--pin-quota", "1GiB"],
        );
    }
    wait_until("the directory has the blocks", async || {
        operator.lookup(&chains[0], None).await.held_prefix() == 10
    })
    .await;
    operator.pin([7; 16], &chains[0], PIN_TTL, None).await.expect("within the quota");

    // A cluster with a majority is not recovered, whether the node runs or not.
    let (done, text) = recover(&cluster, first, &["--yes"]);
    assert!(!done && text.contains("is in use by another hearthd"), "{text}");
    cluster.nodes[first].stop(TIMEOUT).await.expect("a clean stop");
    let (done, text) = recover(&cluster, first, &["--yes"]);
    assert!(
        !done && (text.contains("the cluster works") || text.contains("has not lost its majority")),
        "{text}"
    );

    for index in lost {
        cluster.nodes[index].kill().expect("the node runs");
        std::fs::remove_dir_all(cluster.nodes[index].data_dir()).expect("the disk is lost");
    }
    // The others learn after some seconds that they have no leader. Then the node with the latest metadata continues.
    let until = Instant::now() + TIMEOUT;
    loop {
        let (done, text) = recover(&cluster, first, &[]);
        if done {
            assert!(text.contains("Nothing was changed") && text.contains("joins again"), "{text}");
            break;
        }
        assert!(Instant::now() < until, "{text}");
        if text.contains("has later metadata") {
            cluster.nodes[first].launch().expect("the node starts");
            cluster.nodes[second].stop(TIMEOUT).await.expect("a clean stop");
            (first, second) = (second, first);
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    let (done, text) = recover(&cluster, first, &["--yes"]);
    assert!(done && text.contains("is recovered"), "{text}");
    // The remaining node joins by itself, and empty nodes replace the lost ones.
    cluster.launch_all().await.expect("every node is ready again");

    wait_until("all nodes are members", async || {
        let known = operator.admin().nodes().await.map_or(Vec::new(), |answer| answer.nodes);
        known.iter().filter(|node| node.state() == NodeState::Up).count() == 4
    })
    .await;
    let client = cluster.client(second).await.expect("the cluster answers");
    for blocks in &chains {
        let got = get_when_listed(&client, blocks, BLOCK).await.expect("INV-BYTES");
        assert_eq!(got.hits.len(), 10, "the remaining nodes keep their blocks");
    }
    let pins = client.admin().pins(Some(TIMEOUT)).await.expect("the node answers").pins;
    assert_eq!(pins.len(), 1, "INV-PIN: {pins:?}");
    let listed = hearth(&cluster.nodes[second].control_address(), &["namespace", "list"]).out;
    assert!(listed.contains("kept"), "INV-ACK: {listed}");

    // The node that was left behind has a new folder, and no node can be recovered again.
    cluster.nodes[second].stop(TIMEOUT).await.expect("a clean stop");
    let (done, text) = recover(&cluster, second, &["--yes"]);
    assert!(!done && text.contains("start hearthd on this node"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_storage_node_continues_after_all_directory_nodes_are_lost() {
    let mut cluster = start_with_storage_nodes().await;
    let blocks = chain(1, 10);
    cluster.put_on(3, &blocks, BLOCK, AckLevel::Durable).await.expect("stored");
    let storage_address = cluster.nodes[4].control_address();
    hearth_ok(&storage_address, &["namespace", "put", "kept"]);
    for node in &mut cluster.nodes[..3] {
        node.kill().expect("the node runs");
        std::fs::remove_dir_all(node.data_dir()).expect("the disk is lost");
    }
    wait_until("doctor names the command", async || {
        hearth(&storage_address, &["--deadline-ms=1000", "doctor", "--only=cluster"])
            .out
            .contains("hearth recover")
    })
    .await;

    // The node with the latest metadata continues, once the other one knows that no leader is left.
    let mut survivor = 4;
    cluster.nodes[4].stop(TIMEOUT).await.expect("a clean stop");
    wait_until("a node may continue", async || {
        let (done, text) = recover(&cluster, survivor, &[]);
        if text.contains("has later metadata") {
            survivor = 3;
            cluster.nodes[3].stop(TIMEOUT).await.expect("a clean stop");
        }
        done
    })
    .await;
    let (done, text) = recover(&cluster, survivor, &["--yes"]);
    assert!(done && text.contains("is recovered"), "{text}");
    cluster.launch_all().await.expect("the empty nodes and the other storage node join");

    let client = cluster.client(0).await.expect("the cluster answers");
    wait_until("the empty nodes have taken the directory", async || {
        let nodes = client.admin().nodes().await.map_or(Vec::new(), |answer| answer.nodes);
        let voters = nodes.iter().filter(|node| node.voter && !node.storage_only);
        voters.count() == 3 && !nodes.iter().any(|node| node.directory && node.storage_only)
    })
    .await;
    wait_visible(&client, &blocks).await;
    assert!(hearth_ok(&storage_address, &["namespace", "list"]).out.contains("kept"), "INV-ACK");
}

/// Runs the line of `docs/operations/maintenance.md` that contains `part`, with the folders of a test and as the present user.
fn run_documented(part: &str, cluster: &TestCluster, index: usize) {
    let page = include_str!("../../../docs/operations/maintenance.md");
    let line =
        page.lines().map(str::trim).find(|line| line.starts_with("sudo -u hearth ") && line.contains(part));
    let line = line.expect("the page has this command").replace("sudo -u hearth ", "");
    let line = line.replace("/var/lib/hearth", &cluster.nodes[index].data_dir().display().to_string());
    let line = line.replace("hearth recover", "\"$0\" recover");
    let mut shell = Command::new("sh");
    shell.args(["-c", &line]).arg(program_path("hearth").expect("hearth is built"));
    let output = shell.current_dir(cluster.folder()).output().expect("the shell runs");
    assert!(output.status.success(), "{line}: {output:?}");
}

/// Creates a namespace, and returns its id.
async fn create_namespace(cluster: &TestCluster, name: &str) -> u32 {
    hearth_ok(&cluster.nodes[0].control_address(), &["namespace", "put", name]);
    let client = cluster.client(0).await.expect("the cluster answers");
    let namespaces = client.admin().namespaces().await.expect("the node answers");
    let mut specs = namespaces.into_iter().filter_map(|namespace| namespace.spec);
    specs.find(|spec| spec.name == name).expect("it was created").namespace_id
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_backup_restores_the_metadata_after_the_loss_of_all_nodes() {
    for nodes in [3, 1] {
        let options = ClusterOptions { nodes, ..ClusterOptions::default() };
        let mut cluster = TestCluster::start_together(options).await.expect("the nodes form a cluster");
        cluster.wait_voters(nodes).await.expect("all nodes vote");
        let (source, blocks) = (nodes - 1, chain(1, 10));
        let client = cluster.put_on(source, &blocks, BLOCK, AckLevel::Durable).await.expect("stored");
        client.pin([7; 16], &blocks, PIN_TTL, None).await.expect("within the quota");
        let engine =
            r#"{"instance_id": "e1", "model_name": "m", "block_size": 16, "endpoint": "tcp://127.0.0.1:1"}"#;
        let registered =
            http_post(cluster.nodes[source].http_port, "/register", engine.as_bytes(), TIMEOUT).await;
        assert_eq!(registered.expect("the node answers").0, 201);
        let spec = NamespaceSpec { name: "kept".into(), quota_bytes: 1 << 30, ..Default::default() };
        client.admin().put_namespace(spec).await.expect("a valid namespace");
        client
            .admin()
            .put_policy(ClusterPolicy { ramp_ms: 7_000, ..Default::default() })
            .await
            .expect("a valid policy");
        let metadata = async |client: &Client| {
            let (namespaces, policy) =
                (client.admin().namespaces().await.ok(), client.admin().policy().await.ok());
            (namespaces, policy, client.admin().pins(None).await.ok().map(|answer| answer.pins))
        };
        let (before, cluster_id) =
            (metadata(&client).await, client.admin().nodes().await.expect("listed").cluster_id);

        cluster.nodes[source].stop(TIMEOUT).await.expect("a clean stop");
        run_documented("--create", &cluster, source);
        cluster.launch_all().await.expect("the node continues after the backup");
        let lost_id = create_namespace(&cluster, "lost").await;
        for node in &mut cluster.nodes {
            node.kill().expect("the node runs");
            std::fs::remove_dir_all(node.data_dir()).expect("the disk is lost");
            node.change_ports();
        }

        std::fs::create_dir(cluster.nodes[source].data_dir()).expect("writable");
        run_documented("--extract", &cluster, source);
        run_documented("--yes", &cluster, source);
        cluster.launch_all().await.expect("the restored node and the empty ones are ready");
        let client = cluster.client(0).await.expect("the cluster answers");
        assert_eq!(client.admin().nodes().await.expect("listed").cluster_id, cluster_id);
        assert_eq!(metadata(&client).await, before);
        assert!(create_namespace(&cluster, "new").await > lost_id, "INV-TENANT");
        wait_until("the engine is registered and the lost blocks are unlisted", async || {
            let workers = http_get(cluster.nodes[0].http_port, "/workers", TIMEOUT).await;
            workers.is_ok_and(|(_, body)| body.contains("\"e1\""))
                && client.lookup(&blocks, None).await.held_prefix() == 0
        })
        .await;
        cluster
            .put_on(source, &blocks, BLOCK, AckLevel::Durable)
            .await
            .expect("the restored node stores blocks");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_folder_is_not_recovered() {
    let mut cluster = start_nodes(3).await;
    cluster.wait_voters(3).await.expect("all nodes vote");
    cluster.nodes[0].stop(TIMEOUT).await.expect("a clean stop");
    let (done, text) = recover(&cluster, 0, &["--yes"]);
    assert!(!done && text.contains("start hearthd on this node"), "{text}");
    let empty = cluster.folder().join("empty");
    let output = hearth_command("127.0.0.1:1").arg("recover").arg("--data-dir").arg(&empty).output();
    let text = String::from_utf8_lossy(&output.expect("hearth runs").stderr).into_owned();
    assert!(text.contains("--data-dir") && !empty.exists(), "{text}");
    cluster.launch_all().await.expect("the refused command changed nothing");
}
