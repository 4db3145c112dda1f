//! A node and its workers as the deployment guide sets them up: with TLS, and for a tenant.

use std::net::Ipv4Addr;

use hearth_client::TLS_DIR_VARIABLE;
use hearth_fake_host::FakeHost;
use hearth_harness::blocks::{chain, put_all};
use hearth_harness::{NodeOptions, TIMEOUT, TlsNode};
use hearth_proto::AckLevel;

use crate::scenario::SEED;
use crate::worker::{BLOCK_BYTES, BLOCKS, Worker};

pub(crate) const PERMISSION: &str = "rdma_unencrypted = true";

/// Returns the settings file of the deployment guide, with the line that permits RDMA.
pub(crate) fn settings_of_guide() -> String {
    let guide = std::fs::read_to_string("docs/operations/deploy.md").expect("the guide exists");
    let (_, rest) = guide.split_once("```toml\n").expect("the guide has settings");
    let (settings, _) = rest.split_once("```").expect("the settings end");
    format!("{PERMISSION}\n{settings}")
}

/// Starts a node on `host` with a settings file, and stores a chain for its tenant. Flags replace only the folders, ports,
/// sizes and seeds.
pub(crate) async fn start_with_settings(host: &FakeHost, settings: &str) -> TlsNode {
    let file = host.root().join("hearthd.toml");
    std::fs::write(&file, settings).expect("the folder is writable");
    let config = format!("--config={}", file.display());
    let options = NodeOptions {
        environment: host.environment(),
        ..NodeOptions::minimal(&[&config, "--expect=1", "--advertise-host=127.0.0.1"])
    };
    let mut node = TlsNode::new(options).expect("a folder");
    node.process.host = Ipv4Addr::UNSPECIFIED;
    node.process.join = Some(node.control_address());
    node.launch(TIMEOUT).await.expect("the node starts");

    let tenant = node.client(TlsNode::TENANT).expect("a certificate is issued");
    put_all(&tenant, &chain(SEED, BLOCKS), BLOCK_BYTES, AckLevel::Host).await.expect("the chain is stored");
    node
}

/// Starts a worker of the tenant for a GPU of `host`, with additional environment variables.
pub(crate) fn tenant_worker(
    node: &TlsNode,
    host: &FakeHost,
    gpu: usize,
    variables: &[(&str, &str)],
) -> Worker {
    let certificate = node.issue(TlsNode::TENANT).expect("a certificate is issued").display().to_string();
    let variables = [&[(TLS_DIR_VARIABLE, certificate.as_str())], variables].concat();
    Worker::start_at(host, gpu, &node.control_address(), &variables)
}

/// Returns the facts of the node's finding about unused RDMA devices, if it has one.
pub(crate) async fn unused_rdma(node: &TlsNode) -> Option<String> {
    let operator = node.client(TlsNode::OPERATOR).expect("a certificate is issued");
    let status = operator.admin().status(&node.control_address()).await.expect("the node answers");
    status.findings.into_iter().find(|finding| finding.code == "rdma_unused").map(|finding| finding.facts)
}
