//! Node statuses, and drain and repair progress.
//!
//! Both are collected in the background, and only while the console has viewers. An unresponsive node therefore never delays
//! the page. Only the directory nodes are called; storage node status comes from `status_relay`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_cluster::Cluster;
use hearth_pool_service::drain::ProgressTracker;
use hearth_proto::limits::PEER_CALL_TIMEOUT;
use hearth_proto::router::ServedModel;
use hearth_proto::v1::admin_client::AdminClient;
use hearth_proto::v1::admin_server::Admin;
use hearth_proto::v1::{self, NodeState};
use hearth_service_common::peers::open_channel;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tonic::Request;
use tonic::transport::Channel;

use super::status_relay::{REPORTED_NAMESPACES_MAX, ReportedStatuses};
use crate::grpc::DirectoryService;
use crate::status::{ClusterStatus, NodeStatus, capacity_tier};

/// Longest time for a scan, with the refresh of the directory and the calls to draining nodes. The page does not wait
/// for it.
const SCAN_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time that a report waits for new node responses before it uses the previous ones.
const REPORT_WAIT: Duration = Duration::from_millis(200);
/// Number of namespaces that the page shows.
const SHOWN_NAMESPACES_MAX: usize = 20;
/// Pause per cluster node after each polling round, because the leader's response grows with the number of storage nodes.
const PAUSE_PER_NODE: Duration = Duration::from_millis(2);
/// The pause after a scan of the directory lasts this many times as long as the scan, but at most `SCAN_PAUSE_MAX`.
const SCAN_PAUSE_FACTOR: u32 = 20;
/// Longest pause after a scan, so that the shown progress still changes if scans are slow.
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Time without a viewer after which connections close and responses are dropped. It has to exceed `REFRESH_MS` in
/// `assets/main.js`, the interval at which an open page requests a report.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

const _: () = assert!(
    REPORT_WAIT.as_millis() < PEER_CALL_TIMEOUT.as_millis(),
    "a report must not wait for the timeout of a node that does not respond"
);

/// The status of a node, or why there is none.
type NodeResponse = Result<v1::ReadStatusResponse, String>;

/// The cluster as this node sees it.
pub(crate) struct ClusterView {
    cluster: Cluster,
    /// The Admin service of this node, which is called without the network.
    own_status: DirectoryService,
    pub(crate) reported: Arc<ReportedStatuses>,
    tracker: ProgressTracker,
    /// The latest status of each node, or why it has sent none, by the node's id.
    answers: Mutex<BTreeMap<u64, NodeResponse>>,
    /// The result of the latest scan, or null.
    progress: Mutex<Value>,
    /// Each report requests a new round of calls to the nodes, and a new scan.
    wants_answers: Notify,
    wants_progress: Notify,
    /// Notified after each polling round.
    has_answers: Notify,
}

impl ClusterView {
    pub(crate) fn new(cluster: Cluster, own_status: DirectoryService, tracker: ProgressTracker) -> Arc<Self> {
        Arc::new(Self {
            reported: Arc::new(ReportedStatuses::new(cluster.clone())),
            cluster,
            own_status,
            tracker,
            answers: Mutex::default(),
            progress: Mutex::default(),
            wants_answers: Notify::new(),
            wants_progress: Notify::new(),
            has_answers: Notify::new(),
        })
    }

    /// Collects node statuses and drain and repair progress for [`Self::refresh`], and relays the local node's status, until
    /// the future is dropped.
    pub(crate) async fn run(&self) {
        tokio::join!(self.follow_nodes(), self.follow_progress(), self.reported.run(&self.own_status));
    }

    /// Asks the background tasks for new statuses and a new scan, and waits up to [`REPORT_WAIT`] for the statuses.
    pub(super) async fn refresh(&self) {
        // Subscribes before the request, so that a round that completes immediately is not missed.
        let answered = self.has_answers.notified();
        self.wants_answers.notify_one();
        self.wants_progress.notify_one();
        timeout(REPORT_WAIT, answered).await.ok();
    }

