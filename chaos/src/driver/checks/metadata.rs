//! The check of what operators create: after every recovery, each node has all namespaces, a pin and a registered engine.

use std::time::Duration;

use anyhow::{Context, ensure};
use hearth_proto::{AckLevel, LayoutId};
use hearth_tests::blocks::{chain_in, put_all};
use hearth_tests::{TIMEOUT, TestCluster, http_get_from, http_post_to};
use hearth_workload::Figure;

use crate::driver::checker::{CheckReport, Checker};
use crate::driver::cluster::{BLOCK_BYTES, FaultCluster, run_hearth};

const LAYOUT: LayoutId = LayoutId([0x07; 32]);
/// A pin that is renewed after each recovery. A clock that is an hour ahead would end it.
const PIN: [u8; 16] = [7; 16];
const PIN_TTL: Duration = Duration::from_secs(1_800);
const ENGINE: &[u8] =
    br#"{"type": "vLLM", "modelname": "m", "instance_id": "kept", "block_size": 16, "dp_rank": 0,
    "endpoint": "tcp://127.0.0.1:9"}"#;

#[derive(Debug)]
pub(super) struct MetadataChecker {
    /// Namespaces that were acknowledged.
    namespaces: Vec<String>,
}

impl MetadataChecker {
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
}

#[tonic::async_trait(?Send)]
impl Checker for MetadataChecker {
    async fn after_recovery(&mut self, cluster: &FaultCluster) -> anyhow::Result<()> {
        let name = format!("n{}", self.namespaces.len());
        run_hearth(&cluster.seeds(), &["namespace", "put", &name])?;
        self.namespaces.push(name);

        let client = cluster.processes.client(0).await?;
        client.renew_pin(PIN, PIN_TTL, Some(TIMEOUT)).await.context("INV-PIN: the pin has ended")?;

        for node in &cluster.processes.nodes {
            let has_engine = async || {
                let workers = http_get_from(node.host, node.http_port, "/workers", TIMEOUT).await;
                workers.is_ok_and(|(_, body)| body.contains("kept"))
            };
            TestCluster::wait_until("every node lists the registered engine", TIMEOUT, has_engine).await?;
            let address = node.control_address();
            let listed = run_hearth(&address, &["namespace", "list"])?;
            for name in &self.namespaces {
                let is_listed = listed.split_whitespace().any(|word| word == name);
                ensure!(is_listed, "INV-ACK: node {address} lacks namespace {name}:\n{listed}");
            }
        }
        Ok(())
    }

    async fn finish(self: Box<Self>, _cluster: &FaultCluster) -> anyhow::Result<CheckReport> {
        let figures = vec![Figure::new("namespaces kept", "namespaces", self.namespaces.len() as f64)];
        Ok(CheckReport { figures, ..CheckReport::default() })
    }
}
