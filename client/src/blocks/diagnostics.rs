//! Calls that examine a client's view of its cluster: failures, transports and lookup freshness.

use std::sync::Arc;
use std::time::Duration;

use hearth_fabric::{GpuPath, TransportKind};
use hearth_proto::v1;

use super::gpu_probe::{GpuProbe, GpuProber};
use super::lookup::{BlockLocator, Freshness, LookupResult};
use super::probe::{ProbeError, ProbeOptions, TransportProbe, TransportProber};
use crate::chain::Chain;
use crate::config::ClientConfig;
use crate::error::{DiscoveryError, LookupError};
use crate::health::NodeFailure;
use crate::nodes::{Distance, Topology};
use crate::rpc::Discovery;

/// Self-tests and measurements, from [`Client::diagnostics`](crate::Client::diagnostics).
pub struct Diagnostics {
    config: Arc<ClientConfig>,
    topology: Arc<Topology>,
    discovery: Arc<Discovery>,
    locator: Arc<BlockLocator>,
    transports: TransportProber,
    gpus: GpuProber,
}

impl Diagnostics {
    pub(crate) fn new(
        config: &Arc<ClientConfig>,
        topology: &Arc<Topology>,
        discovery: &Arc<Discovery>,
        locator: &Arc<BlockLocator>,
    ) -> Self {
        Self {
            config: Arc::clone(config),
            topology: Arc::clone(topology),
            discovery: Arc::clone(discovery),
            locator: Arc::clone(locator),
            transports: TransportProber::new(config),
            gpus: GpuProber::new(config, topology),
        }
    }

    /// Returns why the client has paused its calls to nodes: the latest failure of each node service that has not responded
    /// since.
    pub fn failures(&self) -> Vec<NodeFailure> {
        self.topology.current_failures()
    }

    /// Whether the client has found a node on its host, which stores its new blocks.
    pub fn has_node_on_host(&self) -> bool {
        self.topology.local_node().is_some_and(|node| self.topology.distance(node) == Distance::OwnHost)
    }

    /// Measures the latency and throughput of every transport to each node that is up.
    ///
    /// The nodes are measured sequentially, so that they do not compete for this client's bandwidth. The blocks that the
    /// probe stores are removed afterwards.
    ///
    /// # Errors
    /// As [`crate::Admin::nodes`]. A single transport's error is in its [`TransportProbe::speed`].
    pub async fn probe(&self, options: ProbeOptions) -> Result<Vec<TransportProbe>, DiscoveryError> {
        let nodes = self.discovery.nodes().await?.nodes;
        Ok(self.transports.probe(nodes, options).await)
    }

    /// Sends a block from a GPU to a node and back, and returns the path that loads over this transport take. RDMA and TCP
    /// are tested with a node on another host, if the cluster has one. The result is `None` if no such node has the transport.
    ///
    /// The measured path rates are then available in [`crate::Gpu::paths`]. GPUDirect is disabled if it fails while host
    /// memory works, or if it is much slower.
    ///
    /// # Errors
    /// As [`crate::Admin::nodes`]. A transport error is inside the result.
    pub async fn probe_gpu(
        &self,
        probe: &GpuProbe,
    ) -> Result<Option<Result<GpuPath, ProbeError>>, DiscoveryError> {
        let nodes = self.discovery.nodes().await?.nodes;
        Ok(self.gpus.probe(&nodes, probe).await)
    }

    /// Connects to a node over each transport that both ends support, within the default deadline, and transfers no blocks.
    /// The results are in preference order: calls use the first transport that works.
    pub async fn check_transports(&self, node: &v1::Node) -> Vec<(TransportKind, Result<(), ProbeError>)> {
        self.transports.check_transports(node).await
    }

    /// As [`crate::Client::locate`], with a minimum freshness.
    ///
    /// # Errors
    /// [`LookupError`], by the deadline: retry, or use [`crate::Client::lookup`]. An engine should use
    /// [`crate::Client::lookup`], because it needs a timely response more than a fresh one.
    pub async fn lookup_fresh(
        &self,
        chain: &Chain,
        freshness: &Freshness,
        timeout: Option<Duration>,
    ) -> Result<LookupResult, LookupError> {
        self.locator.lookup_fresh(chain, freshness, self.config.deadline_after(timeout)).await
    }
}