    /// Returns the cluster status, built from the latest node responses and the router's `models`.
    pub(super) fn status(&self, models: Result<Vec<ServedModel>, String>) -> ClusterStatus {
        let mut nodes = Vec::new();
        for node in self.cluster.nodes() {
            let mut response = self.answers.lock().get(&node.node_id).cloned();
            if !node.is_expected() {
                response = None;
            } else if response.is_none() && node.state() == NodeState::Down {
                response = Some(Err("it sends no heartbeats".into()));
            }
            nodes.push(NodeStatus { node, response });
        }
        ClusterStatus::new(nodes, models, Ok(self.cluster.namespaces()))
    }

    /// Returns `status` as JSON for the page, with what only the page shows.
    pub(super) fn report(&self, status: &ClusterStatus) -> Value {
        let mut report = status.to_json();
        // The page does not show the groups, which would be a third of the bytes.
        for node in report["nodes"].as_array_mut().into_iter().flatten() {
            node["groups"].take();
        }

        let used_count =
            status.namespaces.value().into_iter().flatten().filter(|totals| totals.is_used()).count();
        if let Some(namespaces) = report["namespaces"].as_array_mut() {
            namespaces.truncate(SHOWN_NAMESPACES_MAX);
        }
        // A storage node reports only its largest namespaces.
        let is_partial =
            used_count >= REPORTED_NAMESPACES_MAX && self.members().iter().any(|node| !node.directory);

        report["console"] = json!({
            "cluster_name": self.cluster.label().name,
            "node_id": self.cluster.node_id().0,
            "node_name": self.cluster.name(),
            "leader_id": self.cluster.groups().first().map(|control| control.leader),
            "has_tls": self.cluster.tls().is_some(),
            "member_count": status.member_count(),
            "used_namespaces": used_count,
            "are_namespaces_partial": is_partial,
            "hit_rates": self.own_status.pool.hit_rates.curve().as_ref().map(describe_hit_rates),
            "capacity_tier": capacity_tier(status.nodes.iter().map(|each| &each.node)),
            "replicas": self.cluster.replication_policy().cluster.replicas.max(1),
            "progress": self.progress.lock().clone(),
        });
        report
    }

    /// Returns the nodes that should be running, ordered by id.
    fn members(&self) -> Vec<v1::Node> {
        let mut nodes = self.cluster.nodes();
        nodes.retain(v1::Node::is_expected);
        nodes
    }

    /// Collects the status of all nodes that are not down, whenever [`Self::refresh`] has requested it. This node and the
    /// directory nodes are queried directly, and storage node statuses come from the control leader. After [`IDLE_TIMEOUT`]
    /// without a request, the connections and responses are dropped. Never returns.
    async fn follow_nodes(&self) {
        // The channel to each address, or `None` if the address is invalid.
        let mut channels = BTreeMap::<String, Option<Channel>>::new();
        loop {
            let has_viewer = timeout(IDLE_TIMEOUT, self.wants_answers.notified()).await.is_ok();
            if !has_viewer {
                channels.clear();
                self.answers.lock().clear();
                continue;
            }

            let own_id = self.cluster.node_id().0;
            let mut nodes = self.members();
            nodes.retain(|node| node.state() != NodeState::Down || node.node_id == own_id);
            self.answers.lock().retain(|id, _| nodes.binary_search_by_key(id, |node| node.node_id).is_ok());
            let (called_nodes, relayed_nodes): (Vec<_>, Vec<_>) =
                nodes.iter().partition(|node| node.directory || node.node_id == own_id);

            // Channels to addresses that are no longer in use stay in this map, and close with it.
            let mut previous_channels = std::mem::take(&mut channels);
            let mut calls = Vec::new();
            for node in called_nodes {
                let address = &node.control_address;
                let channel = match previous_channels.remove(address) {
                    Some(channel) => channel,
                    None => open_channel(&self.cluster, address, PEER_CALL_TIMEOUT),
                };
                channels.insert(address.clone(), channel.clone());
                calls.push(self.update_answer(node.node_id, channel));
            }

            tokio::join!(join_all(calls), self.update_relayed_answers(&relayed_nodes));
            self.has_answers.notify_waiters();
            sleep(PAUSE_PER_NODE * nodes.len() as u32).await;
        }
    }

