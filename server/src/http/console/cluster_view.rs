//! Status of all nodes, and progress of drains and repairs.
//!
//! Both are collected in the background, and only while the console has viewers. A node that does not answer therefore never
//! delays the page. Only the directory nodes are called; the status of storage nodes comes from `status_relay`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_cluster::Cluster;
use hearth_pool::policy::PoolSummary;
use hearth_proto::limits::PEER_CALL_TIMEOUT;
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
use crate::pool::drain::ProgressTracker;
use crate::{NamespaceTotals, findings};

/// Longest time for a scan, with the refresh of the directory and the calls to draining nodes. The page does not wait
/// for it.
const SCAN_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest time that a report waits for new answers from the nodes. After this time, the report uses their previous
/// answers.
const REPORT_WAIT: Duration = Duration::from_millis(200);
/// Number of namespaces that the page shows.
const SHOWN_NAMESPACES_MAX: usize = 20;
/// The pause after a round of calls lasts this long for each node of the cluster, because the leader's answer with the
/// statuses of the storage nodes grows with their number.
const PAUSE_PER_NODE: Duration = Duration::from_millis(2);
/// The pause after a scan of the directory lasts this many times as long as the scan, but at most `SCAN_PAUSE_MAX`.
const SCAN_PAUSE_FACTOR: u32 = 20;
/// Longest pause after a scan, so that the shown progress still changes if scans are slow.
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Time without a viewer after which connections close and answers are dropped. It has to exceed `REFRESH_MS` of
/// `assets/main.js`, the interval at which an open page requests a report.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

const _: () = assert!(
    REPORT_WAIT.as_millis() < PEER_CALL_TIMEOUT.as_millis(),
    "a report must not wait for the timeout of a node that does not answer"
);

/// The status of a node, or why there is none.
type NodeAnswer = Result<v1::ReadStatusResponse, String>;

/// The cluster as this node sees it.
pub(crate) struct ClusterView {
    cluster: Cluster,
    /// The Admin service of this node, which is called without the network.
    own_status: DirectoryService,
    pub(crate) reported: Arc<ReportedStatuses>,
    tracker: ProgressTracker,
    /// The latest status of each node, or why it has sent none, by the node's id.
    answers: Mutex<BTreeMap<u64, NodeAnswer>>,
    /// The result of the latest scan, or null.
    progress: Mutex<Value>,
    /// Each report requests a new round of calls to the nodes, and a new scan.
    wants_answers: Notify,
    wants_progress: Notify,
    /// Notified at the end of each round of calls.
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

    /// Collects the statuses of the nodes and the progress of drains and repairs for [`Self::report`], and relays this
    /// node's own status, until the future is dropped.
    pub(crate) async fn run(&self) {
        tokio::join!(self.follow_nodes(), self.follow_progress(), self.reported.run(&self.own_status));
    }

    /// Returns the nodes, groups and progress of the cluster as JSON for the console. Asks the background tasks for new
    /// statuses and a new scan, and waits up to [`REPORT_WAIT`] for the statuses. Whatever has not arrived by then is
    /// taken from the previous round.
    pub(super) async fn report(&self) -> Value {
        // Subscribes before the request, so that a round that ends at once is not missed.
        let answered = self.has_answers.notified();
        self.wants_answers.notify_one();
        self.wants_progress.notify_one();
        timeout(REPORT_WAIT, answered).await.ok();

        let pool = self.pool_summary();
        let nodes: Value = self.members().iter().map(|node| self.describe_node(node)).collect();
        let groups: Value = self.cluster.groups().iter().map(|group| self.describe_group(group)).collect();
        json!({
            "id": self.cluster.cluster_id().to_string(),
            "name": self.cluster.label().name,
            "node_id": self.cluster.node_id().0,
            "node_name": self.cluster.name(),
            "nodes": nodes,
            "groups": groups,
            "pool": pool,
            "namespaces": self.describe_namespaces(),
            "hit_rates": self.own_status.pool.hit_rates.curve().as_ref().map(describe_hit_rates),
            "replicas": self.cluster.replication_policy().cluster.replicas.max(1),
            "progress": self.progress.lock().clone(),
        })
    }

    /// Returns the findings in the latest answers of the nodes.
    pub(super) fn findings(&self) -> Vec<v1::Finding> {
        let members = self.members();
        let answers = self.answers.lock();
        let mut answered = Vec::new();
        for node in &members {
            if let Some(answer) = answers.get(&node.node_id) {
                answered.push((node, answer.as_ref().map_err(String::clone)));
            }
        }
        findings::summarize(&answered)
    }

    /// Adds up the pool's figures in the latest answers of the nodes.
    fn pool_summary(&self) -> PoolSummary {
        let answers = self.answers.lock();
        let statuses = answers.values().flatten();
        PoolSummary::of(statuses.filter_map(|status| status.pool.as_ref()))
    }

