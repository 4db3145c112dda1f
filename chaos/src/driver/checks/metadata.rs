//! The metadata check: after every recovery, each node has all namespaces, a pin and a registered engine.

use std::time::Duration;

use anyhow::{Context, ensure};
use hearth_harness::blocks::{chain_in, put_all};
use hearth_harness::{NodeProcess, TIMEOUT, TestCluster, http_get_from, http_post_to};
use hearth_proto::{AckLevel, LayoutId};
use hearth_workload::Figure;

use crate::driver::checker::{CheckReport, Checker};
use crate::driver::cluster::{BLOCK_BYTES, FaultCluster, run_hearth};
use crate::driver::fault::WRONG_CLOCK_OFFSET_MS;

const LAYOUT: LayoutId = LayoutId([0x07; 32]);
/// The id of a pin that is renewed after each recovery.
const PIN: [u8; 16] = [7; 16];
/// Lifetime of the pin after each renewal. The pin ends if the cluster adopts a clock that is an hour ahead.
const PIN_TTL: Duration = Duration::from_secs(1_800);
const _: () =
    assert!(PIN_TTL.as_millis() < WRONG_CLOCK_OFFSET_MS as u128, "a wrong clock must be able to end the pin");
/// The registration of an engine with the id `kept`, which does not exist.
const ENGINE: &[u8] =
    br#"{"type": "vLLM", "modelname": "m", "instance_id": "kept", "block_size": 16, "dp_rank": 0,
    "endpoint": "tcp://127.0.0.1:9"}"#;

#[derive(Debug)]
pub(super) struct MetadataChecker {
    /// Namespaces that were acknowledged.
    namespaces: Vec<String>,
}

impl MetadataChecker {
    /// Creates the pin and registers the engine that must survive all faults.
    pub(super) async fn start(cluster: &FaultCluster) -> anyhow::Result<Self> {
        let client = cluster.processes.client(0).await?;
        let blocks = chain_in(LAYOUT, 0, 1);
        put_all(&client, &blocks, BLOCK_BYTES, AckLevel::Host).await?;
        client.pin(PIN, &blocks, PIN_TTL, None).await?;

        let node = &cluster.processes.nodes[0];
        let (code, answer) = http_post_to(node.host, node.http_port, "/register", ENGINE, TIMEOUT).await?;
        ensure!(code == 201, "the engine is not registered: {answer}");
        Ok(Self { namespaces: Vec::new() })
    }

    /// Verifies that a node lists every acknowledged namespace.
    fn verify_namespaces(&self, node: &NodeProcess) -> anyhow::Result<()> {
        let address = node.control_address();
        let listed = run_hearth(&address, &["namespace", "list"])?;
        for name in &self.namespaces {
            let is_listed = listed.split_whitespace().any(|word| word == name);
            ensure!(is_listed, "INV-ACK: node {address} lacks namespace {name}:\n{listed}");
        }
        Ok(())
    }
}

/// Whether a node's router returns a list that contains [`ENGINE`].
async fn lists_engine(node: &NodeProcess) -> bool {
    let workers = http_get_from(node.host, node.http_port, "/workers", TIMEOUT).await;
    workers.is_ok_and(|(_status, body)| body.contains("kept"))
}

#[tonic::async_trait(?Send)]
impl Checker for MetadataChecker {
    /// Creates one more namespace and renews the pin. Then verifies that every node lists the engine and all namespaces.
    async fn after_recovery(&mut self, cluster: &FaultCluster) -> anyhow::Result<()> {
        let name = format!("n{}", self.namespaces.len());
        run_hearth(&cluster.seeds(), &["namespace", "put", &name])?;
        self.namespaces.push(name);

        let client = cluster.processes.client(0).await?;
        client.renew_pin(PIN, PIN_TTL, Some(TIMEOUT)).await.context("INV-PIN: the pin has ended")?;

        for node in &cluster.processes.nodes {
            let has_engine = async || lists_engine(node).await;
            TestCluster::wait_until("every node lists the registered engine", TIMEOUT, has_engine).await?;
            self.verify_namespaces(node)?;
        }
        Ok(())
    }

    async fn finish(self: Box<Self>, _cluster: &FaultCluster) -> anyhow::Result<CheckReport> {
        let figures = vec![Figure::new("namespaces kept", "namespaces", self.namespaces.len() as f64)];
        Ok(CheckReport { figures, ..CheckReport::default() })
    }
}