    /// Replaces the storage nodes' responses with the statuses that they have reported to the leader.
    async fn update_relayed_answers(&self, storage_nodes: &[&v1::Node]) {
        if storage_nodes.is_empty() {
            return;
        }
        let Some(statuses) = self.reported.fetch().await else {
            let mut answers = self.answers.lock();
            for node in storage_nodes {
                answers.insert(node.node_id, Err("no leader relays its status".into()));
            }
            return;
        };

        let mut statuses_by_id = BTreeMap::new();
        for status in statuses {
            if let Some(node) = &status.node {
                statuses_by_id.insert(node.node_id, status);
            }
        }
        let mut answers = self.answers.lock();
        for node in storage_nodes {
            match statuses_by_id.remove(&node.node_id) {
                Some(status) => answers.insert(node.node_id, Ok(status)),
                // This is no error: the node or the leader is new. A node that stays silent is declared down.
                None => answers.remove(&node.node_id),
            };
        }
    }

    /// Calls a node, and records its status or why there is none.
    async fn update_answer(&self, node_id: u64, channel: Option<Channel>) {
        let answer = match timeout(PEER_CALL_TIMEOUT, self.read_status(node_id, channel)).await {
            Ok(answer) => answer,
            Err(_) => Err(format!("no response within {PEER_CALL_TIMEOUT:?}")),
        };
        self.answers.lock().insert(node_id, answer);
    }

    /// Reads the status of the node with `node_id`, and checks that the response really comes from that node, because
    /// addresses are reused. `channel` is `None` for an invalid address, and is not used for the local node.
    async fn read_status(&self, node_id: u64, channel: Option<Channel>) -> NodeResponse {
        let request = Request::new(v1::ReadStatusRequest {});
        let response = if node_id == self.cluster.node_id().0 {
            self.own_status.read_status(request).await
        } else {
            let Some(channel) = channel else { return Err("its address is invalid".to_owned()) };
            AdminClient::new(channel).read_status(request).await
        };

        let status = response.map_err(|error| error.message().to_owned())?.into_inner();
        if status.cluster_id[..] != self.cluster.cluster_id().0 || status.node_id != node_id {
            return Err("another node responds at its address".to_owned());
        }
        Ok(status)
    }

    /// Scans the directory for the progress of drains and repairs whenever a report has requested it. Never returns.
    async fn follow_progress(&self) {
        loop {
            let has_viewer = timeout(IDLE_TIMEOUT, self.wants_progress.notified()).await.is_ok();
            if !has_viewer || !self.may_need_copies() {
                *self.progress.lock() = Value::Null;
                continue;
            }

            let started_at = Instant::now();
            let progress = match self.tracker.report(started_at + SCAN_TIMEOUT).await {
                Ok(progress) => describe_progress(&progress),
                Err(error) => json!({ "error": error.to_string() }),
            };
            *self.progress.lock() = progress;

            let pause = started_at.elapsed() * SCAN_PAUSE_FACTOR;
            sleep(pause.min(SCAN_PAUSE_MAX)).await;
        }
    }

    /// Whether any block can need a copy, so that a scan of the directory is worth its cost. No block does if every block
    /// has only one replica and no node is draining.
    fn may_need_copies(&self) -> bool {
        self.cluster.replication_policy().replicas_max() > 1
            || self.members().iter().any(|node| node.state() == NodeState::Draining)
    }
}

fn describe_hit_rates(curve: &v1::HitRateCurve) -> Value {
    let mut points = Vec::new();
    for point in &curve.points {
        points.push(json!({
            "capacity_factor": point.capacity_factor,
            "capacity_bytes": point.capacity_bytes,
            "hit_rate": point.hit_rate,
        }));
    }
    json!({ "points": points, "tracked_bytes": curve.tracked_bytes })
}

fn describe_progress(progress: &v1::ReadProgressResponse) -> Value {
    json!({
        "drains": progress.drains.iter().map(describe_drain).collect::<Value>(),
        "missing_replicas": progress.missing_blocks,
        "missing_bytes": progress.missing_bytes,
    })
}

fn describe_drain(drain: &v1::DrainProgress) -> Value {
    json!({
        "node_id": drain.node.as_ref().map(|node| node.node_id),
        "remaining_blocks": drain.remaining_blocks,
        "remaining_bytes": drain.remaining_bytes,
        "eta_s": drain.eta_seconds,
        "is_unconfirmed": drain.unconfirmed,
    })
}