    /// Returns the usage of the largest namespaces in the latest answers of the nodes, as JSON for the page.
    fn describe_namespaces(&self) -> Value {
        let namespaces = self.cluster.namespaces();
        let mut totals = NamespaceTotals::of(&namespaces, self.answers.lock().values().flatten());
        totals.retain(NamespaceTotals::is_used);
        let used_count = totals.len();
        totals.truncate(SHOWN_NAMESPACES_MAX);
        // A storage node reports only its largest namespaces.
        let is_partial =
            used_count >= REPORTED_NAMESPACES_MAX && self.members().iter().any(|node| !node.directory);
        json!({ "largest": totals, "count": used_count, "is_partial": is_partial })
    }

    /// Returns the nodes that should be running, ordered by id.
    fn members(&self) -> Vec<v1::Node> {
        let mut nodes = self.cluster.nodes();
        nodes.retain(v1::Node::is_expected);
        nodes
    }

    /// Returns the id, the leader and the number of blocks of a group, as JSON for the page.
    fn describe_group(&self, group: &v1::GroupStatus) -> Value {
        // A storage node has no copy of the directory, so it relies on the directory nodes.
        let blocks =
            if self.cluster.holds_directory() { group.blocks } else { self.reported_block_count(group) };
        json!({ "id": group.group_id, "leader": group.leader, "blocks": blocks })
    }

    /// Returns the number of blocks in a directory group, from the latest statuses of the nodes. Each directory node
    /// reports the number in its own copy, and the largest one is used.
    fn reported_block_count(&self, group: &v1::GroupStatus) -> u64 {
        let answers = self.answers.lock();
        let statuses = answers.values().flatten();
        let reported_groups = statuses.flat_map(|status| &status.groups);
        let copies = reported_groups.filter(|reported| reported.group_id == group.group_id);
        copies.map(|copy| copy.blocks).max().unwrap_or(0)
    }

    /// Returns a node as JSON for the page, with its latest status or the reason why it has not answered. Both are null
    /// if no answer of the node is known.
    fn describe_node(&self, node: &v1::Node) -> Value {
        let answers = self.answers.lock();
        let (status, error) = match answers.get(&node.node_id) {
            Some(Ok(status)) => (Some(describe_status(status)), None),
            Some(Err(error)) => (None, Some(error)),
            None => (None, None),
        };
        json!({
            "id": node.node_id,
            "name": node.name,
            "zone": node.zone,
            "address": node.control_address,
            "state": node.state().as_str_name().trim_start_matches("NODE_STATE_").to_lowercase(),
            "is_voter": node.voter,
            "is_directory": node.directory,
            "status": status,
            "error": error,
        })
    }

    /// Collects the status of all nodes that are not down, whenever [`Self::report`] has requested it. This node and the
    /// directory nodes are asked directly, and the statuses of storage nodes come from the control leader. After
    /// [`IDLE_TIMEOUT`] without a request, the connections and answers are dropped. Never returns.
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

    /// Replaces the answers of storage nodes by the statuses that they have reported to the leader.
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
            Err(_) => Err(format!("no answer within {PEER_CALL_TIMEOUT:?}")),
        };
        self.answers.lock().insert(node_id, answer);
    }

    /// Reads the status of the node with `node_id`, and checks that the answer really comes from that node, because
    /// addresses are reused. `channel` is `None` for an invalid address, and is not used for the local node.
    async fn read_status(&self, node_id: u64, channel: Option<Channel>) -> NodeAnswer {
        let request = Request::new(v1::ReadStatusRequest {});
        let response = if node_id == self.cluster.node_id().0 {
            self.own_status.read_status(request).await
        } else {
            let Some(channel) = channel else { return Err("its address is invalid".to_owned()) };
            AdminClient::new(channel).read_status(request).await
        };

        let status = response.map_err(|error| error.message().to_owned())?.into_inner();
        if status.cluster_id[..] != self.cluster.cluster_id().0 || status.node_id != node_id {
            return Err("another node answers at its address".to_owned());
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

fn describe_status(status: &v1::ReadStatusResponse) -> Value {
    let store = status.store.unwrap_or_default();
    json!({
        "version": status.version,
        "uptime_ms": status.uptime_ms,
        "host": {
            "capacity_bytes": store.host_capacity_bytes,
            "used_bytes": store.host_used_bytes,
            "blocks": store.host_blocks,
            "gets": store.gets_host,
        },
        "nvme": {
            "capacity_bytes": store.nvme_capacity_bytes,
            "used_bytes": store.nvme_used_bytes,
            "blocks": store.nvme_blocks,
            "gets": store.gets_nvme,
        },
        "puts": store.puts,
        "drive_writes_per_day": store.drive_writes_per_day,
    })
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
