//! Reporters: nodes without a process, which are admitted and registered so that lookups return the blocks they report.
//! Heartbeats keep them up during a history.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use hearth_proto::limits::NODE_DOWN_AFTER_MS;
use hearth_proto::{GroupId, v1};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Request;
use v1::NodeState;
use v1::cluster_client::ClusterClient;
use v1::command::Body;
use v1::directory_client::DirectoryClient;
use v1::outcome::Kind;
use v1::propose_command_response::Result as Answer;

use super::command::Reporter;
use crate::driver::channels::NodeChannels;
use crate::driver::cluster::NODES_MAX;

/// Interval of heartbeats. Several can be lost before a node counts as down.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(NODE_DOWN_AFTER_MS / 12);
/// Timeout for each call, because a paused node does not respond.
const CALL_TIMEOUT: Duration = Duration::from_millis(1_000);
const _: () = assert!(
    CALL_TIMEOUT.as_millis() + HEARTBEAT_INTERVAL.as_millis() < NODE_DOWN_AFTER_MS as u128,
    "one heartbeat that times out must not make a reporter count as down"
);
/// Number of attempts to commit a command, and the pause between them.
const ATTEMPTS: u32 = 600;
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Adds `count` reporters to the cluster. They have no addresses, so no node connects to them.
///
/// # Errors
/// The cluster refuses a reporter.
pub(super) async fn register(nodes: &NodeChannels, count: u64) -> anyhow::Result<Vec<Reporter>> {
    let mut reporters = Vec::new();
    for number in 0..count {
        reporters.push(register_one(nodes, number).await?);
    }
    Ok(reporters)
}

/// Admits a reporter, which gives it a node id, and registers it, which gives it an incarnation.
async fn register_one(nodes: &NodeChannels, number: u64) -> anyhow::Result<Reporter> {
    // A reporter starts only once, so its UUID also serves as its boot id.
    let uuid: Bytes = [[0xc4; 8], number.to_le_bytes()].concat().into();
    let name = format!("reporter-{number}");
    let admit = v1::AdmitNode { node_uuid: uuid.clone(), name: name.clone(), ..Default::default() };
    let Kind::Admitted(admitted) = commit(nodes, Body::AdmitNode(admit)).await? else {
        bail!("the cluster does not admit a reporter");
    };

    let register = v1::RegisterNode {
        node_id: admitted.node_id,
        boot_id: uuid.clone(),
        name,
        // A reporter applies no commands, so it fits every version of the cluster.
        command_version: u32::MAX,
        storage_only: true,
        ..Default::default()
    };
    let Kind::Registered(registered) = commit(nodes, Body::RegisterNode(register)).await? else {
        bail!("the cluster does not register a reporter");
    };
    Ok(Reporter { node_id: admitted.node_id, incarnation: registered.incarnation, boot_id: uuid })
}

/// Spawns tasks that send heartbeats of all reporters to all nodes, of which only the leader accepts them. The tasks run
/// until the returned set is dropped.
pub(super) fn send_heartbeats(
    nodes: &watch::Receiver<NodeChannels>,
    reporters: &Arc<Vec<Reporter>>,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    // Each possible node has its own task, so that an unresponsive node does not delay heartbeats to other nodes.
    for node in 0..NODES_MAX {
        let nodes = nodes.clone();
        let reporters = Arc::clone(reporters);
        tasks.spawn(async move {
            loop {
                let current = nodes.borrow().clone();
                send_heartbeats_once(&current, node, &reporters).await;
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            }
        });
    }
    tasks
}

/// Sends a heartbeat of each reporter to a node, if that node exists. Ends with the first call that fails.
async fn send_heartbeats_once(nodes: &NodeChannels, node: usize, reporters: &[Reporter]) {
    let Some(channel) = nodes.channels.get(node) else { return };
    let mut client = ClusterClient::new(channel.clone());
    for reporter in reporters {
        let mut heartbeat = Request::new(v1::SendHeartbeatRequest {
            epoch: nodes.cluster_id.clone(),
            node_id: reporter.node_id,
            incarnation: reporter.incarnation,
            boot_id: reporter.boot_id.clone(),
            ..Default::default()
        });
        heartbeat.set_timeout(CALL_TIMEOUT);
        let answer = tokio::time::timeout(CALL_TIMEOUT, client.send_heartbeat(heartbeat)).await;
        if !matches!(answer, Ok(Ok(_))) {
            return;
        }
    }
}

/// Whether at least one node responds, and all nodes that respond list every reporter as up. That proves that no reporter was
/// ever declared down, because reporters never register again.
pub(super) async fn are_all_up(nodes: &NodeChannels, reporters: &[Reporter]) -> bool {
    let mut has_answer = false;
    for channel in &nodes.channels {
        let mut client = DirectoryClient::new(channel.clone());
        let call = client.list_nodes(v1::ListNodesRequest::default());
        let Ok(Ok(response)) = tokio::time::timeout(CALL_TIMEOUT, call).await else { continue };
        has_answer = true;

        let listed_nodes = response.into_inner().nodes;
        if !reporters.iter().all(|reporter| is_listed_as_up(reporter, &listed_nodes)) {
            return false;
        }
    }
    has_answer
}

fn is_listed_as_up(reporter: &Reporter, listed_nodes: &[v1::Node]) -> bool {
    listed_nodes
        .iter()
        .any(|node| reporter.is(node.node_id, node.incarnation) && node.state() == NodeState::Up)
}

/// Proposes a command of the control group to one node after the other until it is committed, and returns its outcome.
/// Fails after [`ATTEMPTS`] attempts.
async fn commit(nodes: &NodeChannels, body: Body) -> anyhow::Result<Kind> {
    let command = v1::Command { version: 1, stamp_ms: 0, body: Some(body) };
    for attempt in 0..ATTEMPTS {
        let node = attempt as usize % nodes.channels.len();
        let proposed = nodes.propose(node, GroupId::CONTROL, command.clone());
        if let Ok(Ok(Some(Answer::Applied(applied)))) = tokio::time::timeout(CALL_TIMEOUT, proposed).await {
            return applied.outcome.and_then(|outcome| outcome.kind).context("a command has no outcome");
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    bail!("the control group has no leader")
}
