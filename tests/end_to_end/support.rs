//! Helpers that the end-to-end tests share. Unlike the harness they panic on failure.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use hearth_client::{Chain, Client};
use hearth_harness::{ClusterOptions, NodeOptions, TIMEOUT, TestCluster, hearth_command, http_get};
use serde_json::Value;

/// Longest time for which a node answers `/metrics` with the same text.
const METRICS_AGE_MAX: Duration = Duration::from_millis(100);

/// Starts a cluster of `count` nodes with the default options.
pub(crate) async fn start_nodes(count: usize) -> TestCluster {
    start_nodes_with(count, NodeOptions::default()).await
}

/// Starts a cluster of `count` nodes that all have the options `node`.
pub(crate) async fn start_nodes_with(count: usize, node: NodeOptions) -> TestCluster {
    let options = ClusterOptions { nodes: count, node, ..ClusterOptions::default() };
    TestCluster::start(options).await.expect("the nodes start")
}

/// Starts three nodes that hold the directory, then two storage nodes.
pub(crate) async fn start_with_storage_nodes() -> TestCluster {
    let node = |index: usize| {
        let extra = ["--announce-timeout-ms=60000".into(), format!("--storage-only={}", index >= 3)];
        NodeOptions { extra: extra.into(), ..NodeOptions::default() }
    };
    let options = ClusterOptions { nodes: 5, ..ClusterOptions::default() };
    TestCluster::start_each(options, node).await.expect("the nodes start")
}

/// Polls `condition` until it is true. After [`TIMEOUT`] the test fails with the message `what`.
pub(crate) async fn wait_until(what: &str, condition: impl AsyncFnMut() -> bool) {
    TestCluster::wait_until(what, TIMEOUT, condition).await.expect("the condition becomes true");
}

/// Waits until a node is not ready, for a reason that contains `text`.
pub(crate) async fn wait_not_ready(http_port: u16, text: &str) {
    wait_until(&format!("/readyz reports {text:?}"), async || {
        matches!(http_get(http_port, "/readyz", TIMEOUT).await, Ok((503, reason)) if reason.contains(text))
    })
    .await;
}

/// Returns the metrics of a node, which include everything that has happened before the call.
pub(crate) async fn read_metrics(http_port: u16) -> String {
    tokio::time::sleep(METRICS_AGE_MAX).await;
    let (code, metrics) = http_get(http_port, "/metrics", TIMEOUT).await.expect("the node answers");
    assert_eq!(code, 200, "{metrics}");
    metrics
}

/// Returns whether the client finds all blocks of a chain. The question is no use of the blocks.
pub(crate) async fn is_visible(client: &Client, chain: &Chain) -> bool {
    client.locate(chain, None).await.held_prefix() == chain.len()
}

/// Waits until the client finds all blocks of a chain, without using them.
pub(crate) async fn wait_visible(client: &Client, chain: &Chain) {
    wait_until("the client finds all blocks", async || is_visible(client, chain).await).await;
}

/// Waits until the client finds a replica of every block of a chain on a node other than `node_id`. The directory lists
/// the replicas of a killed or removed node for some time, and may list their copies later.
pub(crate) async fn wait_visible_outside(client: &Client, chain: &Chain, node_id: u64) {
    wait_until(&format!("the client finds all blocks outside node {node_id}"), async || {
        let located = client.locate(chain, None).await;
        located.replicas().iter().all(|replicas| replicas.iter().any(|replica| replica.node.0 != node_id))
    })
    .await;
}

/// The result of a run of the program `hearth`.
pub(crate) struct CommandOutput {
    /// The exit status; `None` if a signal ended the program.
    pub(crate) code: Option<i32>,
    /// The standard output, with invalid UTF-8 replaced.
    pub(crate) out: String,
    /// The standard error.
    pub(crate) error: String,
}

impl From<std::process::Output> for CommandOutput {
    fn from(output: std::process::Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self { code: output.status.code(), out: text(&output.stdout), error: text(&output.stderr) }
    }
}

impl CommandOutput {
    /// Returns the standard output as one line with single spaces, for the search of a text that may be wrapped.
    pub(crate) fn unwrapped(&self) -> String {
        self.out.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// Parses the standard output.
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.out).unwrap_or_else(|e| panic!("not JSON ({e}): {}", self.all_text()))
    }

    /// Returns the standard output, followed by the standard error.
    pub(crate) fn all_text(&self) -> String {
        format!("{}{}", self.out, self.error)
    }

    /// Asserts the exit status, and that the program has printed `text`.
    #[track_caller]
    pub(crate) fn assert_printed(&self, code: i32, text: &str) {
        let printed = self.all_text();
        assert_eq!(self.code, Some(code), "{printed}");
        assert!(printed.contains(text), "{text:?} is not in: {printed}");
    }

    /// Asserts that the program has refused the request (exit status 2), with `reason` in its standard error.
    #[track_caller]
    pub(crate) fn assert_refused(&self, reason: &str) {
        assert_eq!(self.code, Some(2), "{}", self.all_text());
        assert!(self.error.contains(reason), "{reason:?} is not in: {}", self.error);
    }
}

/// Runs the program `hearth` with the node at `address`.
pub(crate) fn hearth(address: &str, arguments: &[&str]) -> CommandOutput {
    hearth_command(address).args(arguments).output().expect("hearth runs").into()
}

/// Runs the program `hearth` like [`hearth`], and asserts that it succeeds.
#[track_caller]
pub(crate) fn hearth_ok(address: &str, arguments: &[&str]) -> CommandOutput {
    let output = hearth(address, arguments);
    assert_eq!(output.code, Some(0), "hearth {arguments:?}: {}", output.all_text());
    output
}

/// Copies a folder to a path that does not exist yet.
pub(crate) fn copy_folder(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status().expect("cp exists");
    assert!(status.success(), "{} cannot be copied", from.display());
}
