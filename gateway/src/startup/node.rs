//! A node of Hearth in the process of the gateway.

use hearth_server::{Endpoints, Node, config, process};
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// A running node.
pub(super) struct LocalNode {
    /// The addresses at which the node listens.
    pub(super) endpoints: Endpoints,
    stop: CancellationToken,
    task: JoinHandle<anyhow::Result<()>>,
}

impl LocalNode {
    /// Starts a node with the settings in the environment, like `hearthd` without flags.
    ///
    /// # Errors
    /// A setting is invalid, or a port or the data folder is in use.
    pub(super) async fn start(metrics: PrometheusHandle) -> anyhow::Result<Self> {
        let config = config::Config::from_arguments(["hearthd"])?;
        process::share_metrics(metrics);
        let stop = CancellationToken::new();
        let node = Node::start(config, stop.clone()).await?;
        let endpoints = node.endpoints();
        let task = tokio::spawn(async move { Ok(node.run_until_stopped().await?) });
        Ok(Self { endpoints, stop, task })
    }

    /// Waits until the node ends, which it does only after a failure.
    pub(super) async fn ended(&mut self) -> anyhow::Result<()> {
        (&mut self.task).await?
    }

    /// Stops the node.
    pub(super) async fn stop(self) -> anyhow::Result<()> {
        self.stop.cancel();
        self.task.await?
    }
}
