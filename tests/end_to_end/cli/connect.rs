//! Tests of how the program `hearth` reaches a node: it waits for one that is starting, and names the right port.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use hearth_harness::{NodeOptions, NodeProcess, TIMEOUT, free_port, hearth_command};

use crate::support::{hearth, start_nodes, wait_not_ready};

/// Starts `engine-config`, and returns when it has reported that it waits for the node.
fn start_waiting_command(address: &str) -> Child {
    let mut command = hearth_command(address);
    command.args(["engine-config", "vllm"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("hearth runs");
    let mut line = String::new();
    BufReader::new(child.stderr.as_mut().expect("a pipe")).read_line(&mut line).expect("text");
    assert!(line.contains("waiting") && line.contains(address), "{line}");
    child
}

/// Asserts that `engine-config` succeeds, with the address of the node in its output.
fn assert_configures(child: Child, address: &str) {
    let output = child.wait_with_output().expect("hearth ends");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let flags = String::from_utf8_lossy(&output.stdout);
    assert!(flags.contains(address), "{flags}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_waits_for_a_node_that_does_not_listen_yet() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    // The command waits only five seconds, and a node without a disk tier starts sooner.
    let mut node = NodeProcess::new(folder.path().into(), None, NodeOptions::minimal(&[])).expect("a folder");
    let command = start_waiting_command(&node.control_address());
    node.launch().expect("the node starts");
    assert_configures(command, &node.control_address());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_waits_for_a_node_without_a_cluster_and_then_names_the_cause() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let seed = format!("127.0.0.1:{}", free_port());
    let node =
        NodeProcess::start(folder.path().into(), Some(seed), NodeOptions::default()).expect("it starts");
    wait_not_ready(node.http_port, "no seed responds").await;
    let address = node.control_address();
    let status = hearth(&address, &["status"]);
    status.assert_printed(4, "waiting up to 5s");
    status.assert_printed(4, &format!("{address}: this node does not belong to a cluster yet"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_with_the_wrong_port_names_the_right_one() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let probe_port = free_port();
    let extra = vec![format!("--probe-listen=127.0.0.1:{probe_port}")];
    let options = NodeOptions { extra, ..NodeOptions::default() };
    let mut node = NodeProcess::new(folder.path().into(), None, options).expect("a folder");
    // The block port follows the gRPC port, as it does by default.
    while node.data_port != node.control_port + 1 {
        node.change_ports();
    }
    node.launch().expect("the node starts");
    node.wait_ready(TIMEOUT).await.expect("the node is ready");
    for (port, kind) in
        [(node.http_port, "HTTP port"), (probe_port, "HTTP port"), (node.data_port, "block port")]
    {
        let status = hearth(&format!("127.0.0.1:{port}"), &["status"]);
        status.assert_printed(4, kind);
        status.assert_printed(4, &format!("use port {}", node.control_port));
        assert!(!status.error.contains("waiting"), "{}", status.error);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_names_every_address_with_its_own_cause() {
    let cluster = start_nodes(1).await;
    let dead = format!("127.0.0.1:{}", free_port());
    let http = format!("127.0.0.1:{}", cluster.nodes[0].http_port);
    let status = hearth(&format!("{dead},{http}"), &["status"]);
    status.assert_printed(4, &format!("{dead}: connection refused"));
    status.assert_printed(4, &format!("{http}: this is an HTTP port"));
}
